//! Tests what a relay shows to operators: its status, its alerts and its web UI, including TLS and HTTP proxies.

pub(crate) mod alerts;
pub(crate) mod status;
pub(crate) mod page;
mod proxies;
mod incidents;
mod tls;
