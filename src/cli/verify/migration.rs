//! Formats the report of `pgoutbox verify --migration`, which compares Debezium's records with
//! those that the relay would send. A summary comes first, and then each difference with examples
//! and the setting that causes it.

use pgoutbox_admin::verify::migration::{Difference, DifferenceSummary, MigrationReport};
use pgoutbox_primitives::unit::counted;

use crate::cli::screen::{StatusLine, Tone};

const MAX_EXAMPLES_PER_DIFFERENCE: usize = 3;
const MAX_TOPICS_PER_LINE: usize = 5;

/// Returns all lines of the report.
pub(super) fn format_report(report: &MigrationReport) -> Vec<StatusLine> {
    let mut lines = vec![summary(report)];
    if !report.topics.is_empty() {
        // The report counts the compared records by whether their outbox row was found.
        let records = counted(report.with_row + report.without_row, "record");
        lines.push(StatusLine::new(
            "compared",
            format!("{records} in {}", format_topic_list(&report.topics)),
        ));
    }
    lines.extend(report.differences.iter().flat_map(difference_lines));

    let warning = |text: &str| StatusLine::new("unverified", text).with_tone(Tone::Warning);
    if report.without_row > 0 {
        let records = counted(report.without_row, "record");
        lines.push(warning(&format!(
            "{records} without an outbox row: only encodings, header names and partitioning were compared"
        )));
    }
    lines.extend(report.unverified.iter().map(|text| warning(text)));
    if report.ignored > 0 {
        let records = counted(report.ignored, "record");
        let text =
            format!("{records} without an `id` header, written by pgoutbox, or not comparable");
        lines.push(StatusLine::new("ignored", text));
    }

    // These topics were not compared, but the connector may have written them.
    if !report.possible_topics.is_empty() {
        let topics = format_topic_list(&report.possible_topics);
        let text = format!(
            "records with event IDs but no outbox rows are in {topics}; if this connector wrote them, pass `--topic`"
        );
        lines.push(StatusLine::new("note", text));
    }
    lines.extend(report.notes.iter().map(|note| StatusLine::new("note", note)));
    lines
}

/// Returns the line with the overall result. It says "ok" only if every record had its row and no
/// check was skipped.
fn summary(report: &MigrationReport) -> StatusLine {
    let compared = report.with_row + report.without_row;
    let records = counted(compared, "record");
    let (text, tone) = if compared == 0 {
        let text = "failed: nothing was compared, because no Debezium records were found; check the brokers, topics and time range";
        (text.to_owned(), Tone::Bad)
    } else if report.different > 0 {
        // `different` counts the records that have at least one difference.
        (format!("failed: differences in {} of {records}", report.different), Tone::Bad)
    } else if report.without_row + report.ignored > 0 || !report.unverified.is_empty() {
        (
            format!("partly verified: no differences in {records}, some checks skipped"),
            Tone::Warning,
        )
    } else {
        (format!("ok: no differences in {records}"), Tone::Good)
    };
    StatusLine::new("result", text).with_tone(tone)
}

/// Formats a difference that several records share: its description, examples and fix. The
/// label is the part of the record that differs, such as the key.
fn difference_lines(summary: &DifferenceSummary) -> [StatusLine; 3] {
    let Difference { part, message, setting, fix } = &summary.difference;
    let examples = summary.examples.iter().take(MAX_EXAMPLES_PER_DIFFERENCE).map(|example| {
        match &example.id {
            Some(id) => format!("id {id}"),
            None => format!("{}/{}@{}", example.topic, example.partition, example.offset),
        }
    });
    let fix = match fix {
        Some(value) => format!("fix: set `{setting}` to `{value}`"),
        None => format!("fix: review `{setting}`"),
    };
    let records = counted(summary.count, "record");
    let topics = format_topic_list(&summary.topics);
    [
        StatusLine::new(part, format!("{records} in {topics}: {message}")).with_tone(Tone::Bad),
        StatusLine::new("", format!("for example {}", Vec::from_iter(examples).join(", "))),
        StatusLine::new("", fix),
    ]
}

/// Lists the first [`MAX_TOPICS_PER_LINE`] names, followed by the number of those that are left
/// out.
fn format_topic_list<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let mut names = names.into_iter().map(|name| format!("`{name}`"));
    let shown = Vec::from_iter(names.by_ref().take(MAX_TOPICS_PER_LINE)).join(", ");
    match names.count() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
