//! A keyspace, a Kafka topic of one partition, and the commands between them.

use std::collections::HashSet;

use scylla::value::CqlTimeuuid;
use serde_json::Value;

use crate::support::{
    Keyspace, OutboxRow, Reader, Record, Relay, Settings, Topics, kafka_brokers, wait_while_moving,
};

pub(super) struct Scene {
    pub(super) keyspace: Keyspace,
    pub(super) topics: Topics,
    pub(super) settings: Settings,
    pub(super) reader: Reader,
}

impl Scene {
    /// With its tables and group.
    pub(super) async fn new() -> Self {
        let scene = Self::on(Keyspace::create().await).await;
        succeeds(&scene.settings, "init --create-table");
        scene
    }

    /// With its tables, but without a group: rows can be older than `init`.
    pub(super) async fn without_group() -> Self {
        let scene = Self::on(Keyspace::create().await).await;
        scene.keyspace.run(&succeeds(&scene.settings, "init --create-table --print")).await;
        scene
    }

    pub(super) async fn on(keyspace: Keyspace) -> Self {
        let topics = Topics::new(&kafka_brokers(), "cassandra");
        topics.create("orders", 1, 1, &[]).await;
        Self {
            settings: keyspace.settings(&topics),
            reader: Reader::new(&topics),
            keyspace,
            topics,
        }
    }

    /// The settings with another value under `source.cassandra`, for another process.
    pub(super) fn with(&self, key: &str, value: impl Into<Value>) -> Settings {
        self.settings.clone().with(&format!("source.cassandra.{key}"), value).with_free_http_port()
    }

    /// Inserts a row within the delay, however long that takes: the relay must not be running.
    pub(super) async fn insert(&self, n: u32, key: u32) -> OutboxRow {
        self.keyspace.insert(OutboxRow::new(n, key)).await
    }

    /// Waits for the last expected event, then compares the first deliveries.
    #[track_caller]
    pub(super) fn delivers(&mut self, expected: &[u32]) {
        let records = self.reader.read_until(&format!("events {expected:?}"), |records| {
            let found = first_numbers(records);
            expected.iter().all(|n| found.contains(n))
        });
        assert_eq!(first_numbers(records), expected);
    }

    /// Cleans until this many rows match the CQL `condition`.
    pub(super) async fn clean_until(&self, condition: &str, rows: i64) {
        let query = format!("SELECT count(*) FROM $k.outbox_events {condition}");
        wait_while_moving("retention", async || {
            let text = succeeds(&self.settings, "clean --keep 5m");
            if self.keyspace.rows::<(i64,)>(&query).await == [(rows,)] { Ok(()) } else { Err(text) }
        })
        .await;
    }

    /// The numbers of the resent records.
    pub(super) fn resent(&mut self) -> Vec<u32> {
        self.reader
            .read_to_end()
            .iter()
            .filter(|it| it.header("pgoutbox-resent").is_some())
            .map(number)
            .collect()
    }

    /// The group's offset in the lock table, by partition.
    pub(super) async fn offsets(&self, group: &str) -> Vec<Option<CqlTimeuuid>> {
        let query = format!(
            "SELECT partition_id, offset FROM $k.consumer_lock WHERE group_id = '{group}' ALLOW FILTERING"
        );
        let mut rows: Vec<(i32, Option<CqlTimeuuid>)> = self.keyspace.rows(&query).await;
        rows.sort_unstable();
        rows.into_iter().map(|(_, offset)| offset).collect()
    }

    /// Waits until the group's offsets have passed the row.
    pub(super) async fn wait_committed(&self, group: &str, row: &OutboxRow) {
        wait_while_moving("the offsets to pass a row", async || {
            let offsets = self.offsets(group).await;
            let is_past = offsets.len() == 4 && offsets.iter().all(|it| *it >= Some(row.offset));
            if is_past { Ok(()) } else { Err(offsets) }
        })
        .await;
    }
}

pub(super) fn number(record: &Record) -> u32 {
    record.text().parse().unwrap()
}

pub(super) fn first_numbers(records: &[Record]) -> Vec<u32> {
    let mut seen = HashSet::new();
    records.iter().filter(|it| it.value.is_some()).map(number).filter(|n| seen.insert(*n)).collect()
}

/// The exit code and both streams of a command whose words are separated by spaces.
pub(super) fn command(settings: &Settings, line: &str) -> (i32, String) {
    let words: Vec<_> = line.split(' ').collect();
    let output = tokio::task::block_in_place(|| Relay::subcommand(settings, words[0], &words[1..]));
    (
        output.status.code().unwrap(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

#[track_caller]
pub(super) fn succeeds(settings: &Settings, line: &str) -> String {
    let (code, text) = command(settings, line);
    assert_eq!(code, 0, "{line}: {text}");
    text
}

#[track_caller]
pub(super) fn fails(settings: &Settings, line: &str, words: &[&str]) -> String {
    let (code, text) = command(settings, line);
    assert_ne!(code, 0, "{line}: {text}");
    has_words(&text, words);
    text
}

#[track_caller]
pub(super) fn has_words(text: &str, words: &[&str]) {
    for word in words {
        assert!(text.contains(word), "`{word}` in:\n{text}");
    }
}
