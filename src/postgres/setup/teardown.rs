//! Finds and removes a relay's database objects (`pgoutbox drop`).
//!
//! Triggers go first, because dropping one locks its table; a relay also works without them. Everything else goes in one
//! transaction. A ROLLBACK does not restore a dropped slot, so the slot is last.

mod leaving;
mod privileges;
mod leftovers;
mod steps;
mod undelivered;

pub use leaving::Leaving;
pub use steps::{execute, steps};
