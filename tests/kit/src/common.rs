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

pub mod port;
pub mod log;
pub mod shared_servers;
pub mod process;
pub mod http;
pub mod packet_filter;
pub mod proxy;
pub mod namespace;
pub mod postgres;
pub mod binary;
pub mod blocking;
pub mod collector;
pub mod mock_registry;
pub mod received;
pub mod nats;
pub mod amazon;
pub mod nginx;
pub mod webhook_server;

use std::fs;
use std::path::{Path, PathBuf};

pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The repository's root.
pub const REPOSITORY: &str = {
    let package = env!("CARGO_MANIFEST_DIR");
    package.split_at(package.len() - "/tests/kit".len()).0
};

/// Returns the absolute path of `name`, which is relative to the repository's root.
pub fn repo_path(name: impl AsRef<Path>) -> PathBuf {
    Path::new(REPOSITORY).join(name)
}

pub fn read_repo_file(name: &str) -> String {
    fs::read_to_string(repo_path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}
