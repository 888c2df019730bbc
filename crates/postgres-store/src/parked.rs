//! Reads and writes `pgoutbox.parked`, which stores the events that could not be delivered.
//!
//! The table holds an event's outbox row rather than its encoded message, so that a corrected route
//! applies to the next attempt. Every change requires ownership of the relay, which an
//! [`EpochClaim`] proves. The command `pgoutbox parked` therefore asks a running relay to make its
//! changes.
//!
//! The parked events of one sink, table and ordering key form a *queue*. The SQL calls it a `unit`,
//! and the column `unit_hash` identifies it. The columns `commit_lsn` and `ordinal` are an event's
//! place, and `id_hash`, a hash of its ID, distinguishes events at the same place. The column
//! `fate` has the event's state:
//!
//! | State | Meaning |
//! |---|---|
//! | `parked` | It waits in its queue. A *pending dead letter* instead waits for its dead-letter destination, in a queue of its own |
//! | `halted` | It waits unsettled in the relay's memory, and is stored only for operators to see |
//! | `dead`, `skipped` | It was set aside as a dead letter or by an operator. A skipped event may also be *erased* |
//!
//! A stored event is a *copy* if a backfill or a poll will read its outbox row again. Copies and
//! rows are matched by a *digest*, a hash of the event's values. A value that is too large to store
//! is *omitted* from the event's row, and the server copies it to a row of its own. Texts are
//! stored *escaped* where they have bytes that the database's encoding cannot represent.
//!
//! Writes go through `EpochClaim::execute_fenced`, which binds the slot to `$1` and the epoch to
//! `$2`, and returns the places of the changed rows. In their SQL, `kept` is the stored row, and
//! the relation `claim` has a row only while the caller owns the relay.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `text` | Escapes arbitrary bytes for the table's text columns |
//! | `stored` | Converts between an event and its row in the table |
//! | `lookup` | Builds the SQL that finds rows by their place |
//! | `claim` | Fences writes by the epoch. A rejected write fails with the code `EPOCH_LOST` |
//! | `outbox_row` | Says which outbox rows have a stored event, and which are *referenced* by an event that omits their large values |
//! | `value_row` | Copies omitted values from the outbox row, and reads them for a retry |
//! | `write` | Inserts, updates and removes events |
//! | `read` | Summarizes the table when a session starts, lists the settled events (all but the `halted` ones), and loads pages for retries |
//! | `shapes` | Relates a stored event's columns to those that its table has now |
//! | `rerouting` | Updates the stored events after a change of the configuration, or a rename of their table |
//! | `operator` | Runs the queries of `pgoutbox parked` |
//! | `erasure` | Blanks the values of events, and says what identifies their outbox rows afterwards |
//! | `row_states` | Tells a resend which outbox rows have a parked, skipped or dead event, and a read which have an erased one |
//! | `expiry` | Deletes the skipped events whose outbox rows retention has deleted |
//! | `copies` | Removes copies where possible before their outbox table is read, and moves events after a restore or a reshard |
//! | `copy_filter` | Handles the remaining copies, by deciding which of their rows that read omits |
//! | `fallbacks` | Keeps removed copies until their rows have been sent |
//! | `keys` | Computes the digests of ID and creation time by which receipts identify the stored events |
//! | `inquiry` | Tells `pgoutbox trace` which event blocks another, and `pgoutbox wait` which earlier events are undelivered |
//! | `listing` | Reads pages of keys and events for the HTTP endpoint |

mod text;
mod stored;
mod lookup;
mod claim;
mod outbox_row;
mod value_row;
mod write;
mod shapes;
mod read;
mod rerouting;
mod operator;
mod erasure;
mod row_states;
mod expiry;
mod fallbacks;
mod copy_filter;
mod copies;
mod keys;
mod inquiry;
mod listing;

pub use claim::{EPOCH_LOST, EpochClaim};
pub use copy_filter::CopyFilter;
pub use erasure::{ERASED_ID_CODE, erase};
pub use expiry::ExpiredSkips;
pub use fallbacks::CopyRemoval;
pub use inquiry::{UndeliveredSummary, blocking_event, undelivered_before, waiting_shapes};
pub use keys::{StoredIdentity, stored_identities};
pub use listing::{list_events, list_queues};
pub use operator::{check_unambiguous, find, requeue, show, skip};
pub use outbox_row::{has_undelivered_message, parked_ids_sql, referenced_ids_sql};
pub use read::{load, queues, settled_events, settled_since, totals};
pub use rerouting::{rename_tables, reroute};
pub use row_states::{RowStates, has_set_aside_id_sql};
pub use value_row::delete_orphaned_values;
pub(super) use value_row::value_slot_sql;
pub use write::{ParkedWrite, make_dead_letter, park, record_rejection, remove};
