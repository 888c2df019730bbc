//! The task that sends the requests and reconnects.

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
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::{Failure, FailureKind};
use crate::primitives::metrics::SinkMetrics;
use crate::routing::RoutedEvent;
use crate::sink::{DeliveryId, Report};

const RECONNECT: Pauses =
    Pauses { first: Duration::from_millis(100), longest: Duration::from_secs(5) };
/// A failure that lowers no limit, such as status 500, keeps its slot this long. That bounds the load until a breaker opens.
const FAILURE_DELAY: Duration = Duration::from_millis(50);

pub(super) struct RequestDriver<C> {
    pub connector: C,
    pub inbox: Arc<RequestInbox>,
    pub relay: String,
    pub is_polling: bool,
    pub metrics: SinkMetrics,
    pub throttled: ThrottledEvents,
}

impl<C: Connector> RequestDriver<C> {
    pub(super) async fn run(self, mut connection: Result<C::Connection, Failure>) {
        let mut failures = 0;
        loop {
            self.inbox.mailbox.set_connected(connection.is_ok());
            match connection {
                Ok(connection) => {
                    self.inbox.open(failures > 0);
                    self.serve(&connection).await;
                    self.inbox.close();
                    failures = 0;
                }
                Err(failure) => {
                    self.inbox.mailbox.put(Report::Blocked { destination: None, failure });
                    failures += 1;
                }
            }
            if self.inbox.is_finishing() {
                return;
            }
            timeout(RECONNECT.after(failures), self.inbox.hurried.notified()).await.ok();
            connection =
                Box::pin(self.connector.connect()).await.inspect(|_| self.metrics.reconnects.inc());
        }
    }

    /// Before a reconnect it awaits the requests in flight, so that none can arrive after its retry.
    async fn serve(&self, connection: &C::Connection) {
        let mut in_flight = FuturesUnordered::new();
        let mut is_interrupted = false;
        let mut closed = pin!(connection.closed());
        let mut reports = Vec::new();
        loop {
            if !is_interrupted {
                let events = self.inbox.take(self.connector.concurrency() - in_flight.len());
                in_flight
                    .extend(events.into_iter().map(|(id, event)| self.send(connection, id, event)));
            }
            self.inbox.mailbox.put_all(reports.drain(..));
            if in_flight.is_empty() && (is_interrupted || self.inbox.is_finishing()) {
                return;
            }
            tokio::select! {
                Some(first) = in_flight.next() => {
                    let ready = iter::from_fn(|| in_flight.next().now_or_never().flatten());
                    for (id, reply) in iter::once(first).chain(ready) {
                        is_interrupted |= matches!(reply, Reply::Unreachable(_));
                        reports.push(Report::Outcome(id, reply.into_outcome()));
                    }
                }
                () = self.inbox.filled.notified() => {}
                () = &mut closed => return,
            }
        }
    }

    async fn send(
        &self,
        connection: &C::Connection,
        id: DeliveryId,
        event: RoutedEvent,
    ) -> (DeliveryId, Reply) {
        let mut hash = deduplication_id(&self.relay, self.is_polling, &event);
        if C::RENEWS_IDS
            && let Some(count) = self.inbox.recoveries_of(&event.event.shape)
        {
            hash = format!("{hash}-{count}");
        }
        let reply = match self.throttled.pending(&hash) {
            Some(reply) => reply,
            None => self.throttled.record(&hash, connection.send(&event, &hash).await),
        };
        if matches!(&reply, Reply::Failed(failure) if failure.kind() == FailureKind::Unavailable) {
            sleep(FAILURE_DELAY).await;
        }
        (id, reply)
    }
}
