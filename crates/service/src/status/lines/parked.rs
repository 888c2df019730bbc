//! Builds those `waiting` lines of `pgoutbox status` that state no failure. The others come from
//! the list of [what needs attention](crate::status::Attention).

use pgoutbox_primitives::advice::PARKED_LIST;
use pgoutbox_primitives::unit::show_bytes;
use pgoutbox_relay::status::state::{MergedObstacle, ObstacleStatus, ParkedStatus, RelayStatus};

use crate::status::attention::MAX_LISTED_OBSTACLES;
use crate::status::explanation::RAISE_PARKING_LIMITS;
use crate::status::{StatusLine, StatusSnapshot, Tone};

/// The parking limits are shown once this fraction of either is used.
const MIN_SHOWN_FILL_RATIO: f64 = 0.5;

/// Describes the events that wait for their turn in a catch-up, or for a *stopped* sink, which is
/// one that is paused or down. Also says if the window is full, or the parking table is filling up.
/// A healthy relay has no such lines.
pub(super) fn lines(status: &StatusSnapshot) -> Vec<StatusLine> {
    let relay = &status.relay;
    let now = status.relay_clock_time();
    let mut waits = Vec::new();
    for obstacle in &relay.parked.obstacles {
        if relay.waits_for_stopped_sink(obstacle) {
            let state = if relay.is_paused(&obstacle.sink) { "paused" } else { "down" };
            let reason = format!("sink `{}` is {state}", obstacle.sink);
            // A stopped sink delivers nothing, so its events must not be described as catching up.
            waits.push(ObstacleStatus { reason, catching_up: false, ..obstacle.clone() });
        } else if obstacle.catching_up {
            waits.push(obstacle.clone());
        }
    }

    let mut lines = Vec::from_iter(full_window_line(relay));
    lines.extend(waits.iter().take(MAX_LISTED_OBSTACLES).map(|it| waiting_line(it.describe(now))));
    lines.extend(more_causes_line(waits.len().saturating_sub(MAX_LISTED_OBSTACLES) as u64));
    lines.extend(capacity_line(&relay.parked));
    lines
}

/// Counts the failing obstacles that the list of what needs attention leaves out.
pub(super) fn omitted_line(relay: &RelayStatus) -> Option<StatusLine> {
    let causes = MergedObstacle::list(relay.failing_obstacles());
    let unlisted = causes.len().saturating_sub(MAX_LISTED_OBSTACLES) as u64;
    // `more_obstacles` counts those that the relay has already left out of its status.
    more_causes_line(unlisted + relay.parked.more_obstacles)
}

fn more_causes_line(count: u64) -> Option<StatusLine> {
    (count > 0).then(|| waiting_line(format!("and {count} more causes: `{PARKED_LIST}`")))
}

fn waiting_line(text: String) -> StatusLine {
    StatusLine::new("waiting", text)
}

pub(super) fn full_window_line(relay: &RelayStatus) -> Option<StatusLine> {
    let event = relay.blocked_by.as_ref().map_or("", |it| it.event.as_str());
    let text = format!("the window is full: delivery is blocked by event `{event}`");
    relay.window_full.then(|| waiting_line(text).with_tone(Tone::Bad))
}

pub(super) fn capacity_line(parked: &ParkedStatus) -> Option<StatusLine> {
    let ParkedStatus { max_events, bytes, max_bytes, .. } = parked;
    let fill_ratio =
        parked.fill_ratio().filter(|fill_ratio| *fill_ratio >= MIN_SHOWN_FILL_RATIO)?;
    let tone = if fill_ratio >= 1.0 { Tone::Bad } else { Tone::Warning };
    let bytes = show_bytes(*bytes as f64);
    let max_bytes = show_bytes(*max_bytes as f64);
    // `stored` includes the dead letters, which also count towards the limit.
    let text = format!(
        "parking capacity used: {} of {max_events} events, {bytes} of {max_bytes}; {RAISE_PARKING_LIMITS}",
        parked.stored()
    );
    Some(waiting_line(text).with_tone(tone))
}
