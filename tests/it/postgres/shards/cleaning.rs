//! Tests that `pgoutbox clean` deletes a row only after its shard has processed it.
//!
//! A shard's stored state is two rows of `pgoutbox.relay`, whose `slot` is the slot's name, with
//! and without the suffix `/state`.

use serde_json::{Value, json};

use super::{Fixture, SOURCE_MODES, ShardSet, run_command};
use crate::support::{Reader, Server, wait_until, wait_while_progressing};

on_postgres!(
    clean_waits_for_a_stopped_shard,
    a_quiet_shard_does_not_block_clean,
    clean_deletes_nothing_until_init_restores_a_missing_state,
);

async fn clean_waits_for_a_stopped_shard(server: Server) {
    let fixture = fixture_with_delete_grant(server, "wal").await;
    let set = fixture.init_set(2);
    let _shard_0 = set.start_shard(0);
    insert_expired_in_shard(&fixture, 0).await;
    insert_expired_in_shard(&fixture, 1).await;
    wait_shard_processed(&fixture, 0).await;

    // The report names the stopped shard as the reason for keeping rows.
    let report: Value = serde_json::from_str(&clean(&set).unwrap()).unwrap();
    assert!(
        report["tables"][0]["held_back"].to_string().contains(&fixture.slot_name(1, 2)),
        "{report}"
    );
    let kept =
        format!("SELECT 1 FROM outbox WHERE aggregate_id = '{}'", fixture.key_in_shard(1, 2).await);
    assert!(fixture.database.sql().value(&kept).await.is_some());

    let _shard_1 = set.start_shard(1);
    clean_until_empty(&fixture, &set).await;
    // Both deleted rows must have reached Kafka. This fails unless two records arrive.
    Reader::new(&fixture.topics).read_count(2);
}

/// Shard 0 never gets a row. Its progress must advance nevertheless, so that the row of shard 1 can
/// be deleted.
async fn a_quiet_shard_does_not_block_clean(server: Server) {
    for mode in SOURCE_MODES {
        let fixture = fixture_with_delete_grant(server, mode).await;
        let set = fixture.init_set(2);
        let _relays = set.start_all_and_wait().await;
        insert_expired_in_shard(&fixture, 1).await;
        clean_until_empty(&fixture, &set).await;
    }
}

async fn clean_deletes_nothing_until_init_restores_a_missing_state(server: Server) {
    let fixture = fixture_with_delete_grant(server, "table").await;
    let set = fixture.init_set(2);
    let _shard_0 = set.start_shard(0);
    insert_expired_in_shard(&fixture, 0).await;
    insert_expired_in_shard(&fixture, 1).await;
    wait_shard_processed(&fixture, 0).await;
    // Delete both rows of shard 1's stored state.
    let delete =
        format!("DELETE FROM pgoutbox.relay WHERE slot LIKE '{}%'", fixture.slot_name(1, 2));
    fixture.database.sql().run(&delete).await;

    // Whether or not `clean` fails, it must mention the missing shard and keep both rows.
    let (Ok(output) | Err(output)) = clean(&set);
    assert!(output.contains("shard") || output.contains(&fixture.slot_name(1, 2)), "{output}");
    assert_eq!(count_rows(&fixture).await, "2");

    fixture.admin_command(&set.settings, "init", &[]).unwrap();
    let _shard_1 = set.start_shard(1);
    let mut reader = Reader::new(&fixture.topics);
    reader.read_until("the row of the restored shard", |records| {
        records.iter().any(|record| record.text() == "{\"n\": 1}")
    });
    clean_until_empty(&fixture, &set).await;
}

async fn fixture_with_delete_grant(server: Server, mode: &str) -> Fixture {
    let fixture = Fixture::new(server, mode).await;
    let role = fixture.database.name();
    fixture.database.sql().run(&format!("GRANT DELETE ON outbox TO {role}")).await;
    fixture
}

/// Runs `pgoutbox clean --json` with a retention of one minute, and returns its output, as an `Err`
/// if it failed. The relays have no retention, so only this command deletes rows.
fn clean(set: &ShardSet) -> Result<String, String> {
    let retention = json!({"keep": "1m"});
    let settings = set.settings.clone().with("source.postgres.tables.0.retention", retention);
    run_command(&settings, "clean", &["--json"])
}

async fn clean_until_empty(fixture: &Fixture, set: &ShardSet) {
    wait_while_progressing("`clean` to delete every row", async || {
        clean(set).unwrap();
        let rows = count_rows(fixture).await;
        if rows == "0" { Ok(()) } else { Err(rows) }
    })
    .await;
}

/// Commits a two-day-old event for shard `index` of 2. The payload's member `n` is that index.
async fn insert_expired_in_shard(fixture: &Fixture, index: u16) {
    let insert = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
         VALUES ('order', '{}', 'old', '{{\"n\": {index}}}', now() - interval '2 days')",
        fixture.key_in_shard(index, 2).await
    );
    fixture.database.sql().run(&insert).await;
}

/// Waits until the row of shard `index` of 2 counts as processed. The shard stores its progress as
/// a snapshot in the JSON of the column `polled`, which has that use in WAL mode too. The snapshot
/// must see the row's transaction, whose ID the fixture's outbox records in the column `xid`.
async fn wait_shard_processed(fixture: &Fixture, index: u16) {
    let query = format!(
        "SELECT 1 FROM outbox, pgoutbox.relay
         WHERE slot = '{}/state' AND payload->>'n' = '{index}'
           AND pg_visible_in_snapshot(xid, (polled::jsonb #>> '{{progress,snapshot}}')::pg_snapshot)",
        fixture.slot_name(index, 2)
    );
    wait_until("the shard's progress", async || fixture.database.sql().value(&query).await).await;
}

async fn count_rows(fixture: &Fixture) -> String {
    fixture.database.sql().value("SELECT count(*) FROM outbox").await.unwrap()
}
