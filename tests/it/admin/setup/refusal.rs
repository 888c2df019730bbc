//! Tests that `check`, `init` and `run` refuse unsuitable servers, roles and slots, and explain
//! why.
//!
//! The expected SQLSTATEs are 42501 (`insufficient_privilege`), 53400
//! (`configuration_limit_exceeded`) and 28P01 (`invalid_password`).

use super::*;

on_postgres!(
    each_setup_problem_has_its_own_error_and_no_slot_is_created,
    init_fails_without_creating_a_slot_when_all_are_in_use,
    a_standby_is_refused_with_a_single_error,
    a_relay_that_would_be_a_synchronous_standby_is_refused,
    a_wrong_password_is_never_shown
);
on_each_postgres!(
    a_server_with_minimal_wal_level_is_refused,
    a_failover_slot_needs_the_standbys_that_it_waits_for
);

async fn each_setup_problem_has_its_own_error_and_no_slot_is_created(server: Server) {
    let database = Database::create(server, "a34").await;
    let other = Database::create(server, "a34other").await;
    database.create_outbox().await;
    let name = database.name();
    let settings = stdout_settings(&database);
    init(&database, &settings, &[]).await;

    let count_slots =
        "SELECT count(*) FROM pg_replication_slots WHERE database = current_database()";
    let slots_before = database.sql().value(count_slots).await;

    // An inaccessible schema causes only one error, and the slot is still checked. `run` prints the
    // same fix.
    database.sql().run(&format!("REVOKE USAGE ON SCHEMA pgoutbox FROM {name}")).await;
    let report = check(&settings).await;
    assert_eq!(report.findings("error").len(), 1, "{report:?}");
    let slot = format!("slot `{name}` confirmed up to");
    assert!(report.findings("ok").iter().any(|line| line.starts_with(&slot)), "{report:?}");
    let fix = report.expect_finding_and_get_fix("error", &["table `pgoutbox.relay`", "42501"]);
    assert!(fix.starts_with("`pgoutbox init"), "{fix}");
    let output = run_command(&settings, "run", &[]).await;
    assert!(!output.success && output.stderr.contains("fix: `pgoutbox init"), "{output:?}");
    init(&database, &settings, &[]).await;
    assert_eq!(check(&settings).await.findings("error"), [""; 0]);

    // Neither a slot of another database nor a physical slot can be used.
    let create_foreign_slot =
        format!("SELECT pg_create_logical_replication_slot('{}', 'pgoutput')", other.name());
    other.sql().value(&create_foreign_slot).await;
    let settings = settings.with("source.postgres.slot", other.name());
    check(&settings)
        .await
        .expect_finding_and_get_fix("error", &["belongs to the database", other.name()]);
    // With another slot name, this counts as a second relay. The option keeps `init` from refusing
    // because of the shared publication.
    let output = run_command(&settings, "init", &["--share-publication"]).await;
    assert!(!output.success && output.stderr.contains(other.name()), "{output:?}");

    let physical = format!("{name}_physical");
    database
        .sql()
        .value(&format!("SELECT pg_create_physical_replication_slot('{physical}')"))
        .await;
    let settings = settings.with("source.postgres.slot", physical.as_str());
    check(&settings).await.expect_finding_and_get_fix("error", &["is a physical slot"]);
    database.sql().value(&format!("SELECT pg_drop_replication_slot('{physical}')")).await;

    assert_eq!(database.sql().value(count_slots).await, slots_before);
}

async fn a_server_with_minimal_wal_level_is_refused(server: Server) {
    let minimal_wal = [("wal_level", "minimal"), ("max_wal_senders", "0")];
    let mut postgres = PrivatePostgres::start(server, &minimal_wal).await;
    let mut database = Database::create_on(&postgres.cluster(), "a34").await;
    database.create_outbox().await;
    let settings = stdout_settings(&database);

    let fix =
        check(&settings).await.expect_finding_and_get_fix("error", &["`wal_level` is `minimal`"]);
    for name in ["init", "run"] {
        let output = run_command(&settings, name, &[]).await;
        assert!(!output.success && output.stderr.contains("`wal_level`"), "{output:?}");
    }

    for statement in code_spans(&fix) {
        database.sql().run(statement).await;
    }
    assert!(postgres.stop("fast").has_stopped);
    postgres.start_again().await;
    database.reconnect().await;
    init(&database, &settings, &[]).await;
    assert_eq!(check(&settings).await.findings("error"), [""; 0]);
}

async fn init_fails_without_creating_a_slot_when_all_are_in_use(server: Server) {
    let postgres = PrivatePostgres::start(server, &[("max_replication_slots", "1")]).await;
    let database = Database::create_on(&postgres.cluster(), "a34").await;
    database.create_outbox().await;
    database.sql().value("SELECT pg_create_physical_replication_slot('other')").await;
    let settings = stdout_settings(&database);
    let url = database.admin_url();
    let output = run_command(&settings, "init", &["--url", &url]).await;
    assert!(!output.success && output.stderr.contains("53400"), "{output:?}");
    check(&settings)
        .await
        .expect_finding_and_get_fix("error", &["`max_replication_slots`", "all 1 are in use"]);
    assert_eq!(relay_slot_count(&database).await.as_deref(), Some("0"));
}

async fn a_wrong_password_is_never_shown(server: Server) {
    let database = Database::create(server, "secret").await;
    // The role's real password is `relay`.
    let url = database.relay_url().replace(":relay@", ":hush%20hush@");
    let settings = stdout_settings(&database).with("source.postgres.url", url);
    let output = run_command(&settings, "check", &[]).await;
    assert!(!output.success && output.stdout.contains("28P01"), "{output:?}");
    let init_output = run_command(&settings, "init", &[]).await;
    assert!(!init_output.success && init_output.stderr.contains("28P01"), "{init_output:?}");
    for text in [output.stdout, output.stderr, init_output.stdout, init_output.stderr] {
        assert!(!text.contains("hush"), "{text}");
    }
}

async fn a_standby_is_refused_with_a_single_error(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "a34").await;
    init(&database, &stdout_settings(&database), &["--create-table"]).await;
    let standby = postgres.start_standby(&[]).await;
    let url = standby.cluster().url_for_role(
        database.name(),
        /* password */ "relay",
        database.name(),
    );
    let settings = stdout_settings(&database).with("source.postgres.url", url);

    let report = check(&settings).await;
    report.expect_finding_and_get_fix("error", &["is a standby"]);
    assert_eq!(report.findings("error").len(), 1, "{report:?}");
    let output = run_command(&settings, "init", &[]).await;
    assert!(!output.success && output.stderr.contains("is a standby"), "{output:?}");
}

async fn a_relay_that_would_be_a_synchronous_standby_is_refused(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "sync").await;
    let settings = stdout_settings(&database);
    init(&database, &settings, &["--create-table"]).await;
    let sql = database.sql();
    // The wildcard also matches the relay, whose application name is `pgoutbox:orders`.
    sql.alter_system("synchronous_standby_names", "FIRST 1 (s1, *)").await;
    let show_setting = "SHOW synchronous_standby_names";
    wait_until("the setting", async || (!sql.value(show_setting).await?.is_empty()).then_some(()))
        .await;
    check(&settings)
        .await
        .expect_finding_and_get_fix("error", &["`synchronous_standby_names`", "pgoutbox:orders"]);
}

/// Failover slots were added in PostgreSQL 17, so this test skips older servers.
async fn a_failover_slot_needs_the_standbys_that_it_waits_for(server: Server) {
    if server.major() < 17 {
        return;
    }
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "failover").await;
    let settings = stdout_settings(&database);
    init(&database, &settings, &["--create-table"]).await;
    database.sql().value("SELECT pg_create_physical_replication_slot('s1')").await;
    let sql = database.sql();
    // PostgreSQL folds this name to lower case.
    sql.alter_system("synchronized_standby_slots", "S1").await;
    let show_setting = "SHOW synchronized_standby_slots";
    wait_until("the setting", async || (!sql.value(show_setting).await?.is_empty()).then_some(()))
        .await;
    check(&settings)
        .await
        .expect_finding_and_get_fix("error", &["slot `s1`", "no standby connected"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn piped_check_output_is_text_and_names_a_role_that_cannot_log_in() {
    let database = Database::create(Server::Newest, "piped").await;
    database.sql().run(&format!("ALTER ROLE {} NOLOGIN", database.name())).await;
    // This consumer property makes librdkafka log a warning, which must be neither JSON nor
    // colored.
    let settings = Settings::new(&database, &Topics::new(&kafka_brokers(), "piped"))
        .with_kafka_property("fetch.min.bytes", "2");
    let output = run_command(&settings, "check", &[]).await;
    assert!(
        output.stderr.contains(" WARN ") && !output.stderr.contains(['{', '\x1b']),
        "{output:?}"
    );
    assert!(output.stdout.contains("exists and has LOGIN"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn check_reports_an_unreachable_broker_without_the_log_of_librdkafka() {
    let database = Database::create(Server::Newest, "quiet").await;
    // Nothing listens on port 1.
    let settings = Settings::new(&database, &Topics::new(&kafka_brokers(), "quiet"))
        .with("sinks.events.kafka.brokers", serde_json::json!(["127.0.0.1:1"]));
    let output = run_command(&settings, "check", &[]).await;
    assert!(output.stdout.contains("error    sink `events`"), "{output:?}");
    assert!(!output.stderr.contains("rdkafka"), "{output:?}");
}
