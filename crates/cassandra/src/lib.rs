//! Implements the relay's backend for an outbox table in Cassandra, and the operations that
//! commands run on it.
//!
//! A relay holds a lease and scans the table minute by minute. docs/internals/cassandra.md explains
//! the rules. The submodules share the following terms.
//!
//! - A *bucket* is one Cassandra partition of the outbox table. Its key is a topic, a partition
//!   number and a bucket name. It holds one minute, or belongs to a fixed *pool* that is used for
//!   all minutes. Minutes are counted from the Unix epoch.
//! - A row's *offset* is a time-based UUID, which orders the rows of a bucket. An `Offset` sorts as
//!   its UUID does in the column. `OffsetOrder::convert` turns the column's UUID into such an
//!   `Offset`, and back.
//! - The *layout* is the configured partition count and bucket names. A *stray* row does not follow
//!   it, so the relay's regular reads miss it. A bucket with such a row is stray too. A stray row
//!   is *unread* unless it is recorded as settled.
//! - A *listing* finds the existing buckets, and the *head* of each: its first row in a range of
//!   offsets.
//! - A *cursor* is a reading position in a topic. The *live* scan reads new rows at the live
//!   cursor. A partition's *floor* is the offset up to which its rows were consumed or skipped
//!   before the relay began to read.
//! - A *late* row was inserted behind the live cursor. A *sweep* reads a past period again, and
//!   finds such rows by their absence from the *sent log*, the table `pgoutbox_sent` of settled
//!   rows. The setting `sweeps` lists *ages*: how long after a period was read it is swept.
//! - A *group* is a consumer group: the relays that read the table together, one per shard. The
//!   *registry* lists the groups.
//! - A shard's *lease* is the row that names its active instance and stores its progress. It is in
//!   the shard's `StatePartition`, a Cassandra partition of the *state table* `pgoutbox_state`.
//! - The *lock table* belongs to the application. The application's consumers, and the relay that
//!   replaces them, lock partitions and commit offsets there.
//! - A session sends rows to the relay in numbered batches, called *pages*. A page's number takes
//!   the place of a commit LSN.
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
//! | `latest_lease` | Whether this process ran the latest session, and so may delete rows |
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
pub mod latest_lease;
mod session;
pub mod backend;
pub mod retention;
pub mod teardown;
pub mod monitor;
