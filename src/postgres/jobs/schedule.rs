//! Scheduled events wait in a companion table, and one transaction moves each due row to its outbox (guarantee 17).
//!
//! The relay sends the move as an anonymous block, so it runs with the relay's privileges and leaves no function to migrate.

mod row_error;
mod table;
mod setup;
mod status;
mod pace;
mod cursor;
mod round;
mod mover;

pub use mover::start_mover;
pub use status::{ScheduleStatus, ScheduledRow};
pub use table::{ScheduleTable, existing_tables, orphaned_tables};
