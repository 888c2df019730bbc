//! Decides which traces the relay exports spans for, as `OTEL_TRACES_SAMPLER` configures it.
//!
//! The relay creates a span only if the application has sampled its parent, so every
//! `parentbased_*` sampler accepts all spans. The SDK's own parsing is not used, because it is
//! case-sensitive and silently ignores mistakes.

use opentelemetry::Context;
use opentelemetry::trace::SpanKind;
use opentelemetry_sdk::trace::{Sampler, SamplingDecision, ShouldSample as _};
use pgoutbox_primitives::log::warn;

/// Returns a function that takes a trace ID and tells whether to export that trace's spans. `name`
/// and `argument` are the values of `OTEL_TRACES_SAMPLER` and `OTEL_TRACES_SAMPLER_ARG`.
pub(super) fn sampler(name: Option<&str>, argument: Option<&str>) -> impl Fn(u128) -> bool + use<> {
    let sampler = match name.map(str::to_lowercase).as_deref() {
        None
        | Some(
            "always_on"
            | "parentbased_always_on"
            | "parentbased_always_off"
            | "parentbased_traceidratio",
        ) => Sampler::AlwaysOn,
        Some("always_off") => Sampler::AlwaysOff,
        Some("traceidratio") => Sampler::TraceIdRatioBased(argument.map_or(1.0, parse_ratio)),
        Some(name) => {
            warn!(
                name,
                "ignoring an unsupported `OTEL_TRACES_SAMPLER`; every trace that the writer has sampled gets spans"
            );
            Sampler::AlwaysOn
        }
    };
    move |trace_id| {
        // These samplers use only the trace ID, so the span's name and kind are arbitrary, and its
        // parent, attributes and links are left empty.
        let result = sampler.should_sample(
            None::<&Context>,
            trace_id.into(),
            "send",
            &SpanKind::Client,
            &[],
            &[],
        );
        result.decision == SamplingDecision::RecordAndSample
    }
}

/// Parses the fraction of traces to sample. An invalid value samples all traces, with a warning.
fn parse_ratio(argument: &str) -> f64 {
    argument.trim().parse().ok().filter(|it| (0.0..=1.0).contains(it)).unwrap_or_else(|| {
        warn!(
            argument,
            fix = "set it to a number from 0 to 1",
            "ignoring an invalid `OTEL_TRACES_SAMPLER_ARG`"
        );
        1.0
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_ignore_case_and_invalid_values_sample_everything() {
        // `samples` tells whether the largest trace ID is sampled. A ratio sampler accepts only the
        // IDs below a threshold, so it accepts the largest one only at a ratio of 1.
        let samples = |name, argument| super::sampler(Some(name), Some(argument))(u128::MAX);
        assert!(!samples("ALWAYS_OFF", "") && !samples("TraceIdRatio", "0.5"));
        // An invalid ratio, a parent-based sampler and an unsupported sampler each sample
        // everything.
        assert!(
            samples("traceidratio", "-1")
                && samples("parentbased_traceidratio", "0")
                && samples("xray", "")
        );
    }
}
