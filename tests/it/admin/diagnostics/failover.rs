//! Tests that `check` warns about a slot that a promoted standby would lack, or that can get ahead
//! of the standby.

use std::process::Command;

use super::*;
use crate::admin::verify::record_all_rows_as_processed;
use crate::support::postgres_client;

/// This test needs the newest server, because failover slots were added in PostgreSQL 17.
#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_a_promotion_would_lose_is_found() {
    // Without this limit, `check` would have another warning.
    let settings = [("max_slot_wal_keep_size", "10GB")];
    let postgres = PrivatePostgres::start(Server::Newest, &settings).await;
    let cluster = postgres.cluster();
    let admin = cluster.connect("postgres").await;
    admin.value("SELECT pg_create_physical_replication_slot('standby')").await;
    let standby = postgres.start_standby(&[("primary_slot_name", "standby")]).await;
    let healthy = HealthySetup::on_server(postgres).await;
    let name = healthy.database.name();
    recreate_slot_without_failover(&healthy).await;

    // The first fix is a `psql` command that enables failover for the slot.
    let slot = format!("slot `{name}`");
    let fix = wait_for_warning(&healthy.settings, &[&slot, "is not a failover slot"]).await;
    let psql = &code_spans(&fix)[0];
    let program = postgres_client("psql");
    let output = Command::new("sh")
        .arg("-c")
        .arg(psql.replace("psql", program.get_program().to_str().unwrap()))
        .env("PGPASSWORD", "relay")
        .output()
        .unwrap();
    assert!(output.status.success(), "{psql}: {output:?}");

    // The second fix makes the slot wait for the standby.
    let warning_words = ["`synchronized_standby_slots`", "is empty"];
    let fix = wait_for_warning(&healthy.settings, &warning_words).await;
    for statement in code_spans(&fix) {
        healthy.database.sql().run(&statement).await;
    }
    wait_for_clean_check(&healthy.settings).await;
    // The standby must keep running until the last check has passed.
    drop(standby);
}

/// This test needs the oldest server, because `wal_level = replica` suffices from PostgreSQL 19.
#[tokio::test(flavor = "multi_thread")]
async fn a_standbys_wal_level_is_fixed_before_anything_else() {
    let postgres = PrivatePostgres::start(Server::Oldest, &[]).await;
    let mut standby = postgres.start_standby(&[("wal_level", "replica")]).await;
    let healthy = HealthySetup::on_server(postgres).await;
    let settings = with_standby_in_url(&healthy, &standby);

    let fix = wait_for_warning(&settings, &["has no copy", "lacks `wal_level = logical`"]).await;
    assert_eq!(code_spans(&fix), ["wal_level = logical"]);
    standby.cluster().connect("postgres").await.alter_system("wal_level", "logical").await;
    assert!(standby.stop("fast").has_stopped);
    standby.start_again().await;

    let fix = wait_for_warning(&settings, &["has no copy", "lacks PostgreSQL 17"]).await;
    assert!(!fix.contains("sync_replication_slots"), "{fix}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_no_longer_advances_is_found() {
    let postgres = PrivatePostgres::start(Server::Newest, &[]).await;
    let standby = postgres.start_failover_standby().await;
    let healthy = HealthySetup::on_server(postgres).await;
    let settings = with_standby_in_url(&healthy, &standby);
    let _relay = Relay::streaming(&settings).await;

    // PostgreSQL keeps a new copy temporary until the primary's slot has advanced.
    let standby_sql = standby.cluster().connect("postgres").await;
    let has_copy = "SELECT 1 FROM pg_replication_slots WHERE synced AND NOT temporary";
    wait_until("a permanent copy", async || {
        healthy.database.sql().run("SELECT pg_current_xact_id(), pg_log_standby_snapshot()").await;
        standby_sql.value(has_copy).await
    })
    .await;

    standby_sql.alter_system("sync_replication_slots", "off").await;
    let fix = wait_for_warning(&settings, &["does not keep up to date"]).await;
    assert_eq!(code_spans(&fix), ["sync_replication_slots = on"]);
}

/// Returns the settings of `healthy`, with a URL that also lists `standby`.
fn with_standby_in_url(healthy: &HealthySetup, standby: &PrivatePostgres) -> Settings {
    let name = healthy.database.name();
    let primary_port = healthy.database.cluster().port();
    let standby_port = standby.cluster().port();
    let url =
        format!("postgres://{name}:relay@127.0.0.1:{primary_port},127.0.0.1:{standby_port}/{name}");
    healthy.settings.clone().with("source.postgres.url", url)
}

/// Replaces the slot with one that lacks the `failover` option, as if it had been created before
/// PostgreSQL 17.
async fn recreate_slot_without_failover(healthy: &HealthySetup) {
    let sql = healthy.database.sql();
    let name = healthy.database.name();
    sql.value(&format!("SELECT pg_drop_replication_slot('{name}')")).await;
    sql.value(&format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")).await;
    // The new slot misses the existing row, and `check` would otherwise report that gap too.
    record_all_rows_as_processed(&healthy.database).await;
}
