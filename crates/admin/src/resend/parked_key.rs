//! Predicts from the stored failure whether a resend will wait for a key with parked events, or
//! omit it.
//!
//! `pgoutbox resend` shows the prediction in its plan. The relay makes the actual decision, and
//! also consults its circuit breakers, which the command cannot see.

use pgoutbox_config::SinkConfig;
use pgoutbox_relay::parked::ParkedQueueSummary;

/// What a resend will do with a key that has parked events.
#[derive(Clone, Copy, Debug)]
pub(super) enum ParkedKeyOutcome {
    /// An outage has parked the events, so the resend waits until the relay has delivered them.
    Awaited,
    /// The failure may be an outage, or may concern only this key.
    Uncertain,
    /// The parked events need an operator, so the resend omits the key.
    Omitted,
}

impl ParkedKeyOutcome {
    /// Predicts the outcome from the first event in a key's `queue` of parked events. `sinks` has
    /// each sink with its name.
    pub(super) fn predict(queue: &ParkedQueueSummary, sinks: &[(String, SinkConfig)]) -> Self {
        // Events without a sink could not be routed.
        let Some(sink_name) = &queue.sink else { return Self::Omitted };
        // An event that was never rejected was parked only because an earlier one was waiting.
        let Some(rejection) = &queue.refusal else { return Self::Awaited };
        // The broker has rejected the event, as opposed to being unreachable or overloaded, so
        // waiting would not help.
        if !rejection.failure.is_unavailability() {
            return Self::Omitted;
        }

        // A webhook that accepts connections can respond with an error, or time out, for some keys
        // only.
        let is_webhook = sinks
            .iter()
            .any(|(name, sink)| name == sink_name && matches!(sink, SinkConfig::Http(_)));
        let code = rejection.failure.error_code().unwrap_or_default();
        // An error response has a code such as `HTTP_503`. A request that got no response has the
        // code `unconfirmed`.
        let was_request_sent = code.starts_with("HTTP_") || code == "unconfirmed";
        if is_webhook && was_request_sent { Self::Uncertain } else { Self::Awaited }
    }
}
