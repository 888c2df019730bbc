//! Delivers the pages of a Cassandra resend whose operator has chosen another destination, such as
//! with `--to-topic`.
//!
//! The session's resender passes in one *page*, or batch of events, at a time. The events go to the
//! core in messages called *orders*. They bypass the source's stream, where a rejected event would
//! be parked and hold back the live events of its key. This module therefore retries them itself,
//! in order per key. Each *attempt* submits the page's remaining events, and gets a result for
//! each:
//!
//! | Result | What happens to the event |
//! |---|---|
//! | `Acknowledged` | It counts as sent |
//! | `Rejected` | It counts as not sent, and is not retried |
//! | `Failed` | It is submitted again, until it runs out of retries |
//! | `Withheld` | It is submitted again. It has not failed itself, but had to wait, for example behind a failed event of its key |
//!
//! This module identifies an ordering key by its hash. A key has *begun* once one of its events is
//! acknowledged. It is *omitted* if its remaining events are not sent.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use pgoutbox_config::Config;
use pgoutbox_outbox::{OutboxEvent, Role, Transaction};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::resend::{
    Attempts, MAX_RESEND_UPDATES, ResendOrder, ResendPage, ResendRejection, ResendResult,
    ResendTicket, ResendUpdate, ResentEvent, WatchRequest, log_not_sent,
};
use pgoutbox_report::resend::MAX_LISTED_REASONS;
use pgoutbox_routing::Router;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::store::progress::ResendProgress;
use crate::store::requests::ResendRequest;

const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The stored progress lists at most this many omitted keys, and as many rejected keys.
const MAX_STORED_KEYS: usize = 1000;
/// The limit on the set of begun keys. Beyond it, the set is discarded and every key counts as
/// begun.
const MAX_BEGUN_KEYS: usize = 500_000;

pub(super) struct Redirect {
    router: Router,
    orders: mpsc::Sender<ResendOrder>,
    /// The last number that was assigned to a submitted event. The core reports each outcome under
    /// that number.
    last_ticket: ResendTicket,
    /// The state of the current request's keys, or `None` until this session submits a page of
    /// that request.
    pub(super) keys: Option<RedirectedKeys>,
}

pub(super) struct RedirectedKeys {
    /// The omitted keys. The value is `true` if an event of the key kept failing, and `false` if
    /// it has parked events.
    omitted: BTreeMap<u64, bool>,
    /// The begun keys, or `None` if they are unknown, as after a restart. Every key then counts as
    /// begun.
    begun: Option<HashSet<u64>>,
}

pub(super) struct RedirectedPage {
    /// The unsettled events.
    events: Vec<RedirectedEvent>,
    /// The progress to store once the page is delivered.
    pub(super) progress: ResendProgress,
    /// Receives the core's reports on the current attempt. It is `None` between attempts.
    updates: Option<mpsc::Receiver<ResendUpdate>>,
    /// The results of the current attempt so far. Tickets ascend in the order of `events`.
    results: BTreeMap<ResendTicket, ResendResult>,
    /// The number of events before the first attempt.
    initial_event_count: usize,
    /// The earliest time for the next attempt.
    retry_at: Instant,
}

struct RedirectedEvent {
    event: OutboxEvent,
    transaction: Transaction,
    /// This is `None` for an event without an ordering key.
    key: Option<u64>,
    /// The event's failed attempts, or `None` before its first failure.
    attempts: Option<Attempts>,
}

impl Redirect {
    pub(super) fn new(config: &Config, orders: mpsc::Sender<ResendOrder>) -> Self {
        Self { router: Router::new(config), orders, last_ticket: 0, keys: None }
    }

    /// Prepares a page, which [`Self::advance`] then sends.
    pub(super) fn prepare_page(
        &mut self,
        events: impl Iterator<Item = (OutboxEvent, Transaction)>,
        progress: ResendProgress,
    ) -> RedirectedPage {
        let events: Vec<_> = events
            .map(|(event, transaction)| RedirectedEvent {
                key: self.router.ordering_key(&event),
                event,
                transaction,
                attempts: None,
            })
            .collect();
        RedirectedPage {
            initial_event_count: events.len(),
            events,
            progress,
            updates: None,
            results: BTreeMap::new(),
            retry_at: Instant::now(),
        }
    }

    /// Submits the page if an attempt is due, and collects the updates that have arrived, without
    /// waiting for a broker. Returns whether the page is finished. After an error, a later call
    /// retries the remaining events.
    pub(super) async fn advance(
        &mut self,
        request: &ResendRequest,
        page: &mut RedirectedPage,
    ) -> Result<bool, Failure> {
        if page.updates.is_none() && Instant::now() >= page.retry_at {
            // This delays the next attempt if `submit` fails.
            page.retry_at = Instant::now() + RETRY_DELAY;
            self.submit(request, page).await?;
        }

        let Some((updates, keys)) = page.updates.as_mut().zip(self.keys.as_mut()) else {
            return Ok(false);
        };
        while let Ok(update) = updates.try_recv() {
            if let ResendUpdate::Outcome(ticket, outcome) = update {
                page.results.insert(ticket, outcome.result);
            }
        }
        if page.results.len() < page.events.len() {
            return Ok(false);
        }

        let failure = keys.apply_results(page);
        page.updates = None;
        if let Some(failure) = failure {
            page.retry_at = Instant::now() + RETRY_DELAY;
            return Err(failure);
        }
        page.retry_at = Instant::now();
        Ok(page.events.is_empty())
    }

    /// Starts an attempt by handing the page's events to the core, except those whose key has
    /// parked events.
    async fn submit(
        &mut self,
        request: &ResendRequest,
        page: &mut RedirectedPage,
    ) -> Result<(), Failure> {
        let ordering_keys: Vec<_> = page.events.iter().filter_map(|it| it.key).collect();
        // A resent event must not overtake a parked event of its key. So first send a `Watch` order
        // for the page's keys: the core replies with those that have parked events, and from then
        // on sends its results to `updates`. `WatchRequest::incomplete` is empty, because this
        // module need not learn when a live event brings an incomplete key up to date.
        let (reply, watched) = oneshot::channel();
        let (updates, receiver) = mpsc::channel(MAX_RESEND_UPDATES);
        let watch =
            WatchRequest { keys: ordering_keys.clone(), incomplete: Vec::new(), updates, reply };
        self.orders.send(ResendOrder::Watch(watch)).await.map_err(|_| session_ending_failure())?;

        let progress = &mut page.progress;
        let keys = self.keys.get_or_insert_with(|| RedirectedKeys {
            omitted: progress.omitted_keys.iter().copied().collect(),
            // If an earlier session has sent events, it is unknown which keys have begun.
            begun: (progress.sent == 0).then(HashSet::new),
        });
        for key in watched.await.map_err(|_| session_ending_failure())?.parked {
            let has_failed = false;
            keys.omit(key, has_failed, progress);
        }
        // Drop the events of keys with parked events. Those of keys that kept failing stay, so that
        // each is counted as not sent.
        let has_parked_key = |event: &RedirectedEvent| {
            let omission = event.key.and_then(|key| keys.omitted.get(&key));
            omission.is_some_and(|&has_failed| !has_failed)
        };
        page.events.retain(|event| !has_parked_key(event));

        let events = page.events.iter().map(|pending| {
            self.last_ticket += 1;
            ResentEvent {
                ticket: self.last_ticket,
                event: pending.event.clone(),
                transaction: pending.transaction,
                // The core does not send an event of an omitted key, and reports it as rejected.
                is_omitted: pending.key.is_some_and(|key| keys.omitted.contains_key(&key)),
            }
        });
        let order = ResendPage {
            requested_at: request.asked_at.to_string(),
            redirect_to: request.extension.to.clone(),
            events: events.collect(),
            // End the watch on these keys, which was only needed to learn which of them have parked
            // events.
            finished: ordering_keys,
            ..ResendPage::default()
        };
        page.updates = Some(receiver);
        self.orders.send(ResendOrder::Send(order)).await.map_err(|_| session_ending_failure())
    }
}

impl RedirectedKeys {
    /// Counts the results of a finished attempt, and leaves in `page` the events to submit again.
    /// If an event needs a retry, the later events of its key stay with it. Returns the last
    /// failure that calls for a retry, if there is one.
    fn apply_results(&mut self, page: &mut RedirectedPage) -> Option<Failure> {
        let results = std::mem::take(&mut page.results);
        let progress = &mut page.progress;
        let now = Instant::now();
        let failed_count =
            results.values().filter(|it| matches!(it, ResendResult::Failed(_))).count();
        // The later events of these keys stay in the page whatever their own result, to keep the
        // key in order.
        let mut blocked_keys = HashSet::new();
        let mut failure = None;

        let submitted = std::mem::take(&mut page.events);
        for (mut event, result) in submitted.into_iter().zip(results.into_values()) {
            let is_blocked = event.key.is_some_and(|key| blocked_keys.contains(&key));
            let result = if is_blocked { ResendResult::Withheld } else { result };
            match result {
                ResendResult::Acknowledged { .. } => {
                    progress.sent += 1;
                    if let Some(key) = event.key {
                        self.on_acknowledged(key, progress);
                    }
                    continue;
                }
                ResendResult::Rejected(rejection, reason) => {
                    // An event that the configuration discards does not leave its key incomplete.
                    if rejection != ResendRejection::Discarded
                        && let Some(key) = event.key
                    {
                        self.on_rejected(key, progress);
                    }
                    event.count_not_sent(&reason, progress);
                    continue;
                }
                ResendResult::Failed(attempt) => {
                    let attempts = event.attempts.get_or_insert(Attempts::new(now));
                    // If many of the page's events fail together, that suggests an outage, which
                    // does not use up this event's retries.
                    let is_out_of_retries =
                        attempts.record(&attempt, failed_count, page.initial_event_count, now);
                    if is_out_of_retries {
                        if let Some(key) = event.key {
                            let has_failed = true;
                            self.omit(key, has_failed, progress);
                        }
                        event.count_not_sent(&attempt.failure, progress);
                        blocked_keys.extend(event.key);
                        continue;
                    }
                    failure = Some(attempt.failure);
                }
                ResendResult::Withheld => {}
            }
            blocked_keys.extend(event.key);
            page.events.push(event);
        }
        failure
    }

    fn has_begun(&self, key: u64) -> bool {
        self.begun.as_ref().is_none_or(|it| it.contains(&key))
    }

    /// Marks the key as begun, and removes it from the keys whose latest event was rejected.
    fn on_acknowledged(&mut self, key: u64, progress: &mut ResendProgress) {
        progress.rejected_keys.remove(&key);
        if let Some(begun) = &mut self.begun {
            begun.insert(key);
            if begun.len() > MAX_BEGUN_KEYS {
                self.begun = None;
            }
        }
    }

    /// Adds a begun key to `rejected_keys`, the keys whose latest event was rejected. Such a key
    /// ends up incomplete, unless one of its later events is acknowledged.
    fn on_rejected(&self, key: u64, progress: &mut ResendProgress) {
        if self.has_begun(key) && !self.omitted.contains_key(&key) {
            if progress.rejected_keys.len() < MAX_STORED_KEYS {
                progress.rejected_keys.insert(key);
            } else if !progress.rejected_keys.contains(&key) {
                // There is no room to track the key, so it counts as incomplete right away.
                progress.stopped += 1;
            }
        }
    }

    /// Stops sending a key's events. With `has_failed`, one of them kept failing. Otherwise the key
    /// has parked events.
    fn omit(&mut self, key: u64, has_failed: bool, progress: &mut ResendProgress) {
        if self.omitted.contains_key(&key) {
            return;
        }

        progress.rejected_keys.remove(&key);
        // Count the key as incomplete. The exception is a key that is omitted for its parked events
        // before any event was resent, because the resend has then not touched it.
        if has_failed || self.has_begun(key) {
            progress.stopped += 1;
        }
        if !has_failed {
            progress.left_out += 1;
        }

        if self.omitted.len() < MAX_STORED_KEYS {
            progress.omitted_keys.push((key, has_failed));
        }
        self.omitted.insert(key, has_failed);
    }
}

impl RedirectedEvent {
    /// Counts and logs this event as not sent. The progress keeps the first few reasons for the
    /// operator.
    fn count_not_sent(&self, reason: &Failure, progress: &mut ResendProgress) {
        progress.not_sent += 1;
        let id = String::from_utf8_lossy(self.event.text(Role::Id).unwrap_or_default());
        let explanation = log_not_sent(&id, reason);
        progress.refused.push(explanation);
        progress.refused.truncate(MAX_LISTED_REASONS);
    }
}

fn session_ending_failure() -> Failure {
    Failure::transient("the session is ending")
}
