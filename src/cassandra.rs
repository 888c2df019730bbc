//! Implements the relay's backend for an outbox table in Cassandra, and the operations that commands run on it.
//!
//! The table's partition key is a topic, a partition number and a *bucket*, which is usually a minute. Within a bucket,
//! rows are ordered by their *offset*, a time-based UUID. A relay holds a lease and scans the buckets minute by minute.
//! It later *sweeps* them again for rows that arrived late. docs/internals/cassandra.md explains the rules.
//!
//! Each module uses only those above it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `offset` | Offsets and cursors |
//! | `client` | The connection to the cluster, and CQL statements |
//! | `schema` | The definitions of the tables, and their validation |
//! | `inventory` | The set of minutes that have rows |
//! | `outbox` | The queries on the outbox table, and its rows as events |
//! | `listing` | The search for all existing buckets |
//! | `merge` | Reading several buckets at once, in offset order |
//! | `scan` | Reading a topic minute by minute |
//! | `store` | The relay's stored state |
//! | `preflight` | The checks before a start |
//! | `setup` | `pgoutbox init` |
//! | `audit` | The search for stray rows |
//! | `followers` | The keys whose later rows must be sent again after a late or resent row |
//! | `resend` | The selection of the rows to resend |
//! | `session` | The relay's `Source` |
//! | `backend` | The relay's `Backend`, which takes the lease and starts a session |
//! | `retention` | The deletion of old rows |
//! | `teardown` | `pgoutbox drop` |
//! | `monitor` | The relay's lag |

pub mod offset;
pub mod client;
pub mod schema;
pub mod inventory;
pub mod outbox;
pub mod listing;
pub mod merge;
pub mod scan;
pub mod store;
pub mod preflight;
pub mod setup;
pub mod audit;
pub mod followers;
pub mod resend;
mod session;
pub mod backend;
pub mod retention;
pub mod teardown;
pub mod monitor;
