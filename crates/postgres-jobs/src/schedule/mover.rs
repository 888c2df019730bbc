//! Runs the task that moves due rows from the schedule tables to their outboxes, while the relay
//! can deliver events.
//!
//! In each interval, the tables share an *allowance* of rows, which depends on the relay's backlog.
//! The move is a single round trip, so a frozen relay holds no lock.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_client::{
    Connector, LOCK_NOT_AVAILABLE, RenewedSession, Settings, SqlSession,
};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, info, warn};
use pgoutbox_primitives::log_limit::LogLimit;
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_relay::status::state::RelayStatus;
use tokio::sync::watch::Receiver;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::batch::{MoveBatch, MoveOutcome, MovedBatch, SCAN_TIMEOUT};
use super::cursor::ScanCursor;
use super::pace::{MOVE_INTERVAL, MovePace, RelayLoad};
use super::status::subscription_message;
use super::table::ScheduleTable;

const MAX_BATCH_ROWS: u64 = 2500;
/// A move's scan must pass over blocked rows to fill its batch. It visits at most this many times
/// `max_batch_rows` due rows.
const SCANNED_ROWS_PER_BATCH_ROW: u64 = 8;
/// If a move takes longer than this on the server, the batch size is reduced. The move locks its
/// rows, so an application that cancels one of these events by deleting its row must wait that
/// long.
const TARGET_MOVE_TIME: Duration = Duration::from_millis(250);
/// After a failure other than a lock timeout, the batch size is divided by this.
const FAILURE_SHRINK_FACTOR: u64 = 8;
const RECONNECT_DELAY: Duration = Duration::from_secs(2);
const FAILED_MOVE_DELAY: Duration = Duration::from_secs(1);
/// How often a table's columns are recorded while no row is due.
const RECORD_INTERVAL: Duration = Duration::from_secs(10);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Spawns the task, if any outbox has a schedule table. Dropping the result aborts it.
pub fn start_mover(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    metrics: Arc<Metrics>,
    relay: Receiver<RelayStatus>,
) -> JoinSet<()> {
    let mut task = JoinSet::new();
    let source = Arc::new(config.source.clone());
    let mover_of = |table| TableMover::new(table, Arc::clone(&source));
    let tables = Vec::from_iter(ScheduleTable::all(&source).into_iter().map(mover_of));
    if !tables.is_empty() {
        let session = Connector::new(config, settings).session("schedule");
        task.spawn(run(tables, session, metrics, relay));
    }
    task
}

async fn run(
    mut tables: Vec<TableMover>,
    mut session: RenewedSession,
    metrics: Arc<Metrics>,
    mut relay: Receiver<RelayStatus>,
) {
    let mut last_received = metrics.events_received.get();
    let mut pace = MovePace::after(last_received);
    let mut began = Instant::now();
    let mut warnings = LogLimit::new(LOG_INTERVAL);
    loop {
        // The relay updates its status once per interval. To see a fresh backlog, sleep for most of
        // an interval and then wait briefly for the next update. A relay without events may publish
        // none, so the wait then ends with the interval.
        sleep_until(began + MOVE_INTERVAL * 3 / 4).await;
        relay.mark_unchanged();
        let received = metrics.events_received.get();
        let is_idle = std::mem::replace(&mut last_received, received) == received;
        let patience = if is_idle { MOVE_INTERVAL / 4 } else { MOVE_INTERVAL / 2 };
        drop(timeout(patience, relay.changed()).await);

        let previous_began = began;
        began = Instant::now();
        let elapsed = previous_began.elapsed();
        let load = RelayLoad::new(metrics.events_received.get(), &relay.borrow());
        let mut allowance = pace.allowance(load, elapsed);

        // While the relay cannot send events, they stay in their schedule tables, where the
        // application can still cancel them.
        let is_delivering = relay.borrow().is_delivering();
        if !is_delivering || relay.borrow().is_every_sink_paused() {
            // An unused connection is closed when its renewal is due, so that it cannot delay a
            // server shutdown.
            if session.renew_at().is_some_and(|at| at <= began) {
                session.close();
            }
            continue;
        }
        let session = match session.get().await {
            Ok(session) => session,
            Err(failure) => {
                log_failure(&failure, &mut warnings);
                sleep(RECONNECT_DELAY).await;
                continue;
            }
        };

        // The tables take turns to be first.
        tables.rotate_left(1);
        for table in &mut tables {
            table.record_columns_if_due(session).await;
            let moved = table.move_due_rows(session, allowance).await;
            pace.on_moved(moved);
            allowance = allowance.saturating_sub(moved);
        }
    }
}

struct TableMover {
    table: ScheduleTable,
    source: Arc<PostgresConfig>,
    cursor: ScanCursor,
    /// The largest batch that the server is expected to move in time.
    max_batch_rows: u64,
    /// Whether to defer a row whose move would wait for a lock, so that other keys pass it. A lock
    /// timeout turns this on.
    skips_locked: bool,
    /// The logical replication subscription that was last logged as writing this table. The
    /// publisher's relay moves the rows of such a table.
    logged_subscription: Option<String>,
    /// The end of the delay after a failed move.
    paused_until: Instant,
    record_columns_at: Instant,
    warnings: LogLimit,
}

impl TableMover {
    fn new(table: ScheduleTable, source: Arc<PostgresConfig>) -> Self {
        Self {
            table,
            source,
            cursor: ScanCursor::new(Instant::now()),
            max_batch_rows: MAX_BATCH_ROWS,
            skips_locked: false,
            logged_subscription: None,
            paused_until: Instant::now(),
            record_columns_at: Instant::now(),
            warnings: LogLimit::new(LOG_INTERVAL),
        }
    }

    /// Records the columns periodically, even while no row is due. Until a migration is noticed,
    /// new rows can be mistaken for rows whose values it has destroyed.
    async fn record_columns_if_due(&mut self, session: &SqlSession) {
        if Instant::now() < self.record_columns_at {
            return;
        }
        self.record_columns_at = Instant::now() + RECORD_INTERVAL;
        if let Err(failure) = Box::pin(self.table.record_columns(session, &self.source)).await {
            // A move with due rows tries again, and warns.
            debug!(%failure, "cannot record the columns of a schedule table");
        }
    }

    /// Moves due rows, up to about `allowance`, and returns their number. One move handles only a
    /// limited number of failing, retried or blocked rows, so further moves may follow for up to
    /// half an interval.
    async fn move_due_rows(&mut self, session: &SqlSession, allowance: u64) -> u64 {
        let began = Instant::now();
        let mut moved = 0;
        let mut includes_retries = true;
        while let Some(batch) = self.run_once(session, allowance - moved, includes_retries).await {
            moved += batch.rows;
            // Further deferred rows are retried only as long as retries succeed.
            includes_retries = batch.has_successful_retry;
            // Each of these can have left due rows behind: a retry has unblocked a key, a row has
            // failed for the first time, or the scan has spent its limit on blocked
            // rows before the batch was full.
            let has_more =
                batch.has_successful_retry || batch.has_new_failure || batch.hit_scan_limit;
            if !has_more || moved >= allowance || began.elapsed() >= MOVE_INTERVAL / 2 {
                break;
            }
        }
        moved
    }

    /// Moves one batch, which also retries deferred rows if `includes_retries` is set. Returns
    /// `None` during the delay after a failed move, if the table has nothing for this relay to
    /// move, or if this move fails.
    async fn run_once(
        &mut self,
        session: &SqlSession,
        allowance: u64,
        includes_retries: bool,
    ) -> Option<MovedBatch> {
        let began = Instant::now();
        if began < self.paused_until {
            return None;
        }
        // The move's SQL treats a batch of one row specially: it blames a temporary error on that
        // row and defers it, instead of failing the batch. That should happen only once
        // failures or slow moves have reduced `max_batch_rows` to 1. A small allowance is
        // therefore rounded up to 2.
        let batch_rows = allowance.max(2).min(self.max_batch_rows);
        let mut move_batch = MoveBatch {
            table: &mut self.table,
            source: &self.source,
            start: &self.cursor.start(began),
            batch_rows,
            scan_limit: self.max_batch_rows * SCANNED_ROWS_PER_BATCH_ROW,
            skips_locked: self.skips_locked,
            includes_retries,
        };
        match move_batch.run(session).await {
            Ok(MoveOutcome { next, scan_time, subscription, batch: moved }) => {
                let hit_scan_limit = moved.as_ref().is_some_and(|moved| moved.hit_scan_limit);
                self.cursor.advance(began, scan_time, next, hit_scan_limit);
                if let Some(name) =
                    subscription.filter(|it| self.logged_subscription.as_ref() != Some(it))
                {
                    info!("{}", subscription_message(&self.table.name.to_string(), &name));
                    self.logged_subscription = Some(name);
                }
                let moved = moved?;
                self.on_moved(batch_rows, &moved);
                Some(moved)
            }
            Err(failure) => {
                // After the first lock timeout, the next move skips the locked rows, without a
                // pause or a warning. A repeated lock timeout leaves the batch size
                // alone, and any other failure reduces it.
                match failure.error_code() {
                    Some(LOCK_NOT_AVAILABLE) if !self.skips_locked => {
                        self.skips_locked = true;
                        return None;
                    }
                    Some(LOCK_NOT_AVAILABLE) => {}
                    _ => self.max_batch_rows = batch_rows.div_ceil(FAILURE_SHRINK_FACTOR),
                }
                // The cursor must learn of a timeout too. If a scan from the start of the index is
                // slow, the cursor postpones the next such scan, so that cheaper scans from its own
                // position can run.
                if began.elapsed() >= SCAN_TIMEOUT {
                    let next_start = None;
                    let hit_scan_limit = false;
                    self.cursor.advance(began, began.elapsed(), next_start, hit_scan_limit);
                }
                log_failure(&failure, &mut self.warnings);
                self.paused_until = Instant::now() + FAILED_MOVE_DELAY;
                None
            }
        }
    }

    /// Halves the batch size after a slow move, and doubles it after a fast one.
    fn on_moved(&mut self, batch_rows: u64, moved: &MovedBatch) {
        let MovedBatch { rows, time, has_deferred, .. } = *moved;
        self.max_batch_rows = if time > TARGET_MOVE_TIME {
            batch_rows.div_ceil(2)
        } else {
            (self.max_batch_rows * 2).min(MAX_BATCH_ROWS)
        };
        // Rows were moved and none had to be deferred because of a lock, so the contention is over.
        if rows > 0 && !has_deferred {
            self.skips_locked = false;
        }
        debug!(table = %self.table.name, moved = rows, seconds = time.as_secs_f64(), "moved scheduled events");
    }
}

fn log_failure(failure: &Failure, limit: &mut LogLimit) {
    if let Some(suppressed) = limit.admit(Instant::now()) {
        warn!(%failure, suppressed, "scheduled events are delayed; retrying");
    }
}
