//! Tests what `check` and a reload say about a switch to polling, a copy of the database on the
//! same server, and a column hold.

use serde_json::json;

use super::fixture::{
    Fixture, ScenarioResult, emit_message_sql, expect_equal, expect_first_deliveries,
};
use crate::admin::setup::check;
use crate::support::{Relay, code_spans, postgres_client, run_to_end};

scenarios!(
    a_switch_to_polling_is_refused_while_the_slot_has_messages,
    a_switch_to_polling_needs_the_publication,
    a_staging_copy_on_the_same_server_leaves_production_alone,
    a_column_hold_is_reported_once,
);

async fn a_switch_to_polling_is_refused_while_the_slot_has_messages(
    mut fixture: Fixture,
) -> ScenarioResult {
    // Only the streaming relay is configured to deliver logical messages.
    let polling = fixture.settings.clone().with("source.postgres.mode", "table");
    fixture.set_source_option("messages", json!([{"prefix": "outbox"}]));
    fixture.admin_command(&["init"]);
    let relay = fixture.start_relay().await;

    // The suspended relay holds its slot, but cannot deliver the message.
    relay.signal("STOP");
    fixture.run_sql(&emit_message_sql(1)).await;
    let wal_end = fixture.database.wal_end().await;
    let report = check(&polling).await;
    relay.signal("CONT");
    report.expect_finding_and_get_fix("error", &["undelivered logical messages"]);

    // Once the message is delivered and confirmed, `check` allows the switch.
    expect_first_deliveries(&relay, &[1]).await?;
    fixture.database.wait_confirmed(wal_end).await;
    expect_equal(&check(&polling).await.findings("error").concat(), "")
}

async fn a_switch_to_polling_needs_the_publication(mut fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;
    fixture.set_source_option("mode", "table");
    // The slot must be drained before the switch, which is impossible without its publication.
    // A reload that names a missing publication is therefore refused.
    let cause = ["must be drained", "does not exist"];
    relay.reload(&fixture.settings.clone().with("source.postgres.publication", "missing"));
    relay.wait_for_log(&cause).await;
    assert!(relay.terminate().await.success());
    fixture.wait_for_sql("SELECT bool_and(NOT active) FROM pg_replication_slots").await;

    // `check` reports the same for a dropped publication. After the last command of its fix, the
    // relay must start and deliver the event.
    fixture.run_sql("DROP PUBLICATION $name").await;
    fixture.insert_event(1).await;
    let fix = check(&fixture.settings).await.expect_finding_and_get_fix("error", &cause);
    fixture.run_sql(&code_spans(&fix).pop().unwrap()).await;
    expect_first_deliveries(&fixture.start_relay().await, &[1]).await
}

async fn a_staging_copy_on_the_same_server_leaves_production_alone(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.set_source_option("tables", json!([{"table": "public.outbox", "schedule": true}]));
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    let schedule_event = "INSERT INTO pgoutbox.scheduled_outbox (aggregate_type, aggregate_id, type, payload, deliver_at)
                          VALUES ('order', 'a', 'happened', '2', now())";
    fixture.run_sql(schedule_event).await;

    let production = fixture.settings.clone().with_free_http_port();
    let name = fixture.database.name().to_owned();
    let cluster = fixture.postgres.cluster();
    let admin_url = cluster.url("staging");
    let dump = tempfile::NamedTempFile::new().unwrap();
    fixture.run_sql("CREATE DATABASE staging").await;
    run_to_end(postgres_client("pg_dump").args(["-d", &cluster.url(&name), "-f"]).arg(dump.path()));
    run_to_end(postgres_client("psql").args(["-Xqd", &admin_url, "-f"]).arg(dump.path()));
    // From here on, the fixture works on the copy. The role's password is `relay`.
    fixture.sql = cluster.connect("staging").await;
    fixture.set_source_option("url", cluster.url_for_role(&name, "relay", "staging"));

    let report = check(&fixture.settings).await;
    report.expect_finding_and_get_fix("error", &["belongs to the database", "staging copy"]);
    assert!(!format!("{report:?}").contains("pg_drop_replication_slot"), "{report:?}");

    // Run the manual's commands for this case, and then those for every staging copy.
    fixture.set_source_option("slot", "staging");
    let manual = include_str!("../../../../docs/moving.md");
    let (general, same_server) = manual.split_once("### A copy on production's server").unwrap();
    for line in
        same_server.lines().chain(general.lines()).filter(|it| it.contains("-c staging.yaml"))
    {
        let without_comment = line.split('#').next().unwrap();
        let command = without_comment.replace("orders", &name).replace("ADMIN", &admin_url);
        Relay::run_command_line(&fixture.settings, &command);
    }
    // The copy has discarded event 1 and the scheduled event 2. Production must still deliver both.
    assert!(fixture.sql.rows("TABLE pgoutbox.scheduled_outbox").await.is_empty());
    fixture.insert_event(3).await;
    expect_first_deliveries(&fixture.start_relay().await, &[3]).await?;
    expect_first_deliveries(&Relay::streaming(&production).await, &[1, 2]).await
}

/// The dropped column causes a column hold, which also stops the scheduled events and the requested
/// backfill. `check` must report one error for it, and not repeat it in warnings about those two.
async fn a_column_hold_is_reported_once(mut fixture: Fixture) -> ScenarioResult {
    fixture.set_source_option("tables", json!([{"table": "public.outbox", "schedule": true}]));
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    // This requests a backfill of all rows.
    fixture.admin_command(&["recover", "--all"]);
    fixture.run_sql("ALTER TABLE outbox DROP aggregate_id").await;

    let report = check(&fixture.settings).await;
    let cause = "has no column `aggregate_id`";
    report.expect_finding_and_get_fix("error", &[cause]);
    assert!(!report.findings("warning").concat().contains(cause), "{report:?}");
    Ok(())
}
