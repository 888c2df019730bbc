//! Resends one batch of keys. It chooses the rows of each page, and passes the core's updates to
//! their keys.
//!
//! Earlier keys are served first, so that a restart or a cancellation finds few unfinished keys.
//! The submodule `listing` builds a batch from the listed rows. A *paced* row is one that counts
//! against the job's rate limit. Once a key's listed rows are read, it needs a *catch-up*: the job
//! asks the core for the key's noted live events.

mod listing;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use pgoutbox_outbox::Transaction;
use pgoutbox_postgres_store::extra_row::incomplete::IncompleteCause;
use pgoutbox_postgres_store::resend_job::{RejectedRow, ResendJob};
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_relay::parked::ParkedState;
use pgoutbox_relay::resend::{
    Attempts, FailedAttempt, MAX_ISOLATED_FAILING_KEYS, NotedEvent, ResendOutcome, ResendPage,
    ResendRejection, ResendResult, ResendTicket, ResentEvent,
};
use tokio::time::Instant;

use super::interface::{ReadRow, ResendRow};
use super::key::{KeyReplay, ReplayEnd, RowRetry, RowState};
use super::list::IncompleteList;
use super::pacing::{Pacing, PageBudget};
use super::range::JobRange;

/// The backoff after a failed delivery or query.
pub(super) const RETRY_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(1), longest: Duration::from_secs(30) };
/// After this many failures, a canceled job ends although its destination or table stays
/// unavailable.
pub(super) const MAX_ATTEMPTS_WHEN_CANCELED: u32 = 4;
/// Limits the size of the stored job, which lists each rejected row until the cursor has passed it.
/// While the job lists this many rows, the batch begins no further key.
const MAX_STORED_REJECTIONS: usize = 2000;

/// The replays of a batch's keys.
#[derive(Debug, Default)]
pub(super) struct KeyBatch {
    /// The keys that the cursor has not passed, by number.
    replays: BTreeMap<i64, KeyReplay>,
    /// The keys that still have rows to finish or live events to repeat.
    unfinished: BTreeSet<i64>,
    /// The keys that are retrying a row.
    failing: BTreeSet<i64>,
    numbers_by_ordering_key: HashMap<u64, i64>,
    /// How many keys the batch had at its start.
    key_count: usize,
    /// The key of each row that is being read.
    keys_being_read: Vec<i64>,
    /// The rows in flight, by the sequence number under which the core reports their outcomes.
    in_flight: HashMap<ResendTicket, SentRow>,
    /// The keys that the core no longer needs to watch.
    keys_to_unwatch: Vec<u64>,
    /// The transactions of the noted live events, which the next read must see.
    noted_xids: Vec<u32>,
    /// An aborted batch sends nothing more. Its keys are listed again once nothing is in flight.
    is_aborted: bool,
}

/// A row whose outcome the core has yet to report.
#[derive(Debug)]
struct SentRow {
    key: i64,
    /// The row's index among those of its key.
    index: usize,
    bytes: usize,
    sent_at: Instant,
    /// Whether a rejection of this row leaves its key complete; see [`RowState`].
    is_optional: bool,
}

impl KeyBatch {
    /// Returns whether the batch has nothing in flight, and is either finished or aborted.
    pub(super) fn is_over(&self) -> bool {
        self.in_flight.is_empty() && (self.is_aborted || self.replays.is_empty())
    }

    pub(super) fn abort(&mut self) {
        self.is_aborted = true;
    }

    pub(super) fn is_aborted(&self) -> bool {
        self.is_aborted
    }

    pub(super) fn key_count(&self) -> usize {
        self.key_count
    }

    pub(super) fn has_failures(&self) -> bool {
        !self.failing.is_empty()
    }

    fn retries(&self) -> impl Iterator<Item = RowRetry> {
        self.failing.iter().filter_map(|key| self.replays.get(key)?.retry())
    }

    pub(super) fn next_retry(&self, now: Instant) -> Option<Instant> {
        self.retries().map(|retry| retry.due).filter(|due| *due > now).min()
    }

    /// Moves the cursor as far as the outcomes allow.
    pub(super) fn advance_cursor(&mut self, range: &mut JobRange, list: &mut IncompleteList) {
        // A canceled job completes only the keys that it has begun.
        while range.job().is_canceled
            && let Some(last) = self.replays.last_entry()
            && !range.has_begun(*last.key())
        {
            self.unfinished.remove(last.key());
            last.remove();
        }

        // Move the cursor past the leading keys that are finished. It stays within a key whose
        // remaining rows belong to the next batch.
        while let Some(first) = self.replays.first_entry()
            && first.get().is_finished()
        {
            let mut replay = first.remove();
            match replay.conclude() {
                ReplayEnd::KeyContinues { place } => range.checkpoint(&replay, place),
                ReplayEnd::KeyEnds => range.pass_key(&replay, list),
            }
        }
        // Then move the cursor past the finished rows of the first unfinished key.
        if let Some(replay) = self.replays.values().next()
            && let Some(place) = replay.checkpoint()
        {
            range.checkpoint(replay, place);
        }
    }

    /// Returns the rows of the next page, if one is due. A page without rows only asks the core for
    /// live events.
    pub(super) fn select_page(
        &self,
        range: &JobRange,
        mut budget: PageBudget,
        now: Instant,
    ) -> Option<Vec<ResendRow>> {
        if self.is_aborted {
            return None;
        }
        // If more than a few keys fail in a way that suggests an outage, the destination is assumed
        // to be down. No further key begins then, because the job would be obliged to
        // finish it.
        let keys_seeing_outage = self.retries().filter(|retry| retry.attempts.is_outage).count();
        let is_outage = keys_seeing_outage > MAX_ISOLATED_FAILING_KEYS;
        let has_room_for_rejections = range.rejection_count() < MAX_STORED_REJECTIONS;

        let mut rows = Vec::new();
        let mut needs_catch_up = false;
        let unfinished = self.unfinished.iter().filter_map(|key| self.replays.get(key));
        for (index, replay) in unfinished.enumerate() {
            // The first key may begin even if the list of rejected rows is full. That list shrinks
            // only when the cursor moves, and the cursor waits for this key.
            let may_begin =
                !is_outage && budget.allows_paced_rows() && (has_room_for_rejections || index == 0);
            if !may_begin && !range.has_begun(replay.number()) {
                break;
            }
            rows.extend_from_slice(replay.select_rows(&mut budget, now));
            if replay.needs_catch_up() {
                needs_catch_up = true;
            }
        }
        (needs_catch_up || !rows.is_empty()).then_some(rows)
    }

    /// Returns the last key such that the keys from `first_key` through it have at most
    /// `max_events` rows in total. The result is at least `first_key`.
    pub(super) fn last_key_within(&self, first_key: i64, max_events: usize) -> i64 {
        let mut last_key = first_key;
        let mut total = 0;
        for (&key, replay) in self.replays.range(first_key..) {
            total += replay.rows().len();
            if total > max_events {
                break;
            }
            last_key = key;
        }
        last_key
    }

    /// Records that `rows` are being read, and returns the transactions that the read must see.
    pub(super) fn begin_read(&mut self, rows: &[ResendRow]) -> Vec<u32> {
        self.keys_being_read = rows.iter().map(|row| row.key).collect();
        std::mem::take(&mut self.noted_xids)
    }

    /// Builds the page for the core. `rows` has as many of the requested rows as fit into a page,
    /// with `None` for a deleted one.
    pub(super) fn on_read(
        &mut self,
        rows: Vec<Option<ReadRow>>,
        range: &mut JobRange,
        pacing: &mut Pacing,
        last_ticket: &mut ResendTicket,
        now: Instant,
    ) -> ResendPage {
        let mut page = ResendPage {
            requested_at: range.job().asked_at.to_string(),
            redirect_to: range.job().to.clone(),
            ..ResendPage::default()
        };
        let requested_keys = std::mem::take(&mut self.keys_being_read);
        let read_count = rows.len();
        let read_bytes = rows.iter().flatten().map(|read| read.event.tuple.full_size()).sum();
        let mut paced_count = 0;

        for (&key, read) in requested_keys.iter().zip(rows) {
            let Some(replay) = self.replays.get_mut(&key) else { continue };
            range.begin_key(key);
            // After a failure, the core withholds the key's later resent events. Tell it to resume
            // the key once all of the key's previously read rows are finished.
            if replay.is_idle() {
                page.resumed.extend(replay.key().ordering_key);
            }
            if replay.is_paced() {
                paced_count += 1;
            }

            let state = match read {
                None => RowState::Deleted,
                // A noted live event can be older than the first row that the job selects.
                Some(read) if read.place < replay.key().first_place => RowState::Unselected,
                Some(read) if is_set_aside(&read) => {
                    replay.set_next_place(read.place);
                    RowState::SetAside
                }
                Some(read) => {
                    // A noted event's place is unknown until its row is read.
                    let row = replay.set_next_place(read.place);
                    let rejection = row.and_then(|row| range.earlier_rejection(row));
                    let sent = SentRow {
                        key,
                        index: replay.next_index(),
                        bytes: read.event.tuple.size(),
                        sent_at: now,
                        is_optional: read.stored_state.is_some()
                            || rejection.is_some_and(|it| it.is_discarded),
                    };
                    *last_ticket += 1;
                    pacing.on_sent(sent.bytes);
                    self.in_flight.insert(*last_ticket, sent);
                    page.events.push(ResentEvent {
                        ticket: *last_ticket,
                        transaction: substitute_transaction(&read, range.job()),
                        event: read.event,
                        // A row is omitted if it was rejected before, or if the job has given up on
                        // its key. The core does not send it,
                        // but still routes it, so that the job learns which destination lacks it.
                        is_omitted: rejection.is_some() || replay.stop_cause().is_some(),
                    });
                    RowState::InFlight
                }
            };
            replay.on_read(state);
            self.finish(key, range, now);
        }
        pacing.on_read(read_count, read_bytes, paced_count, now);

        // `ended` asks the core for the noted live events of the keys whose known rows are all
        // sent. `finished` tells it to stop watching keys.
        for replay in self.replays.values_mut().filter(|replay| replay.needs_catch_up()) {
            replay.on_catch_up_requested();
            page.ended.extend(replay.key().ordering_key);
        }
        page.finished = std::mem::take(&mut self.keys_to_unwatch);
        page
    }

    pub(super) fn on_outcome(
        &mut self,
        ticket: ResendTicket,
        outcome: ResendOutcome,
        range: &mut JobRange,
        pacing: &mut Pacing,
        now: Instant,
    ) {
        let Some(sent) = self.in_flight.remove(&ticket) else { return };
        pacing.on_outcome(sent.bytes);
        let Some(replay) = self.replays.get_mut(&sent.key) else { return };

        let is_discarded =
            matches!(outcome.result, ResendResult::Rejected(ResendRejection::Discarded, _));
        match &outcome.result {
            ResendResult::Acknowledged { concurrency } => {
                pacing.on_acknowledged(now - sent.sent_at, *concurrency);
            }
            // Store the rejection, so that a restart omits the row. A deduplicating receiver could
            // otherwise accept it then, and discard the key's later events as duplicates.
            // `withholds_key` is set only for such a receiver.
            ResendResult::Rejected(..) if outcome.withholds_key => {
                if replay.key().ordering_key.is_some()
                    && let Some(row) = replay.rows().get(sent.index)
                {
                    range.add_rejection(RejectedRow {
                        key: sent.key,
                        place: row.place,
                        id: row.id.clone(),
                        is_discarded,
                    });
                }
            }
            _ => {}
        }
        replay.on_outcome(sent.index, outcome, sent.is_optional || is_discarded);
        self.finish(sent.key, range, now);
    }

    /// Takes the live events that the core has noted for a key.
    pub(super) fn on_noted(
        &mut self,
        ordering_key: u64,
        events: Vec<NotedEvent>,
        range: &mut JobRange,
        now: Instant,
    ) {
        self.noted_xids.extend(events.iter().filter_map(|event| event.xid));
        if let Some(replay) = self.replay_mut(ordering_key)
            && replay.awaits_live_events()
        {
            replay.on_noted(events);
            let number = replay.number();
            self.finish(number, range, now);
        }
    }

    /// Records that `destination` has acknowledged a live event of the key.
    pub(super) fn on_live_ack(&mut self, ordering_key: u64, destination: &str) {
        if let Some(replay) = self.replay_mut(ordering_key) {
            replay.on_live_ack(destination);
        }
    }

    fn replay_mut(&mut self, ordering_key: u64) -> Option<&mut KeyReplay> {
        let number = self.numbers_by_ordering_key.get(&ordering_key)?;
        self.replays.get_mut(number)
    }

    /// Finishes a key's rows, and updates the sets of failing and unfinished keys.
    fn finish(&mut self, key: i64, range: &mut JobRange, now: Instant) {
        let Some(replay) = self.replays.get_mut(&key) else { return };
        if let Some(attempt) = range.finish_rows(replay) {
            // The wait reason tells the operator why the job makes no progress. While it is set,
            // further failures are not logged.
            if !range.has_wait_reason() {
                warn!(failure = %attempt.failure, "cannot resend events; retrying");
            }
            range.set_wait_reason(&attempt.failure);
            self.failing.insert(key);
            retry_or_stop(replay, attempt, self.failing.len(), self.key_count, range, now);
        }

        if replay.retry().is_none() {
            self.failing.remove(&key);
        }
        if replay.is_finished() {
            let was_unfinished = self.unfinished.remove(&key);
            // If the next batch lists more rows of this key, the core must keep noting its live
            // events.
            if was_unfinished && !replay.has_later_rows() {
                self.keys_to_unwatch.extend(replay.key().ordering_key);
            }
        }
    }
}

/// Schedules a retry after a key's failed attempt, or gives up on the key. The share of failing
/// keys helps to recognize an outage, during which failures do not count toward the limit on
/// attempts.
fn retry_or_stop(
    replay: &mut KeyReplay,
    attempt: FailedAttempt,
    failing_keys: usize,
    total_keys: usize,
    range: &mut JobRange,
    now: Instant,
) {
    let mut attempts = replay.retry().map_or(Attempts::new(now), |retry| retry.attempts);
    let due = now + RETRY_BACKOFF.delay(attempts.total);
    let is_exhausted = attempts.record(&attempt, failing_keys, total_keys, now);

    // An attempt is blocked if the core did not send the event because its key has parked events.
    if is_exhausted && attempt.is_blocked {
        replay.stop(IncompleteCause::Parked, attempt.failure);
    } else if is_exhausted {
        let failure = attempt.failure.fix("fix the receiver, and resend this event's key");
        replay.stop(IncompleteCause::Failed, failure);
    } else if range.job().is_canceled && attempts.total >= MAX_ATTEMPTS_WHEN_CANCELED {
        range.set_cancellation_failure(&attempt.failure);
        replay.stop(IncompleteCause::Canceled, attempt.failure);
    } else {
        replay.schedule_retry(RowRetry { attempts, due });
    }
}

/// Whether the resend must leave the row out, because its event is skipped or dead.
fn is_set_aside(row: &ReadRow) -> bool {
    row.stored_state.is_some_and(ParkedState::is_set_aside)
        && !sabotage::active(Fault::ResendSetAside)
}

/// Stands in for a row's original transaction, whose commit time and position are only in the WAL.
/// It uses the row's creation time or else the time of the resend request, and the WAL position at
/// that request.
fn substitute_transaction(row: &ReadRow, job: &ResendJob) -> Transaction {
    let commit_time_micros = row.event.created_at_micros().unwrap_or(job.asked_at.as_micros());
    Transaction { xid: row.xid, commit_lsn: job.lsn, commit_time_micros }
}
