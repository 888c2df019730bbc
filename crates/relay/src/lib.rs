//! The relay moves events from a backend's ordered stream to the sinks, and confirms the position
//! up to which they are settled.
//!
//! ```text
//!  supervisor   starts the sinks once; opens the backend, runs a session, backs off, reopens
//!  └── driver   runs one session: waits on channels and timers, calls the core, and carries out its effects
//!      └── core `step(now, input, &mut effects)`: synchronous, deterministic, and simulated in tests
//! ```
//!
//! This crate depends on no particular database. A database's backend implements the contracts in
//! [`backend`], [`source`], [`store`] and [`resend`]. The active instance *owns* the stream: it
//! holds the replication slot or, without one, a *lease*, which is a lock that expires.
//!
//! A [`Failure`](pgoutbox_primitives::failure::Failure) has a *class*: a `Transient` one ends by
//! itself, a `Fixable` one needs an operator, a `Definite` one is permanent, and `Poison` concerns
//! one event. Its *scope* says whether the event, its destination or its sink is at fault.
//!
//! Tests can shorten some waits through `sabotage::max_wait`, which is otherwise unlimited.
//!
//! | Other module | Responsibility |
//! |---|---|
//! | [`pause`] | An operator's pauses of sinks, and the channel on which a backend passes them in |
//! | [`ownership`] | The one value that says who has the stream, which the supervisor publishes |
//! | [`instances`] | What the instances of one relay know of each other, and which of them should deliver |
//! | [`status`] | The state, status and recent history that a relay reports about itself |
//! | [`parked`] | The types in which the core, the stores and the commands exchange parked events |
//! | [`receipt`] | Packs receipts into the batches in which they are stored |
//! | [`control`] | Carries an operator's requests, such as to retry or skip parked events, to the running session |
//! | `lasting` | The state that outlasts a reload, which each [`Relay`] borrows |
//! | `stop` | The signal with which the process stops a relay, on shutdown or before a reload |
//! | `sink_test` | Tests the sinks, so that instances can compare their faults |

pub mod pause;
pub mod ownership;
pub mod instances;
pub mod status;
pub mod parked;
pub mod receipt;
pub mod control;
pub mod source;
pub mod store;
pub mod resend;
pub mod backend;
pub mod core;
mod lasting;
mod stop;
mod driver;
mod sink_test;
mod supervisor;

pub use lasting::LastingState;
#[cfg(feature = "cassandra")]
pub use lasting::LeaseOwner;
pub use stop::{StopRequest, StopSignal};
pub use supervisor::{Options, Relay};
