//! Runs the background task of a request sink. It takes events from the inbox, sends them alone or
//! in batches, reports the outcomes to the relay's mailbox, and reconnects with backoff. Retrying
//! an event is left to the relay.
//!
//! The inbox is *finishing* once the relay has asked the sink to stop.

use std::iter;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::metrics::SinkMetrics;
use pgoutbox_primitives::sabotage;
use pgoutbox_routing::RoutedEvent;
use tokio::time::{sleep, timeout};

use super::batch::{Batch, form_batches};
use super::deduplication::deduplication_id;
use super::inbox::RequestInbox;
use super::throttling::ThrottledEvents;
use super::{BatchEntry, Connection, Connector, Reply};
use crate::{DeliveryId, SinkUpdate};

const RECONNECT_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(100), longest: Duration::from_secs(5) };
/// How long to delay the outcome of a request that found the receiver unavailable, as with
/// status 500. The relay does not lower its number of concurrent requests after such a failure, so
/// a receiver that fails quickly would be flooded until a circuit breaker opens. During this delay
/// the request still counts as in flight, which limits the rate.
const FAILURE_DELAY: Duration = Duration::from_millis(50);

pub(super) struct RequestDriver<C> {
    pub connector: C,
    pub inbox: Arc<RequestInbox>,
    /// The salt of the deduplication IDs, unless the relay has stored one.
    pub default_salt: String,
    /// Whether the source polls its tables, which affects the deduplication IDs.
    pub is_polling: bool,
    pub metrics: SinkMetrics,
    /// The events whose `Retry-After` has not passed yet.
    pub throttled: ThrottledEvents,
}

impl<C: Connector> RequestDriver<C> {
    /// Sends events until the sink stops. `connection` is the result of the first attempt to
    /// connect.
    pub(super) async fn run(self, mut connection: Result<C::Connection, Failure>) {
        let mut failures = 0;
        loop {
            self.inbox.mailbox.set_connected(connection.is_ok());
            match connection {
                Ok(connection) => {
                    // A failed attempt to connect reports the sink as blocked. If there was one,
                    // `open` reports that the sink is unblocked.
                    let was_blocked = failures > 0;
                    self.inbox.open(was_blocked);
                    self.serve(&connection).await;
                    drop(connection);
                    self.inbox.close();
                    failures = 0;
                }
                Err(failure) => {
                    self.inbox.mailbox.put(SinkUpdate::Blocked { destination: None, failure });
                    failures += 1;
                }
            }
            if self.inbox.is_finishing() {
                return;
            }

            // Wait for the backoff, unless an operator asks for a retry first.
            timeout(
                RECONNECT_BACKOFF.jittered_delay(failures),
                self.inbox.retry_requested.notified(),
            )
            .await
            .ok();
            connection = Box::pin(self.connector.connect()).await;
            if connection.is_ok() {
                self.metrics.reconnects.inc();
            }
        }
    }

    /// Sends events on `connection` until it closes, the relay recalls them, the receiver is
    /// unreachable or the sink stops. In the last two cases, it first awaits the requests in
    /// flight. An abandoned request could otherwise reach the receiver after its own retry.
    async fn serve(&self, connection: &C::Connection) {
        // A sink uses either `singles` or `batches`. They are separate so that a sink which sends
        // single events allocates nothing for batches.
        let mut singles = FuturesUnordered::new();
        let mut batches = FuturesUnordered::new();
        let mut events_in_flight = 0;
        let mut must_reconnect = false;
        let mut closed = pin!(connection.closed());
        let mut updates = Vec::new();
        loop {
            sabotage::panic_if_requested("request_driver");
            if self.inbox.mailbox.pending_recall().is_some() {
                if events_in_flight > 0 || !self.inbox.is_empty() {
                    // Dropping the futures cancels their requests.
                    return;
                }
                self.inbox.mailbox.end_recall();
            }

            let max_events = if must_reconnect { 0 } else { self.connector.concurrency() };
            while events_in_flight < max_events {
                let events = self.inbox.take(max_events - events_in_flight);
                if events.is_empty() {
                    break;
                }
                events_in_flight += events.len();
                if C::MAX_BATCH_EVENTS == 1 {
                    for (id, event) in events {
                        singles.push(self.send(connection, id, event));
                    }
                    // Without batches, one call of `take` returns all available events.
                    break;
                }
                for batch in form_batches(&self.connector, events) {
                    batches.push(self.send_batch(connection, batch));
                }
            }
            if events_in_flight == 0 && (must_reconnect || self.inbox.is_finishing()) {
                return;
            }

            let on_reply = |(id, reply): (DeliveryId, Reply)| {
                must_reconnect |= matches!(reply, Reply::Unreachable(_));
                events_in_flight -= 1;
                (id, reply.into_outcome())
            };
            tokio::select! {
                Some(first) = singles.next() => {
                    // Collect the other replies that have arrived too, to report them in one batch.
                    let ready = iter::from_fn(|| singles.next().now_or_never().flatten());
                    let outcomes = iter::once(first).chain(ready).map(on_reply);
                    updates.extend(outcomes.map(|(id, outcome)| SinkUpdate::Outcome(id, outcome)));
                }
                Some(replies) = batches.next(), if C::MAX_BATCH_EVENTS > 1 => {
                    let outcomes = replies.into_iter().map(on_reply).collect();
                    updates.extend(SinkUpdate::of_request(outcomes));
                }
                () = self.inbox.work_available.notified() => {}
                () = &mut closed => return,
            }
            self.inbox.mailbox.put_all(updates.drain(..));
        }
    }

    /// Sends one event. If the receiver has answered an earlier attempt with a `Retry-After` that
    /// has not passed yet, sends nothing and returns that attempt's failure again.
    async fn send(
        &self,
        connection: &C::Connection,
        id: DeliveryId,
        event: RoutedEvent,
    ) -> (DeliveryId, Reply) {
        let dedup_id = self.deduplication_id(&event);
        let reply = match self.throttled.reply_if_throttled(&dedup_id) {
            Some(reply) => reply,
            None => self.throttled.record(&dedup_id, connection.send(&event, &dedup_id).await),
        };
        if reply.is_unavailable() {
            sleep(FAILURE_DELAY).await;
        }
        (id, reply)
    }

    /// Sends a batch in one request, and returns one reply for each event. Like [`Self::send`], it
    /// does not send an event whose `Retry-After` has not passed yet.
    async fn send_batch(
        &self,
        connection: &C::Connection,
        batch: Batch,
    ) -> Vec<(DeliveryId, Reply)> {
        let dedup_ids: Vec<String> =
            batch.events.iter().map(|(_, event)| self.deduplication_id(event)).collect();
        let mut results = Vec::with_capacity(batch.events.len());
        let mut sent_ids = Vec::with_capacity(batch.events.len());
        let mut entries = Vec::with_capacity(batch.events.len());
        for ((id, event), dedup_id) in batch.events.iter().zip(&dedup_ids) {
            if let Some(reply) = self.throttled.reply_if_throttled(dedup_id) {
                results.push((*id, reply));
            } else {
                sent_ids.push(*id);
                entries.push(BatchEntry { event, deduplication_id: dedup_id });
            }
        }

        let mut replies = match entries.as_slice() {
            [] => Vec::new(),
            [entry] => {
                let reply = connection.send(entry.event, entry.deduplication_id).await;
                vec![reply]
            }
            several => connection.send_batch(several).await,
        };
        // Replies are matched to events by position. With a wrong count, an acknowledgement could
        // settle the wrong event.
        if replies.len() != entries.len() {
            let failure =
                Failure::transient("the response does not have one result for each event");
            replies = vec![Reply::unconfirmed(failure); entries.len()];
        }
        for ((id, entry), reply) in sent_ids.into_iter().zip(&entries).zip(replies) {
            results.push((id, self.throttled.record(entry.deduplication_id, reply)));
        }

        // A receiver that has accepted part of the batch is working, and those acknowledgements
        // should not wait.
        let has_accepted = results.iter().any(|(_, reply)| matches!(reply, Reply::Accepted));
        let is_unavailable = results.iter().any(|(_, reply)| reply.is_unavailable());
        if is_unavailable && !has_accepted {
            sleep(FAILURE_DELAY).await;
        }
        results
    }

    fn deduplication_id(&self, event: &RoutedEvent) -> String {
        let key = if C::SENDS_MESSAGE_KEY { event.key.as_deref() } else { None };
        let scope = self.inbox.deduplication_scope.lock();
        let salt = scope.salt.as_ref().unwrap_or(&self.default_salt);
        let hash = deduplication_id(salt, self.is_polling, event, key);
        // The suffix counts how often `pgoutbox recover` has requested this table's rows again.
        if C::RECOVERY_CHANGES_DEDUPLICATION_IDS
            && let Some(tables) = scope.recoveries.get(&event.event.shape.schema)
            && let Some(count) = tables.get(&event.event.shape.table)
        {
            return format!("{hash}-{count}");
        }
        hash
    }
}
