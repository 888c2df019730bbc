//! Turns a response of `/status` into the lines that `pgoutbox status` and the web UI show, without
//! any I/O.
//!
//! [What needs attention](Attention) is printed near the top. Later lines do not repeat the errors
//! and fixes that those entries state.
//!
//! The submodules build the lines about the instances, the parked events and the slot, and the
//! short view for terminals. An empty label continues the line above.

mod instances;
mod parked;
mod slot;
mod short;

use pgoutbox_postgres_jobs::resend::OpenResend;
use pgoutbox_postgres_store::receipts::ReceiptStatus;
use pgoutbox_postgres_store::shards::members::SetStatus;
use pgoutbox_primitives::advice::Advice;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::{counted, show_seconds};
use pgoutbox_relay::status::state::{RelayStatus, SinkStatus, State};
use pgoutbox_routing::Destination;
pub use short::{ShortView, short_status_lines};
pub use slot::slot_summary;

use super::pauses::is_total_outage;
use super::{
    Attention, Consequence, FiringAlert, MAX_LISTED_GAPS, ProblemKind, RankedGaps, Section,
    StatusLine, StatusSnapshot, Tone,
};

/// Returns all lines about one relay, the most important first. Rates need `previous`, an earlier
/// status.
pub fn status_lines(status: &StatusSnapshot, previous: Option<&StatusSnapshot>) -> Vec<StatusLine> {
    let mut lines = opening_lines(status);
    // `Section::Warnings` is left out here, because `slot::lines` adds most warnings below.
    for section in [Section::Problems, Section::Gaps, Section::Parked] {
        lines.extend(status.attention_in(section).flat_map(entry_lines));
        lines.extend(omitted_line(status, section));
    }
    lines.extend(status.attention.iter().filter(|it| is_config_warning(it)).flat_map(entry_lines));

    // A standby reads nothing, so its own counts would suggest that no events flow or wait.
    if !status.stands_by() {
        lines.push(event_rates_line(status, previous));
        lines.push(unsettled_line(status));
        lines.push(held_by_line(&status.relay));
    }
    lines.extend(parked::lines(status));
    lines.extend(status.monitor.resend.iter().map(|resend| resend_line(resend, &status.relay)));
    lines.extend(status.monitor.receipts.iter().flat_map(receipt_lines));
    lines.extend(slot::lines(status));
    lines.extend(status.relay.sinks.iter().flat_map(|sink| sink_lines(status, sink)));
    lines.push(alerts_line(status, &status.firing_alerts()));
    lines.extend(last_error_line(&status.relay));

    blank_repeated_labels(&mut lines);
    lines
}

fn blank_repeated_labels(lines: &mut [StatusLine]) {
    let mut previous_label = None;
    for line in lines {
        let label = line.label;
        if label == previous_label {
            line.label = Some("");
        }
        previous_label = label;
    }
}

/// Names the relay, its state and its instances.
fn opening_lines(status: &StatusSnapshot) -> Vec<StatusLine> {
    let gaps = RankedGaps::outside_backfill(&status.monitor);
    let mut lines = vec![relay_line(status), state_line(status, &gaps)];
    // `holder` describes the active instance, for which this one is standing by.
    if let State::Standby { holder } = &status.relay.state {
        lines.push(StatusLine::new("holder", holder).with_tone(Tone::Good));
    }
    lines.extend(instances::lines(status));
    lines
}

fn relay_line(status: &StatusSnapshot) -> StatusLine {
    let StatusSnapshot { name, version, uptime_seconds, relay, .. } = status;
    let mut uptime = show_seconds(*uptime_seconds);
    // `uptime_seconds` begins anew with each reload, which alone would look like a crash.
    if status.process_started_at.is_some_and(|start| start < relay.started_at) {
        let total = show_seconds(status.process_uptime_seconds());
        uptime = format!("{total}, last reloaded {uptime} ago");
    }
    let reconnects = match relay.reconnects {
        0 => String::new(),
        count => {
            let source = if relay.consumer_group.is_some() { "Cassandra" } else { "PostgreSQL" };
            format!(", {} to {source}", counted(count, "reconnect"))
        }
    };
    StatusLine::new("relay", format!("{name}, version {version}, up for {uptime}{reconnects}"))
}

fn state_line(status: &StatusSnapshot, gaps: &RankedGaps<'_>) -> StatusLine {
    let state = &status.relay.state;
    let label = status.relay.state_label();
    let mut text = match gaps.count() {
        0 => label.to_owned(),
        count => format!("{label}, with {}", counted(count, "gap")),
    };
    // A pause is no state of its own, but `streaming` alone would suggest that all events flow.
    match status.relay.paused.as_slice() {
        [] => {}
        [pause] => text += &format!("; sink `{}` is paused", pause.sink),
        pauses => text += &format!("; {} sinks are paused", pauses.len()),
    }
    let worst_problem = status.attention_in(Section::Problems).next();
    let mut tone = worst_problem.map_or(state.tone(), Attention::tone);
    // Delivery is not affected yet, but a failover would change the configuration in effect.
    if status.attention.iter().any(is_config_warning) {
        text += "; the instances' configurations differ";
        if tone != Tone::Bad {
            tone = Tone::Warning;
        }
    }
    StatusLine::new("state", text).with_tone(tone)
}

/// Whether `entry` warns that another instance has another configuration.
fn is_config_warning(entry: &Attention) -> bool {
    entry.kind == Some(ProblemKind::ConfigDiffers)
}

/// Describes an entry with its fix, and then its consequences.
fn entry_lines(entry: &Attention) -> Vec<StatusLine> {
    let label = section_label(entry.section).unwrap_or(entry.severity.name());
    let mut lines = vec![StatusLine::new(label, &entry.cause).with_tone(entry.tone())];
    for (name, text) in [
        ("since", entry.since.map(|since| since.format_to_minute(Timestamp::now()))),
        ("effect", entry.effect.clone()),
        ("fix", entry.fix.clone()),
        ("detail", entry.detail.clone()),
        ("alerts", Some(entry.alerts.join(", "))),
    ] {
        if let Some(text) = text.filter(|text| !text.is_empty()) {
            lines.push(StatusLine::new("", format!("  {name}: {text}")));
        }
    }
    lines.extend(consequence_lines(entry));
    lines
}

fn consequence_lines(entry: &Attention) -> impl Iterator<Item = StatusLine> {
    entry.consequences.iter().map(|Consequence { section, text }| match section_label(*section) {
        Some(label) => StatusLine::new(label, format!("{text}; see the cause above")),
        None => StatusLine::new("", format!("  also: {text}")),
    })
}

/// Returns `None` for the sections whose entries are labeled with their severity.
fn section_label(section: Section) -> Option<&'static str> {
    match section {
        Section::Problems | Section::Warnings => None,
        Section::Gaps => Some("gaps"),
        // These events may be held in memory, so `parked` would not be true of all.
        Section::Parked => Some("waiting"),
    }
}

/// Returns the line that says how many entries of `section` were cut to keep the list short.
fn omitted_line(status: &StatusSnapshot, section: Section) -> Option<StatusLine> {
    match section {
        Section::Problems | Section::Warnings => None,
        Section::Gaps => {
            let gaps = RankedGaps::outside_backfill(&status.monitor);
            gaps.describe_omitted(MAX_LISTED_GAPS).map(|text| StatusLine::new("gaps", text))
        }
        Section::Parked => parked::omitted_line(&status.relay),
    }
}

/// Describes the problems of a set of shards: shards that are not running, and an unfinished
/// reshard.
pub fn shard_set_lines(set: &SetStatus) -> Vec<StatusLine> {
    let problems =
        [(set.inactive_shards_advice(), Tone::Bad), (set.unfinished_reshard(), Tone::Warning)];
    let mut lines = Vec::new();
    for (problem, tone) in problems {
        if let Some(Advice { cause, fix }) = problem {
            lines.push(StatusLine::new("shards", cause).with_tone(tone));
            lines.push(StatusLine::new("", format!("  fix: {fix}")));
        }
    }
    lines
}

/// Shows how far a resend has come, and what can hold it up.
fn resend_line(resend: &OpenResend, relay: &RelayStatus) -> StatusLine {
    let mut parts = vec![format!("sent {} of {}", resend.sent, counted(resend.events, "event"))];
    if resend.is_canceled {
        parts.push("canceling".to_owned());
    }
    // Every paused sink is mentioned, because the stored resend does not say which sinks its
    // remaining events go to.
    for pause in &relay.paused {
        parts.push(format!("any for sink `{}` wait until it is resumed", pause.sink));
    }
    if let Some(reason) = &resend.waiting_for {
        let reason =
            if is_total_outage(relay) { "no sink accepts events" } else { reason.as_str() };
        parts.push(format!("waiting: {reason}"));
    }
    let tone = if resend.waiting_for.is_some() { Tone::Warning } else { Tone::Plain };
    StatusLine::new("resend", parts.join("; ")).with_tone(tone)
}

fn receipt_lines(status: &ReceiptStatus) -> impl Iterator<Item = StatusLine> {
    // If the audit has found rows without a receipt ("unaccounted" rows), that is already listed as
    // a problem, and replaces the summary.
    let summary = if status.unaccounted_rows_advice().is_none() { status.summary() } else { None };
    summary
        .into_iter()
        .chain(status.exemption_summary())
        .map(|text| StatusLine::new("receipts", text))
}

fn event_rates_line(status: &StatusSnapshot, previous: Option<&StatusSnapshot>) -> StatusLine {
    // A restart or a reload resets `uptime_seconds`, and a relay that is starting does not list all
    // of its sinks yet.
    let previous = previous.filter(|previous| {
        previous.relay.started_at == status.relay.started_at
            && previous.relay.sinks.len() == status.relay.sinks.len()
    });
    let rate = |count: fn(&StatusSnapshot) -> u64| {
        let seconds = status.uptime_seconds - previous?.uptime_seconds;
        let increase = count(status).checked_sub(count(previous?))?;
        (seconds > 0.0).then(|| increase as f64 / seconds)
    };
    let received = show_or_unknown(rate(|status| status.events_received), show_rate);
    let total_delivered =
        |status: &StatusSnapshot| status.relay.sinks.iter().map(|sink| sink.delivered).sum();
    let delivered = show_or_unknown(rate(total_delivered), show_rate);
    StatusLine::new("events", format!("received {received}, delivered {delivered}"))
}

fn unsettled_line(status: &StatusSnapshot) -> StatusLine {
    let window_events = status.relay.window_events;
    if window_events == 0 {
        let is_polling = status.monitor.unsent_events.is_some();
        let text = match describe_caught_up(status) {
            Some(note) if is_polling => format!("none; {note}"),
            Some(note) => format!("none; {note} ({})", status.monitor.wal_position),
            None => "none".to_owned(),
        };
        return StatusLine::new("unsettled", text);
    }
    let events = counted(window_events, "event");
    let unread = if status.relay.window_at_limit { "; more may be unread" } else { "" };
    // The age is unknown if the window holds only retries of parked events.
    let age = status
        .oldest_unacknowledged_seconds
        .map(|seconds| format!(", the oldest committed {} ago", show_seconds(seconds)));
    StatusLine::new(
        "unsettled",
        format!("{events} (read, but not yet delivered){}{unread}", age.unwrap_or_default()),
    )
}

/// Returns a note that everything up to the monitor's last sample is delivered, or `None` if events
/// may remain. An operator who has stopped the application waits for this note to know that its
/// last events have been delivered.
fn describe_caught_up(status: &StatusSnapshot) -> Option<String> {
    let StatusSnapshot { relay, monitor, .. } = status;
    let parked = &relay.parked;
    let has_waiting = relay.undelivered() > 0 || parked.waiting > 0 || !parked.obstacles.is_empty();
    if has_waiting || !monitor.gaps.is_empty() || relay.publication_gap.is_some() {
        return None;
    }

    let wal_end = monitor.wal_position;
    let is_caught_up = match monitor.unsent_events {
        // A polling relay is caught up if it has no unprocessed rows. Its state must be
        // `Streaming`, which also stands for active polling, because only the active
        // instance knows whether events are parked.
        Some(rows) => rows == 0 && matches!(relay.state, State::Streaming),
        // A relay that reads the WAL has no row count, and must have confirmed the sampled end of
        // the WAL. Zero means that it is unknown.
        None => Lsn::ZERO < wal_end && wal_end <= relay.confirmed.lsn(),
    };
    let sample_time = monitor.lag.looked_at?.format_time_of_day();
    is_caught_up.then(|| format!("caught up with all commits until {sample_time}"))
}

/// Describes the oldest unsettled event, which holds back the confirmed position.
fn held_by_line(relay: &RelayStatus) -> StatusLine {
    let label = "held by";
    let Some(oldest) = &relay.blocked_by else { return StatusLine::new(label, "nothing") };
    let event = &oldest.event;
    let sink = &oldest.sink;
    // The sink and the destination are empty if routing has not determined them, as for an event
    // that matches no route.
    let target = match (sink.as_str(), Destination::label(&oldest.destination)) {
        ("", "") => String::new(),
        (sink, "") => format!(" for sink `{sink}`"),
        (sink, destination) => format!(" for sink `{sink}`, `{destination}`"),
    };
    // `reason` says why the event cannot be delivered. Without one, the event is merely waiting for
    // its acknowledgement.
    match &oldest.reason {
        Some(_) if relay.is_paused(sink) => {
            StatusLine::new(label, format!("event `{event}`{target}: the sink is paused"))
        }
        Some(_) if relay.outage_of(sink).is_some() => {
            StatusLine::new(label, format!("event `{event}`{target}: the sink is down"))
                .with_tone(Tone::Warning)
        }
        Some(reason) => {
            // If the event has failed, or waits for one that has, the list of what needs attention
            // already shows the error, so it is not repeated here.
            let reason = match oldest.describe_other_failed_event() {
                Some(wait) => wait,
                None if oldest.failed_event.is_some() => "it cannot be delivered".to_owned(),
                None => reason.clone(),
            };
            StatusLine::new(label, format!("event `{event}`{target}: {reason}"))
                .with_tone(Tone::Warning)
        }
        None => StatusLine::new(label, format!("event `{event}`{target}, in flight")),
    }
}

/// Returns one line about the sink, and then one for each of its blocked destinations.
fn sink_lines(status: &StatusSnapshot, sink: &SinkStatus) -> Vec<StatusLine> {
    let relay = &status.relay;
    let SinkStatus { name, connected, blocked, delivered, found, open_breakers, .. } = sink;
    let (connection, tone) = match (connected, blocked.is_empty()) {
        // The broker of a paused sink is often down for maintenance, which is no cause for alarm.
        (true, _) if relay.is_paused(name) => ("paused, connected", Tone::Plain),
        (false, _) if relay.is_paused(name) => ("paused, not connected", Tone::Plain),
        (true, true) => ("connected", Tone::Plain),
        (true, false) => ("connected, blocked", Tone::Warning),
        (false, true) => ("not connected", Tone::Bad),
        (false, false) => ("not connected, blocked", Tone::Bad),
    };

    // While the whole sink is down, its open breakers are not worth a note.
    let breaker_note = |destination: Option<&str>| {
        let is_open = sink.outage().is_none()
            && open_breakers.iter().any(|breaker| breaker.destination.as_deref() == destination);
        if is_open { "; circuit breaker open" } else { "" }
    };
    let counts = match *found {
        _ if status.stands_by() => String::new(),
        0 => format!(", delivered {delivered}"),
        found => format!(", delivered {delivered}, found {found} in Kafka already"),
    };
    let text = format!("{name}: {connection}{counts}{}", breaker_note(None));

    let mut lines = vec![StatusLine::new("sinks", text).with_tone(tone)];
    for entry in blocked {
        // The outage of a whole sink is already listed as a problem.
        let Some(destination) = entry.destination.as_deref() else { continue };
        let label = Destination::label(destination);
        let text = format!("  `{label}`: blocked{}", breaker_note(Some(destination)));
        lines.push(StatusLine::new("sinks", text).with_tone(Tone::Warning));
    }
    lines
}

fn alerts_line(status: &StatusSnapshot, alerts: &[FiringAlert]) -> StatusLine {
    let names =
        Vec::from_iter(alerts.iter().map(|alert| format!("{} {}", alert.severity, alert.name)));
    let lacks_active_figures = status.stands_by() && status.undelivered_events().is_none();
    let text = if !names.is_empty() {
        names.join(", ")
    } else if lacks_active_figures {
        "none firing here; those of the active instance are unknown".to_owned()
    } else {
        "none firing".to_owned()
    };
    StatusLine::new("alerts", text)
}

/// Describes the last error. Returns `None` if it persists, because it is then shown already.
fn last_error_line(relay: &RelayStatus) -> Option<StatusLine> {
    let text = match &relay.last_error {
        None => "none".to_owned(),
        Some(error) if relay.is_current_error(&error.reason) => return None,
        Some(error) => format!("{}: {}", error.at, error.reason),
    };
    Some(StatusLine::new("last error", text))
}

/// Formats a rate with one decimal, as in `0.4/s`, or with none if it rounds to 100 or more, as in
/// `1234/s`.
fn show_rate(per_second: f64) -> String {
    let digits = if per_second < 99.95 { 1 } else { 0 };
    format!("{per_second:.digits$}/s")
}

fn show_or_unknown<T>(value: Option<T>, show: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| "unknown".to_owned(), show)
}

#[cfg(test)]
mod tests;
