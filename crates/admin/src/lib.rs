//! Implements the administrative commands. `cli` calls them, and does all parsing, prompting and
//! printing.
//!
//! A command with `--dry-run` has a read-only `plan` and an `apply`. Commands report what they are
//! doing through callbacks. Most submodules have the name of the command that they implement. A
//! constant such as `INIT` or `AUDIT` is displayed as the command line of that command.
//!
//! The commands share these terms:
//!
//! | Term | Meaning |
//! |---|---|
//! | Administrator | The database role of `--url`. Without that option, the relay's role connects |
//! | View | A `RelayView`, which combines a relay's stored state with its current slot and tables. Its `stored` is the state as it was read, and its `state` adds what a start with this configuration would change. A view is *untrusted* if the state was restored from a dump |
//! | Checkpoint, registry, entry | Parts of the stored state. The checkpoint says whether the relay reads its slot or its tables, and how far it has come. The registry lists the tables, and each table has an entry |
//! | Progress | A table's processed rows, described by a snapshot. The default `Progress` covers no rows |
//! | Epoch | The fencing token of the stored state. Taking ownership of the state raises it |
//! | Existing rows | The rows that a table has before the relay first reads it |
//! | Order column | The identity or serial column that shows in which order rows were inserted |
//! | `mark` | The setting that names a status column. An entry has a `mark` while the relay polls the table by that column |
//! | Unaccounted | A processed row needs a receipt, but has none |
//! | Preview | The source of a trial or of `tail` that only queries the tables, and writes nothing |
//! | Handover | The transaction in which `reshard` switches to a new set of shards. The new shards are *pending* before it, and the old ones are *replaced* after it |
//! | `Members` | The stored shards of a set. A field named `of` is the number of shards in a set |

mod connection;
mod due_slot;
mod upkeep;
pub mod check;
pub mod validate;
pub mod route_test;
pub mod verify;
pub mod discover;
mod replication;
pub mod trial;
pub mod init;
pub mod drop;
pub mod reshard;
pub mod shards;
pub mod recover;
pub mod resend;
pub mod clean;
pub mod parked;
pub mod table_filter;
pub mod pause;
pub mod audit;
pub mod trace;
pub mod tail;
#[cfg(feature = "cassandra")]
pub mod cassandra;
pub mod wait;
pub mod token;

pub use connection::other_server_warning;
