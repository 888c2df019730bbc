//! Finds and removes a relay's database objects (`pgoutbox drop`).
//!
//! [`RelayToDrop`] describes the relay, [`plan_steps`] lists what is dropped and what is kept, and
//! [`execute`] runs that plan. A set of shards
//! has one `RelayToDrop` per shard. Its `name` is that of its slot and stored state, and `None` for
//! a temporary slot. Its `source` is its configuration, if that is known, and its `relays` are the
//! stored states of all relays in the database. The other submodules provide the refusals and the
//! advice of the command:
//!
//! - `undelivered` finds the reasons to require `--force`: the relay is still running, or has
//!   undelivered events.
//! - `leftovers` lists the indexes, daily partitions and privileges that remain on the
//!   application's tables.
//! - `privileges` builds the `REVOKE` statements that are printed with that list.
//!
//! Triggers are dropped first, each in its own transaction, because that locks their table. A relay
//! still works without them if a later step fails. The other objects are dropped in one
//! transaction, with the slot last, because a ROLLBACK does not restore a dropped slot.

mod relay_to_drop;
mod privileges;
mod leftovers;
mod steps;
mod undelivered;

pub use relay_to_drop::RelayToDrop;
pub use steps::{drop_unused_schema, execute, plan_steps};
