//! Formats the report of `pgoutbox verify` as text.
//!
//! A summary comes first. Each kind of *deviation* between the outbox and Kafka, such as missing or
//! duplicate events, follows with its count, examples and fixes.
//!
//! These fields of a [`VerifyReport`] need an explanation:
//!
//! - `stale`: the keys whose last record in Kafka is a duplicate of an older event.
//! - `copies`: the duplicate records.
//! - `missing` and `absent`: the events that are not in Kafka. Absent ones have a valid reason,
//!   such as being parked.
//! - `elsewhere`: the events that an earlier configuration dropped or sent to another destination.
//!   Of these, `found` have a record there, and `unverified` went to a destination that cannot be
//!   read back.
//! - `not_read`: the number of events for each sink other than Kafka, which cannot be read back.
//! - `notes`: the checks that were skipped.

use pgoutbox_admin::verify::{AbsentEvents, Deviation, VerifyExample, VerifyReport};
use pgoutbox_primitives::advice::PARKED_LIST;
use pgoutbox_primitives::unit::counted;

use super::receipts;
use crate::cli::screen::{StatusLine, Tone};

/// Returns all lines of the report.
pub(super) fn format_report(report: &VerifyReport) -> Vec<StatusLine> {
    let VerifyReport { missing, out_of_order, stale, copies, resent, unknown, .. } = report;
    let mut lines = vec![summary(report), StatusLine::new("compared", describe_scope(report))];

    push_deviation(
        &mut lines,
        "missing",
        missing,
        "none",
        Tone::Bad,
        format!("{} processed but not found in Kafka", event_count_with_verb(missing.count)),
    );
    lines.extend(receipts::missing_cause_lines(&report.missing_causes));
    lines.extend(fix_lines(missing));

    push_deviation(
        &mut lines,
        "order",
        out_of_order,
        "no events out of order",
        Tone::Bad,
        format!(
            "{} arrived after a newer event with the same key",
            counted(out_of_order.count, "event")
        ),
    );
    lines.extend(fix_lines(out_of_order));

    // This section is omitted if it is empty, so it needs no text for that case.
    if stale.count > 0 {
        let text = format!(
            "{} whose last record is a duplicate of an older event",
            counted(stale.count, "key")
        );
        let text_if_none = "";
        push_deviation(&mut lines, "stale", stale, text_if_none, Tone::Bad, text);
        lines.extend(fix_lines(stale));
    }

    let duplicates_text = format!(
        "{} (delivery is at least once, so consumers should deduplicate by ID)",
        counted(copies.count, "record")
    );
    push_deviation(&mut lines, "duplicates", copies, "none", Tone::Plain, duplicates_text);
    if *resent > 0 {
        let text = format!("{} from a replay with `pgoutbox resend`", counted(*resent, "record"));
        lines.push(StatusLine::new("resent", text));
    }

    let unknown_text = format!(
        "{} without a matching outbox row (the row was deleted or is now routed elsewhere, or another producer writes to the topic)",
        counted(unknown.count, "record")
    );
    push_deviation(&mut lines, "unknown", unknown, "none", Tone::Warning, unknown_text);

    lines.extend(receipts::earlier_destination_lines(&report.elsewhere));
    lines.extend(excluded_line(&report.absent));
    let not_read = report.not_read.iter().map(|(sink, count)| {
        let count = counted(*count, "event");
        StatusLine::new(
            "unverified",
            format!("{count} for sink `{sink}` (only Kafka sinks can be verified)"),
        )
    });
    lines.extend(not_read);
    lines.extend(
        report.notes.iter().map(|note| StatusLine::new("note", note).with_tone(Tone::Warning)),
    );
    lines
}

/// Returns the line with the overall result. It says "ok" only if events were compared and no check
/// was skipped.
fn summary(report: &VerifyReport) -> StatusLine {
    let line = |text: String, tone| StatusLine::new("result", text).with_tone(tone);
    if !report.has_passed() {
        let problems = [
            (report.missing.count, "missing event"),
            (report.out_of_order.count, "out-of-order event"),
            (report.stale.count, "stale key"),
        ];
        let problems = problems.into_iter().filter(|(count, _)| *count > 0);
        let problems: Vec<_> = problems.map(|(count, what)| counted(count, what)).collect();
        return line(format!("failed: {}", problems.join(", ")), Tone::Bad);
    }

    // The check has passed, so all of `report.events` were found. Those found in the topic of an
    // earlier configuration count too.
    let elsewhere = &report.elsewhere;
    let found_count = report.events + elsewhere.found;
    let found = counted(found_count, "event");
    let (mut text, tone) = if found_count == 0 {
        ("no events were compared".to_owned(), Tone::Warning)
    } else if report.notes.is_empty() && report.not_read.is_empty() && elsewhere.unverified == 0 {
        (format!("ok: {found} found in Kafka, none missing or out of order"), Tone::Good)
    } else {
        (format!("partly verified: {found} found in Kafka, some checks skipped"), Tone::Warning)
    };

    if elsewhere.count > 0 {
        let count = counted(elsewhere.count, "event");
        text.push_str(&format!("; {count} handled under an earlier configuration"));
    }
    match report.absent.parked {
        0 => line(text, tone),
        parked => line(format!("{text}; {} parked", event_count_with_verb(parked)), Tone::Warning),
    }
}

/// Returns the start of a sentence, such as "1 event is" or "2 events are".
fn event_count_with_verb(count: u64) -> String {
    format!("{} {}", counted(count, "event"), if count == 1 { "is" } else { "are" })
}

/// Says how many events were compared with how many records, and in which topics.
fn describe_scope(report: &VerifyReport) -> String {
    let topics = match &*report.topics {
        [topic] => format!("topic `{topic}`"),
        topics => counted(topics.len() as u64, "topic"),
    };
    let events = counted(report.events, "event");
    let records = counted(report.records, "record");
    format!("{events} with {records} in {topics}")
}

/// Appends the section for one kind of deviation. If it did not occur, that is only `text_if_none`.
/// Otherwise, it is `text` in the color of `tone`, followed by examples.
fn push_deviation(
    lines: &mut Vec<StatusLine>,
    label: &'static str,
    deviation: &Deviation,
    text_if_none: &str,
    tone: Tone,
    text: String,
) {
    if deviation.count == 0 {
        lines.push(StatusLine::new(label, text_if_none).with_tone(Tone::Good));
        return;
    }
    lines.push(StatusLine::new(label, text).with_tone(tone));
    lines.extend(deviation.examples.iter().map(|it| StatusLine::new("", format_example(it))));
    let more = deviation.count.saturating_sub(deviation.examples.len() as u64);
    if more > 0 {
        lines.push(StatusLine::new("", format!("… and {more} more")));
    }
}

/// Formats an example as `id ID, key KEY, TOPIC/PARTITION@OFFSET, TIME`, without the parts that it
/// lacks.
fn format_example(example: &VerifyExample) -> String {
    let VerifyExample { id, key, topic, partition, offset, time, .. } = example;
    let mut text = format!("id {}", id.as_deref().unwrap_or("unknown"));
    if let Some(key) = key {
        text.push_str(&format!(", key {key}"));
    }
    text.push_str(&format!(", {topic}/{partition}"));
    if let Some(offset) = offset {
        text.push_str(&format!("@{offset}"));
    }
    if let Some(time) = time {
        text.push_str(&format!(", {time}"));
    }
    text
}

fn fix_lines(deviation: &Deviation) -> impl Iterator<Item = StatusLine> {
    deviation.fixes.iter().map(|command| StatusLine::new("", format!("fix: `{command}`")))
}

/// Returns the line that counts the events that are not expected in Kafka, by reason, or `None` if
/// there are none.
fn excluded_line(absent: &AbsentEvents) -> Option<StatusLine> {
    let AbsentEvents { waiting, parked, given_up, earlier, deleted, compacted, dropped } = absent;
    let kinds = [
        (waiting, "pending or in flight"),
        (parked, &format!("parked (`{PARKED_LIST}`)")),
        (given_up, "skipped or permanently rejected"),
        (earlier, "written before setup or the last recovery"),
        (deleted, "removed by topic retention"),
        (compacted, "removed by compaction"),
        (dropped, "dropped by routing"),
    ];
    let kinds = kinds.into_iter().filter(|(count, _)| **count > 0);
    let kinds: Vec<_> = kinds.map(|(count, what)| format!("{count} {what}")).collect();
    (!kinds.is_empty()).then(|| {
        StatusLine::new("excluded", format!("not expected in Kafka: {}", kinds.join(", ")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_line(report: &VerifyReport) -> String {
        format_report(report).remove(0).text
    }

    #[test]
    fn the_first_line_claims_only_what_was_verified() {
        let mut report = VerifyReport::default();
        assert_eq!(first_line(&report), "no events were compared");

        report.events = 9;
        assert_eq!(
            first_line(&report),
            "ok: 9 events found in Kafka, none missing or out of order"
        );

        // One event went to the sink `tasks`, which cannot be read back.
        report.not_read.insert("tasks".to_owned(), 1);
        report.absent.parked = 27;
        assert_eq!(
            first_line(&report),
            "partly verified: 9 events found in Kafka, some checks skipped; 27 events are parked"
        );

        report.missing.count = 2;
        report.stale.count = 1;
        assert_eq!(first_line(&report), "failed: 2 missing events, 1 stale key");
    }
}
