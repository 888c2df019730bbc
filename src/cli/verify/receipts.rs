//! Formats the parts of the `pgoutbox verify` report that are derived from receipts: why events are
//! missing, and where an earlier configuration sent other events. The module `lines` inserts them
//! into the report.

use pgoutbox_admin::verify::{EarlierDestination, ElsewhereResult, EventsElsewhere, MissingCauses};
use pgoutbox_primitives::unit::counted;

use crate::cli::screen::StatusLine;

/// The maximum number of earlier destinations in the text output. This limit does not apply to
/// `--json`.
const MAX_DESTINATION_LINES: usize = 10;

/// Returns a line for each cause that applies to at least one missing event.
pub(super) fn missing_cause_lines(causes: &MissingCauses) -> Vec<StatusLine> {
    let explanations = [
        (
            causes.lost_from_topic,
            "acknowledged by this cluster, but no longer in the topic; it may have been recreated or truncated",
        ),
        (
            causes.lost_from_earlier_topic,
            "delivered to an earlier topic, and no longer there; it may have been recreated or truncated",
        ),
        (
            // A trial without a sink prints its events. If it has used the relay's slot, the relay
            // never sees those events.
            causes.printed,
            "only printed, through sink `stdout`; a trial with `pgoutbox run --url` may have taken over from the relay",
        ),
        (
            causes.uncertain_cluster,
            "acknowledged by Kafka, but the receipt cannot tell a loss from a change of cluster; if the sink has moved, check the former cluster before you resend",
        ),
        (
            causes.maybe_before_setup,
            "without a receipt, and possibly skipped by `init` or `recover`; the table no longer shows whether the row existed then",
        ),
        (
            causes.no_receipt,
            "without a receipt; either never sent, or sent at a time for which no receipts are kept, possibly to an earlier destination",
        ),
    ];
    let applicable = explanations.into_iter().filter(|(count, _)| *count > 0);
    applicable
        .map(|(count, text)| StatusLine::new("", format!("{}: {text}", counted(count, "event"))))
        .collect()
}

/// Returns the section on events that an earlier configuration dropped or sent to another
/// destination, with a line per destination. It is empty if there are no such events.
pub(super) fn earlier_destination_lines(elsewhere: &EventsElsewhere) -> Vec<StatusLine> {
    if elsewhere.count == 0 {
        return Vec::new();
    }
    let total = counted(elsewhere.count, "event");
    let heading =
        format!("{total} handled under an earlier configuration, according to the receipts");
    let mut lines = vec![StatusLine::new("elsewhere", heading)];

    let mut unlisted_events = elsewhere.count;
    for destination in elsewhere.destinations.iter().take(MAX_DESTINATION_LINES) {
        lines.push(StatusLine::new("", describe_destination(destination)));
        unlisted_events = unlisted_events.saturating_sub(destination.count);
    }
    if unlisted_events > 0 {
        lines.push(StatusLine::new("", format!("… and {unlisted_events} more")));
    }
    lines
}

/// Says how many events went to one earlier destination, and whether they were found there.
fn describe_destination(earlier: &EarlierDestination) -> String {
    let sink = earlier.sink.as_deref().unwrap_or_default();
    let name = earlier.destination.as_deref().unwrap_or_default();
    let cluster = earlier.cluster_id.as_deref().unwrap_or_default();
    let outcome = match earlier.result {
        ElsewhereResult::Found => format!("found in topic `{name}`"),
        ElsewhereResult::Removed => {
            format!("delivered to topic `{name}`, and since removed by retention or compaction")
        }
        ElsewhereResult::Unreadable => format!(
            "delivered to topic `{name}` (not checked: the topic is gone, access is denied, or its records have no ID header)"
        ),
        ElsewhereResult::OtherCluster => {
            format!(
                "delivered to topic `{name}` in another Kafka cluster, `{cluster}` (not checked)"
            )
        }
        ElsewhereResult::OtherSink if name.is_empty() => {
            format!("delivered through sink `{sink}` (not checked)")
        }
        ElsewhereResult::OtherSink => {
            format!("delivered to `{name}` through sink `{sink}` (not checked)")
        }
        ElsewhereResult::Dropped => "dropped by routing".to_owned(),
    };
    format!("{} {outcome}", counted(earlier.count, "event"))
}
