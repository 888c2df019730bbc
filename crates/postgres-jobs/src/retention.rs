//! Deletes old, processed rows from the outbox tables, and creates and drops daily partitions.
//!
//! A [`Cleaning`] is one pass over a [`CleanedTable`]. A relay runs such passes in its [`Cleaner`]
//! task, and an operator with `pgoutbox clean`. A pass has four stages:
//!
//! 1. `readers` finds the *readers*, the relays that read the table. All of them must have
//!    processed a row before it is deleted.
//! 2. `proof` finds the rows that must be kept because they are *unaccounted* (processed without a
//!    receipt) or *uncompared* (not yet compared with the receipts).
//! 3. `sweep` deletes the other expired rows, one range of blocks at a time. A *sweep* is one such
//!    scan of a table or partition. A daily partition is instead dropped as a whole, once none of
//!    its rows must be kept.
//! 4. The store deletes its copies of the skipped events whose rows are gone.
//!
//! `work` runs these stages in steps, so that its caller can pause. Beforehand, `table` finds the
//! column that gives a row's age, and the [`CleaningMethod`]: deleting rows or dropping partitions.
//! `unfinished` finds the rows that the application's outbox framework still needs for work of its
//! own, which are kept too. `transaction` identifies an open transaction that delays the deletion,
//! for the report.
//!
//! Partitions are dropped through the SQL function `pgoutbox.drop_partition`.

mod cleaner;
mod partitions;
mod readers;
mod proof;
mod sweep;
mod unfinished;
mod table;
mod transaction;
mod work;

pub use cleaner::Cleaner;
pub use partitions::{MissingPartitions, PARTITION_DAYS_AHEAD};
pub use table::{CleanedTable, CleaningMethod, drop_partition_signature};
pub use work::{Cleaning, CleaningStep};
