//! Provides the servers, proxies, mocks and process handling that the integration, chaos and
//! cluster tests and the benchmarks share. The assertions about the relay's behavior belong to each
//! suite, not here.
//!
//! | Module | Provides |
//! |---|---|
//! | `port`, `process`, `log` | Free TCP ports, child processes, and the logs of those processes after a failure |
//! | `shared_servers` | The servers that all tests share, each started on its first use |
//! | `postgres`, `nats`, `nginx` | Servers that a test starts for itself |
//! | `amazon` | Emulators of SQS and SNS, and a reader for their messages |
//! | `http` | A minimal HTTP client |
//! | `proxy`, `packet_filter` | A TCP proxy that simulates network faults, and the socket filter with which it drops packets |
//! | `namespace` | A Linux network namespace, in which the benchmarks run PostgreSQL |
//! | `binary` | Command lines that run the `pgoutbox` binary |
//! | `blocking` | A Tokio runtime on which synchronous tests call asynchronous clients |
//! | `collector`, `mock_registry`, `webhook_server` | Mocks of an OpenTelemetry collector, a schema registry and a webhook receiver |
//! | `received` | The type of a message that a test has received from the webhook sink or the NATS sink |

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
pub(crate) mod packet_filter;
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
pub(crate) mod amazon;
pub(crate) mod nginx;
pub(crate) mod webhook_server;

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;
