//! What `pgoutbox status` and the page say: a function of what `/status` gives, and nothing else.

mod parked;
mod slot;

use super::{AlertStatus, GapSummary, Problem, RankedGaps, StatusAnswer, StatusLine, Tone};
use crate::postgres::store::members::SetStatus;
use crate::postgres::store::receipts::ReceiptStatus;
use crate::primitives::advice::Advice;
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::{counted, show_bytes, show_seconds};
use crate::relay::report::state::{HoldsBack, RelayStatus, SinkStatus, State};
use crate::routing::Destination;

pub use slot::slot_summary;

/// Further gaps are only counted.
const LISTED_GAPS: usize = 5;

/// Everything about one relay, what a reader wants to know first at the top; `before` is an earlier answer,
/// for rates.
pub fn lines(status: &StatusAnswer, before: Option<&StatusAnswer>) -> Vec<StatusLine> {
    let mut lines = vec![relay(status)];
    let ranked = RankedGaps::outside_backfill(&status.monitor);
    lines.push(state(status, &ranked));
    if let State::Standby { holder } = &status.relay.state {
        lines.push(StatusLine::new("holder", holder).tone(Tone::Good));
    }
    lines.extend(status.problems.iter().flat_map(problem));
    // A single gap is fully described as a problem.
    if ranked.count() > 1 {
        lines.extend(gaps(&ranked));
    }
    lines.extend([events(status, before), unsettled(status), held_by(&status.relay)]);
    lines.extend(parked::lines(status));
    lines.extend(status.monitor.receipts.iter().flat_map(receipts));
    lines.extend(slot::lines(status));
    lines.extend(status.relay.sinks.iter().flat_map(sink));
    lines.push(alerts(&status.alerts));
    lines.extend(last_error(&status.relay));
    // Lines about one thing have their label once.
    let mut last = None;
    for line in &mut lines {
        let label = line.label;
        if label == last {
            line.label = Some("");
        }
        last = label;
    }
    lines
}

fn relay(status: &StatusAnswer) -> StatusLine {
    let StatusAnswer { name, version, uptime_seconds, relay, .. } = status;
    let uptime = show_seconds(*uptime_seconds);
    let reconnects = match relay.reconnects {
        0 => String::new(),
        count => {
            let source = if relay.group.is_some() { "Cassandra" } else { "PostgreSQL" };
            format!(", {} to {source}", counted(count, "reconnect"))
        }
    };
    StatusLine::new("relay", format!("{name}, version {version}, up for {uptime}{reconnects}"))
}

fn state(status: &StatusAnswer, gaps: &RankedGaps<'_>) -> StatusLine {
    let state = &status.relay.state;
    let text = match gaps.count() {
        0 => state.name().to_owned(),
        count => format!("{}, with {}", state.name(), counted(count, "gap")),
    };
    StatusLine::new("state", text).tone(status.problems.first().map_or(state.tone(), Problem::tone))
}

fn problem(problem: &Problem) -> impl Iterator<Item = StatusLine> {
    let Problem { severity, cause, effect, since, fix, detail, alerts, .. } = problem;
    let parts = [
        ("since", since.clock(Timestamp::now())),
        ("effect", effect.clone()),
        ("fix", fix.clone()),
        ("detail", detail.clone().unwrap_or_default()),
        ("alerts", alerts.join(", ")),
    ];
    let parts = parts.into_iter().filter(|(_, text)| !text.is_empty());
    let first = StatusLine::new(severity.name(), cause).tone(problem.tone());
    [first]
        .into_iter()
        .chain(parts.map(|(name, text)| StatusLine::new("", format!("  {name}: {text}"))))
}

/// What is wrong with a set of shards.
pub fn set_lines(set: &SetStatus) -> Vec<StatusLine> {
    let problems = [(set.inactivity(), Tone::Bad), (set.unfinished_reshard(), Tone::Warning)];
    let lines = |(problem, tone): (Option<Advice>, Tone)| {
        let Advice { cause, fix } = problem?;
        Some([
            StatusLine::new("shards", cause).tone(tone),
            StatusLine::new("", format!("  fix: {fix}")),
        ])
    };
    problems.into_iter().filter_map(lines).flatten().collect()
}

fn gaps(gaps: &RankedGaps<'_>) -> Vec<StatusLine> {
    let mut lines = Vec::new();
    for GapSummary { text, tone, fix } in gaps.top(LISTED_GAPS) {
        lines.push(StatusLine::new("gaps", text).tone(tone));
        lines.extend(fix.map(|fix| StatusLine::new("gaps", format!("  fix: {fix}"))));
    }
    lines.extend(gaps.omitted(LISTED_GAPS).map(|text| StatusLine::new("gaps", text)));
    lines
}

fn receipts(status: &ReceiptStatus) -> impl Iterator<Item = StatusLine> {
    let summary = status.summary().filter(|_| status.problem().is_none());
    summary
        .into_iter()
        .chain(status.exemption_summary())
        .map(|text| StatusLine::new("receipts", text))
}

fn events(status: &StatusAnswer, before: Option<&StatusAnswer>) -> StatusLine {
    // Counters begin again with the process, and at a reload.
    let before = before.filter(|before| before.relay.started_at == status.relay.started_at);
    let rate = |count: fn(&StatusAnswer) -> u64| {
        let seconds = status.uptime_seconds - before?.uptime_seconds;
        let grown = count(status).checked_sub(count(before?))?;
        (seconds > 0.0).then(|| grown as f64 / seconds)
    };
    let received = figure(rate(|status| status.events_received), show_rate);
    let delivered = |status: &StatusAnswer| status.relay.sinks.iter().map(|it| it.delivered).sum();
    let delivered = figure(rate(delivered), show_rate);
    StatusLine::new("events", format!("received {received}, delivered {delivered}"))
}

fn unsettled(status: &StatusAnswer) -> StatusLine {
    let RelayStatus { window_events, window_bytes, .. } = status.relay;
    if window_events == 0 {
        let drained = drained(status).map_or_else(String::new, |drained| format!("; {drained}"));
        return StatusLine::new("unsettled", format!("none{drained}"));
    }
    let events = counted(window_events, "event");
    let bytes = show_bytes(window_bytes as f64);
    // The retry of a parked event has no age.
    let age = status
        .oldest_unacknowledged_seconds
        .map(|it| format!(", the oldest committed {} ago", show_seconds(it)));
    StatusLine::new(
        "unsettled",
        format!("{events} (in {bytes} of read buffers){}", age.unwrap_or_default()),
    )
}

/// Reports that everything up to the monitor's last sample is delivered. Operators wait for this after stopping the
/// application.
fn drained(status: &StatusAnswer) -> Option<String> {
    let StatusAnswer { relay, monitor, .. } = status;
    let parked = &relay.parked;
    let has_parked = parked.events > 0 || parked.waiting > 0 || !parked.obstacles.is_empty();
    if has_parked || !monitor.gaps.is_empty() || relay.publication_gap.is_some() {
        return None;
    }
    let end = monitor.wal_position;
    let position = match monitor.unsent_events {
        // Only the active relay knows what is parked.
        Some(0) if matches!(relay.state, State::Streaming) => String::new(),
        None if Lsn::ZERO < end && end <= relay.confirmed.lsn() => format!(" ({end})"),
        _ => return None,
    };
    Some(format!("caught up with all commits until {}{position}", monitor.lag.looked_at?.second()))
}

/// The event that holds the confirmed position.
fn held_by(relay: &RelayStatus) -> StatusLine {
    let label = "held by";
    let Some(HoldsBack { event, sink, destination, reason, .. }) = &relay.blocked_by else {
        return StatusLine::new(label, "nothing");
    };
    let place = match (sink.as_str(), Destination::label(destination)) {
        ("", "") => String::new(),
        (sink, "") => format!(" for sink `{sink}`"),
        (sink, destination) => format!(" for sink `{sink}`, `{destination}`"),
    };
    match reason {
        Some(_) if relay.outage_of(sink).is_some() => {
            StatusLine::new(label, format!("event `{event}`{place}: the sink is down"))
                .tone(Tone::Warning)
        }
        Some(reason) => {
            StatusLine::new(label, format!("event `{event}`{place}: {reason}")).tone(Tone::Warning)
        }
        None => StatusLine::new(label, format!("event `{event}`{place}, in flight")),
    }
}

fn sink(sink: &SinkStatus) -> Vec<StatusLine> {
    let SinkStatus { name, connected, blocked, delivered, open_breakers, .. } = sink;
    let (connection, tone) = match (connected, blocked.is_empty()) {
        (true, true) => ("connected", Tone::Plain),
        (true, false) => ("connected, blocked", Tone::Warning),
        (false, true) => ("not connected", Tone::Bad),
        (false, false) => ("not connected, blocked", Tone::Bad),
    };
    let breaker = |place: Option<&str>| {
        let is_open = sink.outage().is_none()
            && open_breakers.iter().any(|it| it.destination.as_deref() == place);
        if is_open { "; circuit breaker open" } else { "" }
    };
    let text = format!("{name}: {connection}, delivered {delivered}{}", breaker(None));
    // The outage of a whole sink is listed as a problem.
    let blocked = blocked.iter().filter_map(|blocked| {
        let place = blocked.destination.as_deref()?;
        Some(
            StatusLine::new(
                "sinks",
                format!(
                    "  `{}`: {}{}",
                    Destination::label(place),
                    blocked.reason,
                    breaker(Some(place))
                ),
            )
            .tone(Tone::Warning),
        )
    });
    [StatusLine::new("sinks", text).tone(tone)].into_iter().chain(blocked).collect()
}

fn alerts(alerts: &[AlertStatus]) -> StatusLine {
    let names = Vec::from_iter(alerts.iter().map(|it| format!("{} {}", it.severity, it.name)));
    StatusLine::new(
        "alerts",
        if names.is_empty() { "none firing".to_owned() } else { names.join(", ") },
    )
}

/// Left out if the state's reason says it already.
fn last_error(relay: &RelayStatus) -> Option<StatusLine> {
    let text = match &relay.last_error {
        None => "none".to_owned(),
        Some(error) if relay.state.reason() == Some(&error.reason) => return None,
        Some(error) => format!("{}: {}", error.at, error.reason),
    };
    Some(StatusLine::new("last error", text))
}

/// `0.4/s`, `1234/s`.
fn show_rate(per_second: f64) -> String {
    let digits = usize::from(per_second < 99.95);
    format!("{per_second:.digits$}/s")
}

/// A figure as `show` gives it, or `unknown`.
fn figure<T>(value: Option<T>, show: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| "unknown".to_owned(), show)
}

#[cfg(test)]
mod tests;
