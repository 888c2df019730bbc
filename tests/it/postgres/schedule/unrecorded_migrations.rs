//! Tests migrations of the schedule table that come before the first record of its columns, or next to a restore.

use serde_json::Value;

use super::{Fixture, SCHEDULE_TABLE, wait_for_event_types};
use crate::admin::setup::check;
use crate::support::{Relay, Server};

on_postgres!(
    lost_values_are_found_without_a_current_record,
    harmless_migrations_need_no_record,
    an_update_hides_no_loss_that_would_reorder_events,
    only_rows_from_before_an_unrecorded_migration_wait,
    schedule_moves_although_dating_a_migration_times_out
);

const OUTBOX: &str = "CREATE TABLE outbox (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, payload jsonb, unused text,
    created_at timestamptz NOT NULL DEFAULT now(), seq bigserial)";

const FORGET: &str = "DELETE FROM pgoutbox.relay WHERE slot LIKE '%/schedule/state'";

/// Like a dump and a restore, this gives the table another OID, and renumbers its columns.
const RESTORE: &str = "ALTER TABLE pgoutbox.scheduled_outbox RENAME TO dumped;
    CREATE TABLE pgoutbox.scheduled_outbox (LIKE pgoutbox.dumped INCLUDING ALL);
    INSERT INTO pgoutbox.scheduled_outbox OVERRIDING SYSTEM VALUE SELECT * FROM pgoutbox.dumped;
    DROP TABLE pgoutbox.dumped";

/// Simulates a table that is too large to scan in time, by replacing `age` with a function that sleeps if `loss_time.sql` calls it.
/// Only that query contains the word `migration_age`.
const SLOW_DOWN_SCAN: &str = "ALTER FUNCTION pg_catalog.age(xid) RENAME TO original_age;
    CREATE FUNCTION pg_catalog.age(xid) RETURNS integer LANGUAGE sql AS $$
        SELECT pg_sleep(3600) WHERE current_query() LIKE '%migration_age%';
        SELECT original_age($1) $$";

async fn lost_values_are_found_without_a_current_record(server: Server) {
    let drop = "ALTER TABLE pgoutbox.scheduled_outbox DROP aggregate_id";
    let add = "ALTER TABLE pgoutbox.scheduled_outbox ADD aggregate_id text";
    let add_with_default =
        "ALTER TABLE pgoutbox.scheduled_outbox ADD aggregate_id text DEFAULT 'x'";
    let add_with_rewrite =
        "ALTER TABLE pgoutbox.scheduled_outbox ADD aggregate_id text DEFAULT random()::text";
    for steps in [
        [FORGET, drop, add],
        [FORGET, drop, add_with_rewrite],
        [drop, add_with_default, RESTORE],
        [RESTORE, drop, add],
    ] {
        let fixture = fixture_with_due_row(server).await;
        for step in steps {
            fixture.run_sql(step).await;
        }
        fixture.init().unwrap();

        let report = check(&fixture.settings.clone().with_free_http_port()).await;
        assert!(format!("{report:?}").contains("fill in `aggregate_id`"), "{steps:?}: {report:?}");
    }
}

async fn an_update_hides_no_loss_that_would_reorder_events(server: Server) {
    // The outbox rejects NULL as the event type, so the fix must not offer to accept it.
    for (column, default, can_accept) in
        [("aggregate_id", "'x'", true), ("event_type", "NULL", false)]
    {
        let fixture = Fixture::initialized(server).await;
        fixture.add_events("old", "1 day").await;
        fixture.run_sql(FORGET).await;
        fixture
            .run_sql(&format!(
                "ALTER TABLE {SCHEDULE_TABLE} DROP {column}, ADD {column} text DEFAULT {default}"
            ))
            .await;
        fixture.run_sql(&format!("UPDATE {SCHEDULE_TABLE} SET deliver_at = now()")).await;
        fixture.init().unwrap();

        let report = format!("{:?}", check(&fixture.settings.clone().with_free_http_port()).await);
        assert!(report.contains(&format!("fill in `{column}`")), "{report}");
        assert_eq!(
            report.contains(&format!("former_columns: {{{column}: null}}")),
            can_accept,
            "{report}"
        );

        fixture
            .run_sql(&format!("UPDATE {SCHEDULE_TABLE} SET aggregate_id = 'k', event_type = 'old'"))
            .await;
        let mut relay = Relay::start(&fixture.settings);
        assert_eq!(wait_for_event_types(&mut relay, 1).await, ["old"]);
    }
}

async fn harmless_migrations_need_no_record(server: Server) {
    for last_step in [FORGET, RESTORE] {
        let fixture = fixture_with_due_row(server).await;
        for change in ["DROP unused", "ADD event_type text"] {
            fixture
                .run_sql(&format!(
                    "ALTER TABLE outbox {change}; ALTER TABLE {SCHEDULE_TABLE} {change}"
                ))
                .await;
        }
        fixture.run_sql(last_step).await;
        fixture.init().unwrap();

        let mut relay = Relay::start(&fixture.settings);
        assert_eq!(wait_for_event_types(&mut relay, 1).await, [Value::Null]);
    }
}

async fn only_rows_from_before_an_unrecorded_migration_wait(server: Server) {
    for (default, has_old_row) in [("random()::text", false), ("NULL", true)] {
        let fixture = Fixture::initialized(server).await;
        fixture.run_sql("ALTER TABLE outbox ALTER event_type DROP NOT NULL").await;
        if has_old_row {
            fixture.add_events("old", "1 day").await;
        }
        for statement in [
            format!("UPDATE {SCHEDULE_TABLE} SET schedule_created_at = now() - interval '1 day'"),
            format!(
                "ALTER TABLE {SCHEDULE_TABLE} DROP event_type, ADD event_type text DEFAULT {default}"
            ),
        ] {
            fixture.run_sql(&statement).await;
        }
        fixture.add_events("NULL", "0").await;
        // Neither of these changes may make the migration look newer than that row.
        fixture
            .run_sql(&format!("ALTER TABLE {SCHEDULE_TABLE} ALTER event_type SET STATISTICS 10"))
            .await;
        fixture.run_sql(&format!("CLUSTER {SCHEDULE_TABLE} USING scheduled_outbox_pkey")).await;
        fixture.run_sql(FORGET).await;

        let mut relay = Relay::start(&fixture.settings);
        assert_eq!(wait_for_event_types(&mut relay, 1).await, [Value::Null]);

        if has_old_row {
            // The row still waits, although this update gives it a new transaction ID.
            fixture.run_sql(&format!("UPDATE {SCHEDULE_TABLE} SET deliver_at = now()")).await;
            relay
                .wait_for_log(&["scheduled events are delayed", "no value for `event_type`"])
                .await;
        }
    }
}

async fn schedule_moves_although_dating_a_migration_times_out(server: Server) {
    let fixture = Fixture::initialized(server).await;
    fixture.run_sql("ALTER TABLE outbox ALTER event_type DROP NOT NULL").await;
    fixture.add_events("old", "1 day").await;
    let migration = format!("ALTER TABLE {SCHEDULE_TABLE} DROP event_type, ADD event_type text");
    fixture.run_sql(&migration).await;
    fixture.run_sql(FORGET).await;
    fixture.run_sql(SLOW_DOWN_SCAN).await;

    let report = format!("{:?}", check(&fixture.settings.clone().with_free_http_port()).await);
    assert!(report.contains("has no overdue or failed events"), "{report}");

    fixture.add_events("new", "0").await;
    let mut relay = Relay::start(&fixture.settings);
    relay.wait_for_log(&["timed out estimating when a column was dropped"]).await;
    assert_eq!(wait_for_event_types(&mut relay, 1).await, ["new"]);

    // The row that has lost its event type still waits until someone fills it in.
    fixture.run_sql(&format!("UPDATE {SCHEDULE_TABLE} SET deliver_at = now()")).await;
    relay.wait_for_log(&["scheduled events are delayed", "no value for `event_type`"]).await;
    fixture.run_sql(&format!("UPDATE {SCHEDULE_TABLE} SET event_type = 'old'")).await;
    assert_eq!(wait_for_event_types(&mut relay, 2).await, ["new", "old"]);
}

async fn fixture_with_due_row(server: Server) -> Fixture {
    let fixture = Fixture::with_setup_sql(server, OUTBOX, |settings| settings).await;
    let insert = format!(
        "INSERT INTO {SCHEDULE_TABLE} (aggregate_type, aggregate_id, deliver_at) VALUES ('order', 'k', now())"
    );
    fixture.run_sql(&insert).await;
    fixture
}
