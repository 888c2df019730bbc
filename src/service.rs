//! Runs a relay as a service: selects its backend, reports its status, evaluates alerts, serves the
//! HTTP endpoint, and handles signals and configuration reloads. The entry point is in [`process`].
//!
//! The *monitor* is the backend's task that periodically samples the database, for example the lag
//! of the slot. The module `monitor` starts it, and a field or parameter called `monitor` holds its
//! latest report. The web UI draws on the relay's [journal](crate::relay::report::journal) of
//! recent history. Held and parked events are grouped by
//! [obstacle](crate::relay::report::state::ObstacleStatus), which is a destination together with
//! the reason why they wait for it.
//!
//! `certificate` provides the HTTP endpoint's TLS certificate.
//! `self_report` describes this instance for the others.
//! `standby_schemas` polls the schema registry on a standby instance, so that the instance reloads
//! when there is a new schema version.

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
