//! Runs a relay as a service: selects its backend, reports its status, evaluates alerts, serves the HTTP endpoint, and
//! handles signals and configuration reloads. The entry point is in [`process`].

mod certificate;
pub mod status;
pub mod alert;
pub mod http;
pub mod signals;
pub mod backend;
mod monitor;
mod standby_schemas;
pub mod process;
