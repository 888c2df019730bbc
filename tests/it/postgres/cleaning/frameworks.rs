//! Tests that retention keeps the rows that a framework still needs for work of its own.

use serde_json::json;

use super::{
    RETENTION_PERIOD, clean, database_with_outbox, insert_expired_rows, wait_for_row_count,
    with_retention,
};
use crate::admin::setup::check;
use crate::support::{Relay, Server, Settings};

on_postgres!(
    incomplete_modulith_publications_are_kept,
    masstransits_consumer_outbox_is_kept,
    watermills_subscribers_cause_a_warning
);

async fn incomplete_modulith_publications_are_kept(server: Server) {
    let columns = "ADD listener_id text, ADD completion_date timestamptz";
    assert_kept_until_finished(server, columns, "completion_date = now()", "Spring Modulith").await;
}

async fn masstransits_consumer_outbox_is_kept(server: Server) {
    let columns =
        r#"ADD "InboxConsumerId" uuid, ADD "InboxMessageId" uuid DEFAULT gen_random_uuid()"#;
    assert_kept_until_finished(server, columns, r#""InboxMessageId" = NULL"#, "MassTransit").await;
}

/// Watermill's subscribers keep their positions in a second table. The outbox rows do not show
/// whether they were read, so retention can only warn.
async fn watermills_subscribers_cause_a_warning(server: Server) {
    const WARNING: &str = "Watermill subscribers in `public.watermill_offsets_orders`";

    let database = database_with_outbox(server, "watermill").await;
    let create =
        "ALTER TABLE outbox RENAME TO watermill_orders; CREATE TABLE watermill_offsets_orders ()";
    database.sql().run(create).await;
    let table =
        json!({"table": "public.watermill_orders", "retention": {"keep": RETENTION_PERIOD}});
    let settings = Settings::stdout(&database).with("source.postgres.tables", json!([table]));
    Relay::init(&settings, &database.admin_url());

    Relay::streaming(&settings).await.wait_for_log(&[WARNING]).await;
    let output = Relay::command(&settings, "clean", &["--dry-run"]);
    assert!(String::from_utf8_lossy(&output.stderr).contains(WARNING), "{output:?}");
    let report = check(&settings).await;
    let fix = report.expect_finding_and_get_fix("warning", &[WARNING]);

    // The fix has a `DROP TABLE` for the subscribers' table between backticks.
    database.sql().run(fix.split('`').nth(1).unwrap()).await;
    assert!(!check(&settings).await.findings("warning").concat().contains(WARNING));
}

/// Adds the `framework`'s `columns` to the outbox, which make each new row unfinished. Asserts that
/// a delivered, expired row is deleted only after an update with the assignment `finish`.
async fn assert_kept_until_finished(server: Server, columns: &str, finish: &str, framework: &str) {
    let database = database_with_outbox(server, "unfinished").await;
    database.sql().run(&format!("ALTER TABLE outbox {columns}")).await;
    let settings = with_retention(Settings::stdout(&database));
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    // Of the rows with the aggregate IDs 1 to 3, only the first is finished.
    insert_expired_rows(&database, 3).await;
    database.sql().run(&format!("UPDATE outbox SET {finish} WHERE aggregate_id = '1'")).await;
    relay.wait_printed(3).await;
    relay.wait_for_log(&["deleted expired rows"]).await;
    let report = clean(&settings, &[]);
    let remaining = "SELECT string_agg(aggregate_id, ',' ORDER BY aggregate_id) FROM outbox";
    assert_eq!(database.sql().value(remaining).await.as_deref(), Some("2,3"));
    let mut reasons = report["held_back"].as_array().unwrap().iter();
    let held = reasons.find(|it| it["by"].as_str().unwrap().contains(framework));
    assert_eq!(held.unwrap()["rows"], 2, "{report}");

    database.sql().run(&format!("UPDATE outbox SET {finish}")).await;
    wait_for_row_count(&database, 0).await;
}
