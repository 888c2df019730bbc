//! The relay: moves events from a backend's ordered stream to the sinks, and confirms what is settled.
//!
//! ```text
//!  supervisor   starts the sinks once; opens the backend, runs a session, backs off, reopens
//!  └── driver   one session: channels and timers in, effects out
//!      └── core `step(now, input, &mut effects)`: synchronous, deterministic, and simulated in tests
//! ```
//!
//! The relay knows no database. [`backend`], [`source`], [`store`] and [`resend`] are the contracts that one implements.

pub mod report;
pub mod parked;
pub mod receipt;
pub mod control;
pub mod source;
pub mod store;
pub mod resend;
pub mod backend;
pub mod core;
mod stop;
mod driver;
mod standby;
mod supervisor;

pub use stop::Stop;
pub use supervisor::{Options, Relay};
