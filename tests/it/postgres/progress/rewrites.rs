//! Tests polling while a migration rewrites the table. A rewritten table is empty in every snapshot
//! from before the rewrite's commit, so a statement must get its lock before it takes its snapshot.

use serde_json::json;

use super::fixture::{COMMIT_WHEN_A_POLL_WAITS, Fixture, ScenarioResult, expect_first_deliveries};

scenarios!(
    a_rewrite_does_not_make_a_page_look_empty,
    a_rewrite_does_not_make_one_of_many_tables_look_idle,
);

/// Leaves the columns as they are, so that the relay has no other reason to repeat a read.
const REWRITE_OUTBOX: &str = "ALTER TABLE outbox ALTER type TYPE text USING type || ''";

/// With one table, the first statement that waits is the page's.
async fn a_rewrite_does_not_make_a_page_look_empty(fixture: Fixture) -> ScenarioResult {
    expect_no_loss_in_rewrites(fixture).await
}

/// With more than 50 tables, the first statement that waits is the one that finds the idle tables.
async fn a_rewrite_does_not_make_one_of_many_tables_look_idle(
    mut fixture: Fixture,
) -> ScenarioResult {
    let mut tables = vec![json!({"table": "public.outbox"})];
    for n in 0..50 {
        fixture.run_sql(&format!("CREATE TABLE outbox_{n} (LIKE outbox INCLUDING ALL)")).await;
        tables.push(json!({"table": format!("public.outbox_{n}")}));
    }
    fixture.set_source_option("tables", tables);
    expect_no_loss_in_rewrites(fixture).await
}

async fn expect_no_loss_in_rewrites(mut fixture: Fixture) -> ScenarioResult {
    fixture.run_sql("GRANT SELECT ON ALL TABLES IN SCHEMA public TO $name").await;
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);
    let relay = fixture.start_relay().await;
    // The round that reads this event prepares the statements.
    fixture.insert_event(1).await;
    expect_first_deliveries(&relay, &[1]).await?;

    // Another statement may happen to wait first, so there are several attempts.
    for n in [2, 4, 6] {
        // Suspend the relay, so that it cannot read the event before the table is locked.
        relay.signal("STOP");
        fixture.insert_event(n).await;
        let migration = fixture.open_transaction(REWRITE_OUTBOX).await;
        relay.signal("CONT");
        migration.run(COMMIT_WHEN_A_POLL_WAITS).await;

        fixture.insert_event(n + 1).await;
        expect_first_deliveries(&relay, &Vec::from_iter(1..=n + 1)).await?;
    }
    Ok(())
}
