//! A10, too large: an event that its topic refuses, or that the relay itself will not hold, halts
//! what follows it under its key and nothing else, until somebody acts.

use serde_json::Value;

use crate::support::{
    Database, Reader, Record, Relay, Server, Settings, Topics, first_texts, kafka_brokers, skip,
};

quick!(a10_too_large_holds_its_key_until_it_is_skipped);
on_postgres!(
    a10_too_large_as_a_producers_very_first,
    a10_too_large_among_small_ones_is_found_alone,
    a10_too_large_flows_once_the_limit_is_raised,
    a10_too_large_for_memory
);

/// Two keys of different partitions of four (A18's table).
const KEY: &str = "ord-1001";
const OTHER: &str = "ord-1002";

/// A limit that an event of [`BIG`] exceeds.
const LIMIT: [(&str, &str); 1] = [("max.message.bytes", "2000")];
const SMALL: usize = 50;
const BIG: usize = 3000;

/// Of the relay's session: status updates, which say how long "stays" is, come several times in one.
const TIMEOUT: &str = "4s";

/// What a relay with default settings may use.
const MEMORY: u64 = 64 * 1024 * 1024;

/// The third event of a key is not in the log before the second, too large for the topic, is
/// settled; the other key goes on.
async fn a10_too_large_holds_its_key_until_it_is_skipped(server: Server) {
    let mut scene = Scene::start(server, "a10a", &LIMIT).await;
    scene.commit(&[(1, KEY, SMALL), (2, KEY, BIG), (3, KEY, SMALL), (4, OTHER, SMALL)]).await;
    scene.halted_by(2, &["MSG_SIZE_TOO_LARGE", "limit of 2000 bytes"]).await;
    scene.commit(&[(5, OTHER, SMALL), (6, KEY, SMALL)]).await;
    scene.read(OTHER, &[4, 5]);
    scene.nothing_is_confirmed_past_the_first_commit().await;
    assert_eq!(scene.in_the_log(KEY), [1]);

    scene.skip(2).await;
    scene.read(KEY, &[1, 3, 6]);
    scene.read(OTHER, &[4, 5]);
    scene.everything_is_confirmed().await;
    assert_eq!(scene.relay.metric("pgoutbox_events_skipped_total", &[]).await, Some(1.0));
}

/// The same where no acknowledgement has told yet what the topic takes.
async fn a10_too_large_as_a_producers_very_first(server: Server) {
    let mut scene = Scene::start(server, "a10b", &LIMIT).await;
    scene.commit(&[(1, KEY, BIG)]).await;
    scene.commit(&[(2, KEY, SMALL)]).await;
    scene.halted_by(1, &["MSG_SIZE_TOO_LARGE"]).await;
    scene.nothing_is_confirmed_past_the_first_commit().await;
    assert!(scene.in_the_log(KEY).is_empty());

    scene.skip(1).await;
    scene.read(KEY, &[2]);
    scene.everything_is_confirmed().await;
}

/// A broker judges a batch as a whole: only the large ones are named, each in its turn, and none of
/// their neighbours is lost or reordered.
async fn a10_too_large_among_small_ones_is_found_alone(server: Server) {
    let mut scene = Scene::start(server, "a10c", &LIMIT).await;
    // A key whose partition has acknowledged something is sent without waiting.
    scene.commit(&[(1, KEY, SMALL), (1001, OTHER, SMALL)]).await;
    scene.read(KEY, &[1]);
    let size = |n| if n == 50 || n == 70 { BIG } else { SMALL };
    let rows: Vec<Row<'_>> =
        (2..102).flat_map(|n| [(n, KEY, size(n)), (n + 1000, OTHER, SMALL)]).collect();
    scene.commit(&rows).await;
    scene.halted_by(50, &["MSG_SIZE_TOO_LARGE"]).await;
    let others: Vec<u32> = (1001..1102).collect();
    scene.read(OTHER, &others);
    assert_eq!(scene.in_the_log(KEY), (1..50).collect::<Vec<_>>());

    scene.skip(50).await;
    scene.halted_by(70, &["MSG_SIZE_TOO_LARGE"]).await;
    scene.skip(70).await;
    scene.read(KEY, &(1..102).filter(|n| ![50, 70].contains(n)).collect::<Vec<_>>());
    scene.read(OTHER, &others);
    scene.everything_is_confirmed().await;
}

/// 1.2 MB against the default limit; raised as the fix says, the event arrives byte by byte.
async fn a10_too_large_flows_once_the_limit_is_raised(server: Server) {
    let mut scene = Scene::start(server, "a10d", &[]).await;
    scene.commit(&[(1, KEY, SMALL), (2, KEY, 1_200_000), (3, OTHER, SMALL)]).await;
    scene.halted_by(2, &["MSG_SIZE_TOO_LARGE", "1048588", "kafka-configs.sh"]).await;
    scene.read(OTHER, &[3]);

    scene.topics.configure("order", &[("max.message.bytes", "5000000")]).await;
    scene.read(KEY, &[1, 2]);
    scene.everything_is_confirmed().await;
    let sent = scene.database.sql().value("SELECT payload FROM outbox WHERE payload->>'n' = '2'");
    let sent = sent.await.unwrap();
    assert!(scene.reader.records().iter().any(|record| record.text() == sent));
}

/// 100 MB are read and dropped in pieces: never held, never sent, and the connection outlives them.
async fn a10_too_large_for_memory(server: Server) {
    let mut scene = Scene::start(server, "a10e", &[]).await;
    let before = scene.database.walsender().await.unwrap().pid;
    let size = 100_000_000;
    scene.commit(&[(1, KEY, SMALL), (2, KEY, size), (3, KEY, SMALL), (4, OTHER, SMALL)]).await;
    scene.halted_by(2, &["`payload`", "100000017 bytes", "max_event_size"]).await;
    scene.read(OTHER, &[4]);
    scene.nothing_is_confirmed_past_the_first_commit().await;
    assert_eq!(scene.in_the_log(KEY), [1]);
    assert_eq!(scene.database.walsender().await.unwrap().pid, before);
    scene.memory_is_bounded();

    scene.skip(2).await;
    scene.read(KEY, &[1, 3]);
    scene.everything_is_confirmed().await;
    scene.memory_is_bounded();
}

/// The event's number, its key, and the size of its payload.
type Row<'a> = (u32, &'a str, usize);

struct Scene {
    relay: Relay,
    settings: Settings,
    reader: Reader,
    topics: Topics,
    database: Database,
}

impl Scene {
    /// A relay to a topic of four partitions with these settings.
    async fn start(server: Server, hint: &str, config: &[(&str, &str)]) -> Self {
        let database = Database::create(server, hint).await;
        database.create_outbox().await;
        let topics = Topics::new(&kafka_brokers(), hint);
        topics.create("order", 4, 1, config).await;
        let settings = Settings::new(&database, &topics)
            .halting()
            .with_short_waits()
            .with("source.postgres.wal_sender_timeout", TIMEOUT);
        Relay::init(&settings, &database.admin_url());
        database.create_witness().await;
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

    /// The relay halts at the event with this number alone, and one line says why.
    async fn halted_by(&mut self, n: u32, words: &[&str]) {
        let id = self.id(n).await;
        // Another one may have halted it before.
        let is_it = |status: &Value| {
            status["state"] == "halted" && status["parked"]["obstacles"][0]["event"] == *id
        };
        self.relay.wait_status(&format!("a halt by {id}"), is_it).await;
        let topic = self.topics.name("order");
        let line = [&["\"level\":\"ERROR\"", &id, &topic][..], words].concat();
        self.relay.wait_for_log(&line).await;
        let (ready, reason) = self.relay.get("/readyz").await.unwrap();
        assert_eq!(ready, 503);
        assert!(reason.contains(&id) && reason.contains(&topic), "{reason}");
        assert_eq!(self.relay.get("/livez").await.unwrap().0, 200);
        let status = self.relay.status().await.unwrap();
        let obstacles = status["parked"]["obstacles"].as_array().unwrap();
        let ids: Vec<&Value> = obstacles.iter().map(|obstacle| &obstacle["event"]).collect();
        assert_eq!(ids, [id.as_str()]);
        let reasons = self.relay.metric("pgoutbox_events_failed_total", &[]).await;
        assert!(reasons.is_some_and(|count| count >= 1.0), "{reasons:?}");
    }

    async fn nothing_is_confirmed_past_the_first_commit(&self) {
        let end = self.database.commit_ends().await[0];
        self.database
            .over_replies(3, async |_| {
                let confirmed = self.database.confirmed().await.unwrap();
                assert!(confirmed < end, "{confirmed} was confirmed, the event ends at {end}");
            })
            .await;
    }

    async fn everything_is_confirmed(&mut self) {
        let end = self.database.wal_end().await;
        self.database.wait_confirmed(end).await;
        self.relay.wait_state("streaming").await;
    }

    /// Gives an event up, while the relay runs.
    async fn skip(&self, n: u32) {
        skip(&self.settings, &[&self.id(n).await]);
    }

    /// Waits until the events of a key are these, each once, in this order.
    fn read(&mut self, key: &str, expected: &[u32]) {
        let what = format!("{} events of {key}", expected.len());
        let records =
            self.reader.read_until(&what, |records| numbers(records, key).len() >= expected.len());
        assert_eq!(numbers(records, key), expected);
    }

    /// The events of a key that are in the log now.
    fn in_the_log(&mut self, key: &str) -> Vec<u32> {
        numbers(self.reader.read_to_end(), key)
    }

    fn memory_is_bounded(&self) {
        let peak = self.relay.peak_memory();
        assert!(peak < MEMORY, "{} MiB at the most", peak / 1024 / 1024);
    }

    async fn id(&self, n: u32) -> String {
        let query = format!("SELECT id FROM outbox WHERE payload->>'n' = '{n}'");
        self.database.sql().value(&query).await.unwrap()
    }
}

/// Numbers of a key's events in the order of the log, each once.
fn numbers(records: &[Record], key: &str) -> Vec<u32> {
    let of_key = |record: &&Record| record.key.as_deref() == Some(key.as_bytes());
    let records: Vec<Record> = records.iter().filter(of_key).cloned().collect();
    let number = |text| {
        let value: Value = serde_json::from_str(text).unwrap();
        u32::try_from(value["n"].as_u64().unwrap()).unwrap()
    };
    first_texts(&records).into_iter().map(number).collect()
}
