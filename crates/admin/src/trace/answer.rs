//! Builds the result of `pgoutbox trace` for one event: its state, a one-sentence summary and the
//! operator's next step.

use pgoutbox_postgres_jobs::schedule::{ScheduleTable, ScheduledRow};
use pgoutbox_postgres_store::receipts::UnaccountedRow;
use pgoutbox_primitives::advice::{AUDIT, PARKED_SHOW, RESEND, STATUS, TRACE, WAIT};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::control::ParkedAnswer;
use pgoutbox_relay::parked::{ParkedState, qualified_name};
use pgoutbox_relay::receipt::{FinalOutcome, Receipt};
use pgoutbox_report::parked::ParkedEventSummary;
use serde::Serialize;

use super::StoredRecord;
use super::history::{EventOutcome, History};
use super::rows::OutboxRow;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum EventState {
    /// The event is in a schedule table. An attempt to move it to the outbox may have failed.
    Scheduled,
    NotRead,
    InFlight,
    Parked,
    Delivered,
    DeadLettered,
    Dropped,
    Skipped,
    /// The audit found no receipt for the row, and an operator has accepted that it will not be
    /// sent.
    Accepted,
    /// A row filter excludes the row, so it is not an event of this relay.
    Excluded,
    /// The row is processed and needs a receipt, but has none.
    Unaccounted,
    #[default]
    Unknown,
}

/// The answer of `pgoutbox trace`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Trace {
    pub events: Vec<TracedEvent>,
    /// One sentence for each table that has more matching events than `events` lists.
    pub omissions: Vec<String>,
}

/// Everything that is known about one event. A field is `None` if it is unknown or does not apply
/// to the state.
#[derive(Clone, Debug, Default, Serialize)]
pub struct TracedEvent {
    pub id: String,
    pub table: Option<String>,
    /// The event's current state.
    #[serde(flatten)]
    pub outcome: EventOutcome,
    pub next_step: Option<String>,
    /// Whether the event's row still exists, in an outbox table or a schedule table.
    pub has_row: bool,
    pub created_at: Option<Timestamp>,
    /// What else has happened to the event, oldest first.
    pub other_outcomes: Vec<EventOutcome>,
    /// The route, setting or operator that decided not to deliver the event normally.
    pub by: Option<String>,
    /// The error that prevented delivery, or the reason that `by` gave for its decision.
    pub reason: Option<String>,
    /// The ID of the earlier parked event that blocks this one.
    pub behind: Option<String>,
    /// Events from before this time may have no receipt. It is set only in the unknown state.
    pub expired_before: Option<Timestamp>,
    /// When a scheduled event is due.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver_at: Option<String>,
    /// The Kafka record that the option `--record` has read back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record: Option<StoredRecord>,
    /// Why `--record` could not read the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record_error: Option<String>,
    /// Whether the relay has several tables. A suggested command then needs `--table`, because
    /// tables can share IDs.
    #[serde(skip)]
    pub(super) has_other_tables: bool,
}

impl TracedEvent {
    pub(super) fn new(id: &str, table: Option<&str>) -> Self {
        Self { id: id.to_owned(), table: table.map(str::to_owned), ..Self::default() }
    }

    /// Returns the event of `row`, without a state.
    pub(super) fn of_row(row: &OutboxRow) -> Self {
        Self::new(&row.id, Some(&row.table.name.to_string())).with_row(row)
    }

    pub(super) fn with_row(self, row: &OutboxRow) -> Self {
        let has_other_tables = row.state.registry.tables.len() > 1;
        Self { created_at: row.created_at, has_row: true, has_other_tables, ..self }
    }

    /// Describes an event in a schedule table. After an error, its move to the outbox is retried
    /// unless the row `has_failed`.
    pub(super) fn scheduled(table: &ScheduleTable, row: ScheduledRow) -> Self {
        let ScheduledRow { id, deliver_at, error, has_failed } = row;
        let description = match (&error, has_failed) {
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
        event.with_state(EventState::Scheduled, &description)
    }

    /// Describes an event in `pgoutbox.parked`. If it waits behind others, `blocking_event` is the
    /// ID of the first of them, and the reason why that one was rejected.
    pub(super) fn from_parked(
        parked: ParkedEventSummary,
        blocking_event: Option<(String, Option<String>)>,
    ) -> Self {
        let table = qualified_name(&parked.schema, &parked.table);
        let (behind, blocking_reason) = blocking_event.unzip();
        let show_command = |id: &str| format!("`{}`", PARKED_SHOW.with_args([id]));
        let outcome = EventOutcome {
            at: parked.skipped_at.or(Some(parked.parked_at)),
            sink: parked.sink,
            destination: Some(parked.destination).filter(|it| !it.is_empty()),
            ..EventOutcome::default()
        };
        let event = Self {
            outcome,
            next_step: Some(show_command(behind.as_deref().unwrap_or(&parked.id))),
            by: parked.skipped_by,
            reason: parked.skip_reason.or(blocking_reason.flatten()).or(parked.reason),
            behind,
            ..Self::new(&parked.id, Some(&table))
        };

        // A halted event is reported as parked.
        match (parked.state, &event.behind) {
            (ParkedState::Skipped, _) => event.with_state(EventState::Skipped, "skipped"),
            (ParkedState::Dead, _) => {
                event.with_state(EventState::DeadLettered, "dead-lettered in `pgoutbox.parked`")
            }
            (_, Some(first)) => {
                let description = format!("parked behind event `{first}`");
                event.with_state(EventState::Parked, &description)
            }
            (_, None) => event.with_state(EventState::Parked, "parked"),
        }
    }

    /// Describes the event by its receipts. Returns `None` if none of them decides its state.
    pub(super) fn with_history(self, history: &History) -> Option<Self> {
        let deciding = history.deciding()?;
        let outcome = EventOutcome::of(deciding);
        let next_step =
            if outcome.state == EventState::Delivered { None } else { self.resend_step() };
        Some(Self {
            outcome,
            next_step,
            other_outcomes: history.outcomes_except(Some(deciding)),
            by: deciding.disposition.by.clone(),
            reason: deciding.disposition.reason.clone(),
            ..self
        })
    }

    /// Describes an event that has no row, and whose receipts are all from redirected resends.
    /// Returns `None` if it has no receipts.
    pub(super) fn with_only_copies(self, history: &History) -> Option<Self> {
        let other_outcomes = history.outcomes_except(/* shown */ None);
        if other_outcomes.is_empty() {
            return None;
        }
        let event = Self { other_outcomes, ..self };
        Some(event.with_state(
            EventState::Unknown,
            "unknown: its only receipts are those of resends to another destination",
        ))
    }

    /// Adds the outcomes in `history` to an event whose state was found elsewhere, except the
    /// receipt of a skip or dead letter that this state already describes.
    pub(super) fn with_other_outcomes(self, history: &History) -> Self {
        let own_receipt =
            history.deciding().filter(|it| EventOutcome::of(it).state == self.outcome.state);
        Self { other_outcomes: history.outcomes_except(own_receipt), ..self }
    }

    /// Describes an event that is in flight or not read yet.
    ///
    /// `in_memory` counts the matching events in the relay's memory, and is `None` if no relay has
    /// answered. `gap` is the reason why the table awaits a backfill, if it does.
    pub(super) fn unsettled(self, in_memory: Option<ParkedAnswer>, gap: Option<&str>) -> Self {
        let event = Self {
            next_step: Some(format!("`{WAIT}`; if that times out, `{STATUS}` shows the cause")),
            ..self
        };
        // `ParkedAnswer::waiting` counts the matching events that are held after a rejection, and
        // `ParkedAnswer::events` counts those in flight.
        match (in_memory, gap) {
            (Some(found), _) if found.waiting > 0 => event.with_state(
                EventState::InFlight,
                "in flight: its key awaits a retry after a rejection; the relay's log names the event and the error",
            ),
            (Some(found), _) if found.events > 0 => event.with_state(
                EventState::InFlight,
                "in flight: the relay has read it, but has not recorded its delivery yet",
            ),
            (_, Some(gap)) => event.with_state(
                EventState::NotRead,
                &format!("not read yet: its table has a gap, because {gap}"),
            ),
            (Some(_), None) => event.with_state(EventState::NotRead, "not read yet"),
            (None, None) => event.with_state(
                EventState::NotRead,
                "not read yet, as far as the database knows; no running relay has answered",
            ),
        }
    }

    /// Returns whether `receipt` records a delivery that happened after this event was parked or
    /// skipped.
    pub(super) fn is_superseded_by(&self, receipt: &Receipt) -> bool {
        receipt.disposition.outcome == FinalOutcome::Delivered
            && self.outcome.at.is_none_or(|at| receipt.at > at)
    }

    /// Describes a processed row that lacks its receipt. `audit_finding` is `None` until the audit
    /// has reported it.
    pub(super) fn unaccounted(self, audit_finding: Option<&UnaccountedRow>) -> Self {
        let found_at = audit_finding.map(|it| it.found_at);
        let selection =
            self.selection_options(audit_finding.map(|it| &it.table).or(self.table.as_ref()));
        let resend = AUDIT.with_args(["--resend"].into_iter().chain(selection));
        let next_step = match audit_finding {
            Some(_) if self.has_row => format!("`{resend}`"),
            Some(finding) => {
                let accept = ["--accept", "--id", &finding.id, "--table", &finding.table];
                format!("its row is gone; `{} --reason WHY`", AUDIT.with_args(accept))
            }
            None => format!("`{AUDIT}`, then `{resend}`"),
        };
        let mut event = Self { next_step: Some(next_step), ..self };
        event.outcome.at = found_at;
        event.with_state(
            EventState::Unaccounted,
            "unaccounted for: it counts as processed, but has no receipt",
        )
    }

    /// Describes a processed row that is exempt from the audit, so that its outcome is unknown.
    pub(super) fn exempt(self) -> Self {
        Self { next_step: self.resend_step(), ..self }.with_state(
            EventState::Unknown,
            "unknown: the relay is past its row, but the delivery receipts of that time were lost",
        )
    }

    pub(super) fn excluded(self) -> Self {
        self.with_state(
            EventState::Excluded,
            "not an event of this relay: its row filter excludes the row",
        )
    }

    /// Describes an event that has no receipt and is not known to need one. `since` is the time
    /// from which every event has a receipt, if there is such a time.
    pub(super) fn unknown(self, since: Option<Timestamp>) -> Self {
        let description = match (since, self.has_row) {
            (Some(since), false) => format!(
                "unknown: no row has this ID, and no delivery of it is recorded since {since}"
            ),
            (None, false) => {
                "unknown: it has neither a row nor a receipt, and not every event has a receipt"
                    .to_owned()
            }
            (Some(since), true) => format!(
                "unknown: its row is older than the delivery receipts, which begin at {since}; either it predates \
                 this relay and may never have been sent, or no receipt was kept"
            ),
            (None, true) => {
                "unknown: the relay is past its row, but no receipt shows whether it was sent"
                    .to_owned()
            }
        };
        let trace_key = TRACE.with_args(["--key", self.id.as_str()]);
        let next_step = self.resend_step().unwrap_or(format!(
            "if this is a key, run `{trace_key}`; if the application deletes rows, run `{WAIT}` and trace it again"
        ));
        Self { expired_before: since, next_step: Some(next_step), ..self }
            .with_state(EventState::Unknown, &description)
    }

    /// Returns the command-line options that select this event: `--id`, and `--table` if that is
    /// needed.
    fn selection_options<'a>(&'a self, table: Option<&'a String>) -> Vec<&'a str> {
        let mut options = vec!["--id", self.id.as_str()];
        if self.has_other_tables
            && let Some(table) = table
        {
            options.extend(["--table", table.as_str()]);
        }
        options
    }

    /// Returns the advice to resend the event, or `None` if it has no row to resend.
    fn resend_step(&self) -> Option<String> {
        let resend = RESEND.with_args(self.selection_options(self.table.as_ref()));
        self.has_row.then(|| format!("to send it with the current routes: `{resend}`"))
    }

    /// Sets the state, and builds the summary from `description` and the fields `by` and `reason`.
    fn with_state(mut self, state: EventState, description: &str) -> Self {
        self.outcome.state = state;
        self.outcome.summary = summarize(description, self.by.as_deref(), self.reason.as_deref());
        self
    }
}

/// Appends to `description` who has decided the event's state, and why.
pub(super) fn summarize(description: &str, by: Option<&str>, reason: Option<&str>) -> String {
    let by = by.map_or_default(|by| format!(" by {by}"));
    let reason = reason.map_or_default(|reason| format!(": {reason}"));
    format!("{description}{by}{reason}")
}
