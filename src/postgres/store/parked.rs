//! Reads and writes `pgoutbox.parked`, which stores the events that could not be delivered.
//!
//! The table holds an event's outbox row rather than its encoded message, so that a corrected route applies to the next
//! attempt. Every change requires ownership of the relay, which an [`EpochHolder`] proves. The command `pgoutbox parked`
//! therefore asks a running relay to make its changes.
//!
//! The parked events of one sink, table and ordering key form a *queue*. A stored event is a *copy* if a backfill or a poll
//! will read its outbox row again.

mod text;
mod stored;
mod lookup;
mod holder;
mod outbox_row;
mod write;
mod read;
mod renamed_columns;
mod rerouting;
mod copy_filter;
mod copies;
mod keys;
mod inquiry;
mod operator;

pub use copy_filter::CopyFilter;
pub use holder::{EPOCH_LOST, EpochHolder};
pub use inquiry::{blocking_event, undelivered_before};
pub use keys::{StoredIdentity, stored_identities};
pub use operator::{check_unambiguous, find, requeue, show, skip};
pub use outbox_row::{are_stored, parked_ids_sql, referenced_ids_sql};
pub use read::{load, queues, settled_events, settled_since, totals};
pub use rerouting::{rename_tables, reroute};
pub use write::{ParkedWrite, make_dead_letter, park, record_rejection, remove};
