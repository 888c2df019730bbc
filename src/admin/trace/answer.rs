//! The answers of `trace`, as data and in words.

use serde::Serialize;

use super::StoredRecord;
use crate::postgres::jobs::schedule::{ScheduleTable, ScheduledRow};
use crate::postgres::store::receipts::UnaccountedRow;
use crate::primitives::advice::{AUDIT, PARKED_SHOW, RESEND, STATUS, WAIT};
use crate::primitives::timestamp::Timestamp;
use crate::relay::control::ParkedAnswer;
use crate::relay::parked::{Fate, qualified_name};
use crate::relay::receipt::{Disposition, FinalOutcome, Receipt};
use crate::report::parked::ParkedLine;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum EventState {
    /// It is in a schedule table, possibly with an error.
    Scheduled,
    NotRead,
    InFlight,
    Parked,
    Delivered,
    DeadLettered,
    Dropped,
    Skipped,
    /// An operator has accepted that the unaccounted row is not sent.
    Accepted,
    /// A row filter excludes the row, so it is not an event of this relay.
    Excluded,
    Unaccounted,
    #[default]
    Unknown,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct TracedEvent {
    pub id: String,
    pub table: Option<String>,
    pub state: EventState,
    /// The state and its details in one sentence.
    pub summary: String,
    pub next_step: Option<String>,
    pub has_row: bool,
    pub created_at: Option<Timestamp>,
    /// When the event reached its state.
    pub at: Option<Timestamp>,
    pub sink: Option<String>,
    pub destination: Option<String>,
    pub partition: Option<u32>,
    pub offset: Option<u64>,
    /// The route, setting or operator that decided.
    pub by: Option<String>,
    pub reason: Option<String>,
    /// The ID of the parked event that it waits for.
    pub behind: Option<String>,
    /// For an unknown event: earlier events may have no receipt.
    pub expired_before: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record: Option<StoredRecord>,
    /// Why `--record` has no record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record_error: Option<String>,
    /// The ID alone could select rows of other tables in the next step.
    #[serde(skip)]
    pub(super) has_other_tables: bool,
}

impl TracedEvent {
    pub(super) fn new(id: &str, table: Option<&str>) -> Self {
        Self { id: id.to_owned(), table: table.map(str::to_owned), ..Self::default() }
    }

    pub(super) fn scheduled(table: &ScheduleTable, row: ScheduledRow) -> Self {
        let ScheduledRow { id, deliver_at, error, has_failed } = row;
        let what = match (&error, has_failed) {
            (None, _) => format!("scheduled for {deliver_at}"),
            (_, false) => format!("scheduled for {deliver_at}, and retried after an error"),
            (_, true) => format!("scheduled for {deliver_at}, but the outbox rejected it"),
        };
        let event = Self {
            has_row: true,
            deliver_at: Some(deliver_at),
            reason: error,
            next_step: has_failed.then(|| table.retry_fix()),
            ..Self::new(&id, Some(&table.name.to_string()))
        };
        event.described(EventState::Scheduled, &what)
    }

    /// An event in `pgoutbox.parked`. `ahead` is the ID of the first one in its queue, and why that was rejected.
    pub(super) fn stored(line: ParkedLine, ahead: Option<(String, Option<String>)>) -> Self {
        let table = qualified_name(&line.schema, &line.table);
        let (behind, cause) = ahead.unzip();
        let show = |id: &str| format!("`{}`", PARKED_SHOW.with([id]));
        let event = Self {
            next_step: Some(show(behind.as_deref().unwrap_or(&line.id))),
            at: line.skipped_at.or(Some(line.parked_at)),
            sink: line.sink,
            destination: Some(line.destination).filter(|it| !it.is_empty()),
            by: line.skipped_by,
            reason: line.skip_reason.or(cause.flatten()).or(line.reason),
            behind,
            ..Self::new(&line.id, Some(&table))
        };
        match (line.fate, &event.behind) {
            (Fate::Skipped, _) => event.described(EventState::Skipped, "skipped"),
            (Fate::Dead, _) => {
                event.described(EventState::DeadLettered, "dead-lettered in `pgoutbox.parked`")
            }
            (_, Some(first)) => {
                let what = format!("parked behind event `{first}`");
                event.described(EventState::Parked, &what)
            }
            (_, None) => event.described(EventState::Parked, "parked"),
        }
    }

    pub(super) fn with_receipt(self, Receipt { disposition, at, record, .. }: Receipt) -> Self {
        let Disposition { outcome, sink, destination, by, reason, .. } = disposition;
        let place = match (&destination, record) {
            (Some(topic), Some(it)) => {
                format!(" to topic `{topic}`, partition {}, offset {}", it.partition, it.offset)
            }
            (Some(name), None) if name.is_empty() => " to the default exchange".to_owned(),
            (Some(name), None) => format!(" to `{name}`"),
            (None, _) => String::new(),
        };
        let via = sink.as_ref().map(|name| format!(", through sink `{name}`")).unwrap_or_default();
        let (state, verb) = match outcome {
            FinalOutcome::Delivered => (EventState::Delivered, "delivered"),
            FinalOutcome::DeadLettered => (EventState::DeadLettered, "dead-lettered"),
            FinalOutcome::Dropped => (EventState::Dropped, "dropped"),
            FinalOutcome::Skipped => (EventState::Skipped, "skipped"),
            FinalOutcome::Accepted => (EventState::Accepted, "accepted as undelivered"),
        };
        let event = Self {
            next_step: self.resend_step().filter(|_| state != EventState::Delivered),
            at: Some(at),
            sink,
            destination,
            partition: record.map(|it| it.partition),
            offset: record.map(|it| it.offset),
            by,
            reason,
            ..self
        };
        event.described(state, &format!("{verb}{place}{via}"))
    }

    /// `in_memory` is `None` if the relay has not answered. `gap` is why the table awaits a backfill.
    pub(super) fn unsettled(self, in_memory: Option<ParkedAnswer>, gap: Option<&str>) -> Self {
        let event = Self {
            next_step: Some(format!("`{WAIT}`; if that times out, `{STATUS}` shows the cause")),
            ..self
        };
        match (in_memory, gap) {
            (Some(found), _) if found.waiting > 0 => event.described(
                EventState::InFlight,
                "in flight: it or an earlier event of its key was rejected, and awaits a retry",
            ),
            (Some(found), _) if found.events > 0 => event.described(
                EventState::InFlight,
                "in flight: the relay has read it, and has no stored acknowledgement yet",
            ),
            (_, Some(gap)) => event.described(
                EventState::NotRead,
                &format!("not read yet: its table has a gap, because {gap}"),
            ),
            (Some(_), None) => event.described(EventState::NotRead, "not read yet"),
            (None, None) => event.described(
                EventState::NotRead,
                "not read yet, as far as the database knows; no running relay has answered",
            ),
        }
    }

    /// Whether this stored event was followed by the delivery of an event with its ID.
    pub(super) fn precedes(&self, receipt: &Receipt) -> bool {
        receipt.disposition.outcome == FinalOutcome::Delivered && Some(receipt.at) > self.at
    }

    pub(super) fn unaccounted(self, listed: Option<&UnaccountedRow>) -> Self {
        let found_at = listed.map(|it| it.found_at);
        let selection = self.selection(listed.map(|it| &it.table).or(self.table.as_ref()));
        let resend = AUDIT.with(["--resend"].into_iter().chain(selection));
        let next_step = match found_at {
            Some(_) if self.has_row => format!("`{resend}`"),
            Some(_) => format!("its row is gone; `{AUDIT} --accept --reason WHY`"),
            None => format!("`{AUDIT}`, then `{resend}`"),
        };
        let event = Self { at: found_at, next_step: Some(next_step), ..self };
        event.described(
            EventState::Unaccounted,
            "unaccounted for: it counts as published, but has no receipt",
        )
    }

    pub(super) fn exempt(self) -> Self {
        Self { next_step: self.resend_step(), ..self }.described(
            EventState::Unknown,
            "unknown: its row counts as published, and is exempt because receipts were lost at that time",
        )
    }

    pub(super) fn excluded(self) -> Self {
        self.described(
            EventState::Excluded,
            "not an event of this relay: its row filter excludes the row",
        )
    }

    /// `since` is the time from which events have receipts.
    pub(super) fn unknown(self, since: Option<Timestamp>) -> Self {
        let what = match (since, self.has_row) {
            (Some(since), false) => format!("unknown, or expired before {since}"),
            (None, false) => {
                "unknown: it has neither a row nor a receipt, and not every event has a receipt"
                    .to_owned()
            }
            (Some(since), true) => format!(
                "unknown: its row counts as published, and needs no receipt because it precedes {since}"
            ),
            (None, true) => "unknown: its row counts as published, and needs no receipt".to_owned(),
        };
        let next_step = self.resend_step().unwrap_or(format!(
            "check the ID; if the application deletes rows, run `{WAIT}` and trace it again"
        ));
        Self { expired_before: since, next_step: Some(next_step), ..self }
            .described(EventState::Unknown, &what)
    }

    /// The options that select this event.
    fn selection<'a>(&'a self, table: Option<&'a String>) -> Vec<&'a str> {
        let table = table.filter(|_| self.has_other_tables).map(|it| ["--table", it]);
        ["--id", &self.id].into_iter().chain(table.into_iter().flatten()).collect()
    }

    fn resend_step(&self) -> Option<String> {
        let resend = RESEND.with(self.selection(self.table.as_ref()));
        self.has_row.then(|| format!("to send it with the current routes: `{resend}`"))
    }

    fn described(self, state: EventState, what: &str) -> Self {
        let by = self.by.as_ref().map(|by| format!(" by {by}")).unwrap_or_default();
        let reason = self.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        Self { state, summary: format!("{what}{by}{reason}"), ..self }
    }
}
