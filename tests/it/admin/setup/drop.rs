//! Tests what `pgoutbox drop` removes, what it keeps, and when it refuses to run.

use super::*;

in_fast_suite!(drop_refuses_while_something_would_be_lost);
on_each_postgres!(drop_removes_what_init_created_and_is_idempotent);
on_postgres!(
    an_idle_check_accepts_a_running_relay_only_without_new_events,
    drop_finds_undelivered_logical_messages_behind_unrelated_ones,
    drop_keeps_what_others_made_or_need,
    concurrent_drops_of_the_last_relays_remove_the_schema,
    the_advice_after_a_dropped_publication_delivers_the_rows,
    an_owner_without_replication_creates_and_drops_the_relay,
    check_reports_an_abandoned_slot_and_its_fix_drops_it,
    a_lost_slot_with_unprocessed_rows_is_dropped_only_with_force,
    drop_refuses_to_run_on_a_standby
);

/// Runs `pgoutbox drop` as the administrator, whether or not it succeeds.
async fn run_drop(database: &Database, settings: &Settings, arguments: &[&str]) -> CommandOutput {
    let url = database.admin_url();
    run_command(settings, "drop", &[&["--url", &*url], arguments].concat()).await
}

/// Runs `pgoutbox drop` as the administrator, asserts that it succeeds, and returns its standard
/// output.
pub(super) async fn run_drop_ok(
    database: &Database,
    settings: &Settings,
    arguments: &[&str],
) -> String {
    let output = run_drop(database, settings, arguments).await;
    assert!(output.success, "{output:?}");
    output.stdout
}

/// Lists the database's slots, its publications and the schema `pgoutbox`. One relay has three such
/// objects.
async fn relay_objects(database: &Database) -> Vec<String> {
    let query = "SELECT 'slot ' || slot_name FROM pg_replication_slots
                 WHERE database = current_database()
                 UNION ALL SELECT 'publication ' || pubname FROM pg_publication
                 UNION ALL SELECT 'schema ' || nspname FROM pg_namespace WHERE nspname = 'pgoutbox'
                 ORDER BY 1 DESC";
    database.sql().rows(query).await.into_iter().map(|row| row[0].clone().unwrap()).collect()
}

async fn concurrent_drops_of_the_last_relays_remove_the_schema(server: Server) {
    let database = Database::create(server, "drop").await;
    let relays = ["a", "b"].map(|suffix| {
        let name = format!("{}_{suffix}", database.name());
        let settings = stdout_settings(&database).with("source.postgres.slot", name.as_str());
        settings.with("source.postgres.publication", name)
    });
    for settings in &relays {
        init(&database, settings, &["--create-table"]).await;
    }

    let [first, second] = &relays;
    tokio::join!(run_drop_ok(&database, first, &[]), run_drop_ok(&database, second, &[]));
    assert_eq!(relay_objects(&database).await, [""; 0]);
}

async fn drop_removes_what_init_created_and_is_idempotent(server: Server) {
    let database = Database::create(server, "drop").await;
    let name = database.name();
    let settings = stdout_settings(&database);
    init(&database, &settings, &["--create-table"]).await;
    let created_objects = relay_objects(&database).await;
    assert_eq!(created_objects.len(), 3, "{created_objects:?}");
    let mut relay = Relay::streaming(&settings).await;
    insert_event(&database).await;
    relay.wait_printed(1).await;
    assert!(relay.terminate().await.success());

    // The relay's own role lacks some of the privileges, so it drops nothing. A dry run drops
    // nothing either.
    let denied = run_command(&settings, "drop", &[]).await;
    assert!(!denied.success && denied.stdout.is_empty(), "{denied:?}");
    assert!(denied.stderr.contains(" --url ADMIN`"), "{denied:?}");
    let planned = run_drop_ok(&database, &settings, &["--dry-run"]).await;
    assert_eq!(relay_objects(&database).await, created_objects);

    let stdout = run_drop_ok(&database, &settings, &[]).await;
    let (removed, kept) = stdout.split_at(stdout.find("kept ").unwrap());
    assert_eq!(
        removed,
        format!(
            "dropped  publication {name}\ndropped  relay state for slot {name}\n\
             dropped  receipts of {name}\ndropped  schema pgoutbox: no relays remain\ndropped  slot {name}\n"
        )
    );
    // The dry run has printed the same lines in the present tense.
    assert_eq!(planned, stdout.replace("dropped ", "drop    ").replace("kept ", "keep "));
    assert_eq!(relay_objects(&database).await, [""; 0]);
    assert_eq!(database.sql().value("SELECT count(*) FROM outbox").await.as_deref(), Some("1"));

    // A second `drop` only lists what is kept, and the relay can then be set up again.
    assert_eq!(run_drop_ok(&database, &settings, &[]).await, format!("nothing to drop\n{kept}"));
    init(&database, &settings, &["--existing", "skip"]).await;
    assert_eq!(check(&settings).await.findings("error"), [""; 0]);
}

async fn drop_refuses_while_something_would_be_lost(server: Server) {
    let database = Database::create(server, "refuse").await;
    let settings = stdout_settings(&database);
    init(&database, &settings, &["--create-table"]).await;
    let created_objects = relay_objects(&database).await;

    // `drop` refuses while a relay is connected to the slot.
    let mut relay = Relay::streaming(&settings).await;
    let walsender_pid = database.walsender().await.unwrap().pid;
    // The fix must tell the operator to stop the client. Killing the server process with this PID
    // could make PostgreSQL restart.
    let client =
        format!("client `pgoutbox:orders` at 127.0.0.1 (PostgreSQL backend pid {walsender_pid})");
    let expected = [client.as_str(), "stop that client first", "discard its undelivered events"];
    assert_drop_refuses(&database, &settings, &expected).await;
    assert!(relay.terminate().await.success());

    // `drop` refuses while the slot has an undelivered event.
    insert_event(&database).await;
    assert_drop_refuses(&database, &settings, &["at least 1 event"]).await;
    let mut relay = Relay::streaming(&settings).await;
    relay.wait_printed(1).await;
    assert!(relay.terminate().await.success());

    // It refuses while a dead letter is stored. The column `fate` makes one of these rows a dead
    // letter, and the other a skipped event, which does not count. The remaining values are
    // placeholders.
    let park = "INSERT INTO pgoutbox.parked (slot, commit_lsn, ordinal, id, fate, destination, committed_at, xid,
                  table_schema, table_name, column_names, column_types, column_values, is_escaped, size,
                  id_hash, unit_hash)
                SELECT current_database(), '0/1', 0, 'a', fate, '', now(), 1, 'public', 'outbox', '{}', '{}',
                       '{}', false, 1, id_hash, 1
                FROM (VALUES ('dead', 1), ('skipped', 2)) AS parked (fate, id_hash)";
    database.sql().run(park).await;
    assert_drop_refuses(&database, &settings, &["1 event in `pgoutbox.parked`"]).await;
    assert_eq!(relay_objects(&database).await, created_objects);

    // The advised `--force` discards both rows, and also disconnects a running relay.
    let _relay = Relay::streaming(&settings).await;
    let stdout = run_drop_ok(&database, &settings, &["--force"]).await;
    assert!(
        stdout.contains("stopped  the connection of client") && stdout.contains("2 parked events"),
        "{stdout}"
    );
    assert_eq!(relay_objects(&database).await, [""; 0]);
}

/// With `--idle`, a dry run accepts a running relay, but fails if an event is written during the
/// given period or is still undelivered.
async fn an_idle_check_accepts_a_running_relay_only_without_new_events(server: Server) {
    let database = Database::create(server, "idle").await;
    let settings = stdout_settings(&database);
    // `--force` must not weaken the check.
    let idle_for = |period: &'static str| ["--dry-run", "--force", "--idle", period];
    let before_init = run_drop_ok(&database, &settings, &idle_for("5s")).await;
    assert!(before_init.starts_with("nothing to drop"), "{before_init}");

    init(&database, &settings, &["--create-table"]).await;
    let created_objects = relay_objects(&database).await;
    let mut relay = Relay::streaming(&settings).await;
    let planned = run_drop_ok(&database, &settings, &idle_for("5s")).await;
    assert!(planned.contains(&format!("drop     slot {}", database.name())), "{planned}");

    let keep_writing = async {
        loop {
            insert_event(&database).await;
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    let arguments = idle_for("1m");
    let under_traffic = tokio::select! {
        output = run_drop(&database, &settings, &arguments) => output,
        output = keep_writing => output,
    };
    assert!(!under_traffic.success, "{under_traffic:?}");
    assert!(under_traffic.stderr.contains("still writes events"), "{under_traffic:?}");

    assert!(relay.terminate().await.success());
    insert_event(&database).await;
    let undelivered = run_drop(&database, &settings, &idle_for("1s")).await;
    assert!(!undelivered.success, "{undelivered:?}");
    assert!(undelivered.stderr.contains("no relay is reading it"), "{undelivered:?}");
    assert_eq!(relay_objects(&database).await, created_objects);
}

async fn drop_finds_undelivered_logical_messages_behind_unrelated_ones(server: Server) {
    let database = Database::create(server, "message").await;
    let settings =
        stdout_settings(&database).with("source.postgres.messages", json!([{"prefix": "outbox"}]));
    init(&database, &settings, &["--create-table"]).await;
    let emit = async |prefix: &str, count: u32| {
        let emit = format!(
            "SELECT pg_logical_emit_message(true, '{prefix}', '{{}}') FROM generate_series(1, {count})"
        );
        database.sql().run(&emit).await;
    };

    // Messages with another prefix are not events, and many of them must not hide the two events
    // that follow. `drop` first examines only 1,000 changes of the slot, so 1,100 messages
    // force it to look further.
    emit("outbox2", 1100).await;
    let stdout = run_drop_ok(&database, &settings, &["--dry-run"]).await;
    assert!(stdout.contains("drop     slot "), "{stdout}");
    emit("outbox", 2).await;
    assert_drop_refuses(&database, &settings, &["at least 2 events"]).await;
}

/// Asserts that `drop` fails with an error that contains all of `words` and advises `--force`.
async fn assert_drop_refuses(database: &Database, settings: &Settings, words: &[&str]) {
    let output = run_drop(database, settings, &[]).await;
    assert!(!output.success && output.stdout.is_empty(), "{output:?}");
    for word in words.iter().chain(&["`pgoutbox drop -c ", " --url ADMIN --force`"]) {
        assert!(output.stderr.contains(word), "{word} in {output:?}");
    }
}

async fn drop_keeps_what_others_made_or_need(server: Server) {
    let database = Database::create(server, "keep").await;
    let name = database.name();
    let sql = database.sql();
    // The first relay adopts an existing slot, and the publication that `create_outbox` creates
    // with the table. The other two relays share a publication that `init` creates.
    database.create_outbox().await;
    sql.value(&format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")).await;
    let first = stdout_settings(&database);
    init(&database, &first, &[]).await;
    let second = stdout_settings(&database)
        .with("source.postgres.slot", format!("{name}_2"))
        .with("source.postgres.publication", "shared");
    init(&database, &second, &[]).await;
    let third = second.clone().with("source.postgres.slot", format!("{name}_3"));
    init(&database, &third, &["--share-publication"]).await;

    let stdout = run_drop_ok(&database, &first, &[]).await;
    for part in [
        &format!("kept     publication {name}: slot "),
        &format!("kept     slot {name}: another client created it"),
        &format!("dropped  relay state for slot {name}\n"),
    ] {
        assert!(stdout.contains(part), "{part} in {stdout}");
    }

    // The adopted slot no longer belongs to a relay, so `--slot` does not drop it either.
    let output = run_drop(&database, &second, &["--slot", name]).await;
    assert!(!output.success && output.stderr.contains("has no relay state"), "{output:?}");
    sql.value(&format!("SELECT pg_drop_replication_slot('{name}')")).await;

    // The shared publication and the schema are dropped only with the last relay. The adopted
    // publication stays.
    let stdout = run_drop_ok(&database, &second, &[]).await;
    let shared = format!("kept     publication shared: slot {name}_3 may use it\n");
    assert!(stdout.contains(&shared) && !stdout.contains("schema"), "{stdout}");
    assert_eq!(check(&third).await.findings("error"), [""; 0]);
    let stdout = run_drop_ok(&database, &third, &[]).await;
    assert_eq!(relay_objects(&database).await, [format!("publication {name}")], "{stdout}");
    let stdout = run_drop_ok(&database, &first, &[]).await;
    assert!(stdout.contains("not marked as created by `init`"), "{stdout}");
}

/// An abandoned slot fills the disk. Its relay's configuration file may be gone, so `drop --slot`
/// must work with the file of another relay.
async fn check_reports_an_abandoned_slot_and_its_fix_drops_it(server: Server) {
    let database = Database::create(server, "left").await;
    let name = database.name();
    let first = stdout_settings(&database);
    init(&database, &first, &["--create-table"]).await;
    let old = format!("{name}_old");
    let second = first
        .clone()
        .with("source.postgres.slot", &*old)
        .with("source.postgres.publication", &*old);
    init(&database, &second, &[]).await;

    let fix = check(&first)
        .await
        .expect_finding_and_get_fix("warning", &[&old, "inactive since", "of WAL"]);
    let [command] = code_spans(&fix)[..] else { panic!("{fix}") };
    assert!(command.starts_with("pgoutbox drop -c "), "{command}");
    assert!(command.ends_with(&format!(" --slot {old} --url ADMIN")), "{command}");
    let stdout = run_drop_ok(&database, &first, &["--slot", &old]).await;
    assert!(stdout.contains(&format!("dropped  publication {old}\n")), "{stdout}");
    assert!(!check(&first).await.findings("warning").iter().any(|line| line.contains(&old)));
    assert_eq!(relay_objects(&database).await.len(), 3);
}

async fn a_lost_slot_with_unprocessed_rows_is_dropped_only_with_force(server: Server) {
    let settings_of_server = [("max_slot_wal_keep_size", "1MB"), ("max_wal_size", "32MB")];
    let postgres = PrivatePostgres::start(server, &settings_of_server).await;
    let database = Database::create_on(&postgres.cluster(), "lost").await;
    let settings = stdout_settings(&database);
    init(&database, &settings, &["--create-table"]).await;
    insert_event(&database).await;

    // 40 MB of WAL exceeds the slot's limit, so the checkpoint invalidates the slot.
    let write_wal = "SELECT pg_logical_emit_message(false, 'x', repeat('x', 1000000))
                FROM generate_series(1, 40)";
    database.sql().value(write_wal).await;
    database.sql().run("CHECKPOINT").await;

    check(&settings).await.expect_finding_and_get_fix("error", &["is lost"]);
    assert_drop_refuses(&database, &settings, &["1 row is not known to be processed"]).await;
    run_drop_ok(&database, &settings, &["--force"]).await;
    assert_eq!(relay_objects(&database).await, [""; 0]);
}

async fn the_advice_after_a_dropped_publication_delivers_the_rows(server: Server) {
    let database = Database::create(server, "nopub").await;
    let settings = stdout_settings(&database);
    init(&database, &settings, &["--create-table"]).await;
    database.sql().run(&format!("DROP PUBLICATION {}", database.name())).await;
    insert_event(&database).await;

    let planned = run_command(&settings, "recover", &["--dry-run"]).await;
    assert!(planned.stdout.contains("the recovery cannot start"), "{planned:?}");

    let refusal = run_drop(&database, &settings, &[]).await;
    let (_, fix) = refusal.stderr.split_once("fix:").unwrap();
    // The fix's first two commands recreate the publication and request a backfill. The third would
    // discard the rows instead.
    for command in &code_spans(fix)[..2] {
        Relay::run_command_line(&settings, &command.replace("ADMIN", &database.admin_url()));
    }
    let mut relay = Relay::streaming(&settings).await;
    relay.wait_printed(1).await;
    assert!(relay.terminate().await.success());
}

async fn drop_refuses_to_run_on_a_standby(server: Server) {
    let primary = PrivatePostgres::start(server, &[]).await;
    let standby = primary.start_standby(&[]).await;
    let database = Database::create_on(&primary.cluster(), "standby").await;
    let standby_cluster = standby.cluster();
    wait_until("the standby to have the database", async || {
        standby_cluster.try_connect(database.name()).await.ok()
    })
    .await;
    let url = standby_cluster.url(database.name());
    let output = run_command(&stdout_settings(&database), "drop", &["--url", &url]).await;
    assert!(!output.success && output.stderr.contains("connect to the primary"), "{output:?}");
}

async fn insert_event(database: &Database) {
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                  VALUES ('order', 'a', 'placed', '{}')";
    database.sql().run(insert).await;
}

async fn an_owner_without_replication_creates_and_drops_the_relay(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "owner").await;
    let name = database.name();
    let sql = database.sql();
    let settings = stdout_settings(&database);
    sql.run(&format!("CREATE ROLE owner LOGIN PASSWORD 'x'; ALTER DATABASE {name} OWNER TO owner"))
        .await;
    let url = database.cluster().url_for_role("owner", "x", name);
    let created = run_command(&settings, "init", &["--url", &url, "--create-table"]).await;
    assert!(created.success, "{created:?}");

    let drop_as_owner = async || run_command(&settings, "drop", &["--url", &url]).await;
    insert_event(&database).await;
    assert!(drop_as_owner().await.stderr.contains("has at least 1 event to deliver"));
    let mut relay = Relay::streaming(&settings).await;
    relay.wait_printed(1).await;
    assert!(relay.terminate().await.success());

    // The owner may not drop a slot, so `drop` needs the replication privilege of the relay's role.
    // The role in `--url` must also own the publication. If either condition is not met, `drop`
    // removes nothing.
    for (change, undo) in [
        (format!("ALTER ROLE {name} NOREPLICATION"), format!("ALTER ROLE {name} REPLICATION")),
        (
            format!("ALTER PUBLICATION {name} OWNER TO postgres"),
            format!("ALTER PUBLICATION {name} OWNER TO owner"),
        ),
    ] {
        sql.run(&change).await;
        let denied = drop_as_owner().await;
        assert!(!denied.success && !denied.stderr.contains("--force"), "{denied:?}");
        assert_eq!(relay_objects(&database).await.len(), 3);
        sql.run(&undo).await;
    }
    let output = drop_as_owner().await;
    assert!(output.success && relay_objects(&database).await.is_empty(), "{output:?}");
}
