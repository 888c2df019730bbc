//! Performs the writes of a running session, all of which are fenced.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `owner`, `own_transactions` | The session's handle for writing the state, and the IDs of the transactions that did so |
//! | `durability` | When parked events would survive a failover |
//! | `worker` | The task that writes parked events and receipts |

pub(super) mod own_transactions;
pub(super) mod owner;
mod durability;
pub mod worker;
