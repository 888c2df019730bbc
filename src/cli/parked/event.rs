//! Formats a parked event as labeled lines, briefly for `parked list` and in full for `parked
//! show`.
//!
//! A [`ParkedEventSummary`] has an event's metadata. A [`ParkedRow`] adds the columns of the
//! event's row.

use pgoutbox_primitives::advice::{PARKED_RETRY, PARKED_SKIP};
use pgoutbox_primitives::shell::quote_if_unclear;
use pgoutbox_primitives::terminal::truncate_with_ellipsis;
use pgoutbox_primitives::unit::{counted, show_bytes};
use pgoutbox_relay::parked::{ParkedState, qualified_name};
use pgoutbox_report::parked::{ParkedColumn, ParkedEventSummary, ParkedRow};
use pgoutbox_routing::Destination;

use crate::cli::screen::{StatusLine, Tone};

/// A column's value is truncated to this many characters.
const MAX_VALUE_CHARS: usize = 300;

/// Formats an event as an entry of a list. `with_table` adds a line that names its table.
pub(super) fn list_entry_lines(event: &ParkedEventSummary, with_table: bool) -> Vec<StatusLine> {
    let key = describe_key(event).map_or_else(String::new, |key| format!(", key {key}"));
    let mut lines = vec![
        StatusLine::new("event", format!("{}{key}", type_and_id(event))),
        StatusLine::new("to", describe_destination(event)),
    ];
    if with_table {
        lines.push(StatusLine::new("table", qualified_name(&event.schema, &event.table)));
    }
    lines.extend(state_lines(event));
    lines
}

/// Formats all details of an event, followed by the commands that retry or skip it.
pub(super) fn detail_lines(ParkedRow { summary: event, columns }: &ParkedRow) -> Vec<StatusLine> {
    let ParkedEventSummary { schema, table, commit_lsn, committed_at, bytes, .. } = event;
    let mut lines = vec![StatusLine::new("event", type_and_id(event))];
    lines.extend(describe_key(event).map(|key| StatusLine::new("key", key)));
    lines.push(StatusLine::new("to", describe_destination(event)));
    lines.extend(state_lines(event));
    lines.extend(event.last_tried_at.map(|at| StatusLine::new("last tried", at.to_string())));
    lines.push(StatusLine::new("parked", event.parked_at.to_string()));
    lines.push(StatusLine::new("committed", format!("{committed_at}, at {commit_lsn}")));

    // An empty schema marks an event from `pg_logical_emit_message`, which has no row.
    if !schema.is_empty() {
        let size = show_bytes(*bytes as f64);
        lines.push(StatusLine::new("row", format!("in {schema}.{table}, {size}")));
    }
    lines.extend(columns.iter().map(column_line));

    lines.extend(event.fix.as_ref().map(|fix| StatusLine::new("fix", fix)));
    for (heading, command) in suggested_commands(event) {
        // The commands are long, so each goes below its heading, without a label.
        lines.push(StatusLine::unlabeled(heading));
        // The command quotes the event's ID, which can contain a newline. A `StatusLine` would
        // print that as a space, and the command would then name the wrong ID. So each line
        // of the command becomes a `StatusLine` of its own.
        lines.extend(format!("  {command}").split('\n').map(StatusLine::unlabeled));
    }
    lines
}

/// Returns the key under which the event waits, or `None` if it has none.
pub(super) fn describe_key(event: &ParkedEventSummary) -> Option<String> {
    if event.has_table_wide_key {
        return Some("(whole table)".to_owned());
    }
    event.key.as_deref().map(|key| quote_if_unclear(key).into_owned())
}

fn type_and_id(ParkedEventSummary { event_type, id, .. }: &ParkedEventSummary) -> String {
    event_type.as_ref().map_or_else(|| id.clone(), |event_type| format!("{event_type} {id}"))
}

fn describe_destination(
    ParkedEventSummary { sink, destination, .. }: &ParkedEventSummary,
) -> String {
    // `label` only shortens a RabbitMQ destination with an empty routing key, from `exchange a,
    // routing key ` to `exchange a`.
    match (sink, Destination::label(destination)) {
        (None, "") => "no destination".to_owned(),
        // A dead event belongs to no sink any more.
        (None, destination) => destination.to_owned(),
        (Some(sink), "") => sink.clone(),
        (Some(sink), destination) => format!("{sink}: {destination}"),
    }
}

/// Formats the event's last rejection, its number of attempts, and its state.
fn state_lines(event: &ParkedEventSummary) -> Vec<StatusLine> {
    let ParkedEventSummary { reason, code, attempts, first_tried_at, .. } = event;
    let mut lines = Vec::new();
    if let Some(reason) = reason {
        // Append the error code unless the reason includes it, because the operator needs it for
        // `--cause`.
        let code = code.as_ref().filter(|code| !reason.contains(code.as_str()));
        let code = code.map_or_else(String::new, |code| format!(" ({code})"));
        lines.push(StatusLine::new("reason", format!("{reason}{code}")).with_tone(Tone::Warning));
    }
    if let Some(first) = first_tried_at {
        let times = counted(u64::from(*attempts), "time");
        lines.push(StatusLine::new("tried", format!("{times} since {first}")));
    }

    let (label, text, tone) = match event.state {
        // The reason already explains why this event is parked.
        ParkedState::Parked if reason.is_some() => return lines,
        ParkedState::Parked => (
            "waiting",
            "for its sink, or behind an earlier event with the same ordering key".to_owned(),
            Tone::Plain,
        ),
        ParkedState::Halted => (
            "halted",
            "the relay's position cannot advance until this event is delivered or skipped"
                .to_owned(),
            Tone::Bad,
        ),
        ParkedState::Dead => {
            ("dead", "dead-lettered; it no longer blocks its ordering key".to_owned(), Tone::Bad)
        }
        ParkedState::Skipped if event.is_erased => ("erased", describe_skip(event), Tone::Plain),
        ParkedState::Skipped => ("skipped", describe_skip(event), Tone::Plain),
    };
    lines.push(StatusLine::new(label, text).with_tone(tone));
    lines
}

fn describe_skip(
    ParkedEventSummary { skipped_at, skipped_by, skip_reason, .. }: &ParkedEventSummary,
) -> String {
    let at = skipped_at.map_or_else(String::new, |at| at.to_string());
    let by = skipped_by.as_deref().unwrap_or("unknown");
    format!("{at}, by {by}: {}", skip_reason.as_deref().unwrap_or("-"))
}

/// Formats a column as `name = value`. An oversized value is shown by its size.
fn column_line(ParkedColumn { name, value, omitted_bytes }: &ParkedColumn) -> StatusLine {
    let value = match (value, omitted_bytes) {
        (Some(value), _) => truncate_with_ellipsis(value, MAX_VALUE_CHARS),
        (None, Some(bytes)) => {
            format!("({}, too large to show)", show_bytes(*bytes as f64))
        }
        (None, None) => "null".to_owned(),
    };
    StatusLine::new("", format!("{name} = {value}"))
}

/// Returns the commands with which an operator can resolve the event, each as a heading and the
/// command.
fn suggested_commands(event: &ParkedEventSummary) -> Vec<(&'static str, String)> {
    let table = qualified_name(&event.schema, &event.table);
    let selection = ["--table", &table, "--id", &event.id];
    let retry = PARKED_RETRY.with_args(selection);
    let skip = PARKED_SKIP.with_args(selection) + " --reason 'WHY'";
    match event.state {
        // Skipping helps only if the event itself is the problem, rather than its destination or an
        // earlier event.
        ParkedState::Parked | ParkedState::Halted if !event.may_be_skipped() => {
            vec![("to retry it now:", retry)]
        }
        ParkedState::Parked | ParkedState::Halted => {
            vec![("to retry it now:", retry), ("to skip it:", skip)]
        }
        ParkedState::Dead => vec![("to deliver it anyway:", retry), ("to skip it:", skip)],
        ParkedState::Skipped if event.is_erased => Vec::new(),
        ParkedState::Skipped => vec![("to deliver it anyway:", retry + " --skipped")],
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_primitives::timestamp::Timestamp;

    use super::*;

    fn rejected_event() -> ParkedEventSummary {
        // The times are relative to 2026-01-02T03:04:05Z.
        let at = |seconds: i64| Timestamp::from_micros((1_767_323_045 + seconds) * 1_000_000);
        ParkedEventSummary {
            id: "5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21".to_owned(),
            state: ParkedState::Parked,
            sink: Some("events".to_owned()),
            destination: "refund".to_owned(),
            key: Some("ord-17".to_owned()),
            has_table_wide_key: false,
            event_type: Some("OrderRefunded".to_owned()),
            schema: "public".to_owned(),
            table: "outbox".to_owned(),
            commit_lsn: "16/B374D848".parse().unwrap(),
            ordinal: 0,
            committed_at: at(0),
            code: Some("TOPIC_AUTHORIZATION_FAILED".to_owned()),
            reason: Some("not authorized (TOPIC_AUTHORIZATION_FAILED)".to_owned()),
            fix: Some("allow the relay's user to write to the topic `refund`".to_owned()),
            attempts: 12,
            first_tried_at: Some(at(1)),
            last_tried_at: Some(at(61)),
            parked_at: at(11),
            skipped_at: None,
            skipped_by: None,
            skip_reason: None,
            is_erased: false,
            bytes: 2048,
            is_poison: false,
        }
    }

    fn text(lines: &[StatusLine]) -> String {
        let colour = false;
        let max_columns = usize::MAX;
        lines.iter().map(|line| line.render(colour, max_columns) + "\n").collect()
    }

    #[test]
    fn a_list_entry_shows_the_reason_and_the_attempts() {
        let with_table = false;
        insta::assert_snapshot!(text(&list_entry_lines(&rejected_event(), with_table)), @r"
        event       OrderRefunded 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21, key ord-17
        to          events: refund
        reason      not authorized (TOPIC_AUTHORIZATION_FAILED)
        tried       12 times since 2026-01-02T03:04:06.000000Z
        ");
    }

    #[test]
    fn an_event_without_a_rejection_is_shown_as_waiting_or_skipped() {
        let waiting = ParkedEventSummary {
            reason: None,
            code: None,
            first_tried_at: None,
            ..rejected_event()
        };
        let with_table = false;
        insta::assert_snapshot!(text(&list_entry_lines(&waiting, with_table)), @r"
        event       OrderRefunded 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21, key ord-17
        to          events: refund
        waiting     for its sink, or behind an earlier event with the same ordering key
        ");

        let skipped = ParkedEventSummary {
            state: ParkedState::Skipped,
            skipped_by: Some("ann".to_owned()),
            skipped_at: Some(rejected_event().parked_at),
            skip_reason: Some("test order".to_owned()),
            ..waiting
        };
        insta::assert_snapshot!(text(&list_entry_lines(&skipped, with_table)), @r"
        event       OrderRefunded 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21, key ord-17
        to          events: refund
        skipped     2026-01-02T03:04:16.000000Z, by ann: test order
        ");
    }

    #[test]
    fn the_details_include_the_columns_and_the_retry_command() {
        let column = |name: &str, value: Option<&str>, omitted_bytes| ParkedColumn {
            name: name.to_owned(),
            value: value.map(str::to_owned),
            omitted_bytes,
        };
        let three_mib = 3 * 1024 * 1024;
        // The first column has a value, the second is NULL, and the third was not copied to the
        // parking table.
        let columns = vec![
            column("aggregate_type", Some("refund"), None),
            column("trace", None, None),
            column("payload", None, Some(three_mib)),
        ];
        let row = ParkedRow { summary: rejected_event(), columns };

        insta::assert_snapshot!(text(&detail_lines(&row)), @r"
        event       OrderRefunded 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21
        key         ord-17
        to          events: refund
        reason      not authorized (TOPIC_AUTHORIZATION_FAILED)
        tried       12 times since 2026-01-02T03:04:06.000000Z
        last tried  2026-01-02T03:05:06.000000Z
        parked      2026-01-02T03:04:16.000000Z
        committed   2026-01-02T03:04:05.000000Z, at 16/B374D848
        row         in public.outbox, 2KiB
                    aggregate_type = refund
                    trace = null
                    payload = (3MiB, too large to show)
        fix         allow the relay's user to write to the topic `refund`
        to retry it now:
          pgoutbox parked retry --table public.outbox --id 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21
        ");
    }

    #[test]
    fn skipping_is_offered_for_a_poison_event_but_not_for_a_denied_topic() {
        let offers_skip = |event| {
            suggested_commands(&event).iter().any(|(_, command)| command.contains("parked skip"))
        };
        assert!(!offers_skip(rejected_event()));
        assert!(offers_skip(ParkedEventSummary { is_poison: true, ..rejected_event() }));
    }
}
