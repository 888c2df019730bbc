//! Exports spans over OTLP/HTTP, as the standard `OTEL_*` variables configure it.
//!
//! The relay puts spans into a bounded [`SpanQueue`], and a separate thread sends them, so a slow
//! collector never delays events.
//!
//! - `exporter` runs that thread, and `client` is the HTTP client with which it reaches the
//!   collector.
//! - `convert` turns the relay's record of a delivery into an OpenTelemetry span.
//! - `sampler` decides which traces get spans.

#[cfg(feature = "otel")]
mod client;
#[cfg(feature = "otel")]
mod convert;
#[cfg(feature = "otel")]
mod sampler;
#[cfg(feature = "otel")]
mod exporter;

use std::time::Duration;

use pgoutbox_config::Config;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::metrics::SpanMetrics;
use pgoutbox_primitives::span::SpanQueue;
use tokio::sync::oneshot;

/// How long an exiting process waits for its last spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// A handle on the exporter's thread, which sends the remaining spans and ends when every
/// [`SpanQueue`] is dropped. Nothing is ever sent on the wrapped channel. The thread owns the
/// sender, so the channel closes when the thread ends.
#[derive(Debug)]
pub struct SpanExport(oneshot::Receiver<()>);

impl SpanExport {
    /// Starts the exporter's thread, without connecting to the collector, and returns its queue and
    /// its handle. Returns `None` unless the environment enables the export and a route has
    /// `trace_context`.
    pub fn start(
        config: &Config,
        metrics: &SpanMetrics,
    ) -> Result<Option<(SpanQueue, Self)>, Failure> {
        let is_otlp_selected = match env_var("OTEL_TRACES_EXPORTER") {
            Some(names) => {
                let names = Vec::from_iter(names.split(',').map(|it| it.trim().to_lowercase()));
                for name in names.iter().filter(|it| !["otlp", "none"].contains(&it.as_str())) {
                    warn!(
                        name,
                        fix = "set it to `otlp` or `none`",
                        "ignoring an unsupported `OTEL_TRACES_EXPORTER`"
                    );
                }
                names.iter().any(|it| it == "otlp")
            }
            // If no exporter is named, setting an OTLP endpoint enables the export.
            None => otlp_env_var("ENDPOINT").is_some(),
        };
        let is_sdk_disabled =
            env_var("OTEL_SDK_DISABLED").is_some_and(|it| it.eq_ignore_ascii_case("true"));
        let has_traced_route = config.routes.iter().any(|route| route.trace_context.is_some());
        if !is_otlp_selected || is_sdk_disabled || !has_traced_route {
            return Ok(None);
        }

        let (done, finished) = oneshot::channel();
        let queue = exporter::spawn(&config.name, metrics, done)?;
        Ok(Some((queue, Self(finished))))
    }

    /// Waits up to [`FLUSH_TIMEOUT`] for the thread to send its remaining spans. The queues must be
    /// dropped first.
    pub async fn wait_for_flush(self) {
        drop(tokio::time::timeout(FLUSH_TIMEOUT, self.0).await);
    }
}

/// Reads an environment variable. An empty variable counts as unset.
fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|it| !it.is_empty())
}

/// Reads `OTEL_EXPORTER_OTLP_TRACES_{suffix}`, or else the general `OTEL_EXPORTER_OTLP_{suffix}`.
fn otlp_env_var(suffix: &str) -> Option<String> {
    env_var(&format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}"))
        .or_else(|| env_var(&format!("OTEL_EXPORTER_OTLP_{suffix}")))
}

/// Replaces the exporter in a build without the feature `otel`.
#[cfg(not(feature = "otel"))]
mod exporter {
    use super::{Failure, SpanMetrics, SpanQueue, oneshot};

    pub(super) fn spawn(
        _relay_name: &str,
        _metrics: &SpanMetrics,
        _done: oneshot::Sender<()>,
    ) -> Result<SpanQueue, Failure> {
        Err(Failure::fixable("this build lacks the Cargo feature `otel`")
            .fix("use a release binary"))
    }
}
