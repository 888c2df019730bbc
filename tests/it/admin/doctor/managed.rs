//! Servers with the marks of a cloud or a cluster's manager: what to do is said in its words.

use super::*;

on_each_postgres!(patroni_and_cloudnativepg_are_told_to_keep_the_slot);

/// Roles, and parts of what is to be done about `wal_level` and `max_slot_wal_keep_size`.
const CLOUDS: [(&str, &str, &str); 5] = [
    (
        "rds_superuser",
        "set `rds.logical_replication` to `1` in the DB parameter group",
        "set `max_slot_wal_keep_size` to `102400` in the DB parameter group",
    ),
    (
        "cloudsqlsuperuser",
        "--database-flags=cloudsql.logical_decoding=on`",
        "--database-flags=max_slot_wal_keep_size=102400`",
    ),
    (
        "azure_pg_admin",
        "--name wal_level --value logical`",
        "--name max_slot_wal_keep_size --value 102400`",
    ),
    ("neon_superuser", "enable Logical Replication", "ask Neon support"),
    ("supabase_admin", "--config wal_level=logical`", "--config max_slot_wal_keep_size=100GB`"),
];

/// Without a superuser, as all of them are.
#[tokio::test(flavor = "multi_thread")]
async fn each_cloud_has_its_own_way_to_change_a_setting() {
    let marks = [
        ("rds.logical_replication", "0"),
        ("cloudsql.logical_decoding", "off"),
        ("azure.extensions", ""),
        ("neon.timeline_id", "1"),
        ("wal_level", "replica"),
    ];
    let mut postgres = PrivatePostgres::start(Server::Oldest, &marks).await;
    let database = Database::create_on(&postgres.cluster(), "clouds").await;
    database.create_outbox().await;
    let name = database.name().to_owned();
    let settings = Settings::new(&database, &Topics::new(&kafka_brokers(), "clouds"))
        .with("sinks", json!({"out": {"stdout": {}}}))
        .with("routes", json!([{"sink": "out"}]));
    for (role, level, _) in CLOUDS {
        database.sql().run(&format!("CREATE ROLE {role}")).await;
        let fix = check(&settings).await.fix("error", &["`wal_level` is `replica`"]);
        assert!(fix.contains(level) && fix.contains("restart"), "{role}: {fix}");
        database.sql().run(&format!("DROP ROLE {role}")).await;
    }

    assert!(postgres.stop("fast").done);
    postgres.start_again_with(&["-c", "wal_level=logical"]).await;
    let sql = postgres.cluster().connect(&name).await;
    sql.run(&format!("ALTER ROLE {name} NOREPLICATION")).await;
    sql.run("CREATE ROLE rds_superuser").await;
    let said = init(&database, &settings, &[]).await;
    let grant = format!("`GRANT rds_replication TO \"{name}\"`");
    assert!(said.contains("cannot replicate") && said.contains(&grant), "{said}");
    sql.run("DROP ROLE rds_superuser").await;

    sql.run(&format!("ALTER ROLE {name} REPLICATION")).await;
    init(&database, &settings, &[]).await;
    sql.run("CREATE ROLE rds_superuser").await;
    let relay = Relay::streaming(&settings).await;
    wait_until("a warning in the cloud's words", async || {
        let warnings = relay.status().await?["monitor"]["warnings"].to_string();
        (warnings.contains(CLOUDS[0].2) && !warnings.contains("ALTER SYSTEM")).then_some(())
    })
    .await;
    drop(relay);
    sql.run(&format!("DROP ROLE rds_superuser; ALTER ROLE {name} NOREPLICATION")).await;
    for (role, _, room) in CLOUDS {
        sql.run(&format!("CREATE ROLE {role}")).await;
        let checked = check(&settings).await;
        let fix = checked.fix("warning", &["`max_slot_wal_keep_size`", "is unlimited"]);
        assert!(fix.contains(room) && !fix.contains("pg_reload_conf"), "{role}: {fix}");
        let fix = checked.fix("error", &["replication connection", "42501"]);
        let grant = match role {
            "rds_superuser" => grant.clone(),
            _ => format!("`ALTER ROLE \"{name}\" REPLICATION`"),
        };
        assert_eq!(fix, grant, "{role}");
        sql.run(&format!("DROP ROLE {role}")).await;
    }
}

async fn patroni_and_cloudnativepg_are_told_to_keep_the_slot(server: Server) {
    let marks = [("max_slot_wal_keep_size", "10GB"), ("cnpg.config_sha256", "1")];
    let mut postgres = PrivatePostgres::start(server, &marks).await;
    let admin = postgres.cluster().connect("postgres").await;
    // Patroni starts its servers so.
    assert!(postgres.stop("fast").done);
    let arguments = ["--cluster_name=shop", "--track_commit_timestamp=off", "--wal_log_hints=on"];
    postgres.start_again_with(&arguments).await;
    drop(admin);
    let successor = [("primary_slot_name", "standby"), ("hot_standby_feedback", "on")];
    let admin = postgres.cluster().connect("postgres").await;
    admin.value("SELECT pg_create_physical_replication_slot('standby', true)").await;
    let _standby = postgres.start_standby(&successor).await;
    let healthy = Healthy::on(postgres).await;
    let slot = format!("slot `{}`", healthy.database.name());

    let fix = finds(&healthy.settings, &[&slot, "Patroni"]).await;
    let edit = match server.major() {
        ..17 => format!("-s slots.{}.type=logical ", healthy.database.name()),
        _ => "--pg sync_replication_slots=on ".to_owned(),
    };
    assert!(fix.contains(&format!("`patronictl edit-config shop {edit}")), "{fix}");

    admin.run("CREATE ROLE streaming_replica").await;
    let fix = finds(&healthy.settings, &[&slot, "CloudNativePG"]).await;
    assert!(fix.contains("`kubectl patch cluster shop "), "{fix}");
    let patch = fix.split('\'').nth(1).unwrap();
    let patch: serde_json::Value = serde_json::from_str(patch).unwrap();
    let copies = &patch["spec"]["replicationSlots"]["highAvailability"];
    assert_eq!(copies["synchronizeLogicalDecoding"], true);
}
