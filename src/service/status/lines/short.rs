//! Builds the short view that `pgoutbox status` prints on a terminal: the state, what needs attention, and a few figures.
//!
//! One error can appear in many parts of a status: as a problem, as the reason for parked events, and under its sink. This
//! view prints it once. It omits a warning of the full view only if another line reports the same condition.

use super::{
    alerts_line, blank_repeated_labels, describe_caught_up, event_rates_line, gap_lines,
    held_by_line, opening_lines, parked, problem_lines, resend_line, sink_lines, slot,
};
use crate::postgres::monitor::SlotReport;
use crate::primitives::unit::{counted, show_seconds};
use crate::relay::report::state::{ObstacleStatus, RelayStatus, State};
use crate::routing::Destination;
use crate::service::status::{Problem, ProblemKind, RankedGaps, StatusLine, StatusSnapshot, Tone};

/// Stands for an error that an earlier line has printed.
const SEE_ABOVE: &str = "see above";

/// Returns the short view of one relay. Rates need `previous`, an earlier status.
pub fn short_status_lines(
    status: &StatusSnapshot,
    previous: Option<&StatusSnapshot>,
) -> Vec<StatusLine> {
    let relay = &status.relay;
    let mut view = ShortView { lines: opening_lines(status) };
    view.add_problems_and_warnings(status);

    let mut lines = view.lines;
    // A standby reads nothing, so its own figures would suggest that no events flow or wait.
    if !matches!(relay.state, State::Standby { .. }) {
        lines.push(event_rates_line(status, previous));
        lines.push(waiting_line(status));
    }
    lines.push(slot::backlog_line(status));
    for sink in &relay.sinks {
        // The further lines list the blocked destinations, which are among the warnings.
        lines.extend(sink_lines(relay, sink).into_iter().next());
    }

    blank_repeated_labels(&mut lines);
    lines
}

/// Collects what needs attention in one relay or in several shards, without repeating itself.
#[derive(Debug, Default)]
pub struct ShortView {
    lines: Vec<StatusLine>,
}

impl ShortView {
    /// Adds the `summary` of a shard, and below it whatever no earlier shard has reported. `status` is `None` if the shard
    /// does not answer. The problems of the whole set are left to the caller.
    pub fn add_shard(&mut self, mut summary: StatusLine, status: Option<&StatusSnapshot>) {
        let Some(mut status) = status.cloned() else {
            self.lines.push(summary);
            return;
        };
        status.problems.retain(|problem| {
            !matches!(problem.kind, ProblemKind::ShardStopped | ProblemKind::Resharding)
        });

        let repeated = status.problems.iter().filter(|problem| self.has_problem(problem)).count();
        if repeated > 0 {
            summary.text += &format!(", {} listed above", counted(repeated as u64, "problem"));
        }
        self.lines.push(summary);
        self.add_problems_and_warnings(&status);
    }

    pub fn into_lines(self) -> Vec<StatusLine> {
        self.lines
    }

    fn add_problems_and_warnings(&mut self, status: &StatusSnapshot) {
        let relay = &status.relay;
        for problem in &status.problems {
            self.add_problem(problem, relay);
        }
        self.add_further_gaps(&status.monitor);
        self.add_obstacles(status);
        self.add_parking_warnings(relay);
        self.add_blocked_destinations(relay);
        self.add_blocking_event(relay);
        self.add_resend(status);
        self.add_monitor_warnings(status);
        self.add_source_warnings(status);

        let mut unlisted_alerts = status.alerts.clone();
        unlisted_alerts.retain(|alert| !self.mentions(&alert.name));
        if !unlisted_alerts.is_empty() {
            self.lines.push(alerts_line(&unlisted_alerts).with_tone(Tone::Warning));
        }
    }

    fn add_problem(&mut self, problem: &Problem, relay: &RelayStatus) {
        // A rejection can both block the relay and park events. `add_obstacles` counts the events in any case.
        let repeats_rejection = problem.kind == ProblemKind::Parked
            && relay.parked.obstacles.iter().any(|obstacle| {
                problem.cause.starts_with(&obstacle.reason) && self.mentions(&obstacle.reason)
            });
        if repeats_rejection || self.has_problem(problem) {
            return;
        }

        // The detail of an alert begins with its cause.
        let detail = problem.detail.as_deref().map(|detail| {
            let rest = detail.strip_prefix(problem.cause.as_str()).unwrap_or(detail);
            rest.trim_start_matches([':', ' ']).to_owned()
        });
        self.lines.extend(problem_lines(&Problem { detail, ..problem.clone() }));
    }

    /// Lists the gaps apart from the most urgent one, if a problem describes that.
    fn add_further_gaps(&mut self, monitor: &SlotReport) {
        let gaps = RankedGaps::outside_backfill(monitor);
        let Some(most_urgent) = gaps.headline() else { return };
        let skipped_gaps = if self.mentions(&most_urgent.text) { 1 } else { 0 };
        self.lines.extend(gap_lines(&gaps, skipped_gaps));
    }

    /// Counts the waiting events of each *obstacle*, a destination that rejects events, and names the first of them.
    fn add_obstacles(&mut self, status: &StatusSnapshot) {
        let relay = &status.relay;
        let now = parked::relay_clock_time(relay, status.uptime_seconds);
        // Outages, pauses and catch-ups are problems of their own, and no single event causes them.
        let rejections = Vec::from_iter(relay.parked.obstacles.iter().filter(|obstacle| {
            !obstacle.catching_up && parked::describe_stopped_sink(relay, obstacle).is_none()
        }));

        for &obstacle in rejections.iter().take(parked::MAX_LISTED_OBSTACLES) {
            let reason = self.or_see_above(&obstacle.reason).to_owned();
            let text = ObstacleStatus { reason, ..obstacle.clone() }.describe(now);
            self.add_warning("parked", text, Some(&obstacle.remediation()));
        }
        self.lines.extend(parked::omitted_line(rejections.len(), &relay.parked));
    }

    fn add_parking_warnings(&mut self, relay: &RelayStatus) {
        // A blocked relay gives the full window as its reason, but a halted one does not.
        if !relay.reason().contains("the window is full") {
            self.lines.extend(parked::full_window_line(relay));
        }

        let mut parking = relay.parked.clone();
        parking.retry_failure = parking.retry_failure.filter(|failure| !self.mentions(failure));
        parking.failure = parking.failure.map(|failure| self.or_see_above(&failure).to_owned());
        self.lines.extend(parked::storage_lines(&parking));
    }

    fn add_blocked_destinations(&mut self, relay: &RelayStatus) {
        for sink in &relay.sinks {
            for blocked in &sink.blocked {
                // The outage of a whole sink is already listed as a problem.
                let Some(destination) = &blocked.destination else { continue };
                let has_obstacle = relay.parked.obstacles.iter().any(|obstacle| {
                    obstacle.sink == sink.name && obstacle.destination == *destination
                });
                if has_obstacle && self.mentions(&blocked.reason) {
                    continue;
                }

                let destination = Destination::label(destination);
                let reason = self.or_see_above(&blocked.reason);
                let text = format!("`{destination}` of sink `{}`: {reason}", sink.name);
                self.add_warning("blocked", text, blocked.fix.as_deref());
            }
        }
    }

    /// Names the event that holds back the confirmed position, if it waits for a reason that no line has given.
    fn add_blocking_event(&mut self, relay: &RelayStatus) {
        let Some(event) = &relay.blocked_by else { return };
        let Some(reason) = &event.reason else { return };
        let is_sink_stopped =
            relay.outage_of(&event.sink).is_some() || relay.is_paused(&event.sink);
        let waits_for_listed_obstacle =
            relay.parked.obstacles.iter().any(|obstacle| {
                reason.contains(&obstacle.reason) && self.mentions(&obstacle.reason)
            });
        if !is_sink_stopped && !waits_for_listed_obstacle && !self.mentions(reason) {
            self.lines.push(held_by_line(relay));
        }
    }

    fn add_resend(&mut self, status: &StatusSnapshot) {
        let Some(mut resend) = status.monitor.resend.clone() else { return };
        // The error's fix follows a semicolon.
        let error = resend.waiting_for.as_deref().and_then(|reason| reason.split("; ").next());
        if error.is_some_and(|error| self.mentions(error)) {
            resend.waiting_for = Some(SEE_ABOVE.to_owned());
        }
        self.lines.push(resend_line(&resend, &status.relay));
    }

    /// Adds the dangers that the *monitor*, the task that samples the database, has found, and its own failure.
    fn add_monitor_warnings(&mut self, status: &StatusSnapshot) {
        let monitor = &status.monitor;
        // The problem of a lost slot describes this danger in other words.
        let reports_lost_slot = status.problems.iter().any(|it| it.kind == ProblemKind::SlotLost);
        let slot_danger = monitor.wal_status_danger().map(|danger| danger.to_string());

        for warning in &monitor.warnings {
            let (danger, fix) = match warning.split_once("; fix: ") {
                Some((danger, fix)) => (danger, Some(fix)),
                None => (warning.as_str(), None),
            };
            let repeats_lost_slot = reports_lost_slot && slot_danger.as_deref() == Some(danger);
            if !repeats_lost_slot && !self.mentions(danger) {
                self.add_warning("warning", danger.to_owned(), fix);
            }
        }

        if let Some(failure) = &monitor.lag.failure {
            let failure = self.or_see_above(failure);
            let text = format!(
                "the figures may be outdated, because the last check of the database failed: {failure}"
            );
            self.add_warning("warning", text, /* fix */ None);
        }
    }

    /// Adds any forecast, and the full view's warnings about the source, unless a warning of the monitor has explained them.
    fn add_source_warnings(&mut self, status: &StatusSnapshot) {
        let monitor = &status.monitor;
        let has_explanations = !monitor.warnings.is_empty();
        let has_forecast = monitor.seconds_to_exhaustion.is_some()
            || monitor.seconds_to_full_disk.is_some()
            || monitor.seconds_to_full_parking.is_some();

        for line in slot::lines(status) {
            let is_warning = matches!(line.tone, Tone::Warning | Tone::Bad);
            let is_shown = match line.label {
                // `add_monitor_warnings` has added these.
                Some("monitor") => false,
                Some("time left") if has_forecast => is_warning || !status.problems.is_empty(),
                Some("time left" | "walsender") if has_explanations => false,
                Some("slot") if has_explanations && monitor.wal_status_danger().is_some() => false,
                _ => is_warning,
            };
            if is_shown && !self.lines.contains(&line) {
                self.lines.push(line);
            }
        }
    }

    /// Adds a warning, and below it the fix, unless an earlier line has that.
    fn add_warning(&mut self, label: &'static str, text: String, fix: Option<&str>) {
        self.lines.push(StatusLine::new(label, text).with_tone(Tone::Warning));
        if let Some(fix) = fix
            && !self.mentions(fix)
        {
            self.lines.push(StatusLine::new("", format!("  fix: {fix}")));
        }
    }

    /// Whether a problem with the same severity, cause and fix is already listed, as it can be for another shard.
    fn has_problem(&self, problem: &Problem) -> bool {
        let label = Some(problem.severity.name());
        let has_cause =
            self.lines.iter().any(|line| line.label == label && line.text == problem.cause);
        has_cause && self.mentions(&problem.fix)
    }

    /// Returns `error`, or a reference to it if an earlier line has it.
    fn or_see_above<'a>(&self, error: &'a str) -> &'a str {
        if self.mentions(error) { SEE_ABOVE } else { error }
    }

    /// Whether a line has `text` at the end of a clause. The fix `--topic orders` therefore does not mention `--topic order`.
    fn mentions(&self, text: &str) -> bool {
        let ends_clause = |rest: &str| {
            rest.is_empty() || [": ", "; ", ", ", " ("].into_iter().any(|end| rest.starts_with(end))
        };
        self.lines.iter().any(|line| line.text.split(text).skip(1).any(ends_clause))
    }
}

/// Counts the events that the relay has read but not delivered.
fn waiting_line(status: &StatusSnapshot) -> StatusLine {
    let relay = &status.relay;
    let mut parts = Vec::new();
    if relay.window_events > 0 {
        let mut text = counted(relay.window_events, "event");
        if let Some(seconds) = status.oldest_unacknowledged_seconds {
            text += &format!(", the oldest committed {} ago", show_seconds(seconds));
        }
        parts.push(text);
    }
    if relay.parked.events > 0 {
        parts.push(counted(relay.parked.events, "parked event"));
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
