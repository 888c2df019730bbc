//! The task that sends the requests, pauses and reconnects.

use std::iter;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep, timeout_at};

use super::deduplication::deduplication_id;
use super::inbox::RequestInbox;
use super::throttling::ThrottledEvents;
use super::{Connection, Connector, Reply};
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::metrics::SinkMetrics;
use crate::routing::RoutedEvent;
use crate::sink::{DeliveryId, Report};

const RECONNECT: Pauses =
    Pauses { first: Duration::from_millis(100), longest: Duration::from_secs(5) };
/// A request that will be retried keeps its slot this long, which limits the load on a failing receiver.
const FAILURE_DELAY: Duration = Duration::from_millis(50);
/// Shorter throttling is not reported as an outage.
const LONG_PAUSE: Duration = Duration::from_secs(10);

pub(super) struct RequestDriver<C> {
    pub connector: C,
    pub inbox: Arc<RequestInbox>,
    pub relay: String,
    pub metrics: SinkMetrics,
    pub throttled: ThrottledEvents,
}

/// Why the driver has stopped sending.
#[derive(Default)]
struct Interruption {
    must_reconnect: bool,
    pause: Option<(Failure, Instant)>,
}

impl Interruption {
    fn note(&mut self, reply: &Reply) {
        self.must_reconnect |= matches!(reply, Reply::Unreachable(_));
        if let Reply::Throttled(failure, pause) = reply {
            let pauses =
                self.pause.take().into_iter().chain([(failure.clone(), Instant::now() + *pause)]);
            self.pause = pauses.max_by_key(|(_, until)| *until);
        }
    }
}

impl<C: Connector> RequestDriver<C> {
    pub(super) async fn run(self, mut connection: Result<C::Connection, Failure>) {
        let (mut is_blocked, mut failures) = (false, 0);
        loop {
            self.inbox.mailbox.set_connected(connection.is_ok());
            let (blocker, until, must_reconnect) = match &connection {
                Ok(connection) => {
                    self.inbox.open(is_blocked);
                    let Interruption { must_reconnect, pause } = self.serve(connection).await;
                    self.inbox.close();
                    failures = 0;
                    let (now, (failure, until)) = (Instant::now(), pause.unzip());
                    let until = until.unwrap_or(now + RECONNECT.first);
                    (failure.filter(|_| until > now + LONG_PAUSE), until, must_reconnect)
                }
                Err(failure) => {
                    failures += 1;
                    (Some(failure.clone()), Instant::now() + RECONNECT.after(failures), true)
                }
            };
            if self.inbox.is_finishing() {
                return;
            }
            is_blocked = blocker.is_some();
            self.inbox
                .mailbox
                .put_all(blocker.map(|failure| Report::Blocked { destination: None, failure }));
            // The old client must not stay connected during the pause.
            let kept = connection.ok().filter(|_| !must_reconnect);
            timeout_at(until, self.inbox.hurried.notified()).await.ok();
            connection = match kept {
                Some(connection) => Ok(connection),
                None => Box::pin(self.connector.connect())
                    .await
                    .inspect(|_| self.metrics.reconnects.inc()),
            };
        }
    }

    /// After an interruption it awaits the requests in flight, so that none can arrive after its retry.
    async fn serve(&self, connection: &C::Connection) -> Interruption {
        let (mut in_flight, mut interruption) = (FuturesUnordered::new(), Interruption::default());
        let (mut closed, mut reports) = (pin!(connection.closed()), Vec::new());
        loop {
            let is_interrupted = interruption.must_reconnect || interruption.pause.is_some();
            if !is_interrupted {
                let events = self.inbox.take(self.connector.concurrency() - in_flight.len());
                in_flight
                    .extend(events.into_iter().map(|(id, event)| self.send(connection, id, event)));
            }
            self.inbox.mailbox.put_all(reports.drain(..));
            if in_flight.is_empty() && (is_interrupted || self.inbox.is_finishing()) {
                return interruption;
            }
            tokio::select! {
                Some(first) = in_flight.next() => {
                    let ready = iter::from_fn(|| in_flight.next().now_or_never().flatten());
                    for (id, reply) in iter::once(first).chain(ready) {
                        interruption.note(&reply);
                        reports.push(Report::Outcome(id, reply.into_outcome()));
                    }
                }
                () = self.inbox.filled.notified() => {}
                () = &mut closed => return Interruption { must_reconnect: true, ..interruption },
            }
        }
    }

    async fn send(
        &self,
        connection: &C::Connection,
        id: DeliveryId,
        event: RoutedEvent,
    ) -> (DeliveryId, Reply) {
        let hash = deduplication_id(&self.relay, &event);
        let reply = match self.throttled.pending(&hash) {
            Some(reply) => reply,
            None => self.throttled.record(&hash, connection.send(&event, &hash).await),
        };
        if matches!(&reply, Reply::Failed(failure) if failure.class() == Class::Transient) {
            sleep(FAILURE_DELAY).await;
        }
        (id, reply)
    }
}
