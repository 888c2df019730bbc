//! Tests what a relay shows to operators: its status, its alerts and its web UI, including TLS and
//! HTTP proxies.
//!
//! [`page`] tests the web UI in a real browser. [`incidents`] tests that the web UI, `/readyz`, the
//! alerts and the commands agree about what is wrong with a relay.

pub(crate) mod alerts;
pub(crate) mod status;
pub(crate) mod page;
mod proxies;
mod incidents;
mod attention;
mod tls;
mod endpoints;
