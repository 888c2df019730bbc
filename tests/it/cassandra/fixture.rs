//! Provides the fixture of the Cassandra tests, and functions that run `pgoutbox` commands and
//! check their output.

use std::collections::HashSet;

use scylla::value::CqlTimeuuid;
use serde_json::Value;

use crate::support::{
    Keyspace, OutboxRow, Reader, Record, Relay, Settings, Topics, kafka_brokers,
    wait_while_progressing,
};

/// A keyspace, a Kafka topic with one partition, and the settings of a relay between them.
pub(super) struct Fixture {
    pub(super) keyspace: Keyspace,
    pub(super) topics: Topics,
    pub(super) settings: Settings,
    pub(super) reader: Reader,
}

impl Fixture {
    /// Creates the tables and initializes the relay's group.
    pub(super) async fn new() -> Self {
        let fixture = Self::for_keyspace(Keyspace::create().await).await;
        run_successfully(&fixture.settings, "init --create-table");
        fixture
    }

    /// Creates the tables but not the group, so that a test can insert rows before it runs `init`.
    pub(super) async fn without_group() -> Self {
        let fixture = Self::for_keyspace(Keyspace::create().await).await;
        let schema_cql = run_successfully(&fixture.settings, "init --create-table --print");
        fixture.keyspace.run(&schema_cql).await;
        fixture
    }

    /// Uses `keyspace` as it is, and creates only the Kafka topic.
    pub(super) async fn for_keyspace(keyspace: Keyspace) -> Self {
        let topics = Topics::new(&kafka_brokers(), "cassandra");
        let partitions = 1;
        let replicas = 1;
        topics.create("orders", partitions, replicas, &[]).await;
        Self {
            settings: keyspace.settings(&topics),
            reader: Reader::new(&topics),
            keyspace,
            topics,
        }
    }

    /// Returns the settings with `source.cassandra.<key>` changed, and with a new HTTP port, so
    /// that a relay with these settings can run beside another.
    pub(super) fn settings_with_source_option(
        &self,
        key: &str,
        value: impl Into<Value>,
    ) -> Settings {
        self.settings.clone().with(&format!("source.cassandra.{key}"), value).with_free_http_port()
    }

    /// Inserts event number `n` with the key `k<key>` and the current time.
    ///
    /// Prefer to call this while no relay runs. A relay stays just `source.cassandra.delay` behind
    /// the present, so it could read past the row's offset before a slow insert has completed.
    pub(super) async fn insert(&self, n: u32, key: u32) -> OutboxRow {
        self.keyspace.insert(OutboxRow::new(n, key)).await
    }

    /// Waits for all of these event numbers, and asserts that exactly they arrived, in this order.
    /// Ignores duplicates.
    #[track_caller]
    pub(super) fn assert_delivered(&mut self, expected: &[u32]) {
        let records = self.reader.read_until(&format!("events {expected:?}"), |records| {
            let found = deduplicated_numbers(records);
            expected.iter().all(|n| found.contains(n))
        });
        assert_eq!(deduplicated_numbers(records), expected);
    }

    /// Repeats `pgoutbox clean` until exactly `rows` rows match `condition`, which is a CQL `WHERE`
    /// clause or empty.
    pub(super) async fn clean_until(&self, condition: &str, rows: i64) {
        let query = format!("SELECT count(*) FROM $k.outbox_events {condition}");
        wait_while_progressing("retention", async || {
            let text = run_successfully(&self.settings, "clean --keep 5m");
            if self.keyspace.rows::<(i64,)>(&query).await == [(rows,)] { Ok(()) } else { Err(text) }
        })
        .await;
    }

    /// Returns the event numbers of the records that a resend has produced.
    pub(super) fn resent_numbers(&mut self) -> Vec<u32> {
        self.reader
            .read_to_end()
            .iter()
            .filter(|it| it.header("pgoutbox-resent").is_some())
            .map(event_number_of)
            .collect()
    }

    /// Returns the group's committed offsets in partition order, with `None` for a partition
    /// without one.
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
        wait_while_progressing("the offsets to pass a row", async || {
            let offsets = self.offsets(group).await;
            let has_all_partitions = offsets.len() == OutboxRow::PARTITIONS as usize;
            let is_past = has_all_partitions
                && offsets.iter().all(|offset| offset.is_some_and(|offset| offset >= row.offset));
            if is_past { Ok(()) } else { Err(offsets) }
        })
        .await;
    }
}

pub(super) fn event_number_of(record: &Record) -> u32 {
    record.text().parse().unwrap()
}

/// Returns the event numbers in the order of their first delivery. Records without a value are
/// ignored.
pub(super) fn deduplicated_numbers(records: &[Record]) -> Vec<u32> {
    let mut seen = HashSet::new();
    records
        .iter()
        .filter(|it| it.value.is_some())
        .map(event_number_of)
        .filter(|n| seen.insert(*n))
        .collect()
}

/// Runs `pgoutbox` with the space-separated arguments in `line`. Returns the exit code, and stdout
/// followed by stderr.
pub(super) fn exit_code_and_output(settings: &Settings, line: &str) -> (i32, String) {
    let words: Vec<_> = line.split(' ').collect();
    let output = tokio::task::block_in_place(|| Relay::subcommand(settings, words[0], &words[1..]));
    (
        output.status.code().unwrap(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

/// Runs a `pgoutbox` command, asserts that it succeeds, and returns its output.
#[track_caller]
pub(super) fn run_successfully(settings: &Settings, line: &str) -> String {
    let (code, text) = exit_code_and_output(settings, line);
    assert_eq!(code, 0, "{line}: {text}");
    text
}

/// Runs a `pgoutbox` command, asserts that it fails and prints all of `words`, and returns its
/// output.
#[track_caller]
pub(super) fn assert_fails_with(settings: &Settings, line: &str, words: &[&str]) -> String {
    let (code, text) = exit_code_and_output(settings, line);
    assert_ne!(code, 0, "{line}: {text}");
    assert_contains_all(&text, words);
    text
}

#[track_caller]
pub(super) fn assert_contains_all(text: &str, words: &[&str]) {
    for word in words {
        assert!(text.contains(word), "`{word}` is missing from:\n{text}");
    }
}
