//! Sends a resend's pages to another destination.
//!
//! They bypass the stream, where a rejected event would be parked and hold back the live events of its key.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::cassandra::store::progress::ResendProgress;
use crate::cassandra::store::requests::ResendRequest;
use crate::config::Config;
use crate::outbox::{OutboxEvent, Role, Transaction};
use crate::primitives::failure::Failure;
use crate::relay::resend::{
    Attempts, MAX_REPORTS, ResendOrder, ResendPage, ResendRejection, ResendReport, ResendResult,
    ResendTicket, ResentEvent, WatchRequest, log_not_sent,
};
use crate::report::resend::MAX_REASONS;
use crate::routing::Router;

const RETRY: Duration = Duration::from_secs(5);
/// Of each kind in the stored progress.
const MAX_STORED_KEYS: usize = 1000;
/// Beyond this many keys, any key counts as begun.
const MAX_BEGUN: usize = 500_000;

pub(super) struct Redirect {
    router: Router,
    orders: mpsc::Sender<ResendOrder>,
    tickets: ResendTicket,
    /// `None` until this session sends a page of the request.
    pub(super) keys: Option<RedirectedKeys>,
}

pub(super) struct RedirectedKeys {
    /// The keys whose remaining events are not sent, and whether they kept failing.
    omitted: BTreeMap<u64, bool>,
    /// `None` if that is unknown, as after a restart.
    begun: Option<HashSet<u64>>,
}

pub(super) struct RedirectedPage {
    /// The unsettled events.
    events: Vec<RedirectedEvent>,
    /// What holds once the page is delivered.
    pub(super) progress: ResendProgress,
    /// The current attempt.
    reports: Option<mpsc::Receiver<ResendReport>>,
    results: BTreeMap<ResendTicket, ResendResult>,
    size: usize,
    retry_at: Instant,
}

struct RedirectedEvent {
    event: OutboxEvent,
    transaction: Transaction,
    key: Option<u64>,
    attempts: Option<Attempts>,
}

impl Redirect {
    pub(super) fn new(config: &Config, orders: mpsc::Sender<ResendOrder>) -> Self {
        Self { router: Router::new(config), orders, tickets: 0, keys: None }
    }

    pub(super) fn page(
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
            size: events.len(),
            events,
            progress,
            reports: None,
            results: BTreeMap::new(),
            retry_at: Instant::now(),
        }
    }

    /// Returns whether the page is delivered, without waiting for a broker. A later call retries after a failure.
    pub(super) async fn advance(
        &mut self,
        request: &ResendRequest,
        page: &mut RedirectedPage,
    ) -> Result<bool, Failure> {
        if page.reports.is_none() && Instant::now() >= page.retry_at {
            page.retry_at = Instant::now() + RETRY;
            self.submit(request, page).await?;
        }
        let Some((reports, keys)) = page.reports.as_mut().zip(self.keys.as_mut()) else {
            return Ok(false);
        };
        while let Ok(report) = reports.try_recv() {
            if let ResendReport::Outcome(ticket, outcome) = report {
                page.results.insert(ticket, outcome.result);
            }
        }
        if page.results.len() < page.events.len() {
            return Ok(false);
        }
        let failure = keys.settle(page);
        page.reports = None;
        page.retry_at = Instant::now() + RETRY * u32::from(failure.is_some());
        failure.map_or(Ok(page.events.is_empty()), Err)
    }

    async fn submit(
        &mut self,
        request: &ResendRequest,
        page: &mut RedirectedPage,
    ) -> Result<(), Failure> {
        let ordering_keys: Vec<_> = page.events.iter().filter_map(|it| it.key).collect();
        // The core refuses an event that would overtake a parked one. Only a watch tells which keys have one.
        let (reply, watched) = oneshot::channel();
        let (reports, receiver) = mpsc::channel(MAX_REPORTS);
        let watch =
            WatchRequest { keys: ordering_keys.clone(), incomplete: Vec::new(), reports, reply };
        self.orders.send(ResendOrder::Watch(watch)).await.map_err(|_| ending())?;
        let progress = &mut page.progress;
        let keys = self.keys.get_or_insert_with(|| RedirectedKeys {
            omitted: progress.omitted_keys.iter().copied().collect(),
            begun: (progress.sent == 0).then(HashSet::new),
        });
        for key in watched.await.map_err(|_| ending())?.parked {
            keys.omit(key, false, progress);
        }
        let omission = |it: &RedirectedEvent| keys.omitted.get(&it.key?).copied();
        page.events.retain(|it| omission(it) != Some(false));
        let events = page.events.iter().map(|it| {
            self.tickets += 1;
            ResentEvent {
                ticket: self.tickets,
                event: it.event.clone(),
                transaction: it.transaction,
                is_omitted: omission(it).is_some(),
            }
        });
        let asked_at = request.asked_at.to_string();
        let to = request.extension.to.clone();
        let order = ResendPage {
            asked_at,
            to,
            events: events.collect(),
            finished: ordering_keys,
            ..ResendPage::default()
        };
        page.reports = Some(receiver);
        self.orders.send(ResendOrder::Send(order)).await.map_err(|_| ending())
    }
}

impl RedirectedKeys {
    /// Keeps each key's events from its first unacknowledged one on. Returns a failure that requires a retry.
    fn settle(&mut self, page: &mut RedirectedPage) -> Option<Failure> {
        let results = std::mem::take(&mut page.results);
        let progress = &mut page.progress;
        let now = Instant::now();
        let failing = results.values().filter(|it| matches!(it, ResendResult::Failed(_))).count();
        let mut retried = HashSet::new();
        let mut failure = None;
        for (mut event, result) in
            std::mem::take(&mut page.events).into_iter().zip(results.into_values())
        {
            let is_behind = event.key.is_some_and(|it| retried.contains(&it));
            match if is_behind { ResendResult::Withheld } else { result } {
                ResendResult::Acknowledged { .. } => {
                    progress.sent += 1;
                    event.key.into_iter().for_each(|key| self.on_acknowledged(key, progress));
                    continue;
                }
                ResendResult::Rejected(rejection, reason) => {
                    event
                        .key
                        .into_iter()
                        .filter(|_| rejection != ResendRejection::Discarded)
                        .for_each(|key| self.on_rejected(key, progress));
                    event.count_not_sent(&reason, progress);
                    continue;
                }
                ResendResult::Failed(attempt)
                    if event
                        .attempts
                        .get_or_insert(Attempts::new(now))
                        .record(&attempt, failing, page.size, now) =>
                {
                    event.key.into_iter().for_each(|key| self.omit(key, true, progress));
                    event.count_not_sent(&attempt.failure, progress);
                    retried.extend(event.key);
                    continue;
                }
                ResendResult::Failed(attempt) => failure = Some(attempt.failure),
                ResendResult::Withheld => {}
            }
            retried.extend(event.key);
            page.events.push(event);
        }
        failure
    }

    fn has_begun(&self, key: u64) -> bool {
        self.begun.as_ref().is_none_or(|it| it.contains(&key))
    }

    fn on_acknowledged(&mut self, key: u64, progress: &mut ResendProgress) {
        progress.rejected_keys.remove(&key);
        self.begun.take_if(|it| it.insert(key) && it.len() > MAX_BEGUN);
    }

    fn on_rejected(&self, key: u64, progress: &mut ResendProgress) {
        if self.has_begun(key) && !self.omitted.contains_key(&key) {
            match progress.rejected_keys.len() < MAX_STORED_KEYS {
                true => drop(progress.rejected_keys.insert(key)),
                false => progress.stopped += u64::from(!progress.rejected_keys.contains(&key)),
            }
        }
    }

    fn omit(&mut self, key: u64, has_failed: bool, progress: &mut ResendProgress) {
        if !self.omitted.contains_key(&key) {
            progress.rejected_keys.remove(&key);
            progress.stopped += u64::from(has_failed || self.has_begun(key));
            progress.left_out += u64::from(!has_failed);
            progress
                .omitted_keys
                .extend((self.omitted.len() < MAX_STORED_KEYS).then_some((key, has_failed)));
        }
        self.omitted.entry(key).or_insert(has_failed);
    }
}

impl RedirectedEvent {
    fn count_not_sent(&self, reason: &Failure, progress: &mut ResendProgress) {
        progress.not_sent += 1;
        progress.refused.push(log_not_sent(
            &String::from_utf8_lossy(self.event.text(Role::Id).unwrap_or_default()),
            reason,
        ));
        progress.refused.truncate(MAX_REASONS);
    }
}

fn ending() -> Failure {
    Failure::transient("the session is ending")
}
