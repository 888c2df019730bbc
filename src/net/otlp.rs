//! Exports spans over OTLP/HTTP, as the standard `OTEL_*` variables configure it.

#[cfg(feature = "otel")]
mod client;
#[cfg(feature = "otel")]
mod convert;
#[cfg(feature = "otel")]
mod sampler;
#[cfg(feature = "otel")]
mod exporter;

use std::time::Duration;

use tokio::sync::oneshot;
use tracing::warn;

use crate::config::Config;
use crate::primitives::failure::Failure;
use crate::primitives::metrics::SpanMetrics;
use crate::primitives::span::SpanQueue;

/// How long an exiting process waits for its last spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The exporter's thread. It sends the remaining spans and ends when every [`SpanQueue`] is dropped.
#[derive(Debug)]
pub struct SpanExport(oneshot::Receiver<()>);

impl SpanExport {
    /// `None` unless a route has `trace_context` and the environment enables the export. Connects to nothing.
    pub fn start(
        config: &Config,
        metrics: &SpanMetrics,
    ) -> Result<Option<(SpanQueue, Self)>, Failure> {
        let is_enabled = match variable("OTEL_TRACES_EXPORTER") {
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
            None => exporter_variable("ENDPOINT").is_some(),
        };
        let is_disabled =
            variable("OTEL_SDK_DISABLED").is_some_and(|it| it.eq_ignore_ascii_case("true"));
        if !is_enabled || is_disabled || config.routes.iter().all(|it| it.trace_context.is_none()) {
            return Ok(None);
        }
        let (done, finished) = oneshot::channel();
        Ok(Some((exporter::spawn(&config.name, metrics, done)?, Self(finished))))
    }

    pub async fn flushed(self) {
        drop(tokio::time::timeout(FLUSH_TIMEOUT, self.0).await);
    }
}

/// An empty variable counts as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|it| !it.is_empty())
}

/// The exporter's setting for traces, or else the one for all signals.
fn exporter_variable(suffix: &str) -> Option<String> {
    variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}"))
        .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{suffix}")))
}

#[cfg(not(feature = "otel"))]
mod exporter {
    use super::{Failure, SpanMetrics, SpanQueue, oneshot};

    pub(super) fn spawn(
        _: &str,
        _: &SpanMetrics,
        _: oneshot::Sender<()>,
    ) -> Result<SpanQueue, Failure> {
        Err(Failure::fixable("this build lacks the Cargo feature `otel`")
            .fix("use a release binary"))
    }
}
