//! Tests how `pgoutbox init` and its printed migrations create the schedule table, which holds
//! events until they are due.

use super::{Fixture, wait_for_event_types};
use crate::support::{Relay, Server};

on_each_postgres!(the_printed_migrations_create_a_usable_schedule_under_any_name);
on_postgres!(
    init_refuses_a_publication_of_all_tables_and_row_level_security,
    a_schedule_belongs_to_one_outbox
);

async fn the_printed_migrations_create_a_usable_schedule_under_any_name(server: Server) {
    let mut fixture = Fixture::uninitialized_with_setup_sql(server, /* setup_sql */ "").await;
    // The outbox's name has a quote, a format specifier and dollar-quote tags, each of which could
    // break generated SQL.
    fixture.settings = fixture
        .settings
        .with("source.postgres.tables.0.table", r#"public."O'%s $pgoutbox$ $limit$""#)
        .with(
            "source.postgres.tables.0.schedule",
            serde_json::json!({"table": "scheduled_outbox"}),
        );
    fixture.run_sql(&fixture.run_command("init", &["--print", "--migration"]).unwrap()).await;
    // The full migration has succeeded. Drop its schedule table, so that the `--schedule-only`
    // migration must create it again.
    fixture.run_sql("DROP SCHEMA pgoutbox CASCADE").await;
    fixture
        .run_sql(
            &fixture.run_command("init", &["--print", "--migration", "--schedule-only"]).unwrap(),
        )
        .await;
    fixture.add_events("a", /* delay */ "0").await;
    fixture.init().unwrap();
    assert_eq!(wait_for_event_types(&mut Relay::start(&fixture.settings), 1).await, ["a"]);
}

/// A publication of all tables would include the new schedule table, which could break a subscriber
/// that lacks it.
async fn init_refuses_a_publication_of_all_tables_and_row_level_security(server: Server) {
    let mut fixture = Fixture::uninitialized_with_setup_sql(
        server,
        "CREATE PUBLICATION everything FOR ALL TABLES",
    )
    .await;
    let arguments = ["--create-table", "--yes", "--url", &fixture.database.admin_url()];
    let error = fixture.run_command("init", &arguments).unwrap_err();
    assert!(error.contains("publication everything"), "{error}");
    fixture.settings = fixture
        .settings
        .with("source.postgres.tables.0.schedule", serde_json::json!({"allow_published": true}));
    // The failed `init` has already created the outbox. With the publication allowed, only
    // row-level security is refused.
    fixture.run_sql("ALTER TABLE outbox ENABLE ROW LEVEL SECURITY").await;
    assert!(fixture.init().unwrap_err().contains("row-level security"));
    fixture.run_sql("ALTER TABLE outbox DISABLE ROW LEVEL SECURITY").await;
    fixture.init().unwrap();
}

async fn a_schedule_belongs_to_one_outbox(server: Server) {
    let mut fixture = Fixture::initialized(server).await;
    fixture.add_events("a", /* delay */ "0").await;

    // Another outbox, `events`, cannot use the schedule table of `outbox`. `init` succeeds but
    // reports that, and `wait` fails.
    let tables =
        serde_json::json!([{"table": "public.events", "schedule": {"table": "scheduled_outbox"}}]);
    fixture.settings = fixture.settings.with("source.postgres.tables", tables);
    assert!(fixture.init().unwrap().contains("belongs to the outbox `public.outbox`"));
    assert!(fixture.run_command("wait", &[]).unwrap_err().contains("belongs to"));

    // Once `outbox` is renamed, its schedule table has no outbox. With `schedule: true`, `init`
    // only reports that. If the configuration of `events` names that schedule table, `events`
    // takes it over, together with the pending event.
    fixture.run_sql("ALTER TABLE outbox RENAME TO retired").await;
    let with_explicit_schedule_table = fixture.settings.clone();
    fixture.settings = fixture.settings.with("source.postgres.tables.0.schedule", true);
    assert!(
        fixture.init().unwrap().contains("the outbox of pgoutbox.scheduled_outbox was renamed")
    );
    fixture.settings = with_explicit_schedule_table;
    fixture.init().unwrap();
    assert_eq!(wait_for_event_types(&mut Relay::start(&fixture.settings), 1).await, ["a"]);
}
