//! Keeps `idle_replication_slot_timeout` (PostgreSQL 18 and later) from invalidating the slot of a
//! relay that runs but does not stream, for example because it waits for its broker, is halted or
//! backfills.
//!
//! The server counts the timeout from the slot's last release. The monitor therefore *touches* an
//! idle slot: it makes the server acquire the slot and release it again. A touched slot is not at
//! risk, so the forecast includes the timeout only if the touch fails.

use std::time::Duration;

use pgoutbox_postgres_client::RenderRemedy as _;
use pgoutbox_postgres_client::{HasSqlState as _, SqlSession, SqlState};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_state::Source;
use pgoutbox_postgres_store::StoredState;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::status::state::ReportedOrigin;
use pgoutbox_report::finding::Remedy;

use super::report::SlotReport;

/// An SQL expression for the timeout in seconds. It is NULL if the timeout is disabled, or the
/// server has no such setting.
pub(super) const IDLE_TIMEOUT_SQL: &str = "\
nullif(extract(epoch FROM current_setting('idle_replication_slot_timeout', true)::interval), 0)";

/// The monitor takes at least this many samples within the timeout, however long `monitor.interval`
/// is.
const MIN_SAMPLES_PER_TIMEOUT: f64 = 8.0;

/// Touches the relay's slot if that is due, and adds the timeout to the report's forecast if the
/// touch fails, as it does if the relay's role may not call `pg_replication_slot_advance`. The
/// errors that [`touch_if_due`] expects count as success.
pub(super) async fn keep_slot(
    session: &SqlSession,
    report: &mut SlotReport,
) -> Result<(), Failure> {
    let Some(timeout_seconds) = report.idle_timeout_seconds else { return Ok(()) };
    let Some(slot) = &report.slot else { return Ok(()) };
    if slot.active || slot.is_lost() {
        return Ok(());
    }
    let Err(failure) = touch_if_due(session, &slot.name).await else { return Ok(()) };
    let is_connection_lost = failure.error_code().is_none();
    if is_connection_lost {
        return Err(failure);
    }

    let fix = disable_idle_timeout().render(report.managed.as_ref());
    let seconds_left = (timeout_seconds - slot.inactive_seconds).max(0.0);
    report.add_warning(ReportedOrigin::Other, failure.to_string(), fix);
    if report.seconds_to_exhaustion.is_none_or(|by_wal_size| seconds_left < by_wal_size) {
        report.seconds_to_exhaustion = Some(seconds_left);
        report.idle_timeout_cause = Some(failure.to_string());
    }
    Ok(())
}

/// Touches the slot of a relay that was switched to polling, if the relay has yet to deliver the
/// events in that slot.
pub(super) async fn keep_unfinished_slot(session: &SqlSession, slot: &str) -> Result<(), Failure> {
    let stored = StoredState::read(session, slot).await?;
    if stored.is_some_and(|stored| stored.source() == Source::Slot) {
        touch_if_due(session, slot).await?;
    }
    Ok(())
}

/// Returns the longest delay before the next sample that still touches the slot in time, or `None`
/// without a timeout.
pub(super) fn max_sample_delay(report: &SlotReport) -> Option<Duration> {
    Duration::try_from_secs_f64(report.idle_timeout_seconds? / MIN_SAMPLES_PER_TIMEOUT).ok()
}

/// Returns the fix for a slot that the relay cannot keep from timing out.
pub fn disable_idle_timeout() -> Remedy {
    let note = "";
    Remedy::set("idle_replication_slot_timeout", "0", note)
}

/// Touches the slot if it has been idle for a quarter of the timeout. While a command that may need
/// the slot is connected, the touch waits until three quarters have passed.
///
/// The touch is a request to move the slot backward, which the server rejects right after it has
/// acquired the slot. A valid request would hold the slot while the server decodes WAL or waits for
/// standbys, and so would delay a takeover.
async fn touch_if_due(session: &SqlSession, name: &str) -> Result<(), Failure> {
    // The SQL comment is for whoever finds the rejected statement in the server's log.
    let sql = format!(
        "/* pgoutbox restarts the idle time of its slot; this error is expected */
         SELECT pg_replication_slot_advance(slot_name, '0/1')
         FROM pg_replication_slots AS slot
         WHERE slot_name = {} AND database = current_database() AND plugin = 'pgoutput'
           AND NOT active AND wal_status <> 'lost' AND NOT pg_is_in_recovery()
           AND extract(epoch FROM clock_timestamp() - (to_jsonb(slot) ->> 'inactive_since')::timestamptz)
               >= {IDLE_TIMEOUT_SQL} * CASE WHEN EXISTS (
                   SELECT FROM pg_stat_activity
                   WHERE datname = current_database()
                     AND application_name IN ('pgoutbox drop', 'pgoutbox recover', 'pgoutbox reshard')
               ) THEN 0.75 ELSE 0.25 END",
        literal(name)
    );
    let expected_errors = [
        // The server has refused to move the slot backward.
        SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE,
        // Another client has just acquired or dropped the slot.
        SqlState::OBJECT_IN_USE,
        SqlState::UNDEFINED_OBJECT,
    ];
    let error_context = format!("keeping slot `{name}` from `idle_replication_slot_timeout`");
    match session.batch(&error_context, &sql).await {
        Err(failure) if failure.is_any(&expected_errors) => Ok(()),
        result => result,
    }
}
