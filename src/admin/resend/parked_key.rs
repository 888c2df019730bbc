//! Predicts from the stored failure whether a resend will wait for a key with parked events, or omit it.
//!
//! The relay makes the actual decision. It also consults its circuit breakers, which the plan cannot see.

use crate::config::SinkConfig;
use crate::relay::parked::ParkedUnit;

/// What a resend will do with a key that has parked events.
#[derive(Clone, Copy, Debug)]
pub(super) enum ParkedKeyOutcome {
    /// An outage has parked the events, so the resend waits until the relay has delivered them.
    Awaited,
    /// The failure may be an outage, or may concern only this key.
    Uncertain,
    /// The events need an operator.
    Omitted,
}

impl ParkedKeyOutcome {
    pub(super) fn predict(unit: &ParkedUnit, sinks: &[(String, SinkConfig)]) -> Self {
        let Some(sink_name) = &unit.sink else { return Self::Omitted };
        // An event without a refusal has only waited behind an earlier one.
        let Some(refusal) = &unit.refusal else { return Self::Awaited };
        if !refusal.failure.is_unavailability() {
            return Self::Omitted;
        }

        // A webhook that accepts connections can respond with an error, or time out, for some keys only.
        let is_webhook = sinks
            .iter()
            .any(|(name, sink)| name == sink_name && matches!(sink, SinkConfig::Http(_)));
        let code = refusal.failure.peer_code().unwrap_or_default();
        let was_request_sent = code.starts_with("HTTP_") || code == "unconfirmed";
        if is_webhook && was_request_sent { Self::Uncertain } else { Self::Awaited }
    }
}
