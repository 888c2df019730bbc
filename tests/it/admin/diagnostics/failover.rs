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
