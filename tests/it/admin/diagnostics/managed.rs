//! Tests that fixes use the provider's own commands on a cloud service, or under Patroni or
//! CloudNativePG.
//!
//! pgoutbox recognizes a provider by its characteristic settings and roles, which these tests add
//! to an ordinary server.

use super::*;

on_each_postgres!(patroni_and_cloudnativepg_get_their_own_fix_for_slot_failover);

/// Each entry has the role that identifies a cloud, a part of its fix for `wal_level`, and a part
/// of its fix for `max_slot_wal_keep_size`. The advised size is 100 GB, which most clouds take as
/// 102400 MB.
const CLOUDS: [(&str, &str, &str); 7] = [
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
    (
        "alloydbsuperuser",
        "--region=REGION --database-flags=alloydb.logical_decoding=on`",
        "--region=REGION --database-flags=max_slot_wal_keep_size=102400`",
    ),
    (
        "pscale_superuser",
        "set `wal_level` to `logical` under Clusters > Parameters",
        "set `max_slot_wal_keep_size` to `100GB` under Clusters > Parameters",
    ),
    ("neon_superuser", "enable Logical Replication", "ask Neon support"),
    ("supabase_admin", "--config wal_level=logical`", "--config max_slot_wal_keep_size=100GB`"),
];

/// None of these clouds gives its users a superuser, so a fix cannot use `ALTER SYSTEM`.
#[tokio::test(flavor = "multi_thread")]
async fn each_cloud_has_its_own_way_to_change_a_setting() {
    // The server has the settings of all clouds, so the role that exists decides which cloud is
    // detected.
    let server_settings = [
        ("rds.logical_replication", "0"),
        ("cloudsql.logical_decoding", "off"),
        ("alloydb.logical_decoding", "off"),
        ("azure.extensions", ""),
        ("neon.timeline_id", "1"),
        ("wal_level", "replica"),
    ];
    let mut postgres = PrivatePostgres::start(Server::Oldest, &server_settings).await;
    let database = Database::create_on(&postgres.cluster(), "clouds").await;
    database.create_outbox().await;
    let name = database.name().to_owned();
    let settings = Settings::new(&database, &Topics::new(&kafka_brokers(), "clouds"))
        .with("sinks", json!({"out": {"stdout": {}}}))
        .with("routes", json!([{"sink": "out"}]));

    for (role, wal_level_fix, _) in CLOUDS {
        database.sql().run(&format!("CREATE ROLE {role}")).await;
        let fix = check(&settings)
            .await
            .expect_finding_and_get_fix("error", &["`wal_level` is `replica`"]);
        assert!(fix.contains(wal_level_fix) && fix.contains("restart"), "{role}: {fix}");
        database.sql().run(&format!("DROP ROLE {role}")).await;
    }

    // With `wal_level` fixed, `init` advises RDS's way of granting the replication privilege.
    assert!(postgres.stop("fast").has_stopped);
    postgres.start_again_with(&["-c", "wal_level=logical"]).await;
    let sql = postgres.cluster().connect(&name).await;
    sql.run(&format!("ALTER ROLE {name} NOREPLICATION")).await;
    sql.run("CREATE ROLE rds_superuser").await;
    let output = init(&database, &settings, &[]).await;
    let grant = format!("`GRANT rds_replication TO \"{name}\"`");
    assert!(output.contains("cannot replicate") && output.contains(&grant), "{output}");
    sql.run("DROP ROLE rds_superuser").await;

    // A running relay's status gives RDS's fix too.
    sql.run(&format!("ALTER ROLE {name} REPLICATION")).await;
    init(&database, &settings, &[]).await;
    sql.run("CREATE ROLE rds_superuser").await;
    let relay = Relay::streaming(&settings).await;
    let (_, _, rds_keep_size_fix) = CLOUDS[0];
    wait_until("a warning in the cloud's words", async || {
        let warnings = relay.status().await?["monitor"]["warnings"].to_string();
        (warnings.contains(rds_keep_size_fix) && !warnings.contains("ALTER SYSTEM")).then_some(())
    })
    .await;
    drop(relay);

    // `check` gives each cloud's fixes for unlimited slot WAL and for the missing replication
    // privilege.
    sql.run(&format!("DROP ROLE rds_superuser; ALTER ROLE {name} NOREPLICATION")).await;
    for (role, _, keep_size_fix) in CLOUDS {
        sql.run(&format!("CREATE ROLE {role}")).await;
        let report = check(&settings).await;
        let fix = report
            .expect_finding_and_get_fix("warning", &["`max_slot_wal_keep_size`", "is unlimited"]);
        assert!(fix.contains(keep_size_fix) && !fix.contains("pg_reload_conf"), "{role}: {fix}");
        // SQLSTATE 42501 is `insufficient_privilege`.
        let fix = report.expect_finding_and_get_fix("error", &["replication connection", "42501"]);
        let grant = match role {
            "rds_superuser" => grant.clone(),
            _ => format!("`ALTER ROLE \"{name}\" REPLICATION`"),
        };
        assert_eq!(fix, grant, "{role}");

        // Azure and Neon can drop a slot of their own accord, which `check` must point out.
        let drops_slots = ["azure_pg_admin", "neon_superuser"].contains(&role);
        let mentions_drop = report
            .findings("ok")
            .iter()
            .any(|line| line.contains("even with `on_slot_lost: recover`"));
        assert_eq!(mentions_drop, drops_slots, "{role}: {report:?}");
        sql.run(&format!("DROP ROLE {role}")).await;
    }
}

async fn patroni_and_cloudnativepg_get_their_own_fix_for_slot_failover(server: Server) {
    let server_settings = [("max_slot_wal_keep_size", "10GB"), ("cnpg.config_sha256", "1")];
    let mut postgres = PrivatePostgres::start(server, &server_settings).await;
    let unused_connection = postgres.cluster().connect("postgres").await;
    // Patroni is recognized by these settings, which it passes on the command line.
    assert!(postgres.stop("fast").has_stopped);
    let arguments = ["--cluster_name=shop", "--track_commit_timestamp=off", "--wal_log_hints=on"];
    postgres.start_again_with(&arguments).await;
    drop(unused_connection);

    let standby_settings = [("primary_slot_name", "standby"), ("hot_standby_feedback", "on")];
    let admin = postgres.cluster().connect("postgres").await;
    admin.value("SELECT pg_create_physical_replication_slot('standby', true)").await;
    let _standby = postgres.start_standby(&standby_settings).await;
    let healthy = HealthySetup::on_server(postgres).await;
    let slot = format!("slot `{}`", healthy.database.name());

    let fix = wait_for_warning(&healthy.settings, &[&slot, "Patroni"]).await;
    // From version 17, PostgreSQL synchronizes slots itself. Before that, Patroni must copy the
    // slot to the standby.
    let edit = match server.major() {
        ..17 => format!("-s slots.{}.type=logical ", healthy.database.name()),
        _ => "--pg sync_replication_slots=on ".to_owned(),
    };
    assert!(fix.contains(&format!("`patronictl edit-config shop {edit}")), "{fix}");

    // This role, together with the `cnpg` setting, identifies CloudNativePG.
    admin.run("CREATE ROLE streaming_replica").await;
    let fix = wait_for_warning(&healthy.settings, &[&slot, "CloudNativePG"]).await;
    assert!(fix.contains("`kubectl patch cluster shop "), "{fix}");
    // The command has its JSON patch in single quotes.
    let patch = fix.split('\'').nth(1).unwrap();
    let patch: serde_json::Value = serde_json::from_str(patch).unwrap();
    let high_availability = &patch["spec"]["replicationSlots"]["highAvailability"];
    assert_eq!(high_availability["synchronizeLogicalDecoding"], true);

    // PlanetScale has its own fix too, even if Patroni runs the server.
    admin.run("DROP ROLE streaming_replica; CREATE ROLE pscale_superuser").await;
    let fix = wait_for_warning(&healthy.settings, &[&slot, "PlanetScale"]).await;
    let add_slot = format!("add `{}` to Logical slot name", healthy.database.name());
    assert!(fix.contains(&add_slot), "{fix}");
}

/// Makes `pg_ls_waldir` and `pg_stat_wal` fail as they do on Aurora.
const REJECT_WAL_STATISTICS_SQL: &str = "
SET allow_system_table_mods = on;
ALTER FUNCTION pg_catalog.pg_ls_waldir RENAME TO original_ls_waldir;
CREATE FUNCTION pg_catalog.pg_ls_waldir() RETURNS TABLE (name text, size bigint, modification timestamptz)
    LANGUAGE plpgsql AS 'BEGIN RAISE feature_not_supported; END';
ALTER VIEW pg_catalog.pg_stat_wal RENAME TO original_stat_wal;
CREATE VIEW pg_catalog.pg_stat_wal AS SELECT size AS wal_bytes, modification AS stats_reset FROM pg_ls_waldir();
GRANT SELECT ON pg_catalog.pg_stat_wal TO public";

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_rejects_wal_statistics_is_still_checked_and_monitored() {
    let healthy = HealthySetup::new(Server::Oldest).await;
    healthy.database.sql().run(REJECT_WAL_STATISTICS_SQL).await;
    wait_for_clean_check(&healthy.settings).await;

    // With the volume's size, every sample asks for a listing of `pg_wal`.
    let monitor = json!({"interval": "200ms", "wal_volume_size": "100GiB"});
    let settings = healthy.settings.clone().with("monitor", monitor);
    let relay = Relay::streaming(&settings).await;
    wait_for_report_without_wal_files(&relay, "listing WAL files").await;

    // The relay's role already has `pg_monitor`. If the server still denies it `pg_ls_waldir`, the
    // report must blame the server, because granting `pg_monitor` again would not help.
    healthy.database.sql().run("REVOKE ALL ON FUNCTION pg_ls_waldir() FROM public").await;
    wait_for_report_without_wal_files(&relay, "this server does not provide them").await;
}

/// Waits until the monitor reports the slot, and gives `reason` for a missing value.
async fn wait_for_report_without_wal_files(relay: &Relay, reason: &str) {
    wait_until(reason, async || {
        let report = relay.status().await?["monitor"].take();
        let has_reason = report["missing"].to_string().contains(reason);
        (has_reason && report["slot"]["active"] == true).then_some(())
    })
    .await;
}
