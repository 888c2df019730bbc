//! Records the keyspace that a release leaves in Cassandra, and tests that the current binary
//! delivers what that release still owes.
//!
//! An event's number is its payload. The release leaves these events:
//!
//! | Events | Key | State |
//! |---|---|---|
//! | 1 to 60 | `k0` | Delivered, and partly resent |
//! | 101, 102 | `k1` | Parked. The first has no route, and its row is deleted |
//! | 103 | `k2` | Parked without a route, and then skipped |
//! | 104 | `k3` | Inserted behind the cursor after the stop, so that only a sweep finds it |
//! | 105 | `k1` | Not read yet |
//! | 107 | `k4` | Parked without a route, and then erased, if the release can do that |
//!
//! The state has times inside UUIDs and blobs, so a fixture keeps all times as they were recorded.
//! The release reads with a `delay` of years, which keeps its cursor in the past on any machine.
//!
//! A fixture is CQL in which `$k` stands for the keyspace, and `$topics` for the prefix of the
//! Kafka topic. Each row is one line.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;
use tokio::task::block_in_place;

use super::deployment::{is_resent, run_successfully, stop_cleanly};
use super::release::Release;
use super::stored_token::StoredToken;
use crate::support::{
    Keyspace, OutboxRow, Reader, Record, Relay, Settings, Topics, deduplicated_texts,
    kafka_brokers, list_parked, run_parked, run_parked_ok, skip_parked, wait_until,
};

const HEADER: &str = "-- Recorded by `dev/test-upgrade record`; do not edit. tests/it/release/upgrade/cassandra.rs explains the rows.\n";
/// Separates the schema from the rows in a fixture file.
const ROWS_SEPARATOR: &str = "\n-- Rows\n";
/// Precedes the last part of a fixture file, a JSON array of the numbers of the resent events.
const RESENT_SEPARATOR: &str = "\n-- Already resent: ";

/// The number of events that the release delivers, and then begins to resend.
const DELIVERED_EVENTS: u32 = 60;
/// The release's `delay`.
const DELAY_DAYS: u64 = 1000;
const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

#[tokio::test(flavor = "multi_thread")]
async fn relays_resume_from_released_state() {
    for release in Release::all_with_full_fixtures() {
        assert_resumes_from_recorded_state(release).await;
    }
}

async fn assert_resumes_from_recorded_state(release: Release) {
    let (keyspace, topics) = create_keyspace_and_topic().await;
    let resent_before = load(&keyspace, &topics, release).await;
    let settings = keyspace.settings(&topics).with("source.cassandra.sweeps", "1s");
    let mut reader = Reader::new(&topics);
    let token = if release.has_token() { Some(stored_token(&keyspace).await) } else { None };

    // Replace only the binary. Its route accepts every event.
    keyspace.insert(OutboxRow::new(106, /* key */ 1)).await;
    let relay = Relay::streaming(&settings).await;
    if let Some(token) = &token {
        token.wait_accepted(settings.http_port(), "/status").await;
    }
    let owed = BTreeSet::from([101, 102, 104, 105, 106]);
    reader.read_until("the owed events", |records| numbers(&originals(records)).is_superset(&owed));
    wait_until("the resend to end", async || {
        resend_progress(&keyspace).await["ended_at"].is_string().then_some(())
    })
    .await;

    // Together, the release and the current binary must have resent every event of the key.
    let resent = resent_numbers(reader.read_to_end());
    assert_eq!(&resent | &resent_before, BTreeSet::from_iter(1..=DELIVERED_EVENTS));
    assert!(!resent.contains(&1), "the resend restarted from the beginning");

    // The sweep that found the late row has read the release's log of sent rows, and repeated none.
    let delivered = originals(reader.records());
    assert_eq!(numbers(&delivered), owed);
    let (late, in_order): (Vec<_>, Vec<_>) =
        delivered.into_iter().partition(|record| record.header("pgoutbox-late").is_some());
    assert_eq!(deduplicated_texts(&late), ["104"]);
    assert_eq!(deduplicated_texts(&in_order), ["101", "102", "105", "106"]);

    // After `init` and a restart, the skipped event is still delivered on request, and the
    // erased one is not.
    run_successfully(&settings, "init", &[]);
    stop_cleanly(vec![relay]).await;
    let relay = Relay::streaming(&settings).await;
    let (erased, skipped): (Vec<_>, Vec<_>) =
        list_parked(&settings, &["--skipped"]).into_iter().partition(|it| it["erased"] == true);
    if release.has_erasure() {
        let id = erased[0]["id"].as_str().unwrap();
        let retry = run_parked(&settings, &["retry", "--skipped", "--id", id]);
        assert!(String::from_utf8_lossy(&retry.stderr).contains("has been erased"), "{retry:?}");
    }
    run_parked_ok(&settings, &["retry", "--skipped", "--id", skipped[0]["id"].as_str().unwrap()]);
    reader.read_until("the skipped event", |records| numbers(records).contains(&103));
    stop_cleanly(vec![relay]).await;
    assert_eq!(numbers(&originals(reader.read_to_end())), BTreeSet::from_iter(101..=106));
}

/// Runs the released binary until it has the state that the module comment lists, and writes its
/// fixture file.
pub(super) async fn record(release: Release) {
    let (keyspace, topics) = create_keyspace_and_topic().await;
    // The only sweep is not due before the release stops.
    let mut settings = keyspace
        .settings(&topics)
        .with("source.cassandra.delay", format!("{DELAY_DAYS}d"))
        .with("source.cassandra.sweeps", "1h")
        .with("routes.0.match.payload_version", "1");
    settings.program = release.binary();
    let print =
        block_in_place(|| Relay::command(&settings, "init", &["--create-table", "--print"]));
    assert!(print.status.success(), "{print:?}");
    let schema = String::from_utf8(print.stdout).unwrap();
    keyspace.run(&schema).await;

    let old_row = |n, key| OutboxRow::aged(n, key, (DELAY_DAYS + 1) * SECONDS_PER_DAY);
    for n in 1..=DELIVERED_EVENTS {
        keyspace.insert(old_row(n, 0)).await;
    }
    let unrouted = keyspace.insert(OutboxRow { version: 2, ..old_row(101, 1) }).await;
    keyspace.insert(old_row(102, 1)).await;
    let skipped = keyspace.insert(OutboxRow { version: 2, ..old_row(103, 2) }).await;
    let mut parked_events = 3;
    if release.has_erasure() {
        keyspace.insert(OutboxRow { version: 2, ..old_row(107, 4) }).await;
        parked_events += 1;
    }
    let late = old_row(104, 3);
    keyspace.insert(OutboxRow::aged(105, 1, (DELAY_DAYS - 1) * SECONDS_PER_DAY)).await;

    run_successfully(&settings, "init", &[]);
    let relay = Relay::streaming(&settings).await;
    wait_until_cursor_has_passed(&settings, &keyspace, &late, parked_events).await;
    skip_parked(&settings, &[&skipped.id()]);
    if release.has_erasure() {
        run_parked_ok(&settings, &["erase", "--key", "k4", "--reason", "ticket 4711"]);
    }
    run_successfully(&settings, "resend", &["--key", "k0", "--rate", "3", "--no-wait"]);
    wait_until("the resend to begin", async || {
        resend_progress(&keyspace).await["sent"].as_u64().filter(|&sent| sent > 0)
    })
    .await;
    stop_cleanly(vec![relay]).await;

    keyspace.insert(late).await;
    let OutboxRow { topic, partition, bucket, offset, .. } = unrouted;
    keyspace.run(&format!("DELETE FROM $k.outbox_events WHERE topic = '{topic}' AND partition_id = {partition} AND bucket = '{bucket}' AND offset = {offset}")).await;

    let resent = resent_numbers(Reader::new(&topics).read_to_end());
    assert!(!resent.contains(&DELIVERED_EVENTS), "the resend ended before the stop");
    let resent = serde_json::to_string(&resent).unwrap();
    let rows = dump_rows(&keyspace).await.replace(topics.prefix(), "$topics");
    let text = format!("{HEADER}{schema}{ROWS_SEPARATOR}{rows}{RESENT_SEPARATOR}{resent}\n");
    fs::write(fixture_path(release), text.replace(&keyspace.name, "$k")).unwrap();
}

async fn create_keyspace_and_topic() -> (Keyspace, Topics) {
    let topics = Topics::new(&kafka_brokers(), "upgrade");
    // A release may give a record its row's time, by which Kafka would expire it.
    let keep_forever = [("retention.ms", "-1")];
    topics.create("orders", /* partitions */ 1, /* replicas */ 1, &keep_forever).await;
    (Keyspace::create().await, topics)
}

/// Waits until that many `parked_events` are parked, and the group's offset in the partition of
/// `row` has passed that row.
async fn wait_until_cursor_has_passed(
    settings: &Settings,
    keyspace: &Keyspace,
    row: &OutboxRow,
    parked_events: usize,
) {
    let query = format!(
        "SELECT count(*) FROM $k.consumer_lock WHERE partition_id = {} AND offset > {} ALLOW FILTERING",
        row.partition, row.offset
    );
    wait_until("the release to settle the old rows", async || {
        let has_passed = keyspace.rows::<(i64,)>(&query).await == [(1,)];
        (has_passed && list_parked(settings, &[]).len() == parked_events).then_some(())
    })
    .await;
}

/// Returns the progress of the latest resend, which the relay stores in its lease.
async fn resend_progress(keyspace: &Keyspace) -> Value {
    let query = "SELECT meta FROM $k.pgoutbox_state WHERE kind = 'lease' ALLOW FILTERING";
    let (lease,) = keyspace.rows::<(String,)>(query).await.remove(0);
    serde_json::from_str::<Value>(&lease).unwrap()["resend"].take()
}

async fn stored_token(keyspace: &Keyspace) -> StoredToken {
    let query = "SELECT meta FROM $k.pgoutbox_state WHERE kind = 'token' ALLOW FILTERING";
    let (json,) = keyspace.rows::<(String,)>(query).await.remove(0);
    StoredToken::from_json(&json)
}

/// Returns an `INSERT` statement for each row in the keyspace.
async fn dump_rows(keyspace: &Keyspace) -> String {
    let tables = "SELECT table_name FROM system_schema.tables WHERE keyspace_name = '$k'";
    let mut inserts = String::new();
    for (table,) in keyspace.rows::<(String,)>(tables).await {
        for (row,) in keyspace.rows::<(String,)>(&format!("SELECT JSON * FROM $k.{table}")).await {
            let row = row.replace('\'', "''");
            inserts += &format!("INSERT INTO $k.{table} JSON '{row}';\n");
        }
    }
    inserts
}

/// Loads the release's fixture into the empty keyspace. Returns the numbers of the events that the
/// release had already resent.
async fn load(keyspace: &Keyspace, topics: &Topics, release: Release) -> BTreeSet<u32> {
    let text = fs::read_to_string(fixture_path(release)).expect("run `dev/test-upgrade record`");
    let (schema, rest) = text.strip_prefix(HEADER).unwrap().split_once(ROWS_SEPARATOR).unwrap();
    let (rows, resent) = rest.split_once(RESENT_SEPARATOR).unwrap();
    keyspace.run(schema).await;
    let rows = rows.replace("$k", &keyspace.name).replace("$topics", topics.prefix());
    // `Keyspace::run` would split a row at a semicolon in one of its texts.
    for insert in rows.lines() {
        keyspace.session.get_session().query_unpaged(insert, ()).await.unwrap();
    }
    serde_json::from_str(resent).unwrap()
}

fn fixture_path(release: Release) -> String {
    release.fixture_path("cassandra.cql")
}

/// Returns the records that no resend has produced.
fn originals(records: &[Record]) -> Vec<Record> {
    records.iter().filter(|record| !is_resent(record)).cloned().collect()
}

fn resent_numbers(records: &[Record]) -> BTreeSet<u32> {
    numbers(records.iter().filter(|record| is_resent(record)))
}

fn numbers<'a>(records: impl IntoIterator<Item = &'a Record>) -> BTreeSet<u32> {
    records.into_iter().map(|record| record.text().parse().unwrap()).collect()
}
