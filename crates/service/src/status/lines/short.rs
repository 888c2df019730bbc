//! Builds the short view that `pgoutbox status` prints on a terminal: the state, what needs
//! attention, and a few metrics.
//!
//! It omits a warning of the full view only if another line reports the same condition.

use pgoutbox_primitives::unit::{counted, show_seconds};
use pgoutbox_relay::status::state::{RelayStatus, ReportedOrigin, State};

use super::{
    alerts_line, blank_repeated_labels, consequence_lines, describe_caught_up, entry_lines,
    event_rates_line, held_by_line, omitted_line, opening_lines, parked, resend_line, sink_lines,
    slot,
};
use crate::status::{Attention, ProblemKind, Section, StatusLine, StatusSnapshot, Tone};

/// Returns the short view of one relay. Rates need `previous`, an earlier status.
pub fn short_status_lines(
    status: &StatusSnapshot,
    previous: Option<&StatusSnapshot>,
) -> Vec<StatusLine> {
    let relay = &status.relay;
    let mut view = ShortView { lines: opening_lines(status), listed: Vec::new() };
    view.add_relay(status);

    let mut lines = view.lines;
    // A standby reads nothing, so its own counts would suggest that no events flow or wait.
    if !status.stands_by() {
        lines.push(event_rates_line(status, previous));
        lines.push(waiting_line(status));
    }
    lines.push(slot::backlog_line(status));
    for sink in &relay.sinks {
        // Take only the sink's own line. Its blocked destinations are listed above.
        lines.extend(sink_lines(status, sink).into_iter().next());
    }

    blank_repeated_labels(&mut lines);
    lines
}

/// Collects what needs attention in one relay or in several shards, without repeating itself.
#[derive(Debug, Default)]
pub struct ShortView {
    lines: Vec<StatusLine>,
    /// What needs attention in the shards that were already added.
    listed: Vec<Attention>,
}

impl ShortView {
    /// Adds the `summary` of a shard, and below it whatever no earlier shard has reported. `status`
    /// is `None` if the shard does not answer. The problems of the whole set are left to the
    /// caller.
    pub fn add_shard(&mut self, mut summary: StatusLine, status: Option<&StatusSnapshot>) {
        let Some(mut status) = status.cloned() else {
            self.lines.push(summary);
            return;
        };
        status.attention.retain(|entry| {
            !matches!(entry.kind, Some(ProblemKind::ShardStopped | ProblemKind::Resharding))
        });

        let repeated =
            status.attention_in(Section::Problems).filter(|it| self.is_listed(it)).count();
        if repeated > 0 {
            summary.text += &format!(", {} listed above", counted(repeated as u64, "problem"));
        }
        self.lines.push(summary);
        self.add_relay(&status);
    }

    pub fn into_lines(self) -> Vec<StatusLine> {
        self.lines
    }

    fn add_relay(&mut self, status: &StatusSnapshot) {
        for section in [Section::Problems, Section::Gaps, Section::Parked, Section::Warnings] {
            for entry in status.attention_in(section) {
                if self.is_listed(entry) {
                    // An earlier shard has shown the cause, so add only its effects on this one.
                    self.lines.extend(consequence_lines(entry));
                } else {
                    self.lines.extend(entry_lines(entry));
                }
            }
            self.lines.extend(omitted_line(status, section));
        }
        self.listed.extend_from_slice(&status.attention);

        let relay = &status.relay;
        // The reason of a blocked relay already says that the window is full. That of a halted
        // relay does not, so it needs this line.
        if !matches!(relay.state, State::Blocked { .. }) {
            self.lines.extend(parked::full_window_line(relay));
        }
        self.lines.extend(parked::capacity_line(&relay.parked));
        if is_held_without_entry(relay) {
            self.lines.push(held_by_line(relay));
        }
        self.lines.extend(status.monitor.resend.iter().map(|resend| resend_line(resend, relay)));
        self.add_source_warnings(status);

        let mut unlisted_alerts = status.firing_alerts();
        unlisted_alerts
            .retain(|alert| !self.listed.iter().any(|it| it.alerts.contains(&alert.name)));
        if !unlisted_alerts.is_empty() {
            self.lines.push(alerts_line(status, &unlisted_alerts).with_tone(Tone::Warning));
        }
    }

    /// Whether an earlier shard has reported the same as `entry`.
    fn is_listed(&self, entry: &Attention) -> bool {
        // All shards use the same sinks, destinations and columns, so such entries differ only in
        // their counts. A halt is different, because its fix names the shard's own event.
        let is_shared = entry.kind != Some(ProblemKind::Halted)
            && matches!(
                entry.origin,
                ReportedOrigin::Sink { .. }
                    | ReportedOrigin::Destination { .. }
                    | ReportedOrigin::Column { .. }
            );
        self.listed.iter().any(|listed| {
            let is_copy = listed.cause == entry.cause && listed.fix == entry.fix;
            let has_same_origin = is_shared && listed.origin == entry.origin;
            listed.kind == entry.kind
                && listed.severity == entry.severity
                && (is_copy || has_same_origin)
        })
    }

    /// Adds the full view's warnings about the source, unless a warning of the monitor already
    /// covers them. A forecast is added if it is a warning, or if the relay has any problem.
    fn add_source_warnings(&mut self, status: &StatusSnapshot) {
        let monitor = &status.monitor;
        let has_monitor_warnings = !monitor.warnings.is_empty();
        let has_forecast = monitor.seconds_to_exhaustion.is_some()
            || monitor.seconds_to_full_disk.is_some()
            || monitor.seconds_to_full_parking.is_some();

        for line in slot::lines(status) {
            let is_warning = matches!(line.tone, Tone::Warning | Tone::Bad);
            let is_shown = match line.label {
                // The monitor's lines are already in the list of what needs attention.
                Some("monitor") => false,
                Some("time left") if has_forecast => is_warning || !status.problems.is_empty(),
                Some("time left" | "walsender") if has_monitor_warnings => false,
                Some("slot") if has_monitor_warnings && monitor.wal_status_danger().is_some() => {
                    false
                }
                _ => is_warning,
            };
            if is_shown && !self.lines.contains(&line) {
                self.lines.push(line);
            }
        }
    }
}

/// Whether the event that holds back the confirmed position waits for a reason that has no entry in
/// the list of what needs attention, such as a rate limit.
fn is_held_without_entry(relay: &RelayStatus) -> bool {
    relay.blocked_by.as_ref().is_some_and(|event| {
        let is_sink_stopped =
            relay.outage_of(&event.sink).is_some() || relay.is_paused(&event.sink);
        // `failed_event` is set if the reason is a failure. That has an entry, as does a stopped
        // sink.
        event.reason.is_some() && event.failed_event.is_none() && !is_sink_stopped
    })
}

/// Counts the events that the relay has read but not delivered.
fn waiting_line(status: &StatusSnapshot) -> StatusLine {
    let relay = &status.relay;
    let mut parts = Vec::new();
    if relay.only_in_memory() > 0 {
        let at_least = if relay.window_at_limit { "at least " } else { "" };
        let mut text = format!("{at_least}{}", counted(relay.only_in_memory(), "event"));
        if let Some(seconds) = status.oldest_unacknowledged_seconds {
            text += &format!(", the oldest committed {} ago", show_seconds(seconds));
        }
        parts.push(text);
    }
    if relay.parked.complete() > 0 {
        parts.push(counted(relay.parked.complete(), "parked event"));
    }
    if relay.parked.incomplete() > 0 {
        parts.push(counted(relay.parked.incomplete(), "incomplete event"));
    }

    let text = if !parts.is_empty() {
        parts.join("; ")
    } else if let Some(note) = describe_caught_up(status) {
        format!("none; {note}")
    } else {
        // Events may still wait in the database.
        "none in the relay".to_owned()
    };
    StatusLine::new("waiting", text)
}
