//! Produces the ordered stream of events that the relay delivers. [`backend`](super::backend) starts one source per session.
//!
//! `wal` reads a replication slot. `poll` reads the tables, in polling mode and during every backfill. `preview` also reads the tables,
//! but stores nothing. `progress` makes the decisions of a streaming session, and `survey` measures a backfill before it begins.

pub mod progress;
mod survey;
pub mod wal;
pub mod poll;
pub mod preview;
