//! The events that wait because their destination refuses them, or an earlier one of their key.

use std::time::Duration;

use crate::primitives::advice::PARKED_LIST;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::show_bytes;
use crate::relay::report::state::{ObstacleStatus, ParkedStatus, RelayStatus};
use crate::service::status::{StatusAnswer, StatusLine, Tone};

/// More causes than these are counted.
const NAMED: usize = 5;

/// From this share of a limit on, the limits are shown.
const NEARLY_FULL: f64 = 0.5;

/// Each cause with what to type; nothing if no event waits.
pub(super) fn lines(status: &StatusAnswer) -> Vec<StatusLine> {
    let StatusAnswer { relay, uptime_seconds, .. } = status;
    let ParkedStatus { obstacles, more_obstacles, failure, retry_failure, .. } = &relay.parked;
    let now = now(relay, *uptime_seconds);
    let mut lines: Vec<StatusLine> = full(relay).into_iter().collect();

    for obstacle in obstacles.iter().take(NAMED) {
        if relay.outage_of(&obstacle.sink).is_some() {
            let reason = format!("sink `{}` is down", obstacle.sink);
            lines.push(line(
                ObstacleStatus { reason, catching_up: false, ..obstacle.clone() }.sentence(now),
            ));
            continue;
        }
        if obstacle.catching_up {
            lines.push(line(obstacle.sentence(now)));
            continue;
        }
        lines.push(line(obstacle.sentence(now)).tone(Tone::Warning));
        lines.push(line(format!("  {}", obstacle.way_out())));
    }
    let more = obstacles.len().saturating_sub(NAMED) as u64 + more_obstacles;
    if more > 0 {
        lines.push(line(format!("and {more} more causes: `{PARKED_LIST}`")));
    }
    if let Some(failure) = retry_failure {
        lines.push(line(format!("cannot deliver parked events: {failure}")).tone(Tone::Bad));
    }
    lines.extend(limits(&relay.parked));
    let unwritable = |failure| line(format!("cannot park events: {failure}"));
    lines.extend(failure.as_ref().map(unwritable).map(|line| line.tone(Tone::Bad)));
    lines
}

/// By the relay's clock.
fn now(relay: &RelayStatus, uptime_seconds: f64) -> Timestamp {
    let uptime = Duration::try_from_secs_f64(uptime_seconds).unwrap_or_default().as_micros();
    let uptime = i64::try_from(uptime).unwrap_or_default();
    Timestamp::from_micros(relay.started_at.as_micros().saturating_add(uptime))
}

fn line(text: String) -> StatusLine {
    StatusLine::new("parked", text)
}

fn full(relay: &RelayStatus) -> Option<StatusLine> {
    let event = relay.blocked_by.as_ref().map_or("", |it| it.event.as_str());
    let text = format!("the window is full: delivery is blocked by event `{event}`");
    relay.window_full.then(|| line(text).tone(Tone::Bad))
}

fn limits(parked: &ParkedStatus) -> Option<StatusLine> {
    let ParkedStatus { max_events, bytes, max_bytes, .. } = parked;
    let share = parked.share().filter(|share| *share >= NEARLY_FULL)?;
    let tone = if share >= 1.0 { Tone::Bad } else { Tone::Warning };
    let bytes = show_bytes(*bytes as f64);
    let max_bytes = show_bytes(*max_bytes as f64);
    let text = format!(
        "capacity used: {} of {max_events} events, {bytes} of {max_bytes}",
        parked.stored()
    );
    Some(line(text).tone(tone))
}
