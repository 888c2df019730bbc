//! Stores a relay's parked events in Cassandra.
//!
//! They share a partition of `pgoutbox_state` with the relay's lease row. Every write can
//! therefore be a conditional batch that fails once another instance has taken over.
//!
//! A *queue* is the events of one ordering key and sink, in order. `record` defines the stored form
//! of an event, `index` keeps the events' metadata in memory, and `worker` runs the core's store
//! jobs. `expiry` finds the skipped events that have outlived their outbox rows. [`AbandonedRows`]
//! lists the skipped events and dead letters, which the source must not send again.

mod record;
mod index;
mod expiry;
mod worker;

pub use self::expiry::SkipExpiry;
pub use self::index::ParkedIndex;
pub use self::record::ParkedRecord;
pub use self::worker::{AbandonedRows, ParkedStore};
