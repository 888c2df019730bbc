//! Tests that a relay which does not stream keeps `idle_replication_slot_timeout` from invalidating
//! its slot, and warns if it cannot. The monitor restarts the slot's idle time with a call of
//! `pg_replication_slot_advance` that does not move the slot.
//!
//! Only a checkpoint enforces the timeout. None runs here, so that a slow machine cannot lose the
//! slot.

use super::{SAMPLE_INTERVAL, StalledSlot};
use crate::support::{Server, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_relay_keeps_its_slot_or_forecasts_the_timeout() {
    // The value -1 lifts the limit on retained WAL, so only the idle timeout can cause a forecast.
    let settings = [
        ("idle_replication_slot_timeout", "2s"),
        ("checkpoint_timeout", "1d"),
        ("max_slot_wal_keep_size", "-1"),
    ];
    let fixture = StalledSlot::start(Server::Newest, &settings, SAMPLE_INTERVAL).await;
    let sql = fixture.database.sql();
    let positions = "SELECT confirmed_flush_lsn, restart_lsn FROM pg_replication_slots";
    let initial_positions = sql.rows(positions).await;
    // Write WAL to which the slot could advance, so that the test would notice if it did.
    let wal_bytes = 1000;
    fixture.write_wal(wal_bytes).await;

    // The idle time restarts again and again, but the slot does not move, and nothing is forecast.
    for _ in 0..2 {
        let now = sql.rows("SELECT now()").await.remove(0).remove(0).unwrap();
        let restarted =
            format!("SELECT 1 FROM pg_replication_slots WHERE inactive_since > '{now}'");
        wait_until("the idle time restarts", async || sql.rows(&restarted).await.pop()).await;
    }
    assert_eq!(sql.rows(positions).await, initial_positions);
    let report = fixture.wait_for_report("a sample", |_| true).await;
    assert!(report["seconds_to_exhaustion"].is_null(), "{report}");

    // Without this privilege, the monitor cannot restart the idle time. It must warn, and the
    // warning must have a fix that works.
    sql.run("REVOKE EXECUTE ON FUNCTION pg_replication_slot_advance FROM PUBLIC").await;
    let report =
        fixture.wait_for_report("no time is left", |it| it["seconds_to_exhaustion"] == 0.0).await;
    let warning = report["warnings"].as_array().unwrap().last().unwrap().as_str().unwrap();
    let (cause, fix) = warning.rsplit_once("; fix: ").unwrap();
    assert!(cause.contains("`idle_replication_slot_timeout`"), "{warning}");

    // Run the SQL statements that the fix has between backticks.
    for statement in fix.split('`').skip(1).step_by(2).flat_map(|code| code.split(';')) {
        sql.run(statement).await;
    }
    fixture.wait_for_report("no forecast", |it| it["seconds_to_exhaustion"].is_null()).await;
}
