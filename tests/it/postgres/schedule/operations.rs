//! Tests scheduled events during a database migration by logical replication, and on a managed
//! service whose administrator is not a superuser.

use serde_json::json;

use super::{Fixture, SCHEDULE_TABLE, wait_for_event_types};
use crate::admin::setup::check;
use crate::support::{PrivatePostgres, Relay, Server, Settings, wait_until};

on_each_postgres!(a_whole_life_cycle_needs_no_superuser);
on_postgres!(a_subscriber_takes_over_once_its_subscription_is_dropped);

/// While a subscription fills the schedule table, the subscriber's relay must leave the due rows to
/// the publisher's relay.
async fn a_subscriber_takes_over_once_its_subscription_is_dropped(server: Server) {
    let cluster = PrivatePostgres::start(server, /* settings */ &[]).await;
    let publisher = Fixture::uninitialized_on(&cluster).await;
    let subscriber = Fixture::uninitialized_on(&cluster).await;
    publisher.init().unwrap();
    subscriber.init().unwrap();
    // No relay runs on the publisher, so these two due rows stay in its schedule table.
    publisher.add_events("cancelled,due", "0").await;
    publisher.run_sql(&format!("CREATE PUBLICATION move FOR TABLE {SCHEDULE_TABLE}")).await;
    publisher.query_value("SELECT pg_create_logical_replication_slot('move', 'pgoutput')").await;
    let url = publisher.database.admin_url();
    subscriber.run_sql(&format!(
        "CREATE SUBSCRIPTION move CONNECTION '{url}' PUBLICATION move WITH (create_slot = false)"
    ))
    .await;
    subscriber.wait_for_scheduled_row("event_type = 'due'").await;

    let mut relay = Relay::start(&subscriber.settings);
    // The relay's log and its status must both name the subscription that keeps it from moving the
    // due rows.
    relay.wait_for_log(&["subscription `move`", "only the publisher's relay"]).await;
    relay
        .wait_status("it", |status| status["monitor"]["schedules"][0]["subscription"] == "move")
        .await;

    // Cancel one event on the publisher. The subscriber's relay must never send its copy.
    publisher
        .run_sql(&format!("DELETE FROM {SCHEDULE_TABLE} WHERE event_type = 'cancelled'"))
        .await;
    publisher.add_events("pending", "1 day").await;
    // Once `pending` has reached the subscriber, so has the earlier deletion of `cancelled`.
    subscriber.wait_for_scheduled_row("event_type = 'pending'").await;
    subscriber.run_sql("DROP SUBSCRIPTION move").await;
    assert_eq!(wait_for_event_types(&mut relay, 1).await, ["due"]);

    // Logical replication does not copy sequences, so the subscriber's sequence for the column
    // `schedule_id` is behind the copied rows. `check` warns about it, and `init` advances it.
    // `check` gets another HTTP port, because the running relay has the configured one.
    let findings = check(&subscriber.settings.clone().with_free_http_port()).await;
    assert!(findings.expect_finding_and_get_fix("warning", &["`schedule_id`"]).contains("setval"));
    assert!(subscriber.init().unwrap().contains("advanced"));
    subscriber.add_events("a,b,c", "0").await;
    assert_eq!(wait_for_event_types(&mut relay, 4).await, ["due", "a", "b", "c"]);
}

/// Runs `init`, schema migrations, `recover`, `reshard` and `drop`. The role `app` owns the outbox,
/// and `admin` has the privileges that a managed service grants.
async fn a_whole_life_cycle_needs_no_superuser(server: Server) {
    let cluster = PrivatePostgres::start(server, &[("max_slot_wal_keep_size", "10GB")]).await;
    let mut fixture = Fixture::uninitialized_on(&cluster).await;
    let name = fixture.database.name().to_owned();
    fixture.run_sql(&format!(
        "CREATE ROLE app; CREATE ROLE admin LOGIN REPLICATION CREATEROLE PASSWORD 'admin' IN ROLE app, pg_monitor, pg_signal_backend;
         ALTER DATABASE {name} OWNER TO admin; GRANT CREATE ON SCHEMA public TO app"
    ))
    .await;
    let url = cluster.cluster().url_for_role("admin", /* password */ "admin", &name);
    // This runs a command as the role `admin`, asserts that it succeeds without a warning, and
    // returns its output.
    let as_admin = |settings: &Settings, command: &str, arguments: &[&str]| {
        let output = Relay::command(settings, command, &[arguments, &["--url", &url]].concat());
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.success() && !text.contains("warning"), "{command}: {text}");
        text
    };

    // The application creates the outbox from the printed migration, and so becomes its owner.
    let printed_migration = Relay::command(
        &Settings::stdout(&fixture.database),
        "init",
        &["--print", "--migration", "--create-table", "--partitioned"],
    );
    fixture
        .run_sql(&format!(
            "SET ROLE app; {}; RESET ROLE",
            String::from_utf8(printed_migration.stdout).unwrap()
        ))
        .await;
    fixture.settings =
        fixture.settings.with("source.postgres.tables.0.retention", json!({"keep": "1h"}));
    as_admin(&fixture.settings, "init", &["--create-table", "--partitioned"]);
    // Retention needs receipts, so `init` has created their tables too.
    assert_eq!(
        fixture.query_value("SELECT count(*) > 0 FROM pg_tables WHERE tablename ~ 'receipt'").await,
        "t"
    );

    // The application can alter both tables, although it may not create objects in the relay's
    // schema.
    let migration = |column: &str| {
        format!(
            "SET ROLE app; ALTER TABLE outbox ADD {column} text; ALTER TABLE {SCHEDULE_TABLE} ADD {column} text; RESET ROLE"
        )
    };
    fixture.run_sql(&migration("tenant")).await;
    assert_eq!(
        fixture.query_value("SELECT has_schema_privilege('app', 'pgoutbox', 'CREATE')").await,
        "f"
    );

    // Make the administrator the schedule table's owner, as earlier releases did. `check` reports
    // that, and `init` repairs it.
    fixture.run_sql(&format!("ALTER TABLE {SCHEDULE_TABLE} OWNER TO admin")).await;
    assert!(
        check(&fixture.settings)
            .await
            .expect_finding_and_get_fix("warning", &["belongs to admin"])
            .contains("OWNER TO app")
    );
    assert!(as_admin(&fixture.settings, "init", &[]).contains("changed"));
    fixture.run_sql(&migration("region")).await;

    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.add_events("first", "0").await;
    assert_eq!(wait_for_event_types(&mut relay, 1).await, ["first"]);
    relay.terminate().await;

    // Lose the slot, and recover the row that it has missed.
    fixture.database.drop_slots().await;
    fixture.run_sql("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', 'k', 'missed')").await;
    fixture.run_command("recover", &[]).unwrap();
    let mut relay = Relay::start(&fixture.settings);
    wait_until("the backfill", async || {
        relay.printed().into_iter().find(|event| event["event_type"] == "missed")
    })
    .await;
    // `reshard` is refused until the backfill has ended.
    let dry_run = ["--to", "2", "--dry-run", "--url", &url];
    wait_until("the end of the backfill", async || fixture.run_command("reshard", &dry_run).ok())
        .await;

    fixture.settings = fixture.settings.with_shards(2);
    as_admin(&fixture.settings, "reshard", &["--to", "2"]);
    relay.kill();
    let mut shards = [0, 1].map(|shard| Relay::start_shard(&fixture.settings, shard));
    fixture.add_events("sharded", "0").await;
    wait_until("the event", async || {
        shards.iter().flat_map(Relay::printed).find(|event| event["event_type"] == "sharded")
    })
    .await;
    fixture.run_command("wait", &[]).unwrap();

    for shard in &mut shards {
        shard.terminate().await;
    }
    // This is the only relay, so its drop warns of the jobs that end, and of nothing else.
    let output = Relay::command(&fixture.settings, "drop", &["--url", &url]);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{text}");
    let warnings = Vec::from_iter(text.lines().filter(|line| line.contains("warning")));
    assert!(warnings.iter().all(|line| line.starts_with("warning: this ")), "{text}");
    assert!(warnings.iter().any(|line| line.contains("retention")), "{text}");
    assert!(
        warnings.iter().all(|it| it.contains("retention") || it.contains("schedule")),
        "{text}"
    );
    assert_eq!(fixture.query_value("SELECT count(*) FROM pg_replication_slots").await, "0");
}
