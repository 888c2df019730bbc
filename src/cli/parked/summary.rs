//! Formats the summary that `parked list` prints on a terminal: the total, a table with one row per
//! blocked ordering key, and then each cause with its fix.
//!
//! A [`ParkedEventSummary`] is one parked event. A key's *cause* is the error code of its first
//! event.

use std::collections::{HashMap, HashSet};

use pgoutbox_outbox::INCOMPLETE_ROW_CODE;
use pgoutbox_primitives::advice::{PARKED_LIST, PARKED_SHOW};
use pgoutbox_primitives::shell::quote_if_unclear;
use pgoutbox_primitives::terminal::truncate_with_ellipsis;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::{counted, show_seconds};
use pgoutbox_relay::parked::ParkedState;
use pgoutbox_relay::status::state::describe_unbound_keys;
use pgoutbox_report::parked::ParkedEventSummary;

use super::event::describe_key;
use super::{QueueIdentity, queue_identity};
use crate::cli::screen::{StatusLine, Tone};

const HEADER: [&str; 5] = ["KEY", "CAUSE", "EVENTS", "AGE", "FIRST EVENT"];
/// A key or ID in the table is truncated to this many characters.
const MAX_CELL_CHARS: usize = 60;
/// At most this many causes are explained below the table.
const MAX_EXPLAINED_CAUSES: usize = 5;

/// Parked events grouped by ordering key and sink.
#[derive(Debug, Default)]
pub(super) struct BlockedKeys {
    /// The error code from `--cause`, or `None` to show all keys.
    cause_filter: Option<String>,
    /// Each key's first event and event count, oldest key first.
    keys: Vec<(ParkedEventSummary, u64)>,
    /// The index in `keys` of each group. A group is identified by its sink, table and ordering
    /// key, and by whether its events are dead letters. Those block nothing, so they are
    /// grouped separately.
    index: HashMap<(QueueIdentity, bool), usize>,
}

impl BlockedKeys {
    /// Creates an empty summary. With a `cause`, it shows only the keys whose first event has that
    /// error code.
    pub(super) fn with_cause(cause: Option<String>) -> Self {
        Self { cause_filter: cause, ..Self::default() }
    }

    /// Counts an event under its key. Events must be added oldest first.
    pub(super) fn add(&mut self, event: ParkedEventSummary) {
        let group = (queue_identity(&event), event.state == ParkedState::Dead);
        // A new group gets the index just past the end of `keys`, so the lookup below misses and
        // the group is appended there.
        let position = *self.index.entry(group).or_insert(self.keys.len());
        match self.keys.get_mut(position) {
            Some((_, events)) => *events += 1,
            None => self.keys.push((event, 1)),
        }
    }

    /// Formats the summary with at most `limit` table rows. Returns `None` if there is no key to
    /// show.
    pub(super) fn lines(&self, limit: usize, now: Timestamp) -> Option<Vec<StatusLine>> {
        let is_selected = |first| {
            self.cause_filter
                .as_ref()
                .is_none_or(|cause| cause.eq_ignore_ascii_case(cause_label(first)))
        };
        let mut keys: Vec<_> = self.keys.iter().filter(|(first, _)| is_selected(first)).collect();
        if keys.is_empty() {
            return None;
        }

        let mut totals = Vec::new();
        for (noun, is_incomplete) in [("parked event", false), ("incomplete event", true)] {
            let of_kind = keys.iter().filter(|(first, _)| lacks_value(first) == is_incomplete);
            let events: u64 = of_kind.map(|(_, events)| events).sum();
            if events > 0 {
                totals.push(counted(events, noun));
            }
        }
        totals.push(counted(keys.len() as u64, "ordering key"));
        let total = totals.join(", ");
        let hidden = keys.len().saturating_sub(limit);
        keys.truncate(limit);

        let mut lines =
            vec![StatusLine::unlabeled(total).with_tone(Tone::Warning), StatusLine::unlabeled("")];
        lines
            .extend(table_lines(keys.iter().map(|(first, events)| row_cells(first, *events, now))));
        if hidden > 0 {
            lines.push(StatusLine::unlabeled(format!(
                "and {hidden} more; raise --count to list them"
            )));
        }
        lines.extend(cause_lines(keys.iter().map(|(first, _)| first)));
        let hints = [
            ("details", format!("`{PARKED_SHOW} ID`")),
            ("all events", format!("`{PARKED_LIST} --events`")),
        ];
        lines.push(StatusLine::unlabeled(""));
        lines.extend(hints.map(|(label, hint)| StatusLine::new(label, hint)));
        Some(lines)
    }
}

/// Whether the event waits because it has no ID or payload. Its backfilled row may be parked too.
fn lacks_value(event: &ParkedEventSummary) -> bool {
    event.has_table_wide_key && event.code.as_deref() == Some(INCOMPLETE_ROW_CODE)
}

/// Returns the event's error code. A rejection without a code gives `(rejected)`, and an event that
/// was parked without a delivery attempt of its own gives `(waiting)`.
fn cause_label(event: &ParkedEventSummary) -> &str {
    event.code.as_deref().unwrap_or(if event.reason.is_some() { "(rejected)" } else { "(waiting)" })
}

/// Returns the cells under [`HEADER`] for a key, given its first event and its number of events.
fn row_cells(first: &ParkedEventSummary, events: u64, now: Timestamp) -> [String; 5] {
    let state = match first.state {
        ParkedState::Halted => " (halted)",
        ParkedState::Dead => " (dead)",
        ParkedState::Parked | ParkedState::Skipped => "",
    };
    let key = describe_key(first).unwrap_or_else(|| quote_if_unclear("(none)").into_owned());
    [
        truncate_with_ellipsis(&key, MAX_CELL_CHARS),
        format!("{}{state}", cause_label(first)),
        events.to_string(),
        show_seconds(now.seconds_since(first.committed_at).max(0.0)),
        truncate_with_ellipsis(&first.id, MAX_CELL_CHARS),
    ]
}

/// Formats the header and the rows. Each column except the last is padded to its widest cell.
fn table_lines(rows: impl Iterator<Item = [String; 5]>) -> Vec<StatusLine> {
    let rows: Vec<_> = [HEADER.map(str::to_owned)].into_iter().chain(rows).collect();
    let [key_width, cause_width, count_width, age_width] = [0, 1, 2, 3].map(|column| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell: &String| cell.chars().count()).max().unwrap_or(0)
    });
    let line = |[key, cause, count, age, id]: [String; 5]| {
        format!(
            "{key:key_width$}  {cause:cause_width$}  {count:>count_width$}  {age:>age_width$}  {id}"
        )
    };
    rows.into_iter().map(line).map(StatusLine::unlabeled).collect()
}

/// Formats the reason and the fix of the oldest event for each combination of error code, sink and
/// destination. Destinations with the same reason and fix are one cause.
fn cause_lines<'a>(events: impl Iterator<Item = &'a ParkedEventSummary>) -> Vec<StatusLine> {
    let mut seen = HashSet::new();
    // Each cause has its oldest event and its destinations.
    let mut causes: Vec<(&ParkedEventSummary, Vec<&str>)> = Vec::new();
    for event in events.filter(|event| event.reason.is_some()) {
        if !seen.insert((&event.code, &event.sink, &event.destination)) {
            continue;
        }
        let same_cause = causes
            .iter_mut()
            .find(|(first, _)| first.reason == event.reason && first.fix == event.fix);
        match same_cause {
            Some((_, destinations)) => destinations.push(&event.destination),
            None => causes.push((event, vec![&event.destination])),
        }
    }

    let mut lines = Vec::new();
    for (first, destinations) in causes.iter().take(MAX_EXPLAINED_CAUSES) {
        let code = first.code.as_deref().unwrap_or_default();
        let reason = first.reason.clone().unwrap_or_default()
            + &describe_unbound_keys(code, destinations.iter().copied());
        lines.extend([StatusLine::unlabeled(""), StatusLine::new("cause", reason)]);
        lines.extend(first.fix.iter().map(|fix| StatusLine::new("fix", fix)));
    }
    if causes.len() > MAX_EXPLAINED_CAUSES {
        let more = counted((causes.len() - MAX_EXPLAINED_CAUSES) as u64, "more cause");
        lines.push(StatusLine::unlabeled(format!("and {more}; filter with --cause or --to")));
    }
    lines
}
