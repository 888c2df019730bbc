//! Delivers scheduled events. They wait in a *schedule table* until their `deliver_at` time, when the *mover* task moves
//! them to the outbox. One transaction inserts and deletes each row, so none is lost or moved twice (guarantee 17).
//!
//! The move is an anonymous `DO` block, so it runs with the relay's privileges and leaves no function to migrate.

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
