//! Runs the background task of an HTTP or NATS sink. It takes events from the inbox, sends one request for each, reports
//! the outcomes to the relay's mailbox, and reconnects with backoff. Retrying an event is left to the relay.
//!
//! The *inbox* is the queue of events from the relay, and the *mailbox* is the queue of reports back to it. The inbox is *finishing* once
//! the relay has asked the sink to stop. A [`Connector`] opens the connections of one protocol.

use std::iter;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{sleep, timeout};

use super::deduplication::deduplication_id;
use super::inbox::RequestInbox;
use super::throttling::ThrottledEvents;
use super::{Connection, Connector, Reply};
use crate::primitives::backoff::BackoffPolicy;
use crate::primitives::failure::{Failure, FailureKind};
use crate::primitives::metrics::SinkMetrics;
use crate::routing::RoutedEvent;
use crate::sink::{DeliveryId, Report};

const RECONNECT_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(100), longest: Duration::from_secs(5) };
/// How long to delay the outcome of a request that found the receiver unavailable, as with status 500. The relay does not
/// lower its number of concurrent requests after such a failure, so a receiver that fails quickly would be flooded until
/// a circuit breaker opens. During this delay the request still counts as in flight, which limits the rate.
const FAILURE_DELAY: Duration = Duration::from_millis(50);

pub(super) struct RequestDriver<C> {
    pub connector: C,
    /// The queue of events from the relay. It accepts events only while open, and returns them to the relay when closed.
    pub inbox: Arc<RequestInbox>,
    pub relay_name: String,
    /// Whether the source polls its tables. Each request has a *deduplication ID*, a hash by which the receiver recognizes a
    /// redelivered event. For a polled event, that hash omits the time of reading, which changes after a restart.
    pub is_polling: bool,
    pub metrics: SinkMetrics,
    /// The events whose `Retry-After` has not passed yet.
    pub throttled: ThrottledEvents,
}

impl<C: Connector> RequestDriver<C> {
    /// Sends events until the sink stops. `connection` is the result of the first attempt to connect.
    pub(super) async fn run(self, mut connection: Result<C::Connection, Failure>) {
        let mut failures = 0;
        loop {
            self.inbox.mailbox.set_connected(connection.is_ok());
            match connection {
                Ok(connection) => {
                    // A failed attempt to connect reports the sink as blocked. If there was one, `open` reports that the sink is unblocked.
                    let was_blocked = failures > 0;
                    self.inbox.open(was_blocked);
                    self.serve(&connection).await;
                    self.inbox.close();
                    failures = 0;
                }
                Err(failure) => {
                    // Without a destination, the report applies to the whole sink.
                    self.inbox.mailbox.put(Report::Blocked { destination: None, failure });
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

    /// Sends events on `connection` until it closes, the receiver is unreachable or the sink stops. In the last two cases, it
    /// first awaits the requests in flight. An abandoned request could otherwise reach the receiver after its own retry.
    async fn serve(&self, connection: &C::Connection) {
        let mut in_flight = FuturesUnordered::new();
        let mut must_reconnect = false;
        let mut closed = pin!(connection.closed());
        let mut reports = Vec::new();
        loop {
            if !must_reconnect {
                let events = self.inbox.take(self.connector.concurrency() - in_flight.len());
                in_flight
                    .extend(events.into_iter().map(|(id, event)| self.send(connection, id, event)));
            }
            self.inbox.mailbox.put_all(reports.drain(..));
            if in_flight.is_empty() && (must_reconnect || self.inbox.is_finishing()) {
                return;
            }
            tokio::select! {
                Some(first) = in_flight.next() => {
                    // Collect the other replies that have arrived too, to report them in one batch.
                    let ready = iter::from_fn(|| in_flight.next().now_or_never().flatten());
                    for (id, reply) in iter::once(first).chain(ready) {
                        if matches!(reply, Reply::Unreachable(_)) {
                            must_reconnect = true;
                        }
                        reports.push(Report::Outcome(id, reply.into_outcome()));
                    }
                }
                () = self.inbox.work_available.notified() => {}
                () = &mut closed => return,
            }
        }
    }

    /// Sends one event. If the receiver has answered an earlier attempt with a `Retry-After` that has not passed yet, sends
    /// nothing and returns that attempt's failure again.
    async fn send(
        &self,
        connection: &C::Connection,
        id: DeliveryId,
        event: RoutedEvent,
    ) -> (DeliveryId, Reply) {
        let mut dedup_id = deduplication_id(&self.relay_name, self.is_polling, &event);
        // `pgoutbox recover` can send a table's processed rows again. They need new IDs, or the receiver would discard them.
        // The suffix counts how often that has been requested for this event's table.
        if C::RECOVERY_CHANGES_DEDUPLICATION_IDS
            && let Some(count) = self.inbox.recovery_count(&event.event.shape)
        {
            dedup_id = format!("{dedup_id}-{count}");
        }

        let reply = match self.throttled.reply_if_throttled(&dedup_id) {
            Some(reply) => reply,
            // `record` remembers the reply's `Retry-After`, if it has one, and passes the reply on.
            None => self.throttled.record(&dedup_id, connection.send(&event, &dedup_id).await),
        };
        if matches!(&reply, Reply::Failed(failure) if failure.kind() == FailureKind::Unavailable) {
            sleep(FAILURE_DELAY).await;
        }
        (id, reply)
    }
}
