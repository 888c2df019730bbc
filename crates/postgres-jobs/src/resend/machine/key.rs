//! Resends the rows of one ordering key, for the batch that contains it. Rows finish in the order
//! of their places. After a failure, the core withholds the key's later events, and
//! the replay resumes at the first unfinished row.
//!
//! ```text
//!           an outcome withholds the key            nothing in flight, a row failed
//!  Sending ────────────────────────────▶ Draining ──────────────────────────────────▶ Retrying
//!   ▲  ▲                                    │                                            │
//!   │  └─ nothing in flight, none failed ───┘                                            │
//!   └─────────────────────── the row finishes, or the key is stopped ─────────────────────┘
//! ```
//!
//! A key is *stopped* when the job no longer retries it. It still goes through these phases: its
//! remaining rows are routed but not sent, to learn which destinations lack them.
//!
//! The replay repeats the key's live events last; see [`CatchUp`].

#[cfg(test)]
mod tests;

use std::collections::{HashSet, VecDeque};

use pgoutbox_postgres_store::extra_row::incomplete::{
    IncompleteCause, IncompleteEntry, MissingEvents,
};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::resend::{
    Attempts, FailedAttempt, NotedEvent, ResendOutcome, ResendRejection, ResendResult, log_not_sent,
};
use pgoutbox_report::resend::ResendProgress;
use tokio::time::Instant;

use super::completeness::Completeness;
use super::interface::{ResendKey, ResendRow};
use super::pacing::PageBudget;

/// The rows of one key, and how far they have been resent.
#[derive(Debug)]
pub(super) struct KeyReplay {
    key: ResendKey,
    scope: ReplayScope,
    /// The rows that were listed from the table, followed by the noted live events.
    rows: Vec<ResendRow>,
    /// How many of `rows` were listed from the table.
    listed_count: usize,
    finished_count: usize,
    /// The states of the rows that were read but are not finished. They follow the finished ones
    /// in `rows`.
    pending: VecDeque<RowState>,
    phase: KeyPhase,
    catch_up: CatchUp,
    stop: Option<KeyStop>,
    /// Whether a schema violation has already added this key to [`ResendProgress::stopped`], so
    /// that it is not counted twice. This is independent of `stop`: the rows after a violation are
    /// still sent.
    is_counted_as_stopped: bool,
    completeness: Completeness,
}

/// Which of a key's events a replay covers. A key with many rows spans several batches, and has one
/// replay in each.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReplayScope {
    /// An earlier batch has finished the key's first rows.
    pub(super) has_earlier_rows: bool,
    /// The next batch lists more rows of the key.
    pub(super) has_later_rows: bool,
    /// The job was started with `--only`, so it sends just the selected events, and repeats no
    /// live events.
    pub(super) is_selection_only: bool,
}

#[derive(Clone, Copy, Debug)]
enum KeyPhase {
    Sending,
    /// Nothing more is sent until all rows in flight have an outcome.
    Draining,
    /// Only the first unfinished row is sent, once its retry is due.
    Retrying(RowRetry),
}

/// The failures of a key's first unfinished row, and the time of its next attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowRetry {
    pub(super) attempts: Attempts,
    pub(super) due: Instant,
}

/// Why a key's remaining rows are not sent.
#[derive(Debug)]
struct KeyStop {
    cause: IncompleteCause,
    /// The operator sees this failure once, as the reason for the first row that is not sent.
    unreported_failure: Option<Failure>,
}

/// How far the replay has caught up with its key's live events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CatchUp {
    /// This replay repeats no live events.
    Disabled,
    /// The core must be asked for the live events once all known rows are sent.
    Needed,
    /// The core has been asked. If it reports events, the state returns to `Needed`.
    Requested,
    /// The core has reported no new live event, so any later one arrives after all resent rows. If
    /// a row must be sent again, the state returns to `Needed`.
    Done,
}

/// The state of a row between its read and its end.
#[derive(Debug)]
pub(super) enum RowState {
    InFlight,
    Reported {
        outcome: Box<ResendOutcome>,
        /// Whether a rejection of this row is acceptable, and does not make the key incomplete.
        /// That is so if the event is parked, or if its route discards rejected events.
        is_optional: bool,
    },
    Deleted,
    /// The core noted the row as a live event, but it is older than the key's first selected row,
    /// so it is not resent.
    Unselected,
    /// The event is skipped or dead, so it is not resent, and its key is complete without it.
    SetAside,
}

/// What follows a finished replay.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReplayEnd {
    /// The next batch continues the key after this place.
    KeyContinues {
        place: i64,
    },
    KeyEnds,
}

impl KeyReplay {
    pub(super) fn new(
        key: ResendKey,
        rows: Vec<ResendRow>,
        scope: ReplayScope,
        completeness: Completeness,
    ) -> Self {
        // Live events follow the key's last rows, so only its last replay repeats them. An event
        // without an ordering key has no order to restore.
        let repeats_live_events =
            key.ordering_key.is_some() && !scope.has_later_rows && !scope.is_selection_only;
        Self {
            key,
            scope,
            listed_count: rows.len(),
            rows,
            finished_count: 0,
            pending: VecDeque::new(),
            phase: KeyPhase::Sending,
            catch_up: if repeats_live_events { CatchUp::Needed } else { CatchUp::Disabled },
            stop: None,
            is_counted_as_stopped: false,
            completeness,
        }
    }

    /// A replay that is finished from the start, because its key has parked events that it must not
    /// overtake.
    pub(super) fn left_out(key: ResendKey, scope: ReplayScope) -> Self {
        Self {
            catch_up: CatchUp::Disabled,
            stop: Some(KeyStop { cause: IncompleteCause::Parked, unreported_failure: None }),
            ..Self::new(key, Vec::new(), scope, Completeness::default())
        }
    }

    pub(super) fn key(&self) -> &ResendKey {
        &self.key
    }

    pub(super) fn number(&self) -> i64 {
        self.key.key
    }

    pub(super) fn rows(&self) -> &[ResendRow] {
        &self.rows
    }

    pub(super) fn has_later_rows(&self) -> bool {
        self.scope.has_later_rows
    }

    pub(super) fn retry(&self) -> Option<RowRetry> {
        match self.phase {
            KeyPhase::Retrying(retry) => Some(retry),
            KeyPhase::Sending | KeyPhase::Draining => None,
        }
    }

    pub(super) fn stop_cause(&self) -> Option<IncompleteCause> {
        self.stop.as_ref().map(|stop| stop.cause)
    }

    pub(super) fn is_counted_as_stopped(&self) -> bool {
        self.is_counted_as_stopped
    }

    /// The missing events of each destination whose last record of this key may be outdated.
    pub(super) fn missing_events(&self) -> impl Iterator<Item = &MissingEvents> {
        self.completeness.incomplete()
    }

    /// The index of the next row to read.
    pub(super) fn next_index(&self) -> usize {
        self.finished_count + self.pending.len()
    }

    fn unread_rows(&self) -> &[ResendRow] {
        self.rows.get(self.next_index()..).unwrap_or_default()
    }

    /// Whether every row that was read is finished.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn is_finished(&self) -> bool {
        self.finished_count == self.rows.len()
            && matches!(self.catch_up, CatchUp::Disabled | CatchUp::Done)
    }

    /// Whether the next row is *paced*: it counts against the rate limit. Repeated live events and
    /// the rows of a stopped key are not paced.
    pub(super) fn is_paced(&self) -> bool {
        self.next_index() < self.listed_count && self.stop.is_none()
    }

    /// Whether it is time to ask the core for the key's live events.
    pub(super) fn needs_catch_up(&self) -> bool {
        self.catch_up == CatchUp::Needed && self.unread_rows().is_empty()
    }

    pub(super) fn awaits_live_events(&self) -> bool {
        self.catch_up == CatchUp::Requested
    }

    /// Returns the rows to send now, and deducts them from `budget`.
    pub(super) fn select_rows(&self, budget: &mut PageBudget, now: Instant) -> &[ResendRow] {
        if self.awaits_live_events() {
            return &[];
        }
        let unread = self.unread_rows();
        let limit = match self.phase {
            KeyPhase::Sending if self.is_paced() => budget.paced_rows_for_key(self.pending.len()),
            KeyPhase::Sending => unread.len(),
            KeyPhase::Retrying(retry) if retry.due <= now && self.is_idle() => 1,
            KeyPhase::Retrying(_) | KeyPhase::Draining => 0,
        };
        let count = budget.take(limit.min(unread.len()));
        unread.get(..count).unwrap_or_default()
    }

    /// Sets the place of the next row to read, and returns that row. A live event's place is
    /// unknown until it is read.
    pub(super) fn set_next_place(&mut self, place: i64) -> Option<&ResendRow> {
        let index = self.next_index();
        let row = self.rows.get_mut(index)?;
        row.place = place;
        Some(row)
    }

    /// Records that the next row was read.
    pub(super) fn on_read(&mut self, state: RowState) {
        self.pending.push_back(state);
    }

    /// Records the outcome of the row at `index`. The caller must then call [`Self::finish`]. With
    /// `is_optional`, a rejection of the row does not make the key incomplete.
    pub(super) fn on_outcome(&mut self, index: usize, outcome: ResendOutcome, is_optional: bool) {
        // A retried row is the only one in flight, so it leaves nothing to drain.
        if outcome.withholds_key && matches!(self.phase, KeyPhase::Sending) {
            self.phase = KeyPhase::Draining;
        }
        // Even a failed attempt may have reached the destination, whose last record of this key
        // would then be this old event.
        if outcome.may_have_arrived {
            self.completeness.on_arrival(outcome.destination.as_deref());
        }
        if let Some(state) = self.pending.get_mut(index - self.finished_count) {
            *state = RowState::Reported { outcome: outcome.into(), is_optional };
        }
    }

    /// Records that `destination` has acknowledged a live event of this key.
    pub(super) fn on_live_ack(&mut self, destination: &str) {
        self.completeness.on_live_ack(destination);
    }

    pub(super) fn on_catch_up_requested(&mut self) {
        self.catch_up = CatchUp::Requested;
    }

    /// Appends those of the noted live events that follow the known rows.
    pub(super) fn on_noted(&mut self, events: Vec<NotedEvent>) {
        let is_done = events.is_empty() && self.unread_rows().is_empty();
        self.catch_up = if is_done { CatchUp::Done } else { CatchUp::Needed };
        if events.is_empty() {
            return;
        }

        // A live event may already be among the listed rows. Only the events after the last such
        // one are appended. Until they are read from the table, they borrow the place of
        // the last known row.
        let known_ids: HashSet<_> = self.rows.iter().map(|row| &row.id).collect();
        let last_known = events.iter().rposition(|event| known_ids.contains(&event.id));
        let first_new = last_known.map_or(0, |index| index + 1);
        let provisional_place = self.rows.last().map_or(self.key.first_place, |row| row.place);
        for event in events.into_iter().skip(first_new) {
            self.rows.push(ResendRow { key: self.key.key, place: provisional_place, id: event.id });
        }
    }

    /// Finishes the leading rows, and counts them in `progress`. Once nothing is in flight, all
    /// other rows become unread again.
    ///
    /// If the first of those has failed, returns its failure. The caller must then schedule a retry
    /// or stop the key.
    pub(super) fn finish(&mut self, progress: &mut ResendProgress) -> Option<FailedAttempt> {
        while self.try_finish_first(progress) {
            if matches!(self.phase, KeyPhase::Retrying(_)) {
                self.phase = KeyPhase::Sending;
            }
        }
        if self.pending.iter().rev().any(|state| matches!(state, RowState::InFlight)) {
            return None;
        }
        if matches!(self.phase, KeyPhase::Draining) {
            self.phase = KeyPhase::Sending;
        }

        // Nothing is in flight, so any row that is still pending has failed, was withheld, or
        // follows such a row. Removing these rows from `pending` makes them unread, so that
        // they are sent again.
        let mut to_repeat = std::mem::take(&mut self.pending);
        let Some(RowState::Reported { outcome, .. }) = to_repeat.pop_front() else { return None };
        if self.catch_up == CatchUp::Done {
            self.catch_up = CatchUp::Needed;
        }
        if let ResendResult::Failed(attempt) = outcome.result { Some(attempt) } else { None }
    }

    /// Finishes the first pending row if its state is final, and returns whether it did.
    fn try_finish_first(&mut self, progress: &mut ResendProgress) -> bool {
        let Some(state) = self.pending.front() else { return false };
        let Some(row) = self.rows.get(self.finished_count) else { return false };
        match state {
            RowState::InFlight => return false,
            RowState::Unselected => {}
            RowState::SetAside => self.completeness.on_set_aside(row),
            // A deleted row cannot be routed, so its destination is unknown.
            RowState::Deleted => self.completeness.on_missing(None, row, IncompleteCause::Deleted),
            RowState::Reported { outcome, is_optional } => match &outcome.result {
                ResendResult::Failed(_) | ResendResult::Withheld => return false,
                ResendResult::Acknowledged { .. } => {
                    progress.sent += 1;
                    self.completeness.on_acknowledged(outcome.destination.as_deref(), row);
                }
                ResendResult::Rejected(rejection, reason) => {
                    let stop_failure =
                        self.stop.as_mut().and_then(|stop| stop.unreported_failure.take());
                    let reason = stop_failure.as_ref().unwrap_or(reason);
                    progress.add_not_sent(log_not_sent(&row.id, reason));

                    if *rejection == ResendRejection::SchemaViolation
                        && self.key.ordering_key.is_some()
                        && !self.is_counted_as_stopped
                    {
                        self.is_counted_as_stopped = true;
                        progress.stopped += 1;
                    }
                    if !is_optional {
                        let cause = self.stop_cause().unwrap_or(IncompleteCause::Rejected);
                        self.completeness.on_missing(outcome.destination.as_deref(), row, cause);
                    }
                }
            },
        }
        self.pending.pop_front();
        self.finished_count += 1;
        true
    }

    pub(super) fn schedule_retry(&mut self, retry: RowRetry) {
        self.phase = KeyPhase::Retrying(retry);
    }

    /// Ends the retries. The remaining rows are routed but not sent.
    pub(super) fn stop(&mut self, cause: IncompleteCause, failure: Failure) {
        self.stop = Some(KeyStop { cause, unreported_failure: Some(failure) });
        self.phase = KeyPhase::Sending;
        self.completeness.on_stop();
    }

    /// Decides whether the key continues after this finished replay. A stopped key does not, so its
    /// later rows are missing.
    pub(super) fn conclude(&mut self) -> ReplayEnd {
        if self.scope.has_later_rows
            && let Some(last) = self.rows.last()
        {
            match self.stop_cause() {
                None => return ReplayEnd::KeyContinues { place: last.place },
                // The later rows were never routed, so their destination is unknown.
                Some(cause) => self.completeness.on_missing(None, last, cause),
            }
        }
        ReplayEnd::KeyEnds
    }

    /// Returns the place to store as the job's cursor, or `None` if the cursor cannot move into
    /// this key.
    ///
    /// A restart repeats only the rows after the cursor, so the place is just before the first
    /// unfinished row. Even if all rows are finished, it stays before the last listed row. This
    /// key may still have live events to repeat, and a restart would not find the key unless it
    /// has a row after the cursor.
    pub(super) fn checkpoint(&self) -> Option<i64> {
        let last_listed = self.listed_count.checked_sub(1)?;
        let first_repeated = self.rows.get(self.finished_count.min(last_listed))?;
        // The cursor stays out of a stopped key, and out of a key that a restart would repeat from
        // its first row anyway.
        if self.stop.is_some() || first_repeated.place <= self.key.first_place {
            return None;
        }
        Some(first_repeated.place - 1)
    }

    /// Returns whether this finished replay has delivered the events that an incomplete key's
    /// `entry` records as missing.
    pub(super) fn repairs(&self, entry: &IncompleteEntry) -> bool {
        // An entry without a key stands for a whole table, which the replay of one key cannot
        // repair.
        let Some(key) = &entry.key else { return false };
        let missing = &entry.missing;
        let includes_missing_rows = if key.number == self.number() {
            // If the entry names a destination, `covers` below checks that this destination has
            // acknowledged rows up to the last missing one. Otherwise the replay must also have
            // started early enough: it includes the first missing event, or continues an earlier
            // batch.
            missing.destination.is_some()
                || self.scope.has_earlier_rows
                || self.has_event(&missing.event)
        } else {
            // The entry may still concern this key, whose number changes if other columns are
            // configured as the ordering key. It does if this replay has both the
            // entry's first missing event and the place of its last one.
            let has_last_place =
                self.rows.binary_search_by_key(&missing.place, |row| row.place).is_ok();
            has_last_place && self.has_event(&missing.event)
        };
        // The last missing event may have been skipped since. No destination acknowledges it then,
        // so the replay must have begun with the first missing event.
        let is_rest_set_aside =
            self.has_event(&missing.event) && self.completeness.has_set_aside_last_of(missing);
        includes_missing_rows && (self.completeness.covers(missing) || is_rest_set_aside)
    }

    fn has_event(&self, id: &str) -> bool {
        self.rows.iter().any(|row| row.id == id)
    }
}
