//! Provides the servers, proxies, mocks and process handling that the integration, chaos and cluster tests and the
//! benchmarks share. The assertions about the relay's behavior belong to each suite, not here.

#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stderr,
    reason = "each test binary uses a part, and a broken helper panics"
)]

pub(crate) mod port;
pub(crate) mod log;
pub(crate) mod shared_servers;
pub(crate) mod process;
pub(crate) mod http;
pub(crate) mod proxy;
pub(crate) mod namespace;
pub(crate) mod postgres;
pub(crate) mod binary;
pub(crate) mod blocking;
pub(crate) mod collector;
pub(crate) mod mock_registry;
pub(crate) mod received;
#[cfg(feature = "nats")]
pub(crate) mod nats;
pub(crate) mod nginx;
pub(crate) mod webhook_server;

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;
