//! Tests gaps in tables that the relay's role may not read yet, and therefore cannot backfill. The
//! table's later rows wait for the `SELECT` grant, so that they do not overtake the gap. They do
//! not wait if the grant seems to be withheld on purpose: the role has only column grants, or
//! another tenant already streams without a grant.

use serde_json::json;

use super::fixture::{
    Fixture, PUBLISH_OUTBOX, ScenarioResult, UNPUBLISH_OUTBOX, expect_first_deliveries,
    insert_event_sql,
};
use crate::support::{Relay, code_spans};

scenarios!(
    a_replaced_table_keeps_its_order_however_it_is_repaired,
    a_new_tenant_waits_for_its_grant_until_one_has_gone_without,
    column_grants_do_not_stall_the_stream,
);

/// The new table has neither the grant nor the publication entry of the old one.
const REPLACE_OUTBOX: &str = "DROP TABLE outbox; CREATE TABLE outbox (LIKE original INCLUDING ALL)";

async fn a_replaced_table_keeps_its_order_however_it_is_repaired(
    fixture: Fixture,
) -> ScenarioResult {
    // Keep the fixture's table as the unpublished template `original`, for each new `outbox`.
    fixture.run_sql(UNPUBLISH_OUTBOX).await;
    fixture.run_sql("ALTER TABLE outbox RENAME TO original").await;
    fixture.run_sql("CREATE TABLE outbox (LIKE original INCLUDING ALL)").await;
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;

    // The fix for the publication includes the grant.
    fixture.run_sql(REPLACE_OUTBOX).await;
    fixture.insert_event(1).await;
    run_printed_fix(&fixture, &mut relay, "is not in publication").await;
    fixture.insert_event(2).await;
    expect_first_deliveries(&relay, &[1, 2]).await?;
    // Let the relay finish with this table before it is dropped.
    fixture.wait_processed().await;
    fixture.database.wait_confirmed(fixture.database.wal_end().await).await;

    // Publish the table without granting `SELECT`. Event 4 must wait for the grant.
    fixture.run_sql(REPLACE_OUTBOX).await;
    fixture.insert_event(3).await;
    fixture.run_sql(PUBLISH_OUTBOX).await;
    fixture.insert_event(4).await;
    run_printed_fix(&fixture, &mut relay, "cannot read all its rows").await;
    expect_first_deliveries(&relay, &[1, 2, 3, 4]).await?;
    fixture.wait_processed().await;
    fixture.database.wait_confirmed(fixture.database.wal_end().await).await;

    // `init` grants before it publishes.
    fixture.run_sql(REPLACE_OUTBOX).await;
    fixture.insert_event(5).await;
    let (succeeded, output) = fixture.try_admin_command(&fixture.settings, &["init"]);
    assert!(succeeded, "{output}");
    let (before_publishing, _) = output.split_once("to publication").unwrap();
    assert!(before_publishing.contains("granted  SELECT"), "{output}");
    fixture.insert_event(6).await;
    expect_first_deliveries(&relay, &[1, 2, 3, 4, 5, 6]).await
}

/// New tenants wait for their grants only until some tenant has streamed without a grant.
async fn a_new_tenant_waits_for_its_grant_until_one_has_gone_without(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.set_source_option("tables", json!(["public.outbox*"]));
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;

    add_tenant_with_gap(&fixture, "outbox_2", 1).await;
    run_printed_fix(&fixture, &mut relay, "cannot read all its rows").await;
    expect_first_deliveries(&relay, &[1, 2]).await?;

    // A tenant that is published in the transaction that creates it has no gap, and streams without
    // its grant.
    fixture
        .run_sql(
            "CREATE TABLE outbox_3 (LIKE outbox INCLUDING ALL);
             ALTER PUBLICATION $name ADD TABLE outbox_3",
        )
        .await;
    fixture.run_sql(&insert_event_sql("outbox_3", 3)).await;
    expect_first_deliveries(&relay, &[1, 2, 3]).await?;

    // The relay now expects no grant for further tenants. It streams event 5, although it cannot
    // backfill event 4.
    add_tenant_with_gap(&fixture, "outbox_4", 4).await;
    expect_first_deliveries(&relay, &[1, 2, 3, 5]).await
}

/// A grant on single columns is a deliberate restriction, so the relay does not wait for a full
/// grant. It cannot backfill event 1, which is in the gap, and streams event 2.
async fn column_grants_do_not_stall_the_stream(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    for statement in [
        "REVOKE SELECT ON outbox FROM $name; GRANT SELECT (id) ON outbox TO $name",
        UNPUBLISH_OUTBOX,
        &insert_event_sql("outbox", 1),
        PUBLISH_OUTBOX,
        &insert_event_sql("outbox", 2),
    ] {
        fixture.run_sql(statement).await;
    }
    expect_first_deliveries(&fixture.start_relay().await, &[2]).await
}

/// Creates a table without a grant. Inserts event `missed` before publishing the table, and the
/// next event afterwards.
async fn add_tenant_with_gap(fixture: &Fixture, table: &str, missed: u32) {
    fixture.run_sql(&format!("CREATE TABLE {table} (LIKE outbox INCLUDING ALL)")).await;
    fixture.run_sql(&insert_event_sql(table, missed)).await;
    fixture.run_sql(&format!("ALTER PUBLICATION $name ADD TABLE {table}")).await;
    fixture.run_sql(&insert_event_sql(table, missed + 1)).await;
}

/// Waits until the relay's status gives this reason, and runs the SQL of its fix.
async fn run_printed_fix(fixture: &Fixture, relay: &mut Relay, reason: &str) {
    let status =
        relay.wait_status(reason, |status| status["reason"].to_string().contains(reason)).await;
    // A halted relay has a separate fix. A blocked one appends it to the reason.
    let spans = code_spans(status["fix"].as_str().or(status["reason"].as_str()).unwrap());
    // Of the texts in backticks, the SQL statements start with a capital and have several words.
    for sql in
        spans.iter().filter(|span| span.starts_with(char::is_uppercase) && span.contains(' '))
    {
        fixture.run_sql(sql).await;
    }
}
