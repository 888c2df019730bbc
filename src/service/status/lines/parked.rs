//! Builds the `parked` lines of `pgoutbox status` and the web UI, which describe the held and parked events.
//!
//! The events are grouped by *obstacle*: a destination that rejects events for one reason. An obstacle is *catching up*
//! once the destination accepts events again and its backlog is being delivered. A line's *tone* determines its color.

use std::time::Duration;

use crate::primitives::advice::PARKED_LIST;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::show_bytes;
use crate::relay::pause::PAUSED_CODE;
use crate::relay::report::state::{ObstacleStatus, ParkedStatus, RelayStatus};
use crate::service::status::{StatusLine, StatusSnapshot, Tone};

/// How many obstacles are listed. Further ones are only counted.
pub(super) const MAX_LISTED_OBSTACLES: usize = 5;

/// The parking limits are shown once this fraction of either is used.
const MIN_SHOWN_FILL_RATIO: f64 = 0.5;

/// Describes each obstacle with its fix, and any trouble with the parking table. A healthy relay has no such lines.
pub(super) fn lines(status: &StatusSnapshot) -> Vec<StatusLine> {
    let StatusSnapshot { relay, uptime_seconds, .. } = status;
    let obstacles = &relay.parked.obstacles;
    let now = relay_clock_time(relay, *uptime_seconds);
    let mut lines: Vec<StatusLine> = full_window_line(relay).into_iter().collect();

    for obstacle in obstacles.iter().take(MAX_LISTED_OBSTACLES) {
        // The outage or pause of a sink is reported separately, with its reason and its fix. So describe a copy of the obstacle that only
        // refers to it, and that does not claim to be catching up.
        if let Some(reason) = describe_stopped_sink(relay, obstacle) {
            let outage = ObstacleStatus { reason, catching_up: false, ..obstacle.clone() };
            lines.push(parked_line(outage.describe(now)));
            continue;
        }
        if obstacle.catching_up {
            lines.push(parked_line(obstacle.describe(now)));
            continue;
        }
        lines.push(parked_line(obstacle.describe(now)).with_tone(Tone::Warning));
        lines.push(parked_line(format!("  {}", obstacle.remediation())));
    }
    lines.extend(omitted_line(obstacles.len(), &relay.parked));
    lines.extend(storage_lines(&relay.parked));
    lines
}

/// Says that the obstacle's events wait for a pause or an outage of their whole sink, if they do.
pub(super) fn describe_stopped_sink(
    relay: &RelayStatus,
    obstacle: &ObstacleStatus,
) -> Option<String> {
    let sink = &obstacle.sink;
    let is_down = relay.outage_of(sink).is_some();
    // An event that the sink rejected before its pause still needs its own fix.
    if relay.is_paused(sink) && (is_down || obstacle.code == PAUSED_CODE) {
        return Some(format!("sink `{sink}` is paused"));
    }
    is_down.then(|| format!("sink `{sink}` is down"))
}

/// Counts the obstacles that are not listed, if there are `obstacle_count` to list.
pub(super) fn omitted_line(obstacle_count: usize, parked: &ParkedStatus) -> Option<StatusLine> {
    // `more_obstacles` counts those that the relay has already left out of its status.
    let more = obstacle_count.saturating_sub(MAX_LISTED_OBSTACLES) as u64 + parked.more_obstacles;
    (more > 0).then(|| parked_line(format!("and {more} more causes: `{PARKED_LIST}`")))
}

/// Warns if the parking table is filling up, or cannot be read or written.
pub(super) fn storage_lines(parked: &ParkedStatus) -> Vec<StatusLine> {
    let ParkedStatus { failure, retry_failure, .. } = parked;
    let mut lines = Vec::new();
    if let Some(failure) = retry_failure {
        lines.push(
            parked_line(format!("cannot deliver parked events: {failure}")).with_tone(Tone::Bad),
        );
    }
    lines.extend(capacity_line(parked));
    if let Some(failure) = failure {
        lines.push(parked_line(format!("cannot park events: {failure}")).with_tone(Tone::Bad));
    }
    lines
}

/// Returns the time of the status on the relay's clock, which may differ from that of this machine.
pub(super) fn relay_clock_time(relay: &RelayStatus, uptime_seconds: f64) -> Timestamp {
    let uptime_micros = Duration::try_from_secs_f64(uptime_seconds).unwrap_or_default().as_micros();
    let uptime_micros = i64::try_from(uptime_micros).unwrap_or_default();
    Timestamp::from_micros(relay.started_at.as_micros().saturating_add(uptime_micros))
}

fn parked_line(text: String) -> StatusLine {
    StatusLine::new("parked", text)
}

pub(super) fn full_window_line(relay: &RelayStatus) -> Option<StatusLine> {
    // `blocked_by` is the oldest unsettled event.
    let event = relay.blocked_by.as_ref().map_or("", |it| it.event.as_str());
    let text = format!("the window is full: delivery is blocked by event `{event}`");
    relay.window_full.then(|| parked_line(text).with_tone(Tone::Bad))
}

fn capacity_line(parked: &ParkedStatus) -> Option<StatusLine> {
    let ParkedStatus { max_events, bytes, max_bytes, .. } = parked;
    let fill_ratio =
        parked.fill_ratio().filter(|fill_ratio| *fill_ratio >= MIN_SHOWN_FILL_RATIO)?;
    let tone = if fill_ratio >= 1.0 { Tone::Bad } else { Tone::Warning };
    let bytes = show_bytes(*bytes as f64);
    let max_bytes = show_bytes(*max_bytes as f64);
    // `stored` includes the dead letters, which also count towards the limit.
    let text = format!(
        "capacity used: {} of {max_events} events, {bytes} of {max_bytes}",
        parked.stored()
    );
    Some(parked_line(text).with_tone(tone))
}
