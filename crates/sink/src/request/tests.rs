//! Tests batches and deduplication IDs. Each test plays both the relay and the receiver, on a
//! paused clock.

use std::collections::HashSet;
use std::mem;
use std::ops::Range;

use bytes::Bytes;
use parking_lot::Mutex;
use pgoutbox_outbox::{OutboxEvent, RoleSource, Shape, Transaction, Tuple, Value};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_routing::{ContentKind, Destination, Headers, RouteIndex, SinkIndex};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::batch::form_batches;
use super::*;
use crate::{DeduplicationScope, SinkUpdate};

const CONCURRENCY: usize = 40;

#[test]
fn random_batches_keep_their_limits_and_have_each_event_once() {
    let receiver = Receiver::default();
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let max_bytes: usize = random.random_range(1..1200);
        let mut events = Vec::new();
        for number in 0..100 {
            let mut event = event(number);
            event.destination = queue(random.random_range(0..3));
            event.ordering_key = random.random_bool(0.8).then(|| random.random_range(0..50));
            event.value = Some(Bytes::from(vec![b'x'; random.random_range(0..max_bytes)]));
            events.push((DeliveryId(number), event));
        }

        let mut numbers = Vec::new();
        for batch in form_batches(&receiver, events) {
            let mut keys = HashSet::new();
            let mut bytes = 0;
            for (id, event) in &batch.events {
                assert_eq!(event.destination, batch.events[0].1.destination, "seed {seed}");
                assert!(event.ordering_key.is_none_or(|key| keys.insert(key)), "seed {seed}");
                bytes += receiver.message_bytes(event);
                numbers.push(id.0);
            }
            assert!((1..=Receiver::MAX_BATCH_EVENTS).contains(&batch.events.len()), "seed {seed}");
            assert!(bytes <= Receiver::MAX_BATCH_BYTES || batch.events.len() == 1, "seed {seed}");
        }
        numbers.sort_unstable();
        assert_eq!(numbers, Vec::from_iter(0..100_u64), "seed {seed}");
    }
}

#[test]
fn other_destinations_and_large_events_do_not_split_a_batch() {
    let mut events = Vec::new();
    for number in 0..21 {
        events.push((
            DeliveryId(number),
            RoutedEvent { destination: queue(number % 2), ..event(number) },
        ));
    }
    events[4].1.value = Some(Bytes::from(vec![b'x'; Receiver::MAX_BATCH_BYTES + 1]));

    let batches = form_batches(&Receiver::default(), events);
    let sizes: Vec<usize> = batches.iter().map(|batch| batch.events.len()).collect();
    // The batches have the even numbers except 4, the odd numbers, and the oversized event 4.
    assert_eq!(sizes, [10, 10, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_single_event_is_sent_without_delay() {
    let mut fixture = Fixture::start().await;
    let enqueued_at = Instant::now();
    let request = fixture.send(0..1).await;
    assert_eq!(request.received_at, enqueued_at);
}

#[tokio::test(start_paused = true)]
async fn batches_stay_full_when_replies_arrive_while_the_relay_enqueues() {
    let mut random = StdRng::seed_from_u64(1);
    let mut fixture = Fixture::start().await;
    let mut in_flight = vec![fixture.send(0..10).await, fixture.send(10..20).await];
    for first in (20..1000_u64).step_by(10) {
        // The relay enqueues the next ten events, and an earlier request is answered at a random
        // point among them. That must not make the sink send the incomplete batch.
        let interruption = random.random_range(first..first + 10);
        fixture.enqueue(first..interruption);
        in_flight.swap_remove(random.random_range(0..2)).accept();
        assert_eq!(fixture.updates().await[0], "batch of 10");

        let request = fixture.send(interruption..first + 10).await;
        assert_eq!(request.deduplication_ids.len(), 10);
        in_flight.push(request);
    }
}

#[tokio::test(start_paused = true)]
async fn an_abort_cancels_the_requests_in_flight_and_withdraws_the_queued_events() {
    let mut fixture = Fixture::start().await;
    let request = fixture.send(0..10).await;
    fixture.enqueue(10..13);
    fixture.sink.recall(Recall::LostStream);
    assert_eq!(fixture.mailbox.pending_recall(), Some(Recall::LostStream));
    assert_eq!(fixture.updates().await, ["withdrew 3", "reset", "Room"]);
    assert_eq!(fixture.mailbox.pending_recall(), None);
    assert!(request.replies.is_closed(), "the request is still waiting for its response");

    // An idle sink keeps its connection, and still sends the next event.
    fixture.send(0..1).await.accept();
    assert_eq!(fixture.updates().await, ["0 acknowledged"]);
    fixture.sink.recall(Recall::LostStream);
    assert_eq!(fixture.updates().await, ["Room"]);
    fixture.send(0..1).await.accept();
}

/// Events from before and after a call to `end_batch` go into different requests.
#[tokio::test(start_paused = true)]
async fn requests_that_the_relay_has_ended_separately_are_not_merged() {
    let mut fixture = Fixture::start().await;
    for numbers in [0..1, 1..11, 11..14] {
        fixture.enqueue(numbers);
        fixture.sink.end_batch();
    }
    run_until_idle().await;

    let requests = mem::take(&mut *fixture.receiver.0.lock());
    let sizes: Vec<usize> = requests.iter().map(|it| it.deduplication_ids.len()).collect();
    assert_eq!(sizes, [1, 10, 3]);
}

#[tokio::test(start_paused = true)]
async fn each_entry_has_its_own_outcome_and_retry_after() {
    let mut fixture = Fixture::start().await;
    let busy = Failure::transient("busy").with_retry_after(Duration::from_secs(20));
    let invalid = Failure::new(FailureClass::Poison, "invalid");
    let replies = vec![Reply::Accepted, Reply::Failed(invalid), Reply::Failed(busy)];
    fixture.send(0..3).await.answer(replies);
    assert_eq!(
        fixture.updates().await,
        ["batch of 3", "0 acknowledged", "1 rejected", "2 returned"]
    );

    // Event 2's `Retry-After` has not passed, so the sink returns it again without sending it.
    fixture.send(1..4).await.accept();
    assert_eq!(
        fixture.updates().await,
        ["batch of 3", "2 returned", "1 acknowledged", "3 acknowledged"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_wrong_number_of_replies_acknowledges_nothing() {
    let mut fixture = Fixture::start().await;
    fixture.send(0..2).await.answer(vec![Reply::Accepted]);
    assert_eq!(fixture.updates().await, ["batch of 2", "0 returned", "1 returned"]);
}

#[tokio::test(start_paused = true)]
async fn a_reset_awaits_the_batches_in_flight_and_withdraws_the_rest() {
    let mut fixture = Fixture::start().await;
    let slow = fixture.send(0..2).await;
    // An unreachable receiver starts a reset, which must wait for the reply to `slow`.
    fixture.send(2..3).await.answer(vec![Reply::Unreachable(Failure::transient("refused"))]);
    fixture.enqueue(3..5);
    assert_eq!(fixture.updates().await, ["2 returned"]);

    slow.accept();
    assert_eq!(
        fixture.updates().await,
        ["batch of 2", "0 acknowledged", "1 acknowledged", "withdrew 2", "reset", "Room"]
    );
    assert_eq!(fixture.send(2..5).await.deduplication_ids.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_stop_sends_the_queued_events_and_awaits_their_replies() {
    let mut fixture = Fixture::start().await;
    fixture.enqueue(0..2);
    let stop = tokio::spawn(Box::new(fixture.sink).stop(Duration::from_secs(60)));
    let request = fixture.receiver.only_request().await;
    assert_eq!(request.deduplication_ids.len(), 2);
    assert!(!stop.is_finished());

    request.accept();
    run_until_idle().await;
    assert!(stop.is_finished());
}

#[tokio::test(start_paused = true)]
async fn only_a_retry_repeats_a_deduplication_id() {
    let mut fixture = Fixture::start().await;
    let first_attempt = fixture.send(0..2).await;
    // A retry of event 1 has the same ID, although it is no longer in the same batch.
    assert_eq!(fixture.deduplication_id(&event(1)).await, first_attempt.deduplication_ids[1]);

    // Each of these messages needs its own deduplication ID. The last two are resends that were
    // requested at different times.
    let messages = [
        event(0),
        event(1),
        RoutedEvent { key: None, ..event(0) },
        RoutedEvent { key: Some(Bytes::from_static(b"another group")), ..event(0) },
        RoutedEvent { value: Some(Bytes::from_static(b"[]")), ..event(0) },
        RoutedEvent { destination: queue(1), ..event(0) },
        event(0).into_resent("2026-01-02T03:04:05.000006Z", None).unwrap(),
        event(0).into_resent("2026-01-02T03:04:05.000007Z", None).unwrap(),
    ];
    let mut ids = HashSet::new();
    // `recovery_count` is how often `pgoutbox recover` has requested the table's processed rows
    // again. Each count must give every message a new ID.
    for recovery_count in [None, Some(1), Some(u32::MAX)] {
        if let Some(count) = recovery_count {
            let tables = [("outbox".to_owned(), count)].into();
            let recoveries = [("public".to_owned(), tables)].into();
            fixture.sink.inform(SessionNews::Began(&DeduplicationScope { salt: None, recoveries }));
        }
        for message in &messages {
            let id = fixture.deduplication_id(message).await;
            // A FIFO queue allows 128 letters, digits and punctuation marks.
            assert!(id.len() <= 128 && id.bytes().all(|byte| byte.is_ascii_graphic()));
            assert!(ids.insert(id), "{message:?}");
        }
    }
}

struct Fixture {
    sink: RequestSink,
    receiver: Receiver,
    mailbox: Mailbox,
}

impl Fixture {
    async fn start() -> Self {
        let receiver = Receiver::default();
        let mailbox = Mailbox::default();
        let metrics = Metrics::new("relay", ["sink"]).unwrap();
        let context = SinkContext {
            relay: "relay",
            default_salt: "relay".to_owned(),
            is_polling: false,
            is_test_start: false,
            broker_wait: BrokerWait::Required,
            mailbox: &mailbox,
            metrics: metrics.sink("sink").unwrap(),
        };
        let sink = RequestSink::start(receiver.clone(), context).await.unwrap();
        let fixture = Self { sink, receiver, mailbox };
        // The sink reports `Room` whenever it has connected, including after a reset.
        assert_eq!(fixture.updates().await, ["Room"]);
        fixture
    }

    fn enqueue(&mut self, numbers: Range<u64>) {
        for number in numbers {
            assert!(self.sink.enqueue(DeliveryId(number), Lane(number), &event(number)));
        }
    }

    /// Enqueues these events, ends the batch, and returns the one request that this causes.
    async fn send(&mut self, numbers: Range<u64>) -> Request {
        self.enqueue(numbers);
        self.sink.end_batch();
        self.receiver.only_request().await
    }

    /// Delivers `event` alone, and returns the ID with which it has arrived.
    async fn deduplication_id(&mut self, event: &RoutedEvent) -> String {
        assert!(self.sink.enqueue(DeliveryId(0), Lane(0), event));
        self.sink.end_batch();
        let request = self.receiver.only_request().await;
        let id = request.deduplication_ids[0].clone();
        request.accept();
        id
    }

    async fn updates(&self) -> Vec<String> {
        run_until_idle().await;
        let mut updates = Vec::new();
        self.mailbox.take(&mut updates);
        let describe = |update: SinkUpdate| match update {
            SinkUpdate::Batch(count) => format!("batch of {count}"),
            SinkUpdate::Outcome(id, Outcome::Acknowledged) => format!("{} acknowledged", id.0),
            SinkUpdate::Outcome(id, Outcome::Rejected(_)) => format!("{} rejected", id.0),
            SinkUpdate::Outcome(id, Outcome::Returned(_)) => format!("{} returned", id.0),
            SinkUpdate::Withdrawn(ids) => format!("withdrew {}", ids.len()),
            SinkUpdate::Reset(_) => "reset".to_owned(),
            other => format!("{other:?}"),
        };
        updates.into_iter().map(describe).collect()
    }
}

/// Collects the requests, for the test to answer.
#[derive(Clone, Default)]
struct Receiver(Arc<Mutex<Vec<Request>>>);

impl Receiver {
    async fn only_request(&self) -> Request {
        run_until_idle().await;
        let mut requests = mem::take(&mut *self.0.lock());
        assert_eq!(requests.len(), 1);
        requests.remove(0)
    }
}

impl Connector for Receiver {
    type Connection = Self;

    const RECOVERY_CHANGES_DEDUPLICATION_IDS: bool = true;
    const SENDS_MESSAGE_KEY: bool = true;
    const MAX_BATCH_EVENTS: usize = 10;
    const MAX_BATCH_BYTES: usize = 1000;

    fn message_bytes(&self, event: &RoutedEvent) -> usize {
        event.value.as_ref().map_or(0, Bytes::len)
    }

    fn concurrency(&self) -> usize {
        CONCURRENCY
    }

    /// A test answers every request itself, so none times out.
    fn request_timeout(&self) -> Duration {
        Duration::MAX
    }

    async fn connect(&self) -> Result<Self, Failure> {
        Ok(self.clone())
    }
}

impl Connection for Receiver {
    async fn send(&self, event: &RoutedEvent, deduplication_id: &str) -> Reply {
        let entries = [BatchEntry { event, deduplication_id }];
        self.send_batch(&entries).await.remove(0)
    }

    async fn send_batch(&self, entries: &[BatchEntry<'_>]) -> Vec<Reply> {
        let (replies, response) = oneshot::channel();
        let deduplication_ids =
            entries.iter().map(|entry| entry.deduplication_id.to_owned()).collect();
        self.0.lock().push(Request { deduplication_ids, received_at: Instant::now(), replies });
        response.await.unwrap()
    }
}

struct Request {
    deduplication_ids: Vec<String>,
    received_at: Instant,
    replies: oneshot::Sender<Vec<Reply>>,
}

impl Request {
    fn accept(self) {
        let replies = vec![Reply::Accepted; self.deduplication_ids.len()];
        self.answer(replies);
    }

    fn answer(self, replies: Vec<Reply>) {
        self.replies.send(replies).unwrap();
    }
}

/// Lets the driver do all it can, including a reconnect. The paused clock advances only while every
/// task is idle.
async fn run_until_idle() {
    sleep(Duration::from_secs(1)).await;
}

fn queue(number: u64) -> Destination {
    Destination::Topic(format!("queue-{number}").into())
}

/// Builds an event with an ordering key of its own. All events have the same message key, and so
/// would share a message group in SQS.
fn event(number: u64) -> RoutedEvent {
    let shape = Shape {
        declarations: Vec::new(),
        bindings: Default::default(),
        schema: "public".to_owned(),
        table: "outbox".to_owned(),
        columns: Vec::new(),
        roles: std::array::from_fn(|_| RoleSource::Literal(Bytes::from_static(b"order"))),
        created_at: None,
        receipt_time: None,
    };
    RoutedEvent {
        id: Bytes::from(number.to_string()),
        route: RouteIndex(0),
        sink: SinkIndex(0),
        destination: queue(0),
        key: Some(Bytes::from_static(b"group")),
        value: Some(Bytes::from_static(b"{}")),
        content: ContentKind::Json,
        timestamp_micros: None,
        has_default_timestamp: false,
        partition: None,
        headers: Headers { names: ["id".into()].into(), values: Default::default() },
        event: OutboxEvent { shape: Arc::new(shape), tuple: Tuple::from_values([Value::Null]) },
        transaction: Transaction { xid: 1, commit_lsn: Lsn::new(1), commit_time_micros: 0 },
        ordering_key: Some(number),
    }
}
