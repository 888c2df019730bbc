//! Pending events across upgrades and rollbacks, also to a release without scheduling.

use serde_json::json;

use crate::release::upgrade::scenario::Scenario;
use crate::support::Relay;

scenarios! {
    pending_events_wait_for_the_next_upgrade: 2, wal = Wal, polling = Polling;
    a_released_schedule_table_keeps_working: 2, wal = Wal, polling = Polling;
}

const TABLE: &str = "pgoutbox.scheduled_app_outbox";

async fn pending_events_wait_for_the_next_upgrade(mut it: Scenario) {
    // The worst case: the old release sees the schedule's rows in its slot, and has a pattern for every schema.
    it.sql(&format!("CREATE PUBLICATION {} FOR ALL TABLES", it.database.name())).await;
    it.set_tables(json!([{"table": "app.outbox"}, "*.outbox*"]));
    let scheduling = it.current().with("source.postgres.tables.0.schedule", true);
    it.init(&scheduling, &[]);
    it.stop(Relay::streaming(&scheduling).await, "TERM").await;

    let mut relay = Relay::streaming(&it.released()).await;
    it.sql(&format!(
        "INSERT INTO {TABLE} (id, aggregate_type, aggregate_id, type, deliver_at)
         VALUES ('2', 'order', 'k', 'live', now()), ('3', 'order', 'k', 'live', now() + '1 day')"
    ))
    .await;
    it.write("outbox", "live", 1..=1).await;
    it.wait_delivered(&mut relay).await;
    it.stop(relay, "TERM").await;
    assert_eq!(it.delivered, [1]);

    let mut relay = Relay::streaming(&scheduling).await;
    it.expected.insert(2, "k".to_owned());
    it.wait_delivered(&mut relay).await;
    it.stop(relay, "TERM").await;
    assert_eq!(it.delivered, [1, 2]);
    Relay::follow(
        &it.released(),
        &format!("pgoutbox drop --force --url {}", it.database.admin_url()),
    );
    assert_eq!(it.database.sql().value(&format!("SELECT id FROM {TABLE}")).await.unwrap(), "3");
}

async fn a_released_schedule_table_keeps_working(mut it: Scenario) {
    if !it.release.has_schedule() {
        return;
    }
    it.set_tables(json!([{"table": "app.outbox", "schedule": true}]));
    it.init(&it.released(), &[]);
    it.sql(&format!(
        "INSERT INTO {TABLE} (id, aggregate_type, aggregate_id, type, deliver_at)
         SELECT n, 'order', 'k', 'live', now() + '1 day' FROM generate_series(1, 5) n"
    ))
    .await;
    for (n, settings) in (1..).zip([it.released(), it.current(), it.released(), it.current()]) {
        it.sql(&format!("UPDATE {TABLE} SET deliver_at = now() WHERE id = '{n}'")).await;
        it.expected.insert(n, "k".to_owned());
        let mut relay = Relay::streaming(&settings).await;
        it.wait_delivered(&mut relay).await;
        it.init(&settings, &[]);
        it.stop(relay, "TERM").await;
    }
    assert_eq!(it.delivered, [1, 2, 3, 4]);
    assert_eq!(it.database.sql().value(&format!("SELECT id FROM {TABLE}")).await.unwrap(), "5");
}
