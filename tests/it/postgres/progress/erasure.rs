//! Tests that `parked erase` and retention remove the stored values of skipped events, and that
//! those events are still never sent.

use serde_json::json;

use super::fixture::{
    Fixture, PUBLISH_OUTBOX, ScenarioResult, UNPUBLISH_OUTBOX, expect_equal,
    expect_first_deliveries,
};
use super::parked::EARLIEST_SNAPSHOT;
use crate::support::{Relay, code_spans, list_parked, run_parked, run_parked_ok, wait_until};

scenarios!(
    an_erasure_leaves_no_value_and_cannot_be_undone,
    a_backfill_omits_an_erased_event_but_no_other_with_its_id,
    the_slot_does_not_repeat_an_erased_event_of_a_backfill,
    polling_sends_a_new_row_with_an_erased_id_and_no_creation_time,
    a_backfill_sends_a_new_row_with_an_erased_id_after_the_time_column_is_renamed,
    the_slot_sends_a_new_row_with_an_erased_id_after_a_backfill,
    an_erased_row_without_a_creation_time_is_omitted,
    a_blanked_erased_row_is_omitted_after_the_time_column_is_renamed,
    a_row_that_may_be_erased_waits_until_an_operator_releases_it,
    an_erased_event_stays_skipped_in_a_restored_and_renamed_table,
    retention_deletes_skipped_events_with_their_rows,
    a_skipped_event_stays_stored_while_the_slot_can_replay_it,
);

const ERASE_ALL: [&str; 4] = ["erase", "--all", "--reason", "a test"];
const SKIP_ALL: [&str; 4] = ["skip", "--all", "--reason", "a test"];

/// Gives every new row the same ID. It also drops the `xid` column, so that an update changes the
/// transaction that a row shows.
const REUSE_ID: &str =
    "ALTER TABLE outbox ALTER id SET DEFAULT '00000000-0000-0000-0000-000000000001', DROP xid";
const DROP_TIME: &str = "ALTER TABLE outbox DROP created_at";
const RENAME_TIME: &str = "ALTER TABLE outbox RENAME created_at TO inserted_at";

impl Fixture {
    /// Parks event 1, runs `sql`, erases the event, and stops the relay.
    async fn erase_first_event_after(&self, sql: &str) {
        self.admin_command(&["init"]);
        let mut relay = self.start_unrouted().await;
        self.park(1).await;
        self.run_sql(sql).await;
        run_parked_ok(&self.settings, &ERASE_ALL);
        relay.terminate().await;
    }

    /// Inserts event `n` with an ID of its own.
    async fn insert_with_new_id(&self, n: u32) {
        self.run_sql(&format!(
            "INSERT INTO outbox (id, aggregate_type, aggregate_id, type, payload)
             VALUES (gen_random_uuid(), 'order', 'a', 'happened', '{n}')"
        ))
        .await;
    }

    /// Inserts event `n` in a gap, and requests the backfill that alone can find it.
    async fn insert_for_backfill(&self, n: u32) {
        self.run_sql(UNPUBLISH_OUTBOX).await;
        self.insert_event(n).await;
        self.run_sql(PUBLISH_OUTBOX).await;
        self.admin_command(&["recover", "--from", EARLIEST_SNAPSHOT]);
    }

    /// Renames the creation time, and configures its new name.
    async fn rename_time_column(&mut self) {
        self.run_sql(RENAME_TIME).await;
        self.run_sql("GRANT DELETE ON outbox TO $name").await;
        let retention = json!({"keep": "30d", "column": "inserted_at"});
        let table = json!({"table": "public.outbox", "retention": retention});
        self.set_source_option("tables", json!([table]));
    }

    /// Waits until `parked list` shows `count` events.
    async fn wait_for_listed(&self, count: usize) {
        wait_until("the parked events", async || {
            (list_parked(&self.settings, &[]).len() == count).then_some(())
        })
        .await;
    }

    /// Counts the rows of `pgoutbox.parked` that meet `condition`.
    async fn count_stored(&self, condition: &str) -> usize {
        self.sql.rows(&format!("SELECT 1 FROM pgoutbox.parked WHERE {condition}")).await.len()
    }

    /// Inserts an event that exceeds a `max_event_size` of 1 KiB. Each of its texts has `word`.
    async fn insert_oversized(&self, word: &str) {
        self.run_sql(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             VALUES ('{word}', '{word}', '{word}', to_jsonb(repeat('{word}', 100000)))"
        ))
        .await;
    }
}

async fn an_erasure_leaves_no_value_and_cannot_be_undone(mut fixture: Fixture) -> ScenarioResult {
    fixture.set_source_option("max_event_size", "1KiB");
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_unrouted().await;
    for word in ["ann", "ann", "bob"] {
        fixture.insert_oversized(&format!("secret-{word}")).await;
    }
    fixture.wait_for_listed(3).await;
    let first = list_parked(&fixture.settings, &[])[0]["id"].as_str().unwrap().to_owned();
    run_parked_ok(&fixture.settings, &["skip", "--id", &first, "--reason", "secret-ann asked"]);
    // Each event has a second row for its payload.
    expect_equal(&fixture.count_stored("parked::text LIKE '%secret-ann%'").await, &4)?;

    let erase = ["erase", "--key", "secret-ann", "--reason", "a test"];
    let preview = run_parked_ok(&fixture.settings, &[&erase[..], &["--dry-run"]].concat());
    assert!(preview.contains("would erase: 2 events"), "{preview}");
    expect_equal(run_parked_ok(&fixture.settings, &erase).trim(), "erased: 2 events")?;
    expect_equal(&fixture.count_stored("parked::text LIKE '%secret-ann%'").await, &0)?;
    expect_equal(&fixture.count_stored("parked::text LIKE '%secret-bob%'").await, &2)?;

    // With these settings, a revived event would be delivered.
    relay.terminate().await;
    fixture.set_source_option("max_event_size", "8MiB");
    let relay = fixture.start_relay().await;
    for dry_run in [&[][..], &["--dry-run"]] {
        let retry = [&["retry", "--id", &first, "--skipped"], dry_run].concat();
        let errors = String::from_utf8(run_parked(&fixture.settings, &retry).stderr).unwrap();
        assert!(errors.contains("has been erased"), "{errors}");
    }
    fixture.wait_for_listed(0).await;
    let shown = run_parked_ok(&fixture.settings, &["show", &first]);
    assert!(shown.contains("erased") && !shown.contains("retry"), "{shown}");
    fixture.insert_event(1).await;
    expect_first_deliveries(&relay, &[1]).await?;
    let keys: Vec<_> = relay.printed().iter().map(|it| it["aggregate_id"].clone()).collect();
    expect_equal(&keys, &[json!("secret-bob"), json!("a")])
}

async fn a_backfill_omits_an_erased_event_but_no_other_with_its_id(
    fixture: Fixture,
) -> ScenarioResult {
    fixture.run_sql("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey").await;
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_unrouted().await;
    fixture.park(1).await;
    run_parked_ok(&fixture.settings, &ERASE_ALL);
    relay.terminate().await;

    // The operator blanks the erased event's row. Event 2 belongs to another aggregate, but has
    // the same ID and creation time. Only the backfill can find it.
    fixture.run_sql("UPDATE outbox SET payload = '0'").await;
    fixture.run_sql(UNPUBLISH_OUTBOX).await;
    fixture
        .run_sql(
            "INSERT INTO outbox (id, created_at, aggregate_type, aggregate_id, type, payload)
             SELECT id, created_at, aggregate_type, 'b', type, '2' FROM outbox",
        )
        .await;
    fixture.run_sql(PUBLISH_OUTBOX).await;
    fixture.admin_command(&["recover", "--from", EARLIEST_SNAPSHOT]);
    fixture.insert_event(3).await;
    expect_first_deliveries(&fixture.start_relay().await, &[2, 3]).await
}

/// A backfill parks event 1, which the slot has too. The relay restarts before the slot streams it,
/// and so has only the erased row by which to recognize it.
async fn the_slot_does_not_repeat_an_erased_event_of_a_backfill(
    fixture: Fixture,
) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    fixture.insert_filler_rows(2000).await;
    fixture.admin_command(&["recover", "--from", EARLIEST_SNAPSHOT]);
    let routes = json!([{"match": {"aggregate_id": "filler"}, "sink": "out"}]);
    let mut relay = Relay::start(&fixture.throttled_settings().with("routes", routes));
    relay.wait_for_log(&["no route"]).await;
    fixture.wait_for_listed(1).await;
    run_parked_ok(&fixture.settings, &ERASE_ALL);
    relay.terminate().await;
    // A backfill gives its events a position at which no WAL record can start.
    expect_equal(&fixture.count_stored("(commit_lsn - '0/0') % 8 <> 0").await, &1)?;

    let relay = fixture.start_relay().await;
    fixture.wait_for_stored_state("NOT registry @? '$.tables.*.pin'").await;
    fixture.insert_event(2).await;
    expect_first_deliveries(&relay, &[2]).await
}

async fn polling_sends_a_new_row_with_an_erased_id_and_no_creation_time(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.run_sql(DROP_TIME).await;
    fixture.run_sql("ALTER TABLE outbox ALTER id SET DEFAULT md5('reused')::uuid").await;
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);
    let routes = json!([{"match": {"aggregate_type": "other"}, "sink": "out"}]);
    let mut relay = Relay::streaming(&fixture.settings.clone().with("routes", routes)).await;
    fixture.insert_event(1).await;
    fixture.wait_for_listed(1).await;
    fixture.run_sql("DELETE FROM outbox").await;
    run_parked_ok(&fixture.settings, &ERASE_ALL);
    relay.terminate().await;

    fixture.insert_event(2).await;
    fixture.insert_with_new_id(3).await;
    expect_first_deliveries(&fixture.start_relay().await, &[2, 3]).await
}

async fn a_backfill_sends_a_new_row_with_an_erased_id_after_the_time_column_is_renamed(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.run_sql(REUSE_ID).await;
    fixture.erase_first_event_after("DELETE FROM outbox").await;
    fixture.rename_time_column().await;

    fixture.insert_for_backfill(2).await;
    fixture.insert_with_new_id(3).await;
    expect_first_deliveries(&fixture.start_relay().await, &[2, 3]).await
}

/// Event 2 is deleted at once, so only the slot has it. The slot streams it in the overlap of the
/// backfill.
async fn the_slot_sends_a_new_row_with_an_erased_id_after_a_backfill(
    fixture: Fixture,
) -> ScenarioResult {
    fixture.run_sql(&format!("{REUSE_ID}; {DROP_TIME}")).await;
    fixture.erase_first_event_after("DELETE FROM outbox").await;

    fixture.insert_event(2).await;
    fixture.run_sql("DELETE FROM outbox").await;
    fixture.admin_command(&["recover", "--from", EARLIEST_SNAPSHOT]);
    let relay = fixture.start_relay().await;
    fixture.wait_for_stored_state("NOT registry @? '$.tables.*.pin'").await;
    fixture.insert_with_new_id(3).await;
    expect_first_deliveries(&relay, &[2, 3]).await
}

async fn an_erased_row_without_a_creation_time_is_omitted(fixture: Fixture) -> ScenarioResult {
    fixture.run_sql(&format!("ALTER TABLE outbox DROP xid; {DROP_TIME}")).await;
    fixture.erase_first_event_after("SELECT").await;

    fixture.insert_for_backfill(2).await;
    expect_first_deliveries(&fixture.start_relay().await, &[2]).await
}

async fn a_blanked_erased_row_is_omitted_after_the_time_column_is_renamed(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.run_sql("ALTER TABLE outbox DROP xid").await;
    fixture.erase_first_event_after("UPDATE outbox SET payload = '0'").await;
    fixture.rename_time_column().await;

    fixture.insert_for_backfill(2).await;
    expect_first_deliveries(&fixture.start_relay().await, &[2]).await
}

/// The row is replaced only after the erasure, so the relay cannot tell that from an update.
async fn a_row_that_may_be_erased_waits_until_an_operator_releases_it(
    fixture: Fixture,
) -> ScenarioResult {
    fixture.run_sql(&format!("{REUSE_ID}; {DROP_TIME}")).await;
    fixture.erase_first_event_after("SELECT").await;
    fixture.run_sql("DELETE FROM outbox").await;
    fixture.insert_for_backfill(2).await;

    let mut relay = Relay::start(&fixture.settings.clone().with_short_waits());
    let warning = relay.wait_for_log(&["is suspended", "has the ID of an erased event"]).await;
    expect_equal(&relay.printed().len(), &0)?;
    let statement = |verb: &str| {
        let mut spans = code_spans(&warning).into_iter();
        spans.find(|span| span.starts_with(verb)).unwrap()
    };
    let erased_id = fixture.sql.value(&statement("SELECT")).await;
    expect_equal(&erased_id, &fixture.sql.value("SELECT id FROM outbox").await)?;

    fixture.run_sql(&statement("UPDATE")).await;
    expect_first_deliveries(&relay, &[2]).await
}

async fn an_erased_event_stays_skipped_in_a_restored_and_renamed_table(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_unrouted().await;
    fixture.park(1).await;
    run_parked_ok(&fixture.settings, &ERASE_ALL);
    relay.terminate().await;

    fixture.restore_on_new_server().await;
    fixture.insert_event(2).await;
    fixture.run_sql("ALTER TABLE outbox RENAME TO events").await;
    fixture.set_source_option("tables", json!(["public.events"]));
    fixture.admin_command(&["recover"]);
    expect_first_deliveries(&fixture.start_relay().await, &[2]).await
}

async fn retention_deletes_skipped_events_with_their_rows(mut fixture: Fixture) -> ScenarioResult {
    fixture.set_source_option("max_event_size", "1KiB");
    fixture.admin_command(&["init"]);
    let _relay = fixture.start_unrouted().await;
    // The rows of events 1 and 2 have expired. Event 3 is too young, and a trigger protects row 4.
    fixture.insert_oversized("skipped").await;
    fixture
        .run_sql(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
             VALUES ('order', 'erased', 'happened', '2', DEFAULT), ('order', 'young', 'happened', '3', now()),
                    ('order', 'protected', 'happened', '4', DEFAULT), ('order', 'waiting', 'happened', '5', DEFAULT);
             CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''in use''; END';
             CREATE TRIGGER protect BEFORE DELETE ON outbox FOR EACH ROW
                 WHEN (OLD.aggregate_id = 'protected') EXECUTE FUNCTION refuse();
             GRANT DELETE ON outbox TO $name",
        )
        .await;
    fixture.wait_for_listed(5).await;
    for key in ["skipped", "young", "protected"] {
        run_parked_ok(&fixture.settings, &["skip", "--key", key, "--reason", "a test"]);
    }
    run_parked_ok(&fixture.settings, &["erase", "--key", "erased", "--reason", "a test"]);
    fixture.run_sql("DELETE FROM outbox WHERE aggregate_id = 'young'").await;

    wait_until("retention to delete the skipped events", async || {
        Relay::run_command_line(&fixture.settings, "pgoutbox clean --keep 1h");
        (fixture.count_stored("true").await <= 3).then_some(())
    })
    .await;
    let keys =
        |table| format!("SELECT string_agg(aggregate_id, ' ' ORDER BY aggregate_id) FROM {table}");
    let stored = fixture.sql.value(&keys("pgoutbox.parked")).await.unwrap();
    expect_equal(&stored, "protected waiting young")?;
    expect_equal(&fixture.sql.value(&keys("outbox")).await.unwrap(), "protected")
}

async fn a_skipped_event_stays_stored_while_the_slot_can_replay_it(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.run_sql("CREATE TABLE other (LIKE outbox INCLUDING ALL)").await;
    fixture.set_source_option("tables", json!(["public.outbox", "public.other"]));
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_unrouted().await;

    // Removing the other table from the publication halts the relay, which stops its confirmations.
    // It still reads and parks the events of `outbox`.
    fixture.run_sql("ALTER PUBLICATION $name DROP TABLE other").await;
    relay.wait_state("halted").await;
    fixture.insert_event(1).await;
    fixture.wait_for_listed(1).await;
    run_parked_ok(&fixture.settings, &SKIP_ALL);
    relay.kill();
    fixture.run_sql("DELETE FROM outbox; ALTER PUBLICATION $name ADD TABLE other").await;
    fixture.rows_left_after_clean("outbox").await;
    expect_equal(&fixture.count_stored("true").await, &1)?;

    fixture.insert_event(2).await;
    let relay = fixture.start_relay().await;
    expect_first_deliveries(&relay, &[2]).await?;
    wait_until("retention to delete the skipped event", async || {
        fixture.rows_left_after_clean("outbox").await;
        (fixture.count_stored("true").await == 0).then_some(())
    })
    .await;
    Ok(())
}
