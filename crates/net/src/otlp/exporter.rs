//! Runs the thread that batches spans and sends them to the OTLP collector.
//!
//! The thread replaces the batch span processor (BSP) of OpenTelemetry's SDK, because that
//! processor does not report the spans that it drops. The thread honors the same `OTEL_BSP_*`
//! variables, with the defaults from OpenTelemetry's specification.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanExporter as _};
use percent_encoding::percent_decode_str;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::log_limit::LogLimit;
use pgoutbox_primitives::metrics::SpanMetrics;
use pgoutbox_primitives::span::{SendSpan, SpanQueue};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::client::{CollectorClient, ExportProblem};
use super::convert::span_data;
use super::sampler::sampler;
use super::{env_var, otlp_env_var};

/// The largest value that is accepted for an `OTEL_BSP_*` variable.
const MAX_SETTING_VALUE: usize = 1_000_000;

/// Starts the export thread, and returns the queue that feeds it. `done` is dropped when the thread
/// ends.
pub(super) fn spawn(
    relay_name: &str,
    metrics: &SpanMetrics,
    done: oneshot::Sender<()>,
) -> Result<SpanQueue, Failure> {
    let failure = || Failure::fixable("cannot start the OTLP exporter");
    let client = CollectorClient::from_environment()?;
    // The builder gets a dummy URL, because its errors would print the real one, which may contain
    // a secret. `client` always sends to the real URL.
    let builder = SpanExporter::builder().with_http().with_endpoint("http://collector.invalid");
    let builder = builder.with_protocol(Protocol::HttpBinary).with_headers(headers());
    let mut exporter =
        builder.with_http_client(client.clone()).build().map_err(|error| failure().cause(error))?;
    exporter.set_resource(&resource(relay_name));

    let (sender, spans) = sync_channel(env_number_or("OTEL_BSP_MAX_QUEUE_SIZE", 2048));
    let sampler = sampler(
        env_var("OTEL_TRACES_SAMPLER").as_deref(),
        env_var("OTEL_TRACES_SAMPLER_ARG").as_deref(),
    );
    let queue = SpanQueue { sender, sampler: Arc::new(sampler), metrics: metrics.clone() };

    let metrics = metrics.clone();
    let log_context = tracing::Span::current();
    let export = move || -> std::io::Result<()> {
        let _done = done;
        let _entered = log_context.enter();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut warnings = LogLimit::new(Duration::from_secs(60));
        while let Some(batch) = next_batch(&spans) {
            let count = batch.len();
            let result = runtime.block_on(exporter.export(batch));
            // The exporter returns `Ok` even if the collector has rejected some of the spans, and
            // hides the cause of a network error. `client` records both cases.
            let (failed, error) = match (result, client.last_problem.lock().take()) {
                (Ok(()), None) => (0, None),
                (Ok(()), Some(ExportProblem { rejected, message })) => {
                    (rejected.min(count), Some(message))
                }
                (Err(error), problem) => {
                    (count, Some(problem.map_or_else(|| error.to_string(), |it| it.message)))
                }
            };

            for (outcome, spans) in [("exported", count - failed), ("failed", failed)] {
                if spans > 0 {
                    metrics.count(outcome, spans);
                }
            }
            if let Some(error) = error
                && let Some(suppressed) = warnings.admit(Instant::now())
            {
                warn!(
                    error,
                    suppressed,
                    "cannot export spans to the OTLP collector; events are not affected"
                );
            }
        }
        Ok(())
    };

    std::thread::Builder::new()
        .name("otlp".to_owned())
        .spawn(export)
        .map_err(|error| failure().cause(error))?;
    Ok(queue)
}

/// Waits for a span, and then collects more until the batch is full or its delay has passed.
/// Returns `None` once the queue is closed and empty.
fn next_batch(spans: &Receiver<SendSpan>) -> Option<Vec<SpanData>> {
    let first = spans.recv().ok()?;
    let deadline = Instant::now()
        + Duration::from_millis(env_number_or("OTEL_BSP_SCHEDULE_DELAY", 5000) as u64);
    let more = std::iter::from_fn(|| {
        spans.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
    });
    let max_batch_size = env_number_or("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512);
    let batch = [first].into_iter().chain(more).take(max_batch_size);
    Some(batch.map(span_data).collect())
}

/// Parses the `name=value` list in `OTEL_EXPORTER_OTLP_TRACES_HEADERS`, or else in
/// `OTEL_EXPORTER_OTLP_HEADERS`. The SDK's own parsing would ignore the second variable if the
/// first is set but empty.
fn headers() -> HashMap<String, String> {
    let list = otlp_env_var("HEADERS").unwrap_or_default();
    let decode = |text: &str| percent_decode_str(text.trim()).decode_utf8_lossy().into_owned();
    let pairs = list.split(',').filter_map(|it| it.split_once('='));
    pairs.map(|(name, value)| (name.trim().to_owned(), decode(value))).collect()
}

/// Describes this process to the collector. The service is named after the relay, unless the
/// environment names it.
fn resource(relay_name: &str) -> Resource {
    // The SDK detects a name in `OTEL_RESOURCE_ATTRIBUTES`, and otherwise makes up
    // `unknown_service…`.
    let detected = Resource::builder().build().get(&"service.name".into());
    let detected_name =
        detected.map(|name| name.to_string()).filter(|name| !name.starts_with("unknown_service"));
    let name = env_var("OTEL_SERVICE_NAME").or(detected_name);
    Resource::builder()
        .with_service_name(name.unwrap_or_else(|| relay_name.to_owned()))
        .with_attribute(KeyValue::new("pgoutbox.relay", relay_name.to_owned()))
        .build()
}

/// Reads a positive number from the environment. An invalid value gives `default`, as OpenTelemetry
/// specifies.
fn env_number_or(name: &str, default: usize) -> usize {
    env_var(name)
        .and_then(|it| it.parse().ok())
        .filter(|value| (1..=MAX_SETTING_VALUE).contains(value))
        .unwrap_or(default)
}
