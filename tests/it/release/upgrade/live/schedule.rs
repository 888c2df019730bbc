//! Tests that pending scheduled events survive upgrades and rollbacks, including a rollback to a
//! configuration without scheduling.

use serde_json::json;

use crate::release::upgrade::scenario::Scenario;
use crate::support::Relay;

scenarios! {
    pending_events_wait_for_the_next_upgrade: wal = Wal, polling = Polling;
    a_schedule_table_created_by_a_release_keeps_working: wal = Wal, polling = Polling;
}

const SCHEDULE_TABLE: &str = "pgoutbox.scheduled_app_outbox";

async fn pending_events_wait_for_the_next_upgrade(mut scenario: Scenario) {
    // Give the release every chance to mistake the schedule table for an outbox, and so to send its
    // rows early. The publication includes that table, and the pattern `*.outbox*` searches
    // every schema, including `pgoutbox`.
    scenario
        .run_sql(&format!("CREATE PUBLICATION {} FOR ALL TABLES", scenario.database.name()))
        .await;
    scenario.set_tables(json!([{"table": "app.outbox"}, "*.outbox*"]));
    // Set up scheduling with the current binary, and run it once before the rollback.
    let scheduling = scenario.current_settings().with("source.postgres.tables.0.schedule", true);
    scenario.init(&scheduling, &[]);
    scenario.stop(Relay::streaming(&scheduling).await, "TERM").await;

    // Roll back with scheduling off. Event 2 is due now and event 3 tomorrow, but only the ordinary
    // event 1 arrives.
    let mut relay = Relay::streaming(&scenario.released_settings()).await;
    scenario
        .run_sql(&format!(
            "INSERT INTO {SCHEDULE_TABLE} (id, aggregate_type, aggregate_id, type, deliver_at)
         VALUES ('2', 'order', 'k', 'live', now()), ('3', 'order', 'k', 'live', now() + '1 day')"
        ))
        .await;
    let event_type = "live";
    scenario.insert_events("outbox", event_type, 1..=1).await;
    scenario.wait_delivered(&mut relay).await;
    scenario.stop(relay, "TERM").await;
    assert_eq!(scenario.delivered, [1]);

    // After the next upgrade, the due event arrives.
    let mut relay = Relay::streaming(&scheduling).await;
    scenario.expected.insert(2, "k".to_owned());
    scenario.wait_delivered(&mut relay).await;
    scenario.stop(relay, "TERM").await;
    assert_eq!(scenario.delivered, [1, 2]);

    // Even the release's `drop` keeps the event that is still pending.
    Relay::run_command_line(
        &scenario.released_settings(),
        &format!("pgoutbox drop --force --url {}", scenario.database.admin_url()),
    );
    assert_eq!(
        scenario.database.sql().value(&format!("SELECT id FROM {SCHEDULE_TABLE}")).await.unwrap(),
        "3"
    );
}

async fn a_schedule_table_created_by_a_release_keeps_working(mut scenario: Scenario) {
    scenario.set_tables(json!([{"table": "app.outbox", "schedule": true}]));
    scenario.init(&scenario.released_settings(), &[]);
    scenario
        .run_sql(&format!(
            "INSERT INTO {SCHEDULE_TABLE} (id, aggregate_type, aggregate_id, type, deliver_at)
         SELECT n, 'order', 'k', 'live', now() + '1 day' FROM generate_series(1, 5) n"
        ))
        .await;

    // The binaries alternate. Iteration `n` makes event `n` due and delivers it, so event 5 stays
    // pending. Each binary also repeats its `init`, which must keep the pending events.
    for (n, settings) in (1..).zip([
        scenario.released_settings(),
        scenario.current_settings(),
        scenario.released_settings(),
        scenario.current_settings(),
    ]) {
        scenario
            .run_sql(&format!("UPDATE {SCHEDULE_TABLE} SET deliver_at = now() WHERE id = '{n}'"))
            .await;
        scenario.expected.insert(n, "k".to_owned());
        let mut relay = Relay::streaming(&settings).await;
        scenario.wait_delivered(&mut relay).await;
        scenario.init(&settings, &[]);
        scenario.stop(relay, "TERM").await;
    }
    assert_eq!(scenario.delivered, [1, 2, 3, 4]);
    assert_eq!(
        scenario.database.sql().value(&format!("SELECT id FROM {SCHEDULE_TABLE}")).await.unwrap(),
        "5"
    );
}
