//! What surrounds a running relay: its status, alerts, HTTP endpoint and reloads.

mod certificate;
pub mod status;
pub mod alert;
pub mod http;
pub mod signals;
pub mod backend;
mod monitor;
mod standby_schemas;
pub mod process;
