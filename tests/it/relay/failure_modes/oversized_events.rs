//! Tests events that exceed their topic's `max.message.bytes` or the relay's `max_event_size`.
//!
//! The relay is configured to halt instead of parking. An oversized event must hold back the later
//! events of its key, and no others, until an operator skips it or raises the limit. The tests
//! write each event as `(number, key, size)`.

use serde_json::Value;

use crate::support::{
    Database, Reader, Record, Relay, Server, Settings, Topics, deduplicated_texts, kafka_brokers,
    skip_parked,
};

in_fast_suite!(an_oversized_event_holds_its_key_until_it_is_skipped);
on_postgres!(
    an_oversized_first_event_of_a_producer_holds_its_key,
    oversized_events_are_singled_out_from_their_batch,
    an_oversized_event_is_delivered_once_the_limit_is_raised,
    an_event_over_max_event_size_is_never_held_in_memory
);

/// `KEY` and `OTHER_KEY` hash to different partitions of a topic with four partitions.
const KEY: &str = "ord-1001";
const OTHER_KEY: &str = "ord-1002";

/// A topic configuration that accepts a payload of `SMALL_BYTES`, and rejects one of `BIG_BYTES`.
const TOPIC_SIZE_LIMIT: [(&str, &str); 1] = [("max.message.bytes", "2000")];
const SMALL_BYTES: usize = 50;
const BIG_BYTES: usize = 3000;

/// A short timeout makes status updates frequent. The tests observe several, to show that the slot
/// does not advance.
const WAL_SENDER_TIMEOUT: &str = "4s";

/// The peak memory that a relay with default settings may use.
const MAX_MEMORY_BYTES: u64 = 64 * 1024 * 1024;

/// Event 3 must not reach the topic before the oversized event 2 is settled. The other key
/// continues meanwhile.
async fn an_oversized_event_holds_its_key_until_it_is_skipped(server: Server) {
    let mut fixture = Fixture::start(server, "a10a", &TOPIC_SIZE_LIMIT).await;
    fixture
        .commit(&[
            (1, KEY, SMALL_BYTES),
            (2, KEY, BIG_BYTES),
            (3, KEY, SMALL_BYTES),
            (4, OTHER_KEY, SMALL_BYTES),
        ])
        .await;
    fixture.assert_halted_by(2, &["MSG_SIZE_TOO_LARGE", "limit of 2000 bytes"]).await;
    fixture.commit(&[(5, OTHER_KEY, SMALL_BYTES), (6, KEY, SMALL_BYTES)]).await;
    fixture.assert_delivered(OTHER_KEY, &[4, 5]);
    fixture.assert_first_commit_stays_unconfirmed().await;
    assert_eq!(fixture.delivered_so_far(KEY), [1]);

    fixture.skip(2).await;
    fixture.assert_delivered(KEY, &[1, 3, 6]);
    fixture.assert_delivered(OTHER_KEY, &[4, 5]);
    fixture.wait_all_confirmed().await;
    assert_eq!(
        fixture.relay.metric("pgoutbox_events_skipped_total", /* labels */ &[]).await,
        Some(1.0)
    );
}

/// The oversized event is the very first that the relay sends to its partition. The next event of
/// its key must wait in that case too.
async fn an_oversized_first_event_of_a_producer_holds_its_key(server: Server) {
    let mut fixture = Fixture::start(server, "a10b", &TOPIC_SIZE_LIMIT).await;
    fixture.commit(&[(1, KEY, BIG_BYTES)]).await;
    fixture.commit(&[(2, KEY, SMALL_BYTES)]).await;
    fixture.assert_halted_by(1, &["MSG_SIZE_TOO_LARGE"]).await;
    fixture.assert_first_commit_stays_unconfirmed().await;
    assert!(fixture.delivered_so_far(KEY).is_empty());

    fixture.skip(1).await;
    fixture.assert_delivered(KEY, &[2]);
    fixture.wait_all_confirmed().await;
}

/// A broker rejects a batch as a whole. The relay must report only the oversized events 50 and 70,
/// one after the other, and must not lose or reorder their neighbors. The other key's events are
/// numbered from 1001.
async fn oversized_events_are_singled_out_from_their_batch(server: Server) {
    let mut fixture = Fixture::start(server, "a10c", &TOPIC_SIZE_LIMIT).await;
    // Deliver one event per key first. After a partition's first acknowledgement, the relay no
    // longer waits for each event, so the following events share batches.
    fixture.commit(&[(1, KEY, SMALL_BYTES), (1001, OTHER_KEY, SMALL_BYTES)]).await;
    fixture.assert_delivered(KEY, &[1]);
    let size = |n| if n == 50 || n == 70 { BIG_BYTES } else { SMALL_BYTES };
    let rows: Vec<Row<'_>> =
        (2..102).flat_map(|n| [(n, KEY, size(n)), (n + 1000, OTHER_KEY, SMALL_BYTES)]).collect();
    fixture.commit(&rows).await;
    fixture.assert_halted_by(50, &["MSG_SIZE_TOO_LARGE"]).await;
    let others: Vec<u32> = (1001..1102).collect();
    fixture.assert_delivered(OTHER_KEY, &others);
    assert_eq!(fixture.delivered_so_far(KEY), (1..50).collect::<Vec<_>>());

    fixture.skip(50).await;
    fixture.assert_halted_by(70, &["MSG_SIZE_TOO_LARGE"]).await;
    fixture.skip(70).await;
    fixture.assert_delivered(KEY, &(1..102).filter(|n| ![50, 70].contains(n)).collect::<Vec<_>>());
    fixture.assert_delivered(OTHER_KEY, &others);
    fixture.wait_all_confirmed().await;
}

/// An event of 1.2 MB exceeds Kafka's default limit of 1,048,588 bytes. It arrives unchanged once
/// the limit is raised.
async fn an_oversized_event_is_delivered_once_the_limit_is_raised(server: Server) {
    let mut fixture = Fixture::start(server, "a10d", /* topic_config */ &[]).await;
    fixture
        .commit(&[(1, KEY, SMALL_BYTES), (2, KEY, 1_200_000), (3, OTHER_KEY, SMALL_BYTES)])
        .await;
    fixture.assert_halted_by(2, &["MSG_SIZE_TOO_LARGE", "1048588", "kafka-configs.sh"]).await;
    fixture.assert_delivered(OTHER_KEY, &[3]);

    fixture.topics.configure("order", &[("max.message.bytes", "5000000")]).await;
    fixture.assert_delivered(KEY, &[1, 2]);
    fixture.wait_all_confirmed().await;
    let stored_payload =
        fixture.database.sql().value("SELECT payload FROM outbox WHERE payload->>'n' = '2'");
    let stored_payload = stored_payload.await.unwrap();
    assert!(fixture.reader.records().iter().any(|record| record.text() == stored_payload));
}

/// The relay reads and discards a payload of 100 MB in pieces. It never sends it, and keeps its
/// replication connection.
async fn an_event_over_max_event_size_is_never_held_in_memory(server: Server) {
    let mut fixture = Fixture::start(server, "a10e", /* topic_config */ &[]).await;
    let original_pid = fixture.database.walsender().await.unwrap().pid;
    let size = 100_000_000;
    fixture
        .commit(&[
            (1, KEY, SMALL_BYTES),
            (2, KEY, size),
            (3, KEY, SMALL_BYTES),
            (4, OTHER_KEY, SMALL_BYTES),
        ])
        .await;
    // The JSON around the padding adds 17 bytes.
    fixture.assert_halted_by(2, &["`payload`", "100000017 bytes", "max_event_size"]).await;
    fixture.assert_delivered(OTHER_KEY, &[4]);
    fixture.assert_first_commit_stays_unconfirmed().await;
    assert_eq!(fixture.delivered_so_far(KEY), [1]);
    assert_eq!(fixture.database.walsender().await.unwrap().pid, original_pid);
    fixture.assert_memory_is_bounded();

    fixture.skip(2).await;
    fixture.assert_delivered(KEY, &[1, 3]);
    fixture.wait_all_confirmed().await;
    fixture.assert_memory_is_bounded();
}

/// An event's number, its key, and the bytes of padding in its payload.
type Row<'a> = (u32, &'a str, usize);

struct Fixture {
    relay: Relay,
    settings: Settings,
    reader: Reader,
    topics: Topics,
    database: Database,
}

impl Fixture {
    /// Creates a topic with `topic_config`, and starts a relay that halts at a rejected event.
    async fn start(server: Server, name_hint: &str, topic_config: &[(&str, &str)]) -> Self {
        let database = Database::create(server, name_hint).await;
        database.create_outbox().await;
        let topics = Topics::new(&kafka_brokers(), name_hint);
        topics.create("order", /* partitions */ 4, /* replicas */ 1, topic_config).await;
        // Short waits limit the backoff between retries to 3 s, so that the relay soon notices a
        // raised limit.
        let settings = Settings::new(&database, &topics)
            .halting()
            .with_short_waits()
            .with("source.postgres.wal_sender_timeout", WAL_SENDER_TIMEOUT);
        Relay::init(&settings, &database.admin_url());
        database.create_witness_slot().await;
        let relay = Relay::streaming(&settings).await;
        let reader = Reader::new(&topics);
        Self { relay, settings, reader, topics, database }
    }

    /// Commits events in one transaction.
    async fn commit(&self, rows: &[Row<'_>]) {
        let row = |(n, key, size): &Row<'_>| {
            format!(
                "('order', '{key}', 'happened', jsonb_build_object('n', {n}, 'p', repeat('p', {size})))"
            )
        };
        let rows: Vec<String> = rows.iter().map(row).collect();
        let columns = "aggregate_type, aggregate_id, type, payload";
        let insert = format!("INSERT INTO outbox ({columns}) VALUES {}", rows.join(","));
        self.database.sql().run(&insert).await;
    }

    /// Waits until event `n` halts the relay, and asserts that the status lists no other event as
    /// an obstacle to delivery. One error line in the log must name the event and its topic,
    /// and contain all of `words`.
    async fn assert_halted_by(&mut self, n: u32, words: &[&str]) {
        let id = self.event_id(n).await;
        // The state alone is not enough, because the relay may still be halted by an earlier event.
        // The status lists halted events under `parked.obstacles`, although they are not
        // parked.
        let is_halted_by_event = |status: &Value| {
            status["state"] == "halted" && status["parked"]["obstacles"][0]["event"] == *id
        };
        self.relay.wait_status(&format!("a halt by {id}"), is_halted_by_event).await;
        let topic = self.topics.name("order");
        let line = [&["\"level\":\"ERROR\"", &id, &topic][..], words].concat();
        self.relay.wait_for_log(&line).await;

        let (readiness_code, reason) = self.relay.get("/readyz").await.unwrap();
        assert_eq!(readiness_code, 503);
        assert!(reason.contains(&id) && reason.contains(&topic), "{reason}");
        let (liveness_code, _) = self.relay.get("/livez").await.unwrap();
        assert_eq!(liveness_code, 200);

        let status = self.relay.status().await.unwrap();
        let obstacles = status["parked"]["obstacles"].as_array().unwrap();
        let ids: Vec<&Value> = obstacles.iter().map(|obstacle| &obstacle["event"]).collect();
        assert_eq!(ids, [id.as_str()]);
        let failure_count = self.relay.metric("pgoutbox_events_failed_total", &[]).await;
        assert!(failure_count.is_some_and(|count| count >= 1.0), "{failure_count:?}");
    }

    async fn assert_first_commit_stays_unconfirmed(&self) {
        let end = self.database.commit_end_lsns().await[0];
        self.database
            .check_during_status_updates(/* count */ 3, async |_| {
                let confirmed = self.database.confirmed().await.unwrap();
                assert!(confirmed < end, "{confirmed} was confirmed, the event ends at {end}");
            })
            .await;
    }

    async fn wait_all_confirmed(&mut self) {
        let end = self.database.wal_end().await;
        self.database.wait_confirmed(end).await;
        self.relay.wait_state("streaming").await;
    }

    /// Skips event `n` with `pgoutbox parked skip`, while the relay runs.
    async fn skip(&self, n: u32) {
        skip_parked(&self.settings, &[&self.event_id(n).await]);
    }

    /// Waits for the `expected` events of `key`, and asserts that exactly these arrived, in order
    /// and ignoring duplicates.
    fn assert_delivered(&mut self, key: &str, expected: &[u32]) {
        let what = format!("{} events of {key}", expected.len());
        let records = self
            .reader
            .read_until(&what, |records| event_numbers(records, key).len() >= expected.len());
        assert_eq!(event_numbers(records, key), expected);
    }

    /// Returns the numbers of the events of `key` that are in the topic now.
    fn delivered_so_far(&mut self, key: &str) -> Vec<u32> {
        event_numbers(self.reader.read_to_end(), key)
    }

    fn assert_memory_is_bounded(&self) {
        let peak = self.relay.peak_memory();
        let peak_mib = peak / 1024 / 1024;
        assert!(peak < MAX_MEMORY_BYTES, "the relay used too much memory: {peak_mib} MiB");
    }

    async fn event_id(&self, n: u32) -> String {
        let query = format!("SELECT id FROM outbox WHERE payload->>'n' = '{n}'");
        self.database.sql().value(&query).await.unwrap()
    }
}

/// Returns the numbers of the events of `key` in the order of `records`, without duplicates.
fn event_numbers(records: &[Record], key: &str) -> Vec<u32> {
    let of_key = |record: &&Record| record.key.as_deref() == Some(key.as_bytes());
    let records: Vec<Record> = records.iter().filter(of_key).cloned().collect();
    let number = |text| {
        let value: Value = serde_json::from_str(text).unwrap();
        u32::try_from(value["n"].as_u64().unwrap()).unwrap()
    };
    deduplicated_texts(&records).into_iter().map(number).collect()
}
