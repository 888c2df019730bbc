//! Tests that the relay reports an illegal Kafka topic name without sending its event, and never
//! merges two aggregate types into one topic. The relays are configured to halt instead of parking.
//! The `pgoutbox parked` commands also list and skip halted events.
//!
//! A topic's name consists of a prefix that is unique to the test, and a *suffix*, which the route
//! takes from the event.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::support::{
    Database, Reader, Relay, Server, Settings, Topics, deduplicated_texts, kafka_brokers,
    list_parked, skip_parked, wait_while_progressing,
};

on_postgres!(
    an_illegal_topic_name_blocks_only_its_own_events,
    dot_and_dot_dot_are_illegal_topic_names,
    an_illegal_topic_name_holds_back_its_ordering_key,
    colliding_topic_names_are_not_merged,
    an_illegal_topic_name_ends_a_relay_that_exits_on_halt,
);

/// The relay sends several status updates per timeout, so a short one speeds up the checks that
/// wait for those updates.
const WAL_SENDER_TIMEOUT: &str = "4s";

/// This key and [`OTHER_KEY`] go to different partitions of a topic that has four.
const KEY: &str = "ord-1001";
const OTHER_KEY: &str = "ord-1002";

/// Each illegal name is logged with its event's ID, and the event is not sent. Events with legal
/// names are still delivered, including the longest possible name and names that differ only in
/// case.
async fn an_illegal_topic_name_blocks_only_its_own_events(server: Server) {
    let mut fixture = Fixture::new(server, "${aggregate_type}").await;
    // Kafka allows 249 characters. The test's topic prefix has more than nine, so a suffix of 240
    // is too long.
    let too_long = "x".repeat(240);
    let longest = "x".repeat(249 - fixture.topics.prefix().len());
    let illegal = ["Dont care", "order/line", "Größe", &too_long];
    let legal = ["Order", "order", &longest];
    for suffix in legal {
        fixture.topics.create(suffix, /* partitions */ 1, /* replicas */ 1, &[]).await;
    }

    let mut relay = Relay::streaming(&fixture.settings).await;
    // Events 0 to 3 have the illegal names, and events 10 to 12 the legal ones. None waits for
    // another, because the aggregate type is part of the ordering key.
    for (n, suffix) in (0..).zip(illegal) {
        fixture.database.insert(suffix, KEY, n).await;
    }
    for (n, suffix) in (10..).zip(legal) {
        fixture.database.insert(suffix, KEY, n).await;
    }

    for (n, suffix) in (0..).zip(illegal) {
        let id = fixture.event_id(n).await;
        let name = fixture.topics.name(suffix);
        relay.wait_for_log(&["\"level\":\"ERROR\"", &id, &name]).await;
    }
    relay.wait_state("halted").await;
    let (http_status, reason) = relay.get("/readyz").await.unwrap();
    assert_eq!(http_status, 503);
    assert!(reason.contains("Dont care"), "{reason}");
    fixture.wait_halted_by(0..4).await;
    let counted = relay.metric("pgoutbox_events_failed_total", &["reason=\"illegal_topic\""]);
    assert_eq!(counted.await, Some(4.0));

    // The legal events arrive, but the first illegal event is not confirmed.
    for (n, suffix) in (10..).zip(legal) {
        fixture.assert_delivered(suffix, &[n]);
    }
    let end = fixture.database.commit_end_lsns().await[0];
    fixture
        .database
        .check_during_status_updates(/* count */ 3, async |_| {
            assert!(fixture.database.confirmed().await.unwrap() < end);
        })
        .await;

    // Skipping the illegal events ends the halt.
    fixture.skip(0..4).await;
    let end = fixture.database.wal_end().await;
    fixture.database.wait_confirmed(end).await;
    relay.wait_state("streaming").await;
    let topics: BTreeSet<String> =
        fixture.reader.read_to_end().iter().map(|record| record.topic.clone()).collect();
    assert_eq!(topics, legal.iter().map(|suffix| fixture.topics.name(suffix)).collect());
}

/// Kafka forbids the topic names `.` and `..`, because they refer to directories.
async fn dot_and_dot_dot_are_illegal_topic_names(server: Server) {
    let mut fixture = Fixture::new(server, /* template */ "").await;
    // Replace the fixture's topic template with one that has no prefix.
    fixture.settings = fixture.settings.with("routes.0.topic", "${aggregate_type}");
    fixture.topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.database.insert(".", KEY, 0).await;
    fixture.database.insert("..", KEY, 1).await;
    fixture.database.insert(&fixture.topics.name("order"), KEY, 2).await;

    for (n, name) in [(0, "`.`"), (1, "`..`")] {
        let id = fixture.event_id(n).await;
        relay.wait_for_log(&["\"level\":\"ERROR\"", &id, name, "not a legal topic"]).await;
    }
    fixture.assert_delivered("order", &[2]);
    relay.wait_state("halted").await;
    fixture.wait_halted_by(0..2).await;
}

/// An event with an illegal topic name has no known destination, so all later events of its
/// ordering key must wait. A corrected route may send the event to the same topic as those later
/// events, where it must come first.
async fn an_illegal_topic_name_holds_back_its_ordering_key(server: Server) {
    let mut fixture = Fixture::new(server, "${type}").await;
    fixture.topics.create("made", /* partitions */ 4, /* replicas */ 1, &[]).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.insert("made", KEY, 0).await;
    fixture.insert("not legal", KEY, 1).await;
    fixture.insert("made", KEY, 2).await;
    fixture.insert("made", OTHER_KEY, 3).await;

    relay.wait_state("halted").await;
    fixture.wait_halted_by(1..2).await;
    // The keys are in different partitions, which the reader may read in any order, so wait for a
    // record of each.
    fixture.reader.read_until("both keys", |records| {
        let is_there =
            |key: &str| records.iter().any(|record| record.key.as_deref() == Some(key.as_bytes()));
        is_there(KEY) && is_there(OTHER_KEY)
    });
    assert_eq!(fixture.delivered_numbers_of_key(), [0]);

    // With a corrected route, the key's events arrive in order.
    relay.kill();
    fixture.settings = fixture.settings.with("routes.0.topic", fixture.topics.name("made"));
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.reader.read_count(4);
    assert_eq!(fixture.delivered_numbers_of_key(), [0, 1, 2]);
}

/// In Kafka, the names `a.b` and `a_b` collide, so only one can exist. It must not receive the
/// other's events.
async fn colliding_topic_names_are_not_merged(server: Server) {
    let mut fixture = Fixture::new(server, "${aggregate_type}").await;
    fixture.topics.create("a.b", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.database.insert("a.b", KEY, 0).await;
    fixture.database.insert("a_b", KEY, 1).await;
    fixture.database.insert("a.b", KEY, 2).await;

    let topic = fixture.topics.name("a_b");
    relay.wait_for_log(&["\"level\":\"ERROR\"", &topic]).await;
    relay.wait_state("halted").await;
    fixture.assert_delivered("a.b", &[0, 2]);
    // The transaction of event 1, which belongs in `a_b`, must stay unconfirmed.
    let end = fixture.database.commit_end_lsns().await[1];
    fixture
        .database
        .check_during_status_updates(/* count */ 3, async |_| {
            assert!(fixture.database.confirmed().await.unwrap() < end);
        })
        .await;

    // Once the colliding topic is gone, `a_b` can be created, and must receive event 1.
    fixture.topics.delete("a.b").await;
    fixture.topics.create("a_b", /* partitions */ 1, /* replicas */ 1, &[]).await;
    fixture.assert_delivered("a_b", &[1]);
}

/// With `on_halt: exit`, the relay logs the event's ID and topic name, and exits without confirming
/// the event.
async fn an_illegal_topic_name_ends_a_relay_that_exits_on_halt(server: Server) {
    let mut fixture = Fixture::new(server, "${aggregate_type}").await;
    fixture.settings = fixture.settings.with("on_halt", "exit");
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.database.insert("Dont care", KEY, 0).await;
    assert_eq!(relay.wait_exit().await.code(), Some(1));
    let log = relay.whole_log();
    let id = fixture.event_id(0).await;
    assert!(log.contains(&id) && log.contains("Dont care"), "{log}");
    let end = fixture.database.commit_end_lsns().await[0];
    assert!(fixture.database.confirmed().await.unwrap() < end);
}

struct Fixture {
    settings: Settings,
    reader: Reader,
    topics: Topics,
    database: Database,
}

impl Fixture {
    /// Creates an outbox whose only route builds the topic name from the test's unique prefix and
    /// `template`.
    async fn new(server: Server, template: &str) -> Self {
        let database = Database::create(server, /* name hint */ "a23").await;
        database.create_outbox().await;
        let topics = Topics::new(&kafka_brokers(), /* name hint */ "a23");
        let topic = topics.name(template);
        let settings = Settings::new(&database, &topics)
            .halting()
            .with("source.postgres.wal_sender_timeout", WAL_SENDER_TIMEOUT)
            .with("routes.0.topic", topic);
        Relay::init(&settings, &database.admin_url());
        database.create_witness_slot().await;
        let reader = Reader::new(&topics);
        Self { settings, reader, topics, database }
    }

    async fn skip(&self, numbers: std::ops::Range<u32>) {
        let ids = self.event_ids(numbers).await;
        skip_parked(&self.settings, &ids.iter().map(String::as_str).collect::<Vec<_>>());
    }

    /// Commits event number `n`, with the aggregate type `order` and the aggregate ID `key`.
    async fn insert(&self, event_type: &str, key: &str, n: u32) {
        self.database
            .sql()
            .run(&format!(
                "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                 VALUES ('order', '{key}', '{event_type}', '{{\"n\": {n}}}')"
            ))
            .await;
    }

    async fn event_id(&self, n: u32) -> String {
        self.database.event_id(n).await
    }

    async fn event_ids(&self, numbers: std::ops::Range<u32>) -> BTreeSet<String> {
        let mut ids = BTreeSet::new();
        for n in numbers {
            ids.insert(self.event_id(n).await);
        }
        ids
    }

    /// Waits until `pgoutbox parked list` gives a rejection reason for exactly the events with
    /// these numbers.
    async fn wait_halted_by(&self, numbers: std::ops::Range<u32>) {
        let expected = self.event_ids(numbers).await;
        wait_while_progressing("the events that halt the relay", async || {
            let events = list_parked(&self.settings, &[]);
            let rejected = events.iter().filter(|event| event["reason"].is_string());
            let id = |event: &Value| event["id"].as_str().unwrap().to_owned();
            let halted: BTreeSet<String> = rejected.map(id).collect();
            if halted == expected { Ok(()) } else { Err(halted) }
        })
        .await;
    }

    /// Waits for the events with the `expected` numbers, and asserts that the topic has only those,
    /// in order.
    fn assert_delivered(&mut self, suffix: &str, expected: &[u32]) {
        let topic = self.topics.name(suffix);
        let of_topic = |records: &[crate::support::Record]| -> Vec<_> {
            records.iter().filter(|record| record.topic == topic).cloned().collect()
        };
        let what = format!("{} events in {topic}", expected.len());
        let records = self.reader.read_until(&what, |records| {
            deduplicated_texts(&of_topic(records)).len() >= expected.len()
        });
        let expected: Vec<String> = expected.iter().map(|n| format!("{{\"n\": {n}}}")).collect();
        assert_eq!(deduplicated_texts(&of_topic(records)), expected);
    }

    /// Returns the numbers of the delivered events of [`KEY`] in order, without duplicates.
    fn delivered_numbers_of_key(&mut self) -> Vec<u32> {
        let has_key =
            |record: &&crate::support::Record| record.key.as_deref() == Some(KEY.as_bytes());
        let records: Vec<_> = self.reader.read_to_end().iter().filter(has_key).cloned().collect();
        // A payload has the form `{"n": 7}`.
        let number = |text: &str| text["{\"n\": ".len()..].trim_end_matches('}').parse().unwrap();
        deduplicated_texts(&records).into_iter().map(number).collect()
    }
}
