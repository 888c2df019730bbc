//! A parked event as people read it: a block in a list, or all that is known of one.

use crate::cli::screen::{StatusLine, Tone};
use crate::primitives::advice::{PARKED_RETRY, PARKED_SKIP};
use crate::primitives::terminal::cut;
use crate::primitives::unit::{counted, show_bytes};
use crate::relay::parked::{Fate, qualified_name};
use crate::report::parked::{ParkedColumn, ParkedLine, ParkedRow};
use crate::routing::Destination;

/// Characters of a value that are shown.
const BEGINNING: usize = 300;

/// One event of a list.
pub(super) fn block(event: &ParkedLine, with_table: bool) -> Vec<StatusLine> {
    let key = event.key.as_ref().map_or_else(String::new, |key| format!(", key {key}"));
    let mut lines = vec![
        StatusLine::new("event", format!("{}{key}", name(event))),
        StatusLine::new("to", to(event)),
    ];
    lines.extend(
        with_table.then(|| StatusLine::new("table", qualified_name(&event.schema, &event.table))),
    );
    lines.extend(state(event));
    lines
}

/// Everything about one event, and what to type.
pub(super) fn details(ParkedRow { line: event, columns }: &ParkedRow) -> Vec<StatusLine> {
    let ParkedLine { schema, table, commit_lsn, committed_at, bytes, .. } = event;
    let mut lines = vec![StatusLine::new("event", name(event))];
    lines.extend(event.key.as_ref().map(|key| StatusLine::new("key", key)));
    lines.push(StatusLine::new("to", to(event)));
    lines.extend(state(event));
    lines.extend(event.last_tried_at.map(|at| StatusLine::new("last tried", at.to_string())));
    lines.push(StatusLine::new("parked", event.parked_at.to_string()));
    lines.push(StatusLine::new("committed", format!("{committed_at}, at {commit_lsn}")));
    if !schema.is_empty() {
        let size = show_bytes(*bytes as f64);
        lines.push(StatusLine::new("row", format!("in {schema}.{table}, {size}")));
    }
    lines.extend(columns.iter().map(column));
    lines.extend(event.fix.as_ref().map(|fix| StatusLine::new("fix", fix)));
    for (what, command) in ways_out(event) {
        // Long, so on a line of its own.
        lines.push(StatusLine::whole(what));
        // An id's trailing newline stays literal in the command, and within a line it would be shown as a space.
        lines.extend(format!("  {command}").split('\n').map(StatusLine::whole));
    }
    lines
}

fn name(ParkedLine { event_type, id, .. }: &ParkedLine) -> String {
    event_type.as_ref().map_or_else(|| id.clone(), |event_type| format!("{event_type} {id}"))
}

fn to(ParkedLine { sink, destination, .. }: &ParkedLine) -> String {
    match (sink, Destination::label(destination)) {
        (None, "") => "no destination".to_owned(),
        // A dead event belongs to no sink any more.
        (None, destination) => destination.to_owned(),
        (Some(sink), "") => sink.clone(),
        (Some(sink), destination) => format!("{sink}: {destination}"),
    }
}

/// Why it is where it is, and how often it was tried.
fn state(event: &ParkedLine) -> Vec<StatusLine> {
    let ParkedLine { reason, code, attempts, first_tried_at, .. } = event;
    let mut lines = Vec::new();
    if let Some(reason) = reason {
        // The code is what `--cause` takes.
        let code = code.as_ref().filter(|code| !reason.contains(code.as_str()));
        let code = code.map_or_else(String::new, |code| format!(" ({code})"));
        lines.push(StatusLine::new("reason", format!("{reason}{code}")).tone(Tone::Warning));
    }
    if let Some(first) = first_tried_at {
        let times = counted(u64::from(*attempts), "time");
        lines.push(StatusLine::new("tried", format!("{times} since {first}")));
    }
    let (label, text, tone) = match event.fate {
        Fate::Parked if reason.is_some() => return lines,
        Fate::Parked => (
            "waiting",
            "behind an earlier event with the same ordering key".to_owned(),
            Tone::Plain,
        ),
        Fate::Halted => (
            "halted",
            "the relay's position cannot advance until this event is delivered or skipped"
                .to_owned(),
            Tone::Bad,
        ),
        Fate::Dead => {
            ("dead", "dead-lettered; it no longer blocks its ordering key".to_owned(), Tone::Bad)
        }
        Fate::Skipped => ("skipped", skipped(event), Tone::Plain),
    };
    lines.push(StatusLine::new(label, text).tone(tone));
    lines
}

fn skipped(ParkedLine { skipped_at, skipped_by, skip_reason, .. }: &ParkedLine) -> String {
    let at = skipped_at.map_or_else(String::new, |at| at.to_string());
    let by = skipped_by.as_deref().unwrap_or("unknown");
    format!("{at}, by {by}: {}", skip_reason.as_deref().unwrap_or("-"))
}

fn column(ParkedColumn { name, value, omitted_bytes }: &ParkedColumn) -> StatusLine {
    let value = match (value, omitted_bytes) {
        (Some(value), _) => cut(value, BEGINNING),
        (None, Some(bytes)) => {
            format!("({}, stored only in the outbox table)", show_bytes(*bytes as f64))
        }
        (None, None) => "null".to_owned(),
    };
    StatusLine::new("", format!("{name} = {value}"))
}

/// Commands that make an end of it, each with what it does.
fn ways_out(event: &ParkedLine) -> Vec<(&'static str, String)> {
    let table = qualified_name(&event.schema, &event.table);
    let selection = ["--table", &table, "--id", &event.id];
    let retry = PARKED_RETRY.with(selection);
    let skip = PARKED_SKIP.with(selection) + " --reason 'WHY'";
    match event.fate {
        Fate::Parked | Fate::Halted if !event.may_be_skipped() => vec![("to retry it now:", retry)],
        Fate::Parked | Fate::Halted => vec![("to retry it now:", retry), ("to skip it:", skip)],
        Fate::Dead => vec![("to deliver it anyway:", retry), ("to skip it:", skip)],
        Fate::Skipped => vec![("to deliver it anyway:", retry)],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::primitives::timestamp::Timestamp;

    fn event() -> ParkedLine {
        let at = |seconds: i64| Timestamp::from_micros((1_767_323_045 + seconds) * 1_000_000);
        ParkedLine {
            id: "5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21".to_owned(),
            fate: Fate::Parked,
            sink: Some("events".to_owned()),
            destination: "refund".to_owned(),
            key: Some("ord-17".to_owned()),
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
            bytes: 2048,
            is_poison: false,
        }
    }

    fn text(lines: &[StatusLine]) -> String {
        lines.iter().map(|line| line.show(false, usize::MAX) + "\n").collect()
    }

    #[test]
    fn a_list_says_why_and_since_when() {
        insta::assert_snapshot!(text(&block(&event(), false)), @r"
        event       OrderRefunded 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21, key ord-17
        to          events: refund
        reason      not authorized (TOPIC_AUTHORIZATION_FAILED)
        tried       12 times since 2026-01-02T03:04:06.000000Z
        ");
    }

    #[test]
    fn an_event_without_a_refusal_waits_behind_another_one() {
        let none = ParkedLine { reason: None, code: None, first_tried_at: None, ..event() };
        insta::assert_snapshot!(text(&block(&none, false)), @r"
        event       OrderRefunded 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21, key ord-17
        to          events: refund
        waiting     behind an earlier event with the same ordering key
        ");
        let by = Some("ann".to_owned());
        let at = Some(event().parked_at);
        let why = Some("test order".to_owned());
        let gone = ParkedLine { skipped_by: by, skipped_at: at, skip_reason: why, ..none };
        let gone = ParkedLine { fate: Fate::Skipped, ..gone };
        insta::assert_snapshot!(text(&block(&gone, false)), @r"
        event       OrderRefunded 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21, key ord-17
        to          events: refund
        skipped     2026-01-02T03:04:16.000000Z, by ann: test order
        ");
    }

    #[test]
    fn one_event_is_shown_with_its_row_and_what_to_type() {
        let column = |name: &str, value: Option<&str>, omitted_bytes| ParkedColumn {
            name: name.to_owned(),
            value: value.map(str::to_owned),
            omitted_bytes,
        };
        let columns = vec![
            column("aggregate_type", Some("refund"), None),
            column("trace", None, None),
            column("payload", None, Some(3 << 20)),
        ];
        let row = ParkedRow { line: event(), columns };

        insta::assert_snapshot!(text(&details(&row)), @r"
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
                    payload = (3MiB, stored only in the outbox table)
        fix         allow the relay's user to write to the topic `refund`
        to retry it now:
          pgoutbox parked retry --table public.outbox --id 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21
        ");
    }

    #[test]
    fn skipping_is_offered_only_for_an_invalid_event() {
        let offers = |event| ways_out(&event).iter().any(|(_, it)| it.contains("parked skip"));
        assert!(!offers(event()));
        assert!(offers(ParkedLine { is_poison: true, ..event() }));
    }
}
