//! What `drop` removes, what it keeps, and when it refuses.

use super::*;

quick!(drop_refuses_while_something_would_be_lost);
on_each_postgres!(drop_removes_what_init_made_and_a_second_one_finds_nothing);
on_postgres!(
    a_message_that_was_not_delivered_is_found_behind_others,
    drop_keeps_what_others_made_or_need,
    an_owner_without_replication_creates_and_drops_the_relay,
    a_slot_that_was_left_behind_is_named_and_dropped_as_printed,
    a_lost_slot_is_dropped_once_its_rows_are_given_up,
    a_standby_has_nothing_to_drop
);

/// `drop` as the administrator.
async fn drop(database: &Database, settings: &Settings, arguments: &[&str]) -> Ended {
    let url = database.admin_url();
    command(settings, "drop", &[&["--url", &*url], arguments].concat()).await
}

/// The same where it must succeed, and what it said.
pub(super) async fn dropped(
    database: &Database,
    settings: &Settings,
    arguments: &[&str],
) -> String {
    let ended = drop(database, settings, arguments).await;
    assert!(ended.success, "{ended:?}");
    ended.stdout
}

/// Slots, publications and schemas that this database has.
async fn there(database: &Database) -> Vec<String> {
    let query = "SELECT 'slot ' || slot_name FROM pg_replication_slots
                 WHERE database = current_database()
                 UNION ALL SELECT 'publication ' || pubname FROM pg_publication
                 UNION ALL SELECT 'schema ' || nspname FROM pg_namespace WHERE nspname = 'pgoutbox'
                 ORDER BY 1 DESC";
    database.sql().rows(query).await.into_iter().map(|row| row[0].clone().unwrap()).collect()
}

async fn drop_removes_what_init_made_and_a_second_one_finds_nothing(server: Server) {
    let database = Database::create(server, "drop").await;
    let name = database.name();
    let settings = settings(&database);
    init(&database, &settings, &["--create-table"]).await;
    let made = there(&database).await;
    assert_eq!(made.len(), 3, "{made:?}");
    let mut relay = Relay::streaming(&settings).await;
    insert(&database).await;
    relay.wait_printed(1).await;
    assert!(relay.terminate().await.success());

    // The relay's own role may not do all of it, and then does nothing.
    let denied = command(&settings, "drop", &[]).await;
    assert!(!denied.success && denied.stdout.is_empty(), "{denied:?}");
    assert!(denied.stderr.contains(" --url ADMIN`"), "{denied:?}");
    let planned = dropped(&database, &settings, &["--dry-run"]).await;
    assert_eq!(there(&database).await, made);

    let said = dropped(&database, &settings, &[]).await;
    let (removed, kept) = said.split_at(said.find("kept ").unwrap());
    assert_eq!(
        removed,
        format!(
            "dropped  publication {name}\ndropped  relay state for slot {name}\n\
             dropped  receipts of {name}\ndropped  schema pgoutbox: no relays remain\ndropped  slot {name}\n"
        )
    );
    assert_eq!(planned, said.replace("dropped ", "drop    ").replace("kept ", "keep "));
    assert_eq!(there(&database).await, [""; 0]);
    assert_eq!(database.sql().value("SELECT count(*) FROM outbox").await.as_deref(), Some("1"));

    assert_eq!(dropped(&database, &settings, &[]).await, format!("nothing to drop\n{kept}"));
    init(&database, &settings, &[]).await;
    assert_eq!(check(&settings).await.of("error"), [""; 0]);
}

async fn drop_refuses_while_something_would_be_lost(server: Server) {
    let database = Database::create(server, "refuse").await;
    let settings = settings(&database);
    init(&database, &settings, &["--create-table"]).await;
    let made = there(&database).await;
    let mut relay = Relay::streaming(&settings).await;
    let held = database.walsender().await.unwrap().pid;
    // Killing the backend would restart PostgreSQL, so the fix must be about the client.
    let client = format!("client `pgoutbox:orders` at 127.0.0.1 (PostgreSQL backend pid {held})");
    refuses(&database, &settings, &[&client, "stop that client first"]).await;
    assert!(relay.terminate().await.success());

    insert(&database).await;
    refuses(&database, &settings, &["at least 1 event"]).await;
    let mut relay = Relay::streaming(&settings).await;
    relay.wait_printed(1).await;
    assert!(relay.terminate().await.success());
    let park = "INSERT INTO pgoutbox.parked (slot, commit_lsn, ordinal, id, fate, destination, committed_at, xid,
                  table_schema, table_name, column_names, column_types, column_values, is_escaped, size,
                  id_hash, unit_hash)
                SELECT current_database(), '0/1', 0, 'a', fate, '', now(), 1, 'public', 'outbox', '{}', '{}',
                       '{}', false, 1, id_hash, 1
                FROM (VALUES ('dead', 1), ('skipped', 2)) AS parked (fate, id_hash)";
    database.sql().run(park).await;
    refuses(&database, &settings, &["1 event in `pgoutbox.parked`"]).await;
    assert_eq!(there(&database).await, made);

    // What it says to type also ends a reader.
    let _relay = Relay::streaming(&settings).await;
    let said = dropped(&database, &settings, &["--force"]).await;
    assert!(
        said.contains("stopped  the connection of client") && said.contains("2 parked events"),
        "{said}"
    );
    assert_eq!(there(&database).await, [""; 0]);
}

async fn a_message_that_was_not_delivered_is_found_behind_others(server: Server) {
    let database = Database::create(server, "message").await;
    let settings =
        settings(&database).with("source.postgres.messages", json!([{"prefix": "outbox"}]));
    init(&database, &settings, &["--create-table"]).await;
    let emit = async |prefix: &str, count: u32| {
        let emit = format!(
            "SELECT pg_logical_emit_message(true, '{prefix}', '{{}}') FROM generate_series(1, {count})"
        );
        database.sql().run(&emit).await;
    };
    emit("outbox2", 1100).await;
    let said = dropped(&database, &settings, &["--dry-run"]).await;
    assert!(said.contains("drop     slot "), "{said}");
    emit("outbox", 2).await;
    refuses(&database, &settings, &["at least 2 events"]).await;
}

async fn refuses(database: &Database, settings: &Settings, words: &[&str]) {
    let ended = drop(database, settings, &[]).await;
    assert!(!ended.success && ended.stdout.is_empty(), "{ended:?}");
    for word in words.iter().chain(&["`pgoutbox drop -c ", " --url ADMIN --force`"]) {
        assert!(ended.stderr.contains(word), "{word} in {ended:?}");
    }
}

async fn drop_keeps_what_others_made_or_need(server: Server) {
    let database = Database::create(server, "keep").await;
    let name = database.name();
    let sql = database.sql();
    database.create_outbox().await;
    sql.value(&format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")).await;
    let first = settings(&database);
    init(&database, &first, &[]).await;
    let second = settings(&database)
        .with("source.postgres.slot", format!("{name}_2"))
        .with("source.postgres.publication", "shared");
    init(&database, &second, &[]).await;
    let third = second.clone().with("source.postgres.slot", format!("{name}_3"));
    init(&database, &third, &["--share-publication"]).await;

    let said = dropped(&database, &first, &[]).await;
    for part in [
        &format!("kept     publication {name}: slot "),
        &format!("kept     slot {name}: another client created it"),
        &format!("dropped  relay state for slot {name}\n"),
    ] {
        assert!(said.contains(part), "{part} in {said}");
    }
    let ended = drop(&database, &second, &["--slot", name]).await;
    assert!(!ended.success && ended.stderr.contains("has no relay state"), "{ended:?}");
    sql.value(&format!("SELECT pg_drop_replication_slot('{name}')")).await;

    let said = dropped(&database, &second, &[]).await;
    let shared = format!("kept     publication shared: slot {name}_3 may use it\n");
    assert!(said.contains(&shared) && !said.contains("schema"), "{said}");
    assert_eq!(check(&third).await.of("error"), [""; 0]);
    let said = dropped(&database, &third, &[]).await;
    assert_eq!(there(&database).await, [format!("publication {name}")], "{said}");
    let said = dropped(&database, &first, &[]).await;
    assert!(said.contains("not marked as created by `init`"), "{said}");
}

/// A slot without a reader fills the disk, and its own relay's configuration may be gone.
async fn a_slot_that_was_left_behind_is_named_and_dropped_as_printed(server: Server) {
    let database = Database::create(server, "left").await;
    let name = database.name();
    let first = settings(&database);
    init(&database, &first, &["--create-table"]).await;
    let old = format!("{name}_old");
    let second = first
        .clone()
        .with("source.postgres.slot", &*old)
        .with("source.postgres.publication", &*old);
    init(&database, &second, &[]).await;

    let fix = check(&first).await.fix("warning", &[&old, "inactive since", "of WAL"]);
    let [command] = typed(&fix)[..] else { panic!("{fix}") };
    assert!(command.starts_with("pgoutbox drop -c "), "{command}");
    assert!(command.ends_with(&format!(" --slot {old} --url ADMIN")), "{command}");
    let said = dropped(&database, &first, &["--slot", &old]).await;
    assert!(said.contains(&format!("dropped  publication {old}\n")), "{said}");
    assert!(!check(&first).await.of("warning").iter().any(|line| line.contains(&old)));
    assert_eq!(there(&database).await.len(), 3);
}

async fn a_lost_slot_is_dropped_once_its_rows_are_given_up(server: Server) {
    let settings_of_server = [("max_slot_wal_keep_size", "1MB"), ("max_wal_size", "32MB")];
    let postgres = PrivatePostgres::start(server, &settings_of_server).await;
    let database = Database::create_on(&postgres.cluster(), "lost").await;
    let settings = settings(&database);
    init(&database, &settings, &["--create-table"]).await;
    insert(&database).await;
    let lose = "SELECT pg_logical_emit_message(false, 'x', repeat('x', 1000000))
                FROM generate_series(1, 40)";
    database.sql().value(lose).await;
    database.sql().run("CHECKPOINT").await;
    check(&settings).await.fix("error", &["is lost"]);
    refuses(&database, &settings, &["1 row is not known to be published"]).await;
    dropped(&database, &settings, &["--force"]).await;
    assert_eq!(there(&database).await, [""; 0]);
}

async fn a_standby_has_nothing_to_drop(server: Server) {
    let primary = PrivatePostgres::start(server, &[]).await;
    let standby = primary.start_standby(&[]).await;
    let database = Database::create_on(&primary.cluster(), "standby").await;
    let there = standby.cluster();
    wait_until("the standby to have the database", async || {
        there.try_connect(database.name()).await.ok()
    })
    .await;
    let url = there.url(database.name());
    let ended = command(&settings(&database), "drop", &["--url", &url]).await;
    assert!(!ended.success && ended.stderr.contains("connect to the primary"), "{ended:?}");
}

async fn insert(database: &Database) {
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                  VALUES ('order', 'a', 'placed', '{}')";
    database.sql().run(insert).await;
}

async fn an_owner_without_replication_creates_and_drops_the_relay(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "owner").await;
    let name = database.name();
    let sql = database.sql();
    let settings = settings(&database);
    sql.run(&format!("CREATE ROLE owner LOGIN PASSWORD 'x'; ALTER DATABASE {name} OWNER TO owner"))
        .await;
    let url = database.cluster().url_of("owner", "x", name);
    let created = command(&settings, "init", &["--url", &url, "--create-table"]).await;
    assert!(created.success, "{created:?}");
    let drop = async || command(&settings, "drop", &["--url", &url]).await;
    insert(&database).await;
    assert!(drop().await.stderr.contains("has at least 1 event to deliver"));
    let mut relay = Relay::streaming(&settings).await;
    relay.wait_printed(1).await;
    assert!(relay.terminate().await.success());

    for (change, undo) in [
        (format!("ALTER ROLE {name} NOREPLICATION"), format!("ALTER ROLE {name} REPLICATION")),
        (
            format!("ALTER PUBLICATION {name} OWNER TO postgres"),
            format!("ALTER PUBLICATION {name} OWNER TO owner"),
        ),
    ] {
        sql.run(&change).await;
        let denied = drop().await;
        assert!(!denied.success && !denied.stderr.contains("--force"), "{denied:?}");
        assert_eq!(there(&database).await.len(), 3);
        sql.run(&undo).await;
    }
    let ended = drop().await;
    assert!(ended.success && there(&database).await.is_empty(), "{ended:?}");
}
