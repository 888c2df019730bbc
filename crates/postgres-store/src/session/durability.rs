//! Finds out when the writes to `pgoutbox.parked` would survive a failover, so that no confirmed
//! event can be lost.
//!
//! The server streams only durable WAL, so a write's barrier is met once the replication stream has
//! passed it. With a backlog, however, the stream reaches the barrier only at the backlog's end,
//! and the slot would stand still until then. So between two store jobs, the
//! [worker](super::worker) also asks the server which position is durable.

use std::time::Duration;

use pgoutbox_outbox::Position;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_table::ServerRun;
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use tokio::time::Instant;

/// The time between two checks. It grows while the durable position stands still, for example
/// because a standby is down.
const CHECK_INTERVAL: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(50), longest: Duration::from_secs(2) };

/// Selects the lowest position that the standbys in `synchronized_standby_slots` have flushed, and
/// no row if one of them has no usable physical slot. If none is listed, it selects the end of the
/// WAL, because every write of parked events has already waited for this server's disk. The caller
/// adds a test to the final `HAVING` clause that the server has not restarted or failed over.
///
/// Before PostgreSQL 17, the extension `pg_failover_slots` has the equivalent of
/// `synchronized_standby_slots`.
const DURABLE_POSITION: &str = r#"
SELECT coalesce(min(slot.restart_lsn), pg_current_wal_insert_lsn())::text
FROM regexp_split_to_table(
         concat(current_setting('synchronized_standby_slots', true), ',',
                current_setting('pg_failover_slots.standby_slot_names', true)),
         '[[:space:],"]+') AS listed (name)
LEFT JOIN pg_replication_slots AS slot
       ON slot.slot_name::text = lower(listed.name)
      AND slot.slot_type = 'physical' AND slot.wal_status <> 'lost'
WHERE listed.name <> ''
HAVING count(*) = count(slot.restart_lsn)"#;

/// Returns the position up to which the relay's writes are durable. Returns `None` if that is
/// unknown, or if the server has restarted or failed over since the writes were made. `server_run`
/// identifies the server that took the writes.
pub(super) async fn durable_position(
    session: &SqlSession,
    server_run: &ServerRun,
) -> Result<Option<Position>, Failure> {
    let context = "checking whether the standbys have the parked events";
    let sql = format!("{DURABLE_POSITION} AND {}", server_run.condition());
    let row = session.query_opt(context, &sql, &[]).await?;
    let position = row.and_then(|row| row.get::<_, &str>(0).parse::<Lsn>().ok());
    Ok(position.map(Position::from))
}

/// Decides when to ask for the [`durable_position`]: only while the relay waits for a barrier.
#[derive(Debug)]
pub(super) struct DurabilityChecks {
    /// The latest barrier that the relay has been given.
    barrier: Position,
    /// The latest position that was found to be durable.
    durable: Position,
    checks_without_progress: u32,
    next_check: Instant,
}

impl DurabilityChecks {
    pub(super) fn new() -> Self {
        Self {
            barrier: Position::default(),
            durable: Position::default(),
            checks_without_progress: 0,
            next_check: Instant::now(),
        }
    }

    pub(super) fn on_barrier(&mut self, barrier: Position) {
        self.barrier = self.barrier.max(barrier);
    }

    /// When the next check is due. `None` if every barrier has been met.
    pub(super) fn due_at(&self) -> Option<Instant> {
        (self.barrier > self.durable).then_some(self.next_check)
    }

    /// Records the result of [`durable_position`] and schedules the next check. Returns the
    /// position if it has advanced.
    pub(super) fn on_checked(&mut self, found: Option<Position>) -> Option<Position> {
        let advanced = found.filter(|position| *position > self.durable);
        if let Some(position) = advanced {
            self.durable = position;
            self.checks_without_progress = 0;
        } else {
            self.checks_without_progress = self.checks_without_progress.saturating_add(1);
        }
        self.next_check = Instant::now() + CHECK_INTERVAL.delay(self.checks_without_progress);
        advanced
    }
}
