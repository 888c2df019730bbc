//! Status, alerts and the web UI.

pub(crate) mod alerts;
pub(crate) mod status;
pub(crate) mod page;
mod proxies;
mod incidents;
mod tls;
