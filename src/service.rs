//! Runs a relay as a service: selects its backend, reports its status, evaluates alerts, serves the HTTP endpoint, and
//! handles signals and configuration reloads. The entry point is in [`process`].
//!
//! `certificate` provides the HTTP endpoint's TLS certificate, and `monitor` starts the task that samples the lag of the source.
//! `self_report` describes this instance for the others.
//! `standby_schemas` polls the schema registry on a standby instance, so that the instance reloads when there is a new schema version.

mod certificate;
pub mod status;
pub mod alert;
pub mod http;
pub mod signals;
pub mod backend;
mod monitor;
mod self_report;
mod standby_schemas;
pub mod process;
