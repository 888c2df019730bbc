//! Produces the ordered stream of events that the relay delivers. [`backend`](super::backend) starts one source per session.
//!
//! `wal` reads a replication slot. `poll` reads the tables, in polling mode and during every backfill. `preview` also reads the tables,
//! for `tail` and `run --url`, but stores no progress. `progress` decides what a session that reads the slot may confirm and store, and
//! `survey` determines which rows a backfill must send.

pub mod progress;
mod survey;
pub mod wal;
pub mod poll;
pub mod preview;
