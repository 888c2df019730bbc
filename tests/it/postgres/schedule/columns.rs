//! Tests that scheduled events follow a migration of the outbox's columns, and what `status` says
//! about that migration.
//!
//! In a *loss*, a migration drops or replaces a column of the schedule table, so that the rows
//! which are already scheduled lose their values in it.

use serde_json::{Value, json};

use super::{Fixture, SCHEDULE_TABLE, wait_for_event_types};
use crate::admin::setup::check;
use crate::support::{Relay, Server, code_spans};

on_postgres!(
    scheduled_rows_follow_renamed_columns,
    scheduled_rows_wait_for_the_fix_of_a_replaced_column,
    scheduled_rows_wait_until_lost_values_are_filled_in_or_accepted,
    rows_wait_for_a_column_that_only_the_schedule_has_replaced,
    a_loss_covers_the_column_that_replaces_the_lost_one,
    a_loss_counts_while_the_outbox_still_has_the_old_column,
    genuine_nulls_do_not_stop_the_schedule,
    a_reused_column_name_does_not_receive_scheduled_values
);

/// The creation time and the status have no default, so a move fails unless the relay recognizes
/// both columns.
const OUTBOX_WITH_STATUS: &str = "CREATE TABLE outbox (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text, payload jsonb,
    created_at timestamptz NOT NULL, status text NOT NULL, seq bigserial)";

async fn scheduled_rows_follow_renamed_columns(server: Server) {
    let mut fixture = Fixture::with_setup_sql(server, OUTBOX_WITH_STATUS, |settings| {
        let mark = json!({"column": "status", "unsent": "new", "sent": "sent"});
        settings.with("source.postgres.mode", "table").with("source.postgres.tables.0.mark", mark)
    })
    .await;
    // The events are made due one by one: before the renames, after them with the old
    // configuration, and with the new configuration.
    fixture.add_events("before,old_config,new_config", "1 day").await;
    let id = fixture
        .query_value(&format!("SELECT id FROM {SCHEDULE_TABLE} WHERE event_type = 'old_config'"))
        .await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    make_due(&fixture, "before").await;
    fixture.run_command("wait", &[]).unwrap();

    // Only the outbox gets the new names. `init` must report no problem with the schedule table,
    // `trace` must still find the scheduled row, and its event must keep its ID and key.
    for rename in
        ["id TO event_id", "aggregate_id TO job", "created_at TO added", "status TO state"]
    {
        fixture.run_sql(&format!("ALTER TABLE outbox RENAME {rename}")).await;
    }
    assert!(!fixture.init().unwrap().contains("cannot move"));
    assert!(fixture.run_command("trace", &[&id]).unwrap().contains("scheduled"));
    make_due(&fixture, "old_config").await;
    relay.wait_for_log(&[&id, r#""aggregate_id":"k""#]).await;

    let warning = wait_for_problem(&mut relay, "renamed_column").await;
    assert_eq!(warning["severity"], "warning");
    assert_eq!(warning["alerts"], json!([]));

    // The configuration gets all new names, and the schedule table one of them.
    fixture.run_sql(&format!("ALTER TABLE {SCHEDULE_TABLE} RENAME aggregate_id TO job")).await;
    fixture.settings = fixture
        .settings
        .with("source.postgres.tables.0.columns", json!({"id": "event_id", "aggregate_id": "job"}))
        .with("source.postgres.tables.0.mark.column", "state");
    relay.reload(&fixture.settings);
    relay.wait_status("no warning", |status| problem(status, "renamed_column").is_none()).await;
    make_due(&fixture, "new_config").await;
    relay.wait_for_log(&["new_config", r#""aggregate_id":"k""#]).await;
}

async fn scheduled_rows_wait_for_the_fix_of_a_replaced_column(server: Server) {
    for mode in ["wal", "table"] {
        let fixture = Fixture::with_settings(server, |settings| {
            // Naming the column makes it required. Otherwise, events would continue without it.
            let columns = json!({"event_type": "event_type"});
            settings
                .with("source.postgres.mode", mode)
                .with("source.postgres.tables.0.columns", columns)
        })
        .await;
        fixture.run_sql("ALTER TABLE outbox DROP event_type, ADD kind text").await;
        fixture.add_events("first,second", "0").await;

        let mut relay = Relay::start(&fixture.settings);
        let hold = wait_for_problem(&mut relay, "missing_column").await;
        assert!(hold["fix"].to_string().contains("`former_columns: {kind: event_type}`"), "{hold}");
        assert_eq!(wait_for_problem(&mut relay, "schedule_failed").await["fix"], hold["fix"]);
        assert_eq!(fixture.query_value("SELECT count(*) FROM outbox").await, "0");

        let setting = "source.postgres.tables.0.former_columns";
        relay.reload(&fixture.settings.clone().with(setting, json!({"kind": "event_type"})));
        assert_eq!(wait_for_event_types(&mut relay, 2).await, ["first", "second"]);
    }
}

async fn scheduled_rows_wait_until_lost_values_are_filled_in_or_accepted(server: Server) {
    // `accepts_null` says whether the test accepts NULL through the printed fix, instead of filling
    // in the lost value.
    for (column, accepts_null) in [("aggregate_id", false), ("payload", true)] {
        let fixture = Fixture::initialized(server).await;
        fixture.add_events("old", "-1 min").await;
        for table in ["outbox", SCHEDULE_TABLE] {
            fixture.run_sql(&format!("ALTER TABLE {table} DROP {column}, ADD {column} text")).await;
        }
        fixture.add_events("new", "0").await;

        let mut relay = Relay::start(&fixture.settings);
        relay.wait_for_log(&["scheduled events are delayed", "have no value for"]).await;
        let fill_in = format!("fill in `{column}`");
        let has_fix = |status: &Value| {
            problem(status, "schedule_failed")
                .is_some_and(|it| it["fix"].to_string().contains(&fill_in))
        };
        let status = relay.wait_status("the fix", has_fix).await;
        assert_eq!(fixture.query_value("SELECT count(*) FROM outbox").await, "0");
        // An update must not make the old row count as written after the migration.
        fixture.run_sql(&format!("UPDATE {SCHEDULE_TABLE} SET deliver_at = deliver_at")).await;
        let report = check(&fixture.settings.clone().with_free_http_port()).await;
        assert!(format!("{report:?}").contains(&fill_in), "{report:?}");

        if accepts_null {
            reload_with_fix(&fixture, &mut relay, problem(&status, "schedule_failed").unwrap());
            assert_eq!(wait_for_event_types(&mut relay, 2).await, ["old", "new"]);
        } else {
            fixture
                .run_sql(&format!(
                    "UPDATE {SCHEDULE_TABLE} SET {column} = 'k' WHERE {column} IS NULL"
                ))
                .await;
            assert_eq!(wait_for_event_types(&mut relay, 2).await, ["old", "new"]);
        }
    }
}

async fn rows_wait_for_a_column_that_only_the_schedule_has_replaced(server: Server) {
    // An event may lack a type, but this outbox requires one, so losing `event_type` stops the
    // moves too. `accepts_default` says whether the test accepts the new column's default through
    // the printed fix, instead of filling in the lost value.
    for (column, default, accepts_default) in
        [("event_type", "NULL", false), ("aggregate_id", "'unknown'", true)]
    {
        let fixture = Fixture::initialized(server).await;
        fixture.add_events("old,pending", "1 day").await;
        fixture
            .run_sql(&format!(
                "ALTER TABLE {SCHEDULE_TABLE} DROP {column}, ADD {column} text DEFAULT {default}"
            ))
            .await;
        // Make `old` overdue. It is found by its `schedule_id`, because its type may be lost.
        fixture.run_sql(&format!("UPDATE {SCHEDULE_TABLE} SET deliver_at = now() - interval '1 min' WHERE schedule_id = 1")).await;
        fixture.add_events("new", "0").await;

        let mut relay = Relay::start(&fixture.settings);
        relay
            .wait_for_log(&["scheduled events are delayed", &format!("no value for `{column}`")])
            .await;
        let obstacle = wait_for_problem(&mut relay, "schedule_failed").await;
        assert_eq!(fixture.query_value("SELECT count(*) FROM outbox").await, "0");

        if accepts_default {
            reload_with_fix(&fixture, &mut relay, &obstacle);
            assert_eq!(wait_for_event_types(&mut relay, 2).await, ["old", "new"]);
        } else {
            fixture
                .run_sql(&format!(
                    "UPDATE {SCHEDULE_TABLE} SET event_type = 'old' WHERE schedule_id = 1"
                ))
                .await;
            assert_eq!(wait_for_event_types(&mut relay, 2).await, ["old", "new"]);
        }
    }
}

/// `job_id` replaces the dropped `aggregate_id`, so the old row waits until `job_id` is filled in.
async fn a_loss_covers_the_column_that_replaces_the_lost_one(server: Server) {
    let fixture = Fixture::initialized(server).await;
    fixture.add_events("old", "0").await;
    for table in ["outbox", SCHEDULE_TABLE] {
        fixture.run_sql(&format!("ALTER TABLE {table} DROP aggregate_id, ADD job_id text")).await;
    }
    let columns = json!({"aggregate_id": "job_id"});
    let settings = fixture.settings.clone().with("source.postgres.tables.0.columns", columns);

    let mut relay = Relay::start(&settings);
    relay.wait_for_log(&["scheduled events are delayed", "no value for `job_id`"]).await;
    fixture.run_sql(&format!("UPDATE {SCHEDULE_TABLE} SET job_id = 'k'")).await;
    assert_eq!(wait_for_event_types(&mut relay, 1).await, ["old"]);
}

/// The old row waits for its `job_id` even if only the schedule table has dropped `aggregate_id`.
async fn a_loss_counts_while_the_outbox_still_has_the_old_column(server: Server) {
    let mut fixture = Fixture::initialized(server).await;
    fixture.add_events("old", "1 day").await;
    fixture.run_sql("ALTER TABLE outbox ALTER aggregate_id DROP NOT NULL, ADD job_id text").await;
    fixture
        .run_sql(&format!("ALTER TABLE {SCHEDULE_TABLE} DROP aggregate_id, ADD job_id text"))
        .await;
    let columns = json!({"aggregate_id": "job_id"});
    fixture.settings = fixture.settings.with("source.postgres.tables.0.columns", columns);

    // `check` warns before the row is due.
    let report = format!("{:?}", check(&fixture.settings).await);
    assert!(report.contains("not due yet: they have no value for `job_id`"), "{report}");

    make_due(&fixture, "old").await;
    let mut relay = Relay::start(&fixture.settings);
    relay.wait_for_log(&["scheduled events are delayed", "no value for `job_id`"]).await;
    fixture.run_sql(&format!("UPDATE {SCHEDULE_TABLE} SET job_id = 'k'")).await;
    assert_eq!(wait_for_event_types(&mut relay, 1).await, ["old"]);
}

async fn genuine_nulls_do_not_stop_the_schedule(server: Server) {
    let outbox = "CREATE TABLE outbox (
        id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, payload jsonb, unused text,
        created_at timestamptz NOT NULL DEFAULT now(), seq bigserial)";
    let fixture = Fixture::with_setup_sql(server, outbox, |settings| settings).await;
    fixture
        .run_sql(&format!("ALTER TABLE {SCHEDULE_TABLE} DROP aggregate_id, ADD aggregate_id text"))
        .await;
    // `init` notices the migration.
    fixture.init().unwrap();
    // This row has three NULLs, and none of them is a lost value that matters. It is scheduled
    // after `aggregate_id` was replaced, no event depends on `unused`, and `event_type` is new in
    // both tables.
    for statement in [
        format!(
            "INSERT INTO {SCHEDULE_TABLE} (aggregate_type, deliver_at) VALUES ('order', now())"
        ),
        format!("ALTER TABLE {SCHEDULE_TABLE} DROP unused, ADD unused text"),
        "ALTER TABLE outbox ADD event_type text".to_owned(),
        format!("ALTER TABLE {SCHEDULE_TABLE} ADD event_type text"),
    ] {
        fixture.run_sql(&statement).await;
    }

    let mut relay = Relay::start(&fixture.settings);
    assert_eq!(wait_for_event_types(&mut relay, 1).await, [Value::Null]);
}

async fn a_reused_column_name_does_not_receive_scheduled_values(server: Server) {
    let fixture = Fixture::initialized(server).await;
    fixture.add_events("a", "0").await;
    fixture
        .run_sql(
            "ALTER TABLE outbox RENAME event_type TO kind; ALTER TABLE outbox ADD event_type text",
        )
        .await;
    let columns = json!({"event_type": "kind"});
    let settings = fixture.settings.clone().with("source.postgres.tables.0.columns", columns);

    let mut relay = Relay::start(&settings);
    let obstacle = wait_for_problem(&mut relay, "schedule_failed").await;
    // The fix's first statement renames the schedule table's column to `kind` too.
    let first_statement = obstacle["fix"].as_str().unwrap().split('`').nth(1).unwrap();
    fixture.run_sql(first_statement).await;
    assert_eq!(wait_for_event_types(&mut relay, 1).await, ["a"]);
}

/// Reloads the relay with the `former_columns` setting that the fix of `obstacle` prints.
fn reload_with_fix(fixture: &Fixture, relay: &mut Relay, obstacle: &Value) {
    let spans = code_spans(obstacle["fix"].as_str().unwrap());
    let yaml = spans.iter().find_map(|it| it.strip_prefix("former_columns: ")).unwrap();
    let entries: Value = serde_saphyr::from_str(yaml).unwrap();
    let setting = "source.postgres.tables.0.former_columns";
    relay.reload(&fixture.settings.clone().with(setting, entries));
}

async fn make_due(fixture: &Fixture, event_type: &str) {
    let sql =
        format!("UPDATE {SCHEDULE_TABLE} SET deliver_at = now() WHERE event_type = '{event_type}'");
    fixture.run_sql(&sql).await;
}

async fn wait_for_problem(relay: &mut Relay, kind: &str) -> Value {
    let status = relay.wait_status(kind, |status| problem(status, kind).is_some()).await;
    problem(&status, kind).unwrap().clone()
}

fn problem<'a>(status: &'a Value, kind: &str) -> Option<&'a Value> {
    status["problems"].as_array()?.iter().find(|problem| problem["kind"] == kind)
}
