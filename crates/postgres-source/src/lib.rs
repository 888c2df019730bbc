//! Produces the ordered stream of events that the relay delivers.
//! `postgres::backend` starts one source per session.
//!
//! `wal` reads a replication slot. `poll` reads the tables, in polling mode and during every
//! backfill. `preview` also reads the tables, for `tail` and `run --url`, but stores no progress.
//! `progress` decides what a session that reads the slot may confirm and store, and
//! `survey` determines which rows a backfill must send. `budget` computes how much WAL the slot may
//! retain before events are parked.
//!
//! The submodules share the following terms.
//!
//! - A table's *order column* is its identity or serial column, by which its rows are sorted.
//! - A pinned table's *pin* is the record in the stored state that says why the table is pinned.
//! - The *epoch* is a fencing token in the stored state, which each new session increments. A write
//!   checks it, so that a session which has been replaced changes nothing. Such a session is
//!   *fenced*, as is one whose server has restarted or failed over. To detect that, a session keeps
//!   a `server_run`, which identifies the server and its last start.
//! - A *digest* is a hash by which an event or a row is recognized if it is read again.

pub mod budget;
pub mod progress;
mod survey;
pub mod wal;
pub mod poll;
pub mod preview;
