//! The pages of a resend that are in flight, and the keys that fail in them.
//!
//! A failed event *pauses* its key: no later resent event of that key is sent. Its page fails, and the resender restarts from
//! its cursor, which also finds the live events that have passed meanwhile. Events that already have an outcome are not sent
//! again. A key that keeps failing is *stopped*, and its remaining events count as not sent.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::BuildHasher as _;
use std::time::Duration;

use foldhash::quality::FixedState;
use tokio::time::Instant;
use tracing::warn;

use crate::outbox::{OutboxEvent, Value};
use crate::primitives::failure::{BEHIND, Failure, FailureScope};
use crate::primitives::sabotage::{self, Fault};
use crate::relay::core::queues::behind;
use crate::relay::core::unsettled::ResendTicket;
use crate::relay::resend::{PageOutcome, Reply};
use crate::routing::{RoutedEvent, Undeliverable};

/// A key is stopped after this many attempts, but not before an unavailable receiver has had time to recover.
const MAX_ATTEMPTS: u32 = 4;
const RECOVERY_TIME: Duration = Duration::from_secs(30);
/// More failing events than this, with no success beside them, are an outage, which pauses the resend.
const FEW_FAILURES: usize = 10;
/// More events than a restart repeats.
const MAX_OUTCOMES: usize = 4096;
const MAX_STOPPED: usize = 100_000;

type PageReply = Reply<Result<PageOutcome, Failure>>;

#[derive(Debug, Default)]
pub struct ResendPages {
    open: HashMap<u32, OpenPage, FixedState>,
    job: JobState,
}

#[derive(Debug)]
struct OpenPage {
    since: Instant,
    unsettled: usize,
    outcome: Result<PageOutcome, Failure>,
    done: PageReply,
}

#[derive(Debug, Default)]
struct JobState {
    asked_at: String,
    /// The outcomes of the latest rows, and those that were known at the last restart.
    outcomes: VecDeque<(u64, RowOutcome)>,
    before_restart: HashMap<u64, RowOutcome, FixedState>,
    /// The keys that have had a new event since. It may be an earlier row that has changed, so all later ones must follow it.
    resumed: HashSet<u64, FixedState>,
    /// By row: the attempts, and the time of the first failure.
    failures: HashMap<u64, (u32, Instant), FixedState>,
    paused: HashSet<u64, FixedState>,
    stopped: HashSet<u64, FixedState>,
    /// By key: its first row that the schema does not accept.
    invalid: HashMap<u64, u64, FixedState>,
}

#[derive(Clone, Debug)]
enum RowOutcome {
    Sent,
    NotSent(String),
    /// Its key may end with an old event.
    Failed(String),
}

impl ResendPages {
    pub fn open(
        &mut self,
        page: u32,
        asked_at: &str,
        unsettled: usize,
        since: Instant,
        done: PageReply,
    ) {
        if self.job.asked_at != asked_at {
            self.job = JobState { asked_at: asked_at.to_owned(), ..JobState::default() };
        }
        self.open
            .insert(page, OpenPage { since, unsettled, outcome: Ok(PageOutcome::default()), done });
        self.close_if_settled(page, since);
    }

    pub fn on_restart(&mut self) {
        self.job.paused.clear();
        self.job.resumed.clear();
        self.job.before_restart = self.job.outcomes.iter().cloned().collect();
    }

    /// Settles an event that got its outcome before a restart. Returns whether it did.
    pub fn settle_if_known(
        &mut self,
        ticket: ResendTicket,
        key: Option<u64>,
        now: Instant,
    ) -> bool {
        let JobState { before_restart, resumed, .. } = &mut self.job;
        if before_restart.is_empty() || resumed.len() >= MAX_OUTCOMES {
            return false;
        }
        // A rejected event stays rejected, because later ones have passed it.
        let has_resumed = key.is_some_and(|it| resumed.contains(&it));
        let known = before_restart.remove(&ticket.row);
        let known = known.filter(|it| !has_resumed || !matches!(it, RowOutcome::Sent));
        resumed.extend(key.filter(|_| known.is_none()));
        known.map(|outcome| self.settle(ticket, outcome, now)).is_some()
    }

    pub fn has_failed_keys(&self) -> bool {
        !self.job.paused.is_empty() || !self.job.stopped.is_empty()
    }

    /// Whether an earlier resent event of its key has failed.
    pub fn must_withhold(&self, event: &RoutedEvent) -> bool {
        let has_failed = |key| self.job.paused.contains(&key) || self.job.stopped.contains(&key);
        event.ordering_key.is_some_and(has_failed) && !sabotage::active(Fault::ResendPastFailure)
    }

    /// The event is not sent, because an earlier one of its key has failed.
    pub fn withhold(&mut self, ticket: ResendTicket, event: &RoutedEvent, now: Instant) {
        if event.ordering_key.is_some_and(|key| self.job.stopped.contains(&key)) {
            return self.skip(ticket, &event.id, &behind(), now);
        }
        self.pause(ticket, event, behind(), now);
    }

    pub fn on_delivered(&mut self, ticket: ResendTicket, now: Instant) {
        self.settle(ticket, RowOutcome::Sent, now);
    }

    /// The event `id` can never be resent.
    pub fn skip(&mut self, ticket: ResendTicket, id: &[u8], reason: &Failure, now: Instant) {
        self.settle(ticket, RowOutcome::NotSent(report(id, reason)), now);
    }

    /// The current schema does not accept an event that an earlier one may have let through. Its key continues, because later
    /// events repair the state, but is reported once.
    pub fn skip_invalid(&mut self, ticket: ResendTicket, event: &Undeliverable, now: Instant) {
        let invalid = &mut self.job.invalid;
        if invalid.len() >= MAX_STOPPED {
            invalid.clear();
        }
        let line = report(event.id.as_bytes(), &event.reason);
        let outcome = match event.ordering_key.map(|key| *invalid.entry(key).or_insert(ticket.row))
        {
            Some(first) if first == ticket.row => RowOutcome::Failed(line),
            _ => RowOutcome::NotSent(line),
        };
        self.settle(ticket, outcome, now);
    }

    /// A retry may succeed. `healthy_at` is when the event's destination was last known to work.
    pub fn fail(
        &mut self,
        ticket: ResendTicket,
        event: &RoutedEvent,
        failure: Failure,
        healthy_at: Option<Instant>,
        now: Instant,
    ) {
        if self.must_withhold(event) {
            return self.withhold(ticket, event, now);
        }
        let is_rare = self.job.failures.len() <= FEW_FAILURES;
        let (attempts, since) = self.job.failures.entry(ticket.row).or_insert((0, now));
        let blames_key = failure.scope() == FailureScope::Unknown
            && failure.retry_after().is_none()
            && (is_rare || healthy_at >= Some(*since));
        *attempts += u32::from(blames_key);
        let may_recover =
            failure.is_unavailability() && now < *since + RECOVERY_TIME.min(sabotage::max_wait());
        if !blames_key || *attempts < MAX_ATTEMPTS || may_recover {
            return self.pause(ticket, event, failure, now);
        }
        if self.job.stopped.len() >= MAX_STOPPED {
            self.job.stopped.clear();
        }
        self.job.stopped.extend(event.ordering_key);
        let failure = failure.fix("fix the receiver, and resend this event's key");
        self.settle(ticket, RowOutcome::Failed(report(&event.id, &failure)), now);
    }

    fn pause(&mut self, ticket: ResendTicket, event: &RoutedEvent, failure: Failure, now: Instant) {
        self.job.paused.extend(event.ordering_key);
        let Some(open) = self.open.get_mut(&ticket.page) else { return };
        if open.outcome.is_ok() || failure.peer_code() != Some(BEHIND) {
            open.outcome = Err(failure);
        }
        open.unsettled -= 1;
        self.close_if_settled(ticket.page, now);
    }

    fn settle(
        &mut self,
        ResendTicket { page, row }: ResendTicket,
        outcome: RowOutcome,
        now: Instant,
    ) {
        let Some(open) = self.open.get_mut(&page) else { return };
        open.unsettled -= 1;
        if let Ok(total) = &mut open.outcome {
            total.stopped += u64::from(matches!(outcome, RowOutcome::Failed(_)));
            match &outcome {
                RowOutcome::Sent => total.sent += 1,
                RowOutcome::NotSent(why) | RowOutcome::Failed(why) => {
                    total.not_sent.push(why.clone());
                }
            }
        }
        if self.job.outcomes.len() == MAX_OUTCOMES {
            self.job.outcomes.pop_front();
        }
        self.job.outcomes.push_back((row, outcome));
        self.job.failures.remove(&row);
        self.close_if_settled(page, now);
    }

    fn close_if_settled(&mut self, page: u32, now: Instant) {
        if self.open.get(&page).is_some_and(|open| open.unsettled == 0)
            && let Some(OpenPage { since, outcome, done, .. }) = self.open.remove(&page)
        {
            done.send(outcome.map(|it| PageOutcome { took: now - since, ..it })).ok();
        }
    }

    /// `pages` has the page of each resent event that is with a sink.
    #[cfg(feature = "internals")]
    pub fn check_invariants(&self, pages: &[u32]) {
        for (page, open) in &self.open {
            assert_eq!(open.unsettled, pages.iter().filter(|it| *it == page).count());
        }
    }
}

/// Recognizes a row that is read again. Its ID alone need not be unique.
pub fn fingerprint(row: &OutboxEvent) -> u64 {
    let hasher = FixedState::default();
    let table = hasher.hash_one((&row.shape.schema, &row.shape.table));
    row.tuple.values().fold(table, |hash, value| match value {
        Value::Text(text) => hasher.hash_one((hash, text)),
        _ => hasher.hash_one(hash),
    })
}

/// Logs that an event is not resent, and returns the line for the operator.
fn report(id: &[u8], reason: &Failure) -> String {
    let event = String::from_utf8_lossy(id);
    warn!(%event, %reason, "cannot resend an event");
    let fix = reason.known_fix().map_or_else(String::new, |fix| format!("; {fix}"));
    format!("`{event}`: {reason}{fix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_that_changes_before_a_restart_is_followed_by_the_rest_of_its_key() {
        let (mut pages, now) = (ResendPages::default(), Instant::now());
        let ticket = |row| ResendTicket { page: 0, row };
        pages.open(0, "job", 8, now, tokio::sync::oneshot::channel().0);
        (1..=4).for_each(|row| pages.on_delivered(ticket(row), now));
        pages.on_restart();
        let again = [(1, 7), (22, 7), (3, 7), (4, 8)];
        assert_eq!(
            again.map(|(row, key)| pages.settle_if_known(ticket(row), Some(key), now)),
            [true, false, false, true]
        );
    }
}
