//! A program that has its events in memory and sends them to RabbitMQ, with the relay's rules: so many
//! messages unconfirmed, so many of them of one key.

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

use crate::rabbitmq::{KEY, WARM_UP, exchange, seconds};
use crate::usage::Usage;

/// As many as the relay has unconfirmed.
const WINDOW: usize = 1000;
/// As many as the relay reads ahead (`source.postgres.window.events`).
const AHEAD: u64 = 15_000;

/// `publish URL KEYS LIMIT RATE HAS_IDS`. A rate of 0 is unlimited.
pub(crate) fn run(arguments: &[String]) -> Value {
    let [url, numbers @ ..] = arguments else { panic!("no URL") };
    let numbers: Vec<u64> = numbers.iter().map(|it| it.parse().unwrap()).collect();
    let [keys, limit, rate, has_ids] = numbers[..] else { panic!("KEYS LIMIT RATE HAS_IDS") };
    let keys = Keys::new(keys, usize::try_from(limit).unwrap());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(publish_all(url, keys, rate, has_ids == 1))
}

async fn publish_all(url: &str, mut keys: Keys, rate: u64, has_ids: bool) -> Value {
    let connection = Connection::connect(url, ConnectionProperties::default()).await.unwrap();
    let channel = Arc::new(connection.create_channel().await.unwrap());
    channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
    let begun = Instant::now();
    let measured = Duration::from_secs(seconds());
    let due =
        |row: u64| begun + Duration::from_micros((row * 1_000_000).checked_div(rate).unwrap_or(0));
    let mut confirms = FuturesUnordered::new();
    let mut before = None;
    let mut events = 0.0;
    let mut latency = Duration::ZERO;
    while begun.elapsed() < WARM_UP + measured {
        let now = Instant::now();
        while confirms.len() < WINDOW
            && let Some(row) = keys.next(|row| due(row) <= now)
        {
            confirms.push(publish(Arc::clone(&channel), row, has_ids));
        }
        let next = due(keys.read);
        tokio::select! {
            () = tokio::time::sleep_until(next.into()), if next > now => {}
            Some(row) = confirms.next() => {
                keys.confirmed(row);
                if begun.elapsed() >= WARM_UP {
                    before.get_or_insert_with(|| Usage::of(std::process::id()));
                    (events, latency) = (events + 1.0, latency + due(row).elapsed());
                }
            }
        }
    }
    let used = Usage::of(std::process::id()).since(&before.unwrap());
    json!({
        "rate": events / measured.as_secs_f64(),
        "cpu": used.cpu * 1e6 / events,
        "latency": latency.as_secs_f64() * 1e3 / events,
    })
}

/// The relay's message for a row; gives the row once it is confirmed.
async fn publish(channel: Arc<Channel>, row: u64, has_ids: bool) -> u64 {
    let id = Uuid::new_v4().to_string();
    let key = if has_ids { format!("{KEY}.{id}") } else { KEY.to_owned() };
    let mut headers = FieldTable::default();
    headers.insert("id".into(), AMQPValue::LongString(id.as_str().into()));
    headers.insert("eventType".into(), AMQPValue::LongString("Happened".into()));
    let properties = BasicProperties::default()
        .with_message_id(ShortString::from(id))
        .with_content_type("application/json".into())
        .with_app_id("bench".into())
        .with_type("Happened".into())
        .with_delivery_mode(2)
        .with_timestamp(1_800_000_000)
        .with_headers(headers);
    let body = format!("{{\"n\": {row}, \"text\": \"{row:0>352}\", \"price\": {row}.25}}");
    let options = BasicPublishOptions { mandatory: true, immediate: false };
    let published = channel.basic_publish(
        exchange(has_ids).into(),
        key.into(),
        options,
        body.as_bytes(),
        properties,
    );
    let confirmation = published.await.unwrap().await.unwrap();
    assert!(confirmation.is_ack());
    row
}

/// Rows in their order, as far as their keys let them.
struct Keys {
    keys: u64,
    limit: usize,
    read: u64,
    confirmed: u64,
    /// Out of each key, and what waits for them.
    lanes: Vec<(usize, VecDeque<u64>)>,
    ready: VecDeque<u64>,
}

impl Keys {
    fn new(keys: u64, limit: usize) -> Self {
        let lanes = (0..keys).map(|_| (0, VecDeque::new())).collect();
        Self { keys, limit, read: 0, confirmed: 0, lanes, ready: VecDeque::new() }
    }

    fn next(&mut self, is_due: impl Fn(u64) -> bool) -> Option<u64> {
        while self.ready.is_empty() && is_due(self.read) && self.read < self.confirmed + AHEAD {
            let row = self.read;
            self.read += 1;
            let (out, waiting) = &mut self.lanes[(row % self.keys) as usize];
            if *out < self.limit {
                *out += 1;
                self.ready.push_back(row);
            } else {
                waiting.push_back(row);
            }
        }
        self.ready.pop_front()
    }

    fn confirmed(&mut self, row: u64) {
        self.confirmed += 1;
        let (out, waiting) = &mut self.lanes[(row % self.keys) as usize];
        match waiting.pop_front() {
            Some(next) => self.ready.push_back(next),
            None => *out -= 1,
        }
    }
}
