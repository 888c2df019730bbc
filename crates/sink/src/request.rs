//! Implements the common part of the HTTP, NATS, SQS and SNS sinks, which send one request per
//! event or per batch of events. Such a sink only implements [`Connector`] and [`Connection`].
//!
//! Each ordering key has one event in flight, because a retry would reorder pipelined requests. The
//! sink also limits its total of events in flight, and the relay decides how the destinations share
//! them.
//!
//! - `batch` combines the waiting events into requests, if the receiver accepts several at once.
//! - `deduplication` computes each event's *deduplication ID*, by which the receiver can recognize
//!   a redelivered event.
//! - `driver` is the background task that connects, sends the requests and reports their outcomes.
//! - `inbox` queues the events between the relay and that task.
//! - `throttling` keeps an event from being sent again before its `Retry-After` has passed.

mod batch;
mod deduplication;
mod driver;
mod inbox;
mod throttling;
#[cfg(test)]
mod tests;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use pgoutbox_primitives::failure::{Failure, FailureClass, FailureKind, FailureScope};
use pgoutbox_primitives::metrics::SinkMetrics;
use pgoutbox_routing::RoutedEvent;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::driver::RequestDriver;
use self::inbox::RequestInbox;
use super::{
    BrokerWait, Capabilities, DeliveryId, Lane, LaneLimit, Mailbox, Outcome, Recall, SessionNews,
    SinkClient, SinkDiagnostics, TestStartDetails,
};

/// What a sink is started with, besides its own settings.
pub struct SinkContext<'a> {
    /// The relay's name.
    pub relay: &'a str,
    /// The salt of the deduplication IDs, unless the relay has stored one.
    pub default_salt: String,
    /// Whether the source polls its tables, which affects the deduplication IDs.
    pub is_polling: bool,
    pub is_test_start: bool,
    pub broker_wait: BrokerWait,
    pub mailbox: &'a Mailbox,
    pub metrics: &'a SinkMetrics,
}

/// Opens the connections of one sink.
pub trait Connector: Send + Sync + 'static {
    type Connection: Connection;

    /// Whether events get new deduplication IDs when `pgoutbox recover` sends processed rows again.
    /// This is for a broker that remembers only recent IDs. With unchanged IDs, it would store
    /// a key's old events again but discard the recent ones as duplicates, so that the key
    /// would end on an outdated event.
    const RECOVERY_CHANGES_DEDUPLICATION_IDS: bool = false;

    /// Whether the receiver gets the event's message key, which is then part of the deduplication
    /// ID.
    const SENDS_MESSAGE_KEY: bool = false;

    /// The most events in one request. A sink that allows several implements
    /// [`Connection::send_batch`].
    const MAX_BATCH_EVENTS: usize = 1;

    /// The limit on the total [`Self::message_bytes`] of a batch. A larger event is sent alone.
    const MAX_BATCH_BYTES: usize = usize::MAX;

    /// Returns an upper bound on the size of the event's message, for [`Self::MAX_BATCH_BYTES`].
    fn message_bytes(&self, _event: &RoutedEvent) -> usize {
        0
    }

    /// The most events in flight.
    fn concurrency(&self) -> usize;

    /// How long [`Connection::send`] waits for a reply.
    fn request_timeout(&self) -> Duration;

    fn connect(&self) -> impl Future<Output = Result<Self::Connection, Failure>> + Send;
}

/// A client that sends events to the receiver. The driver calls it for several events concurrently.
pub trait Connection: Send + Sync + 'static {
    /// Sends one event and waits for the reply. The implementation must apply a timeout, because
    /// the driver has none.
    fn send(
        &self,
        event: &RoutedEvent,
        deduplication_id: &str,
    ) -> impl Future<Output = Reply> + Send;

    /// Sends two or more events in one request, and returns one reply for each, in the same order.
    /// The events have the same destination, and different ordering keys. Like [`Self::send`],
    /// which gets the single events, it must apply a timeout.
    fn send_batch(&self, entries: &[BatchEntry<'_>]) -> impl Future<Output = Vec<Reply>> + Send {
        async move {
            let mut replies = Vec::new();
            for entry in entries {
                replies.push(self.send(entry.event, entry.deduplication_id).await);
            }
            replies
        }
    }

    /// Completes when the connection is lost, so that the requests in flight can get no response.
    fn closed(&self) -> impl Future<Output = ()> + Send {
        pending()
    }

    /// Collects what `pgoutbox check` prints about the broker: its size limit, the missing objects
    /// that a real start would create, and warnings. It is called only in a test start.
    fn inspect(&self) -> impl Future<Output = TestStartDetails> + Send {
        async { TestStartDetails::default() }
    }
}

/// One of the events that share a request.
#[derive(Clone, Copy)]
pub struct BatchEntry<'a> {
    pub event: &'a RoutedEvent,
    /// Consists of at most 43 hexadecimal digits and hyphens.
    pub deduplication_id: &'a str,
}

/// The result of sending one event.
#[derive(Clone, Debug)]
pub enum Reply {
    Accepted,
    /// The failure's class says whether the event is invalid, the destination needs an operator, or
    /// a retry may succeed.
    Failed(Failure),
    /// The sink must connect again.
    Unreachable(Failure),
}

impl Reply {
    /// Builds the reply for a request that the receiver may or may not have accepted, as after a
    /// timeout.
    pub fn unconfirmed(failure: Failure) -> Self {
        Self::Failed(failure.unacknowledged())
    }

    /// Whether the receiver was reached but is out of order, as with status 500.
    fn is_unavailable(&self) -> bool {
        matches!(self, Self::Failed(failure) if failure.kind() == FailureKind::Unavailable)
    }

    /// Converts the reply for the relay, which retries a `Returned` event after a backoff.
    fn into_outcome(self) -> Outcome {
        match self {
            Self::Accepted => Outcome::Acknowledged,
            Self::Failed(failure) if failure.class() == FailureClass::Poison => {
                Outcome::Rejected(failure)
            }
            Self::Failed(failure) => Outcome::Returned(failure),
            // The scope makes the relay blame the whole sink, and not this event or its
            // destination.
            Self::Unreachable(failure) => Outcome::Returned(failure.with_scope(FailureScope::Sink)),
        }
    }
}

/// How much of a header's name an error message quotes.
const MAX_QUOTED_NAME_CHARS: usize = 100;

/// Builds the failure for a header that cannot be sent. It omits the header's value, which may be a
/// secret.
pub fn invalid_header(name: &str) -> Failure {
    let name: String = name.escape_default().take(MAX_QUOTED_NAME_CHARS).collect();
    Failure::new(
        FailureClass::Poison,
        format!("header `{name}` is reserved or has invalid characters"),
    )
    .code("invalid_header")
    .fix("change the route's `headers` or `headers_from`")
}

/// The relay's handle to a running sink. It queues events in the inbox, from which the driver task
/// sends them.
#[derive(Debug)]
pub struct RequestSink {
    inbox: Arc<RequestInbox>,
    driver: JoinHandle<()>,
    request_timeout: Duration,
    /// The result of [`Connection::inspect`], or the default if that was not called.
    details: TestStartDetails,
}

impl RequestSink {
    /// Tries once to connect, and spawns the driver. If that attempt fails and the broker is not
    /// required, the driver retries.
    pub async fn start<C: Connector>(
        connector: C,
        context: SinkContext<'_>,
    ) -> Result<Self, Failure> {
        let connection = context.broker_wait.attempt(Box::pin(connector.connect())).await;
        let details = match &connection {
            Err(failure) if context.broker_wait.is_required() => return Err(failure.clone()),
            Ok(connection) if context.is_test_start => connection.inspect().await,
            _ => TestStartDetails::default(),
        };
        context.mailbox.set_connected(connection.is_ok());

        let inbox = Arc::new(RequestInbox::new(
            context.mailbox.clone(),
            connector.concurrency(),
            C::MAX_BATCH_EVENTS,
        ));
        let request_timeout = connector.request_timeout();
        let driver = RequestDriver {
            connector,
            inbox: Arc::clone(&inbox),
            default_salt: context.default_salt,
            is_polling: context.is_polling,
            metrics: context.metrics.clone(),
            throttled: Default::default(),
        };
        Ok(Self { inbox, driver: tokio::spawn(driver.run(connection)), request_timeout, details })
    }
}

impl SinkClient for RequestSink {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            lane_limit: LaneLimit::Fixed(1),
            concurrency: Some(self.inbox.capacity),
            batch_size: self.inbox.batch_size,
            request_timeout: self.request_timeout,
            // Every event has a deduplication ID.
            deduplicates: true,
        }
    }

    fn status(&self) -> SinkDiagnostics {
        SinkDiagnostics { test_start: self.details.clone(), ..SinkDiagnostics::default() }
    }

    fn enqueue(&mut self, id: DeliveryId, _: Lane, event: &RoutedEvent) -> bool {
        self.inbox.push(id, event)
    }

    fn inform(&mut self, news: SessionNews<'_>) {
        match news {
            SessionNews::Began(scope) => self.inbox.deduplication_scope.lock().clone_from(scope),
            // A driver that waits to reconnect then tries at once.
            SessionNews::RetryRequested => self.inbox.retry_requested.notify_waiters(),
            _ => {}
        }
    }

    fn end_batch(&mut self) {
        self.inbox.flush();
    }

    /// Acts only on a lost stream. Every request times out, and the driver hands all events back by
    /// itself when it loses its connection.
    fn recall(&mut self, reason: Recall) {
        if reason == Recall::LostStream {
            self.inbox.recall();
        }
    }

    fn stop(mut self: Box<Self>, grace: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // `finish` makes the driver exit once it is idle. It returns `false` if the sink has
            // no connection, in which case nothing is in flight.
            let may_have_deliveries = self.inbox.finish();
            if may_have_deliveries {
                timeout(grace, &mut self.driver).await.ok();
            }
        })
    }
}

impl Drop for RequestSink {
    fn drop(&mut self) {
        self.driver.abort();
    }
}
