//! Builds the lines of `pgoutbox status` about the relay's other instances.

use pgoutbox_primitives::advice::PARKED_LIST;
use pgoutbox_primitives::unit::counted;
use pgoutbox_relay::status::state::ParkedStatus;

use crate::status::{ActiveStatus, StatusLine, StatusSnapshot};

/// Returns a line about the active instance if this one stands by or knows of one, and one line per
/// instance if there are several. The status of a release that lists no instances gives no lines.
pub(super) fn lines(status: &StatusSnapshot) -> Vec<StatusLine> {
    let Some(this) = status.this_instance() else { return Vec::new() };
    let has_others = status.instances.len() > 1;

    let mut lines = Vec::new();
    if !this.is_active && status.stands_by() {
        lines.push(active_line(status));
    }
    if has_others {
        for instance in &status.instances {
            lines.push(StatusLine::new("instances", &instance.description));
        }
    }
    lines
}

fn active_line(status: &StatusSnapshot) -> StatusLine {
    let text = match &status.active {
        Some(active) => {
            let ActiveStatus { name, state, parked, .. } = active;
            format!("{name}: {state}; {}; {}", count_parked(parked), count_waiting(active))
        }
        None => {
            let reason = if status.relay.consumer_group.is_some() {
                "Cassandra relays do not report to each other"
            } else {
                "it does not report, as when it is starting"
            };
            format!(
                "unknown, because {reason}; the parked events are unknown too, but `{PARKED_LIST}` shows them"
            )
        }
    };
    StatusLine::new("active", text)
}

fn count_waiting(active: &ActiveStatus) -> String {
    let at_least = if active.window_at_limit { "at least " } else { "" };
    let has_incomplete = active.parked.incomplete() > 0;
    let besides = if has_incomplete { ", besides the incomplete ones" } else { "" };
    match active.undelivered_events {
        None => "its version does not report how many events wait in all".to_owned(),
        Some(0) => format!("no events wait{besides}"),
        Some(events) => format!("{at_least}{} waiting in all{besides}", counted(events, "event")),
    }
}

fn count_parked(parked: &ParkedStatus) -> String {
    // An obstacle's `events` are held or parked, and its `parked` counts only the latter.
    let held = parked.obstacles.iter().map(|it| it.events.saturating_sub(it.parked)).sum();
    let mut counts = Vec::new();
    for (count, noun) in [
        (parked.complete(), "parked event"),
        (parked.incomplete(), "incomplete event"),
        (held, "held event"),
        (parked.dead, "dead event"),
    ] {
        if count > 0 {
            counts.push(counted(count, noun));
        }
    }
    if counts.is_empty() { "nothing is parked".to_owned() } else { counts.join(", ") }
}
