//! Separates what an operator's pause explains from the rest of a relay's status, so that alert
//! rules can ignore it. The rules about WAL, disk space, the parking limits and halts must not use
//! this module, because a pause does not make them harmless.

use pgoutbox_relay::pause::{PAUSED_CODE, PausedSink};
use pgoutbox_relay::status::state::{ObstacleStatus, ParkedStatus, RelayStatus, SinkStatus};

pub(super) fn unpaused_sinks(relay: &RelayStatus) -> impl Iterator<Item = &SinkStatus> {
    relay.sinks.iter().filter(|sink| !relay.is_paused(&sink.name))
}

/// Whether some sinks should be delivering, and all of those are down.
pub(super) fn is_total_outage(relay: &RelayStatus) -> bool {
    unpaused_sinks(relay).next().is_some()
        && unpaused_sinks(relay).all(|sink| sink.outage().is_some())
}

/// Returns the oldest of the pauses that last until an operator ends them.
pub(super) fn oldest_indefinite_pause(relay: &RelayStatus) -> Option<&PausedSink> {
    relay.paused.iter().filter(|pause| pause.until.is_none()).min_by_key(|pause| pause.since)
}

/// Counts the events, in memory or parked, that the relay should be delivering now.
pub(super) fn unpaused_events(relay: &RelayStatus) -> u64 {
    if relay.is_every_sink_paused() {
        return 0;
    }
    relay.undelivered().saturating_sub(paused_events(relay))
}

/// Returns the status of the held and parked events, without those that a pause explains. The size
/// in bytes still includes all parked events.
pub(super) fn parked_without_pauses(relay: &RelayStatus) -> ParkedStatus {
    let mut parked = relay.parked.clone();
    parked.obstacles.retain(|obstacle| !is_explained_by_pause(relay, obstacle));
    if parked.obstacles.len() == relay.parked.obstacles.len() {
        return parked;
    }

    // The remaining obstacles are added up. Subtracting the others from the totals could leave a
    // remainder while events are being stored or removed, which would fire an alert.
    parked.events = 0;
    parked.keys = 0;
    parked.waiting = 0;
    for obstacle in &parked.obstacles {
        parked.events += obstacle.parked;
        // An obstacle's `keys` and `events` include those that are only held in memory, whereas its
        // `parked` counts the stored events. At most that many keys have a stored event.
        parked.keys += obstacle.keys.min(obstacle.parked);
        parked.waiting += obstacle.events.saturating_sub(obstacle.parked);
    }
    // If the list of obstacles is truncated, the omitted ones may belong to sinks that are not
    // paused. The sum could then be too low, so it is raised to the total less the paused events.
    if parked.more_obstacles > 0 {
        let remainder = relay.parked.events.saturating_sub(paused_events(relay));
        parked.events = parked.events.max(remainder);
    }
    parked
}

/// Whether the obstacle's sink is paused, or is receiving the backlog of a pause. If that backlog
/// counted, each resume would fire an alert.
fn is_explained_by_pause(relay: &RelayStatus, obstacle: &ObstacleStatus) -> bool {
    let is_sink_working =
        relay.sinks.iter().any(|sink| sink.name == obstacle.sink && sink.outage().is_none());
    let can_deliver = is_sink_working && relay.parked.retry_failure.is_none();
    relay.is_paused(&obstacle.sink) || (obstacle.code == PAUSED_CODE && can_deliver)
}

fn paused_events(relay: &RelayStatus) -> u64 {
    relay.paused.iter().map(|pause| pause.events).sum()
}

#[cfg(test)]
mod tests;
