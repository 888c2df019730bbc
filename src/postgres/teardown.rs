//! Finds and removes a relay's database objects (`pgoutbox drop`).
//!
//! Everything goes in one transaction. A slot that was dropped does not come back with a ROLLBACK, so it is the
//! last to go: if anything fails, all is as it was.

mod leaving;
mod steps;
mod undelivered;

pub use leaving::Leaving;
pub use steps::{DropStep, execute, steps};
