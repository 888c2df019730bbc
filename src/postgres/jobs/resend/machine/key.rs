//! The replay of one key. Its rows settle in order, and after a failure it resumes at the first unsettled one.

use std::collections::{HashSet, VecDeque};

use tokio::time::Instant;

use super::completeness::Completeness;
use super::interface::{ResendKey, ResendRow};
use super::pacing::PageBudget;
use crate::postgres::store::incomplete::{IncompleteCause, IncompleteEntry};
use crate::primitives::failure::Failure;
use crate::relay::resend::{
    Attempts, FailedAttempt, NotedEvent, ResendOutcome, ResendRejection, ResendResult, log_not_sent,
};
use crate::report::resend::ResendProgress;

#[derive(Debug)]
pub(super) struct KeyReplay {
    pub(super) key: ResendKey,
    /// The listed rows, followed by the noted live events.
    pub(super) rows: Vec<ResendRow>,
    listed: usize,
    /// The next batch lists the rest.
    pub(super) is_partial: bool,
    /// Earlier rows precede the cursor.
    pub(super) is_continued: bool,
    settled: usize,
    /// The rows that were read after those.
    pending: VecDeque<RowState>,
    /// Nothing more is sent until all pending rows have an outcome.
    is_paused: bool,
    /// `None` if live events are not repeated.
    pub(super) catch_up: Option<CatchUp>,
    /// The failures of the first unsettled row, and the time of its next attempt.
    pub(super) retry: Option<(Attempts, Instant)>,
    /// The remaining rows are only routed, to learn which destinations lack them.
    pub(super) stopped: Option<IncompleteCause>,
    stop_reason: Option<Failure>,
    /// It is included in [`ResendProgress::stopped`].
    pub(super) is_counted: bool,
    pub(super) completeness: Completeness,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CatchUp {
    Needed,
    Requested,
    /// Every further live event follows the rows that were sent.
    Done,
}

#[derive(Debug)]
pub(super) enum RowState {
    InFlight,
    /// `is_optional` if the key is complete without the row.
    Reported {
        outcome: Box<ResendOutcome>,
        is_optional: bool,
    },
    Deleted,
    /// A redelivered live event that precedes the selection.
    Unselected,
}

impl KeyReplay {
    pub(super) fn new(key: ResendKey, rows: Vec<ResendRow>) -> Self {
        Self {
            catch_up: key.ordering_key.map(|_| CatchUp::Needed),
            key,
            listed: rows.len(),
            rows,
            is_partial: false,
            is_continued: false,
            settled: 0,
            pending: VecDeque::new(),
            is_paused: false,
            retry: None,
            stopped: None,
            stop_reason: None,
            is_counted: false,
            completeness: Completeness::default(),
        }
    }

    /// The index of the next row to read.
    pub(super) fn next(&self) -> usize {
        self.settled + self.pending.len()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn is_finished(&self) -> bool {
        self.settled == self.rows.len() && self.catch_up.is_none_or(|it| it == CatchUp::Done)
    }

    pub(super) fn is_paced(&self) -> bool {
        self.next() < self.listed && self.stopped.is_none()
    }

    pub(super) fn needs_catch_up(&self) -> bool {
        self.catch_up == Some(CatchUp::Needed) && self.next() == self.rows.len()
    }

    /// The rows to send now, which are deducted from `budget`.
    pub(super) fn select(&self, budget: &mut PageBudget, now: Instant) -> &[ResendRow] {
        let limit = match self.retry {
            _ if self.is_paused || self.catch_up == Some(CatchUp::Requested) => 0,
            Some((_, due)) => usize::from(due <= now && self.is_idle()),
            None if self.is_paced() => {
                budget.depth.saturating_sub(self.pending.len()).min(budget.paced)
            }
            None => usize::MAX,
        };
        let count = limit.min(budget.total).min(self.rows.len() - self.next());
        budget.total -= count;
        budget.paced = budget.paced.saturating_sub(count);
        self.rows.get(self.next()..self.next() + count).unwrap_or_default()
    }

    pub(super) fn on_read(&mut self, state: RowState) {
        self.pending.push_back(state);
    }

    pub(super) fn on_outcome(&mut self, index: usize, outcome: ResendOutcome, is_optional: bool) {
        self.is_paused |= outcome.pauses_key;
        if outcome.may_have_arrived {
            self.completeness.on_arrival(outcome.destination.as_deref());
        }
        if let Some(state) = self.pending.get_mut(index - self.settled) {
            *state = RowState::Reported { outcome: outcome.into(), is_optional };
        }
    }

    /// Appends the live events that follow the known rows.
    pub(super) fn on_noted(&mut self, events: Vec<NotedEvent>) {
        let is_done = events.is_empty() && self.next() == self.rows.len();
        self.catch_up = Some(if is_done { CatchUp::Done } else { CatchUp::Needed });
        if events.is_empty() {
            return;
        }
        let known: HashSet<_> = self.rows.iter().map(|row| &row.id).collect();
        let (key, place) = (self.key.key, self.rows.last().map_or(self.key.first, |row| row.place));
        let first = events.iter().rposition(|it| known.contains(&it.id)).map_or(0, |it| it + 1);
        self.rows.extend(events.into_iter().skip(first).map(|it| ResendRow {
            key,
            place,
            id: it.id,
        }));
    }

    /// Settles the leading rows. If one must be repeated and none is in flight, rewinds to it and returns its failure.
    pub(super) fn settle(&mut self, progress: &mut ResendProgress) -> Option<FailedAttempt> {
        while self.settle_first(progress) {
            self.pending.pop_front();
            (self.settled, self.retry) = (self.settled + 1, None);
        }
        if self.pending.iter().rev().any(|it| matches!(it, RowState::InFlight)) {
            return None;
        }
        self.is_paused = false;
        let first = std::mem::take(&mut self.pending).pop_front();
        let RowState::Reported { outcome, .. } = first? else { return None };
        if self.catch_up == Some(CatchUp::Done) {
            self.catch_up = Some(CatchUp::Needed);
        }
        if let ResendResult::Failed(attempt) = outcome.result { Some(attempt) } else { None }
    }

    fn settle_first(&mut self, progress: &mut ResendProgress) -> bool {
        let Some((state, row)) = self.pending.front().zip(self.rows.get(self.settled)) else {
            return false;
        };
        match state {
            RowState::InFlight => return false,
            RowState::Unselected => {}
            RowState::Deleted => self.completeness.on_missing(None, row, IncompleteCause::Deleted),
            RowState::Reported { outcome, is_optional } => match &outcome.result {
                ResendResult::Failed(_) | ResendResult::Withheld => return false,
                ResendResult::Acknowledged { .. } => {
                    progress.sent += 1;
                    self.completeness.on_acknowledged(outcome.destination.as_deref(), row);
                }
                ResendResult::Rejected(rejection, reason) => {
                    progress.add_not_sent(log_not_sent(
                        &row.id,
                        self.stop_reason.take().as_ref().unwrap_or(reason),
                    ));
                    if *rejection == ResendRejection::SchemaViolation
                        && self.key.ordering_key.is_some()
                    {
                        progress.stopped +=
                            u64::from(!std::mem::replace(&mut self.is_counted, true));
                    }
                    if !is_optional {
                        let cause = self.stopped.unwrap_or(IncompleteCause::Rejected);
                        self.completeness.on_missing(outcome.destination.as_deref(), row, cause);
                    }
                }
            },
        }
        true
    }

    pub(super) fn stop(&mut self, cause: IncompleteCause, reason: Failure) {
        (self.stopped, self.stop_reason, self.retry) = (Some(cause), Some(reason), None);
        self.completeness.on_stop();
    }

    /// The place up to which a restart need not repeat the key. One row remains, so that the key is found again.
    pub(super) fn checkpoint(&self) -> Option<i64> {
        let next = self.rows.get(self.settled.min(self.listed.checked_sub(1)?))?;
        (next.place > self.key.first && self.stopped.is_none()).then(|| next.place - 1)
    }

    /// Whether this finished replay has completed the key of `entry`, which may have been defined by other columns.
    pub(super) fn repairs(&self, entry: &IncompleteEntry) -> bool {
        let Some(key) = &entry.key else { return false };
        let has_first = || self.rows.iter().any(|row| row.id == entry.missing.event);
        let is_selected = match key.number == self.key.key {
            true => entry.missing.destination.is_some() || self.is_continued || has_first(),
            false => {
                self.rows.binary_search_by_key(&entry.missing.place, |row| row.place).is_ok()
                    && has_first()
            }
        };
        is_selected && self.completeness.covers(&entry.missing)
    }
}
