//! Implements the child process `publish`, which generates events in memory and sends them to
//! RabbitMQ. It is the reference of the benchmarks `rabbitmq/…`, so it limits its unconfirmed
//! messages as the relay does, in total and per key.
//!
//! A *row* is the sequence number of a generated event. Its ordering key is that number modulo the
//! number of keys.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::rabbitmq::{ROUTING_KEY, WARM_UP, exchange_name, measured_seconds};
use crate::usage::CpuUsage;

/// The relay's limit on messages that wait for a publisher confirm.
const MAX_UNCONFIRMED_MESSAGES: usize = 1000;
/// The size of the relay's window, which is the default of `source.postgres.window.events`.
const MAX_READ_AHEAD_ROWS: u64 = 15_000;

/// Runs `publish URL KEYS LIMIT RATE HAS_IDS`. `KEYS` is the number of ordering keys, and `LIMIT`
/// the maximum of unconfirmed messages for each. `RATE` is in events per second, and 0 is
/// unlimited. If `HAS_IDS` is 1, each routing key ends with the event's ID.
pub(crate) fn run(arguments: &[String]) -> Value {
    let [url, numbers @ ..] = arguments else { panic!("no URL") };
    let numbers: Vec<u64> = numbers.iter().map(|it| it.parse().unwrap()).collect();
    let [keys, limit, rate, routes_by_id] = numbers[..] else { panic!("KEYS LIMIT RATE HAS_IDS") };
    let scheduler = RowScheduler::new(keys, usize::try_from(limit).unwrap());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(publish_all(url, scheduler, rate, routes_by_id == 1))
}

/// Publishes for the warm-up and the measured period. Returns JSON with the events per second, the
/// CPU microseconds per event, and the mean milliseconds from an event's due time to its confirm.
async fn publish_all(
    url: &str,
    mut scheduler: RowScheduler,
    rate: u64,
    routes_by_id: bool,
) -> Value {
    let connection = Connection::connect(url, ConnectionProperties::default()).await.unwrap();
    let channel = Arc::new(connection.create_channel().await.unwrap());
    channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();

    let started_at = Instant::now();
    let measured_period = Duration::from_secs(measured_seconds());
    // At a rate of 0, every row is due from the start.
    let due = |row: u64| {
        started_at + Duration::from_micros((row * 1_000_000).checked_div(rate).unwrap_or(0))
    };
    let mut confirms = FuturesUnordered::new();
    let mut usage_after_warm_up = None;
    let mut events = 0.0;
    let mut total_latency = Duration::ZERO;

    while started_at.elapsed() < WARM_UP + measured_period {
        let now = Instant::now();
        while confirms.len() < MAX_UNCONFIRMED_MESSAGES
            && let Some(row) = scheduler.next(|row| due(row) <= now)
        {
            confirms.push(publish(Arc::clone(&channel), row, routes_by_id));
        }
        let next_due = due(scheduler.next_row);
        tokio::select! {
            () = tokio::time::sleep_until(next_due.into()), if next_due > now => {}
            Some(row) = confirms.next() => {
                scheduler.on_confirmed(row);
                if started_at.elapsed() >= WARM_UP {
                    usage_after_warm_up.get_or_insert_with(|| CpuUsage::of(std::process::id()));
                    events += 1.0;
                    total_latency += due(row).elapsed();
                }
            }
        }
    }

    let used = CpuUsage::of(std::process::id()).since(&usage_after_warm_up.unwrap());
    json!({
        "rate": events / measured_period.as_secs_f64(),
        "cpu": used.cpu_seconds * 1e6 / events,
        "latency": total_latency.as_secs_f64() * 1e3 / events,
    })
}

/// Publishes the message that the relay would build for `row`, and returns `row` once the broker
/// has confirmed it.
async fn publish(channel: Arc<Channel>, row: u64, routes_by_id: bool) -> u64 {
    let id = Uuid::new_v4().to_string();
    let key = if routes_by_id { format!("{ROUTING_KEY}.{id}") } else { ROUTING_KEY.to_owned() };
    let mut headers = FieldTable::default();
    headers.insert("id".into(), AMQPValue::LongString(id.as_str().into()));
    headers.insert("eventType".into(), AMQPValue::LongString("Happened".into()));
    let persistent = 2;
    let arbitrary_unix_time = 1_800_000_000;
    let properties = BasicProperties::default()
        .with_message_id(ShortString::from(id))
        .with_content_type("application/json".into())
        .with_app_id("bench".into())
        .with_type("Happened".into())
        .with_delivery_mode(persistent)
        .with_timestamp(arbitrary_unix_time)
        .with_headers(headers);
    // The body is padded to about 400 bytes.
    let body = format!("{{\"n\": {row}, \"text\": \"{row:0>352}\", \"price\": {row}.25}}");

    let options = BasicPublishOptions { mandatory: true, immediate: false };
    // The exchange is a topic exchange if the routing keys contain IDs, and otherwise a direct one.
    let published = channel.basic_publish(
        exchange_name(routes_by_id).into(),
        key.into(),
        options,
        body.as_bytes(),
        properties,
    );
    let confirmation = published.await.unwrap().await.unwrap();
    assert!(confirmation.is_ack());
    row
}

/// Releases rows in order, but holds a row back while its key has too many unconfirmed messages.
struct RowScheduler {
    key_count: u64,
    max_unconfirmed_per_key: usize,
    /// The next row to generate, which is also the number of rows so far.
    next_row: u64,
    confirmed_count: u64,
    /// The lane of each key, indexed by the key.
    lanes: Vec<Lane>,
    /// The rows that are released, but not yet sent.
    ready: VecDeque<u64>,
}

#[derive(Default)]
struct Lane {
    /// The number of the key's rows that are released, but not yet confirmed.
    unconfirmed: usize,
    /// The rows that are held back until earlier rows of the key are confirmed.
    waiting: VecDeque<u64>,
}

impl RowScheduler {
    fn new(key_count: u64, max_unconfirmed_per_key: usize) -> Self {
        let lanes = (0..key_count).map(|_| Lane::default()).collect();
        Self {
            key_count,
            max_unconfirmed_per_key,
            next_row: 0,
            confirmed_count: 0,
            lanes,
            ready: VecDeque::new(),
        }
    }

    /// Returns the next row to send, or `None` if none is due or all are held back.
    fn next(&mut self, is_due: impl Fn(u64) -> bool) -> Option<u64> {
        while self.ready.is_empty()
            && is_due(self.next_row)
            && self.next_row < self.confirmed_count + MAX_READ_AHEAD_ROWS
        {
            let row = self.next_row;
            self.next_row += 1;
            let Lane { unconfirmed, waiting } = &mut self.lanes[(row % self.key_count) as usize];
            if *unconfirmed < self.max_unconfirmed_per_key {
                *unconfirmed += 1;
                self.ready.push_back(row);
            } else {
                waiting.push_back(row);
            }
        }
        self.ready.pop_front()
    }

    /// Records the confirm of `row`, and releases the next waiting row of its key.
    fn on_confirmed(&mut self, row: u64) {
        self.confirmed_count += 1;
        let Lane { unconfirmed, waiting } = &mut self.lanes[(row % self.key_count) as usize];
        match waiting.pop_front() {
            // The released row takes the place of the confirmed one, so the count stays the same.
            Some(next) => self.ready.push_back(next),
            None => *unconfirmed -= 1,
        }
    }
}
