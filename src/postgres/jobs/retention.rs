//! Removes rows of the outbox tables that are old enough and published, and looks after daily partitions.
//!
//! ```text
//!  CleanedTable ─▶ Cleaning: some blocks of the table at a time ─▶ DELETE, or a partition that has
//!  which rows go   readers: which relays must have published       nothing else is dropped
//!                  proof: which rows lack a receipt
//! ```
//!
//! A relay does it in a task of its own, [`Cleaner`], and an operator with `pgoutbox clean`.

mod cleaner;
mod partitions;
mod readers;
mod proof;
mod sweep;
mod table;
mod transaction;
mod work;

pub use cleaner::Cleaner;
pub use partitions::{AHEAD, Days};
pub use table::{CleanedTable, CleaningWay, drop_function};
pub use work::{Cleaning, CleaningStep};
