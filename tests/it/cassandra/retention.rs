//! Tests that `clean` and `drop` on Cassandra never lose a row that a consumer group still needs.
//!
//! The fixture sweeps after one second and after one hour. `clean` keeps a row until the last
//! sweep, so a test sets `sweeps` to `1s` to allow a deletion.

use serde_json::json;

use super::fixture::{
    Fixture, assert_contains_all, assert_fails_with, deduplicated_numbers, exit_code_and_output,
    run_successfully,
};
use crate::common::port::free_port;
use crate::support::{OutboxRow, Relay, Settings, wait_until};

async fn remaining_event_numbers(fixture: &Fixture) -> Vec<u32> {
    let rows: Vec<(Vec<u8>,)> = fixture.keyspace.rows("SELECT value FROM $k.outbox_events").await;
    let parse_number = |value: Vec<u8>| String::from_utf8(value).unwrap().parse::<u32>().unwrap();
    let mut numbers: Vec<u32> = rows.into_iter().map(|(value,)| parse_number(value)).collect();
    numbers.sort_unstable();
    numbers
}

/// Runs a relay until the offsets of `group` have passed the row `last`, and stops it.
async fn consume(fixture: &Fixture, settings: &Settings, group: &str, last: &OutboxRow) {
    let mut relay = Relay::streaming(settings).await;
    fixture.wait_committed(group, last).await;
    relay.terminate().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_stay_until_every_group_has_consumed_them() {
    // With `--keep 7m`, rows 1 and 2 have expired.
    let fixture = Fixture::without_group().await;
    let first = fixture.keyspace.insert(OutboxRow::aged(1, 0, 900)).await;
    fixture.keyspace.insert(OutboxRow::aged(2, 0, 600)).await;
    let last = fixture.insert(3, 0).await;
    let billing = &fixture.settings;
    let audit = &fixture.settings_with_source_option("group", "audit");
    run_successfully(billing, "init");
    run_successfully(audit, "init");
    // A third group, which has no relay, has read only row 1.
    let legacy = format!(
        "INSERT INTO $k.consumer_lock (group_id, topic, partition_id, offset) VALUES ('legacy', 'orders', 0, {})",
        first.offset
    );
    fixture.keyspace.run(&legacy).await;
    let clean = || {
        let (_exit_code, output) = exit_code_and_output(billing, "clean --keep 7m");
        output
    };

    // Nothing is deleted until both relays have read the rows and swept their periods.
    consume(&fixture, billing, "billing", &last).await;
    assert_contains_all(&clean(), &["group `audit`, which has not read them"]);
    assert_eq!(remaining_event_numbers(&fixture).await, [1, 2, 3]);
    consume(&fixture, audit, "audit", &last).await;
    assert_contains_all(&clean(), &["whose last sweep is pending"]);
    assert_eq!(remaining_event_numbers(&fixture).await, [1, 2, 3]);

    // After the sweeps, row 1 is deleted, and only `legacy` holds back row 2.
    let _relays =
        [billing, audit].map(|it| Relay::start(&it.clone().with("source.cassandra.sweeps", "1s")));
    let text =
        wait_until("the sweeps", async || Some(clean()).filter(|it| it.contains("group `legacy`")))
            .await;
    assert_eq!(remaining_event_numbers(&fixture).await, [2, 3]);

    // The printed fix removes the offset of `legacy`. A dry run then deletes nothing, and a real
    // one deletes row 2.
    let printed_fix = text.split('`').find(|span| span.starts_with("DELETE")).unwrap();
    fixture.keyspace.run(printed_fix).await;
    wait_until("the second row to be swept", async || {
        let (_exit_code, output) = exit_code_and_output(billing, "clean --keep 7m --dry-run");
        (!output.contains("held back")).then_some(())
    })
    .await;
    assert_eq!(remaining_event_numbers(&fixture).await, [2, 3]);
    clean();
    assert_eq!(remaining_event_numbers(&fixture).await, [3]);

    // `pgoutbox_sent` records the deliveries by minute. Only the minute of row 3 remains, once for
    // each relay.
    let query = "SELECT DISTINCT relay, topic, minute FROM $k.pgoutbox_sent";
    let recorded_minutes = fixture.keyspace.rows::<(String, String, i64)>(query).await;
    assert_eq!(recorded_minutes.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_the_sweeps_have_missed_is_delivered_before_it_is_deleted() {
    let mut fixture = Fixture::new().await;
    let last = fixture.insert(1, 0).await;
    // Leave out the fixture's early sweep, which would find the late rows.
    let settings = fixture.settings_with_source_option("sweeps", "1h");
    consume(&fixture, &settings, "billing", &last).await;
    fixture.keyspace.insert(OutboxRow::aged(2, 1, 900)).await;
    assert_fails_with(&settings, "drop", &["1 undelivered late row"]);
    // This row is a day old, and so precedes the time from which the group began to read. No
    // scheduled sweep ever covers it.
    fixture.keyspace.insert(OutboxRow::aged(3, 1, 86_400)).await;

    let (_exit_code, output) = exit_code_and_output(&settings, "clean --keep 7m");
    assert_contains_all(&output, &["whose sweeps have missed them"]);
    assert_fails_with(&settings, "drop", &["2 undelivered late rows"]);

    // While the relay skips its sweeps, the late rows are neither delivered nor deleted.
    let mut sabotaged = settings.clone();
    sabotaged.sabotage = Some("skip_sweep");
    let mut relay = Relay::streaming(&sabotaged).await;
    let (_exit_code, output) = exit_code_and_output(&settings, "clean --keep 7m");
    assert_contains_all(&output, &["whose sweeps have missed them"]);
    // Wait until the relay has read up to the present. This row is not inserted, and only supplies
    // the offset to wait for.
    let row_at_current_time = OutboxRow::new(0, 0);
    fixture.wait_committed("billing", &row_at_current_time).await;
    relay.terminate().await;
    assert_eq!(
        (
            remaining_event_numbers(&fixture).await,
            deduplicated_numbers(fixture.reader.read_to_end())
        ),
        (vec![1, 2, 3], vec![1])
    );

    // `clean` has stored a request to sweep for the missed rows. A relay without the sabotage
    // follows it, and delivers them, oldest first. Then they can be deleted.
    let mut relay = Relay::streaming(&settings).await;
    fixture.assert_delivered(&[1, 3, 2]);
    relay.terminate().await;
    // This relay runs the last sweep, for which `clean` waits.
    let _relay = Relay::streaming(&fixture.settings_with_source_option("sweeps", "1s")).await;
    wait_until("the rows to be deleted", async || {
        exit_code_and_output(&settings, "clean --keep 7m");
        (remaining_event_numbers(&fixture).await == [1]).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_group_or_pruned_topic_resumes_its_pending_sweeps() {
    let mut fixture = Fixture::new().await;
    let first = fixture.insert(1, 0).await;
    let settings = fixture.settings.clone();
    let mut relay = Relay::streaming(&settings).await;
    fixture.wait_committed("billing", &first).await;
    // While the relay runs, `drop` is refused. Its output also says that it would remove all
    // shards, despite `--shard`.
    assert_fails_with(&settings, "drop --shard 0", &["removes all shards", "is in use by pid"]);
    relay.terminate().await;

    // `drop` leaves only a `handover` row, from which the group's next relay resumes the sweeps.
    run_successfully(&settings, "drop");
    assert_eq!(
        fixture.keyspace.rows::<(String,)>("SELECT kind FROM $k.pgoutbox_state").await,
        [("handover".to_owned(),)]
    );
    assert_eq!(fixture.keyspace.rows::<(String,)>("SELECT relay FROM $k.pgoutbox_sent").await, []);
    assert_fails_with(&settings, "run", &["has no relay state", "pgoutbox init"]);
    // What remains of the group still belongs to its outbox table, so the group cannot be
    // initialized for another table.
    assert_fails_with(
        &fixture.settings_with_source_option("table", "other"),
        "init --create-table",
        &["belong to table `outbox_events`"],
    );

    // After a new `init`, the relay finds a late row from before the drop.
    run_successfully(&settings, "init");
    fixture.keyspace.insert(OutboxRow::aged(2, 1, 600)).await;
    let mut relay = Relay::streaming(&settings).await;
    fixture.assert_delivered(&[1, 2]);
    // Wait until the relay has read up to the present. This row is not inserted, and only supplies
    // the offset to wait for.
    let row_at_current_time = OutboxRow::new(0, 0);
    fixture.wait_committed("billing", &row_at_current_time).await;
    relay.terminate().await;

    // `init --prune` removes the state of the topic `orders`. Once it is configured again, its late
    // row is found too.
    run_successfully(&fixture.settings_with_source_option("topics", "other"), "init --prune");
    fixture.keyspace.insert(OutboxRow::aged(3, 1, 300)).await;
    let _relay = Relay::streaming(&fixture.settings_with_source_option("sweeps", "1s")).await;
    fixture.assert_delivered(&[1, 2, 3]);
}

/// The second instance has a webhook that refuses connections, so it never asks for the lease.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_process_that_ran_the_latest_session_deletes_in_the_background() {
    let fixture = Fixture::without_group().await;
    fixture.keyspace.insert(OutboxRow::aged(1, 0, 900)).await;
    fixture.insert(2, 0).await;
    let without_retention = fixture.settings_with_source_option("sweeps", "1s");
    let with_retention = without_retention
        .clone()
        .with("source.cassandra.retention.keep", "5m")
        .with_free_http_port()
        .with_short_waits();
    run_successfully(&without_retention, "init");
    let mut active = Relay::streaming(&without_retention).await;
    wait_until("row 1 to be deletable", async || {
        let (_exit_code, output) = exit_code_and_output(&with_retention, "clean --dry-run --json");
        let report: serde_json::Value = serde_json::from_str(&output).ok()?;
        (report["tables"][0]["rows"] == 1).then_some(())
    })
    .await;

    let closed_webhook = json!({"http": {"url": format!("http://127.0.0.1:{}", free_port())}});
    let unready_settings = with_retention
        .clone()
        .with_free_http_port()
        .with("sinks.events", closed_webhook)
        .with("routes", json!([{"path": "/"}]));
    let unready = Relay::start_with(&unready_settings, &[], &[("PGOUTBOX_LOG", "debug")]);
    wait_until("the second instance's first run", async || {
        let log = unready.log();
        (log.contains("leaving retention") || log.contains("deleted old rows")).then_some(())
    })
    .await;
    assert_eq!(remaining_event_numbers(&fixture).await, [1, 2]);

    active.terminate().await;
    Relay::streaming(&with_retention).await.wait_for_log(&["deleted old rows"]).await;
    assert_eq!(remaining_event_numbers(&fixture).await, [2]);
}
