//! The keys whose rows were listed together. Earlier keys are served first, which keeps the open range short.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use super::completeness::Completeness;
use super::interface::{ReadRow, ResendKey, ResendRow};
use super::key::{CatchUp, KeyReplay, RowState};
use super::list::IncompleteList;
use super::pacing::{Pacing, PageBudget};
use super::range::JobRange;
use crate::outbox::Transaction;
use crate::postgres::store::incomplete::IncompleteCause;
use crate::postgres::store::resend_job::RejectedRow;
use crate::primitives::backoff::Pauses;
use crate::primitives::sabotage::{self, Fault};
use crate::relay::resend::{
    Attempts, FEW_FAILURES, NotedEvent, ResendOutcome, ResendPage, ResendRejection, ResendResult,
    ResendTicket, ResentEvent, with_fix,
};

pub(super) const RETRY: Pauses =
    Pauses { first: Duration::from_secs(1), longest: Duration::from_secs(30) };
/// A canceled job ends although its destination or table stays unavailable.
pub(super) const CANCELED_ATTEMPTS: u32 = 4;
/// With this many stored rejections, no further key begins until the cursor has passed some.
const MAX_REJECTED: usize = 2000;

#[derive(Debug, Default)]
pub(super) struct KeyBatch {
    /// By number, from the cursor on.
    keys: BTreeMap<i64, KeyReplay>,
    unfinished: BTreeSet<i64>,
    failing: BTreeSet<i64>,
    /// By ordering key.
    numbers: HashMap<u64, i64>,
    size: usize,
    in_flight: HashMap<ResendTicket, SentRow>,
    /// For the next page: the keys to unwatch, and the transactions that its read must see.
    finished: Vec<u64>,
    pub(super) xids: Vec<u32>,
    /// Nothing more is sent, and the keys are listed again.
    pub(super) is_draining: bool,
}

#[derive(Debug)]
struct SentRow {
    key: i64,
    index: usize,
    bytes: usize,
    at: Instant,
    is_optional: bool,
}

impl KeyBatch {
    /// `rows` are sorted by key and place, and are cut off unless `is_all`.
    pub(super) fn new(
        mut keys: Vec<ResendKey>,
        mut rows: Vec<ResendRow>,
        is_all: bool,
        parked: &HashSet<u64>,
        range: &JobRange,
        list: &IncompleteList,
    ) -> Self {
        let partial = rows.last().filter(|_| !is_all).map(|it| (it.key, it.place));
        if let Some((key, place)) = partial {
            // The next batch must find that key again, to end it.
            let ends = [(key, i64::MIN), (key, place)]
                .map(|end| rows.partition_point(|it| (it.key, it.place) < end));
            rows.truncate(ends.into_iter().find(|end| *end > 0).unwrap_or(rows.len()));
            keys.retain(|it| Some(it.key) <= rows.last().map(|row| row.key));
        }
        let (cursor, is_repair) =
            (range.cursor(), list.entries.iter().any(|it| range.repairs_table(it)));
        let (mut batch, mut rows) =
            (Self { size: keys.len(), ..Self::default() }, rows.into_iter().peekable());
        for key in keys {
            let (number, is_rewound) = (key.key, key.key <= range.begun || is_repair);
            let is_left_out =
                !is_rewound && key.ordering_key.is_some_and(|it| parked.contains(&it));
            batch.numbers.extend(key.ordering_key.map(|it| (it, number)));
            let own = std::iter::from_fn(|| rows.next_if(|it| it.key == number))
                .filter(|_| !is_left_out)
                .collect();
            let mut replay = KeyReplay::new(key, own);
            replay.is_partial = partial.is_some_and(|(key, _)| key == number);
            replay.is_continued = number == cursor.key;
            replay.stopped = is_left_out.then_some(IncompleteCause::Parked);
            if is_left_out || replay.is_partial || range.job.only {
                replay.catch_up = None;
            }
            if is_rewound {
                replay.completeness = Completeness::resumed(if replay.is_continued {
                    &range.layout.missing
                } else {
                    &[]
                });
            }
            batch
                .finished
                .extend(replay.key.ordering_key.filter(|_| is_left_out || range.job.only));
            batch.unfinished.extend((!replay.is_finished()).then_some(number));
            batch.keys.insert(number, replay);
        }
        batch
    }

    pub(super) fn is_over(&self) -> bool {
        self.in_flight.is_empty() && (self.is_draining || self.keys.is_empty())
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn has_failures(&self) -> bool {
        !self.failing.is_empty()
    }

    fn unfinished(&self) -> impl Iterator<Item = &KeyReplay> {
        self.unfinished.iter().filter_map(|key| self.keys.get(key))
    }

    fn retries(&self) -> impl Iterator<Item = (Attempts, Instant)> {
        self.failing.iter().filter_map(|key| self.keys.get(key)?.retry)
    }

    pub(super) fn next_retry(&self, now: Instant) -> Option<Instant> {
        self.retries().map(|(_, due)| due).filter(|due| *due > now).min()
    }

    /// Moves the cursor as far as the outcomes allow.
    pub(super) fn advance(&mut self, range: &mut JobRange, list: &mut IncompleteList) {
        while range.job.is_canceled
            && let Some(last) = self.keys.last_entry().filter(|it| *it.key() > range.begun)
        {
            self.unfinished.remove(&last.remove_entry().0);
        }
        while let Some(first) = self.keys.first_entry().filter(|it| it.get().is_finished()) {
            let mut replay = first.remove();
            match (replay.rows.last().filter(|_| replay.is_partial), replay.stopped) {
                (Some(last), None) => range.checkpoint(&replay, last.place),
                (Some(last), Some(cause)) => {
                    replay.completeness.on_missing(None, last, cause);
                    range.pass(&replay, list);
                }
                (None, _) => range.pass(&replay, list),
            }
        }
        if let Some(replay) = self.keys.values().next()
            && let Some(place) = replay.checkpoint()
        {
            range.checkpoint(replay, place);
        }
    }

    /// The rows of the next page, if one is due. A page without rows only ends keys.
    pub(super) fn select(
        &self,
        range: &JobRange,
        mut budget: PageBudget,
        now: Instant,
    ) -> Option<Vec<ResendRow>> {
        let is_outage =
            self.retries().filter(|(attempts, _)| attempts.is_outage).count() > FEW_FAILURES;
        let (is_full, mut rows, mut ends_key) =
            (range.layout.rejected.len() >= MAX_REJECTED, Vec::new(), false);
        for (index, replay) in self.unfinished().enumerate() {
            if replay.key.key > range.begun
                && (is_outage || is_full && index > 0 || budget.paced.min(budget.total) == 0)
            {
                break;
            }
            rows.extend_from_slice(replay.select(&mut budget, now));
            ends_key |= replay.needs_catch_up();
        }
        (!self.is_draining && (ends_key || !rows.is_empty())).then_some(rows)
    }

    /// The key that is reached this many events after the start of `key`.
    pub(super) fn key_after(&self, key: i64, events: usize) -> i64 {
        let mut total = 0;
        let within = self.keys.range(key..).take_while(|(_, it)| {
            total += it.rows.len();
            total <= events
        });
        within.last().map_or(key, |(key, _)| *key)
    }

    /// `wanted` has the key of each selected row.
    pub(super) fn on_read(
        &mut self,
        (wanted, rows): (&[i64], Vec<Option<ReadRow>>),
        range: &mut JobRange,
        pacing: &mut Pacing,
        tickets: &mut ResendTicket,
        now: Instant,
    ) -> ResendPage {
        let mut page = ResendPage {
            asked_at: range.job.asked_at.to_string(),
            to: range.job.to.clone(),
            ..ResendPage::default()
        };
        let (count, mut paced) = (rows.len(), 0);
        for (&key, read) in wanted.iter().zip(rows) {
            let Some(replay) = self.keys.get_mut(&key) else { continue };
            range.begun = range.begun.max(key);
            page.resumed.extend(replay.key.ordering_key.filter(|_| replay.is_idle()));
            paced += usize::from(replay.is_paced());
            let index = replay.next();
            let state = match read.zip(replay.rows.get_mut(index)) {
                None => RowState::Deleted,
                Some((read, _)) if read.place < replay.key.first => RowState::Unselected,
                Some((ReadRow { event, xid, place, is_stored }, row)) => {
                    row.place = place;
                    let was_discarded = earlier_rejection(range, row);
                    // The commit time is only in the WAL.
                    let commit_time_micros =
                        event.created_at_micros().unwrap_or(range.job.asked_at.as_micros());
                    let transaction =
                        Transaction { xid, commit_lsn: range.job.lsn, commit_time_micros };
                    let (bytes, is_optional) =
                        (event.tuple.size(), is_stored || was_discarded == Some(true));
                    *tickets += 1;
                    pacing.on_sent(bytes);
                    self.in_flight
                        .insert(*tickets, SentRow { key, index, bytes, at: now, is_optional });
                    let is_omitted = was_discarded.is_some() || replay.stopped.is_some();
                    page.events.push(ResentEvent {
                        ticket: *tickets,
                        event,
                        transaction,
                        is_omitted,
                    });
                    RowState::InFlight
                }
            };
            replay.on_read(state);
            self.settle(key, range, now);
        }
        pacing.on_read(count, wanted.len(), paced, now);
        for replay in self.keys.values_mut().filter(|it| it.needs_catch_up()) {
            replay.catch_up = Some(CatchUp::Requested);
            page.ended.extend(replay.key.ordering_key);
        }
        ResendPage { finished: std::mem::take(&mut self.finished), ..page }
    }

    pub(super) fn on_outcome(
        &mut self,
        ticket: ResendTicket,
        outcome: ResendOutcome,
        range: &mut JobRange,
        pacing: &mut Pacing,
        now: Instant,
    ) {
        let Some(SentRow { key, index, bytes, at, is_optional }) = self.in_flight.remove(&ticket)
        else {
            return;
        };
        pacing.on_outcome(bytes);
        let Some(replay) = self.keys.get_mut(&key) else { return };
        let is_discarded =
            matches!(outcome.result, ResendResult::Rejected(ResendRejection::Discarded, _));
        match (&outcome.result, replay.rows.get(index)) {
            (ResendResult::Acknowledged { concurrency }, _) => {
                pacing.on_acknowledged(now - at, *concurrency);
            }
            (ResendResult::Rejected(..), Some(row))
                if outcome.pauses_key && replay.key.ordering_key.is_some() =>
            {
                range.layout.rejected.insert(RejectedRow {
                    key,
                    place: row.place,
                    id: row.id.clone(),
                    is_discarded,
                });
                range.must_save = true;
            }
            _ => {}
        }
        replay.on_outcome(index, outcome, is_optional || is_discarded);
        self.settle(key, range, now);
    }

    pub(super) fn on_noted(
        &mut self,
        key: u64,
        events: Vec<NotedEvent>,
        range: &mut JobRange,
        now: Instant,
    ) {
        self.xids.extend(events.iter().filter_map(|it| it.xid));
        if let Some(replay) = self.watched(key).filter(|it| it.catch_up == Some(CatchUp::Requested))
        {
            replay.on_noted(events);
            let number = replay.key.key;
            self.settle(number, range, now);
        }
    }

    pub(super) fn watched(&mut self, key: u64) -> Option<&mut KeyReplay> {
        self.keys.get_mut(self.numbers.get(&key)?)
    }

    /// Settles a key's rows, and retries or stops it after a failure.
    fn settle(&mut self, key: i64, range: &mut JobRange, now: Instant) {
        let Some(replay) = self.keys.get_mut(&key) else { return };
        let (is_canceled, progress) = (range.job.is_canceled, &mut range.job.progress);
        if let Some(attempt) = replay.settle(progress) {
            if progress.waits.replace(with_fix(&attempt.failure)).is_none() {
                warn!(failure = %attempt.failure, "cannot resend events; retrying");
            }
            self.failing.insert(key);
            let (attempts, due) = replay.retry.get_or_insert((Attempts::new(now), now));
            *due = now + RETRY.whole(attempts.total);
            match attempts.record(&attempt, self.failing.len(), self.size, now) {
                true if attempt.is_blocked => replay.stop(IncompleteCause::Parked, attempt.failure),
                true => replay.stop(
                    IncompleteCause::Failed,
                    attempt.failure.fix("fix the receiver, and resend this event's key"),
                ),
                false if is_canceled && attempts.total >= CANCELED_ATTEMPTS => {
                    range.gave_up = Some(attempt.failure.to_string());
                    replay.stop(IncompleteCause::Canceled, attempt.failure);
                }
                false => {}
            }
        }
        if replay.retry.is_none() {
            self.failing.remove(&key);
        }
        if replay.is_finished() && self.unfinished.remove(&key) && !replay.is_partial {
            self.finished.extend(replay.key.ordering_key);
        }
    }
}

/// If this job has stored the row as rejected: whether it was discarded.
fn earlier_rejection(range: &JobRange, ResendRow { key, place, id }: &ResendRow) -> Option<bool> {
    let first = RejectedRow { key: *key, place: *place, id: id.clone(), is_discarded: false };
    let found = range
        .layout
        .rejected
        .range(first..)
        .next()
        .filter(|it| (it.key, it.place, &it.id) == (*key, *place, id));
    found.filter(|_| !sabotage::active(Fault::RetryRejected)).map(|it| it.is_discarded)
}
