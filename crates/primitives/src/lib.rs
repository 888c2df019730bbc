//! Provides the small building blocks that every other crate may use.
//!
//! - `lsn` defines PostgreSQL's log sequence number, and `timestamp` a wall-clock time in UTC.
//! - `clock` pairs the monotonic and the wall-clock time, for state machines that must not read a
//!   clock themselves.
//! - `unit` parses and formats durations and sizes, such as `30s` and `8MiB`.
//! - `host` returns the machine's host name.
//! - `terminal` escapes untrusted text before it is printed, and `shell` quotes the commands that
//!   an operator will paste.
//! - `advice` pairs a problem with its fix, and formats the `pgoutbox` commands that a fix
//!   recommends.
//! - `failure` defines the common error type, which says whether to retry, halt or exit.
//! - `log` has the logging macros.
//! - `sabotage` injects deliberate bugs and crashes in test builds.
//! - `stderr` writes to standard error without blocking a relay.
//! - `backoff` computes the delays between retries.
//! - `binding_key` matches RabbitMQ routing keys against the wildcard patterns of a topic exchange.
//! - `log_limit` limits how often a recurring message is logged.
//! - `window` limits the memory of the events that are read but not settled.
//! - `metrics` defines the Prometheus metrics.
//! - `special_text` generates strings full of quotes and control characters, for the property tests
//!   of escaping.
//! - `span` carries OpenTelemetry spans from the core to the exporter.

pub mod lsn;
pub mod timestamp;
pub mod clock;
pub mod unit;
pub mod host;
pub mod terminal;
pub mod shell;
pub mod advice;
pub mod failure;
pub mod log;
pub mod sabotage;
pub mod stderr;
pub mod backoff;
pub mod binding_key;
pub mod log_limit;
pub mod window;
pub mod metrics;
#[cfg(any(test, feature = "internals"))]
pub mod special_text;
pub mod span;

/// Makes an async function return a boxed `dyn Future`, so that it is compiled once, in its
/// own crate. Otherwise each crate that awaits it compiles it again, with everything that it
/// awaits.
///
/// Write `#[boxed(?Send)]` if the future is not `Send`. Unlike in a plain async function, an
/// owned argument or field that the body never names is dropped at once, so do not pass a
/// guard.
pub use async_recursion::async_recursion as boxed;
