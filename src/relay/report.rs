//! What a relay reports about itself: its state, status, liveness and recent history.

pub mod journal;
pub mod state;
pub mod liveness;
pub(super) mod snapshot;
pub(super) mod board;
pub(super) mod publisher;
