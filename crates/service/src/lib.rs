//! Runs a relay as a service: selects its backend, reports its status, evaluates alerts, serves the
//! HTTP endpoint, and handles signals and configuration reloads. The entry point is in [`process`].
//!
//! A directory of relays is a *fleet*. Its parent process is in [`supervisor`], and runs each relay
//! in a child process, with which it talks through [`child_link`]. That is the *fleet's
//! supervisor*, as opposed to the *relay's supervisor*, which is the session loop within a relay.
//!
//! The *monitor* is the backend's task that periodically *samples* the database, for example the
//! lag of the slot. The module `monitor` starts it, and a field or parameter called `monitor` holds
//! its latest report. In that report, `lag.looked_at` is the time of the last successful sample,
//! and `lag.failure` says why the latest one has failed.
//!
//! A [`status::Status`] is a handle to the running relay, with its configuration, its state and its
//! channel for requests. A [`status::StatusSnapshot`] holds its values at one moment. Only a
//! Cassandra relay has a `consumer_group`, so that field also tells the backends apart.
//! The web UI draws on the relay's [journal](pgoutbox_relay::status::journal) of recent history.
//!
//! Held and parked events are listed by [obstacle](pgoutbox_relay::status::state::ObstacleStatus),
//! which is a destination together with the reason why they wait for it. An obstacle is *catching
//! up* once its destination accepts events again and its backlog is being delivered.
//!
//! `certificate` provides the HTTP endpoint's TLS certificate.
//! `instance_entry` describes this instance for the others.
//! `standby_schemas` polls the schema registry on a standby instance, so that the instance reloads
//! when there is a new schema version.

mod certificate;
pub mod status;
pub mod fleet_status;
pub mod alert;
pub mod http;
pub mod signals;
pub mod child_link;
pub mod backend;
mod monitor;
mod instance_entry;
mod standby_schemas;
pub mod process;
pub mod supervisor;
