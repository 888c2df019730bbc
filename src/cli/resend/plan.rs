//! Formats the plan of a resend: how many events go to each destination, and how many are omitted.
//!
//! The numbers come from the plan's [forecast](super), and take account of a
//! [redirect](super::redirect) such as `--to-topic`.

use pgoutbox_admin::resend::{DestinationCount, ResendForecast, ResendPlan};
use pgoutbox_config::Config;
use pgoutbox_primitives::unit::counted;
use pgoutbox_routing::{Destination, ResendRedirect};

use crate::cli::screen::{StatusLine, Tone};

/// How many destinations get a line of their own.
const MAX_LISTED_DESTINATIONS: usize = 50;

/// Returns the lines that `pgoutbox resend` prints before it starts, or for a dry run.
pub(super) fn lines<R>(plan: &ResendPlan<R>, config: &Config) -> Vec<StatusLine> {
    let forecast = &plan.forecast;
    let selected = format!("{} of {}", counted(plan.events, "event"), counted(plan.keys, "key"));

    let mut lines = Vec::new();
    if forecast.omitted() == 0 {
        lines.push(StatusLine::new("resend", selected));
    } else {
        lines.push(StatusLine::new("selected", selected));
        lines.push(StatusLine::new("resend", counted(forecast.sendable, "event")));
    }

    let mut unlisted = forecast.sendable;
    for count in forecast.destinations().iter().take(MAX_LISTED_DESTINATIONS) {
        lines.push(StatusLine::new("", describe_destination(count, config)));
        unlisted -= count.events;
    }
    if unlisted > 0 {
        let text = format!("{} routed to other destinations", counted(unlisted, "event"));
        lines.push(StatusLine::new("", text));
    }

    for omission in omissions(forecast) {
        lines.push(StatusLine::new("omit", omission).with_tone(Tone::Warning));
    }
    if forecast.uncertain > 0 {
        lines.push(
            StatusLine::new("may omit", possible_omission(forecast)).with_tone(Tone::Warning),
        );
    }
    // Name the relay and its database, so that an operator notices a wrong configuration file.
    lines.push(StatusLine::new("relay", &plan.relay));
    lines
}

/// Describes the events that will not be sent, with one entry for each cause.
pub(super) fn omissions(forecast: &ResendForecast) -> Vec<String> {
    // An event for RabbitMQ can be redirected only to an exchange, and any other event only to a
    // topic, subject or path.
    let why_not_redirectable = match forecast.redirect {
        Some(ResendRedirect::Exchange(..)) => {
            "not routed to RabbitMQ, which a redirect to an exchange requires"
        }
        _ => "routed to RabbitMQ, which a redirect to a topic, subject or path does not cover",
    };
    let causes = [
        (forecast.parked, "whose key has parked events"),
        (forecast.skipped, "that an operator has skipped"),
        (forecast.dead, "stored as dead"),
        (forecast.not_redirectable, why_not_redirectable),
        (forecast.unrouted, "that no route delivers"),
    ];
    causes
        .into_iter()
        .filter(|(events, _)| *events > 0)
        .map(|(events, cause)| format!("{} {cause}", counted(events, "event")))
        .collect()
}

/// Describes the *uncertain* events: those that go to a webhook, and whose key has parked events.
///
/// If the key was parked because the whole webhook was unavailable, the relay resends these events.
/// If the webhook rejects that key in particular, the relay omits them. The forecast cannot tell
/// which case applies.
pub(super) fn possible_omission(forecast: &ResendForecast) -> String {
    let events = counted(forecast.uncertain, "event");
    format!("{events} whose key has parked events, if the webhook fails only for some keys")
}

/// Describes the events for one destination. Its sink is named only if several are configured.
fn describe_destination(count: &DestinationCount<'_>, config: &Config) -> String {
    let quoted =
        |destination: &Destination| format!("`{}`", Destination::label(&destination.name()));
    let events = counted(count.events, "event");
    let routed = quoted(count.routed);
    let mut text = match &count.diverted_to {
        Some(target) => format!("{events} to {} instead of {routed}", quoted(target)),
        None => format!("{events} to {routed}"),
    };
    let sink_index = usize::from(count.sink.0);
    if config.sinks.len() > 1
        && let Some((sink, _)) = config.sinks.get(sink_index)
    {
        text.push_str(&format!(", through sink `{sink}`"));
    }
    text
}
