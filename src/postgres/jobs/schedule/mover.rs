//! The task that moves due rows while the relay can deliver events. Each move is one round trip, so a frozen relay holds no lock.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch::Receiver;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info, warn};

use super::cursor::ScanCursor;
use super::pace::{INTERVAL, MovePace, RelayLoad};
use super::round::{MoveRound, MovedBatch, RoundOutcome, SCAN_TIMEOUT};
use super::status::replicated_by;
use super::table::ScheduleTable;
use crate::config::{Config, PostgresConfig};
use crate::postgres::client::{Connector, LOCKED, RenewedSession, Settings, SqlSession};
use crate::primitives::failure::Failure;
use crate::primitives::log_limit::LogLimit;
use crate::primitives::metrics::Metrics;
use crate::relay::report::state::RelayStatus;

const MAX_BATCH: u64 = 2500;
/// A scan visits at most this many overdue rows for each row of the largest batch.
const SCAN_FACTOR: u64 = 8;
/// A batch that takes longer on the server is too large: a cancellation of one of its rows waits for it.
const TARGET_TIME: Duration = Duration::from_millis(250);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The task ends when the result is dropped.
pub fn start_mover(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    metrics: Arc<Metrics>,
    relay: Receiver<RelayStatus>,
) -> JoinSet<()> {
    let mut task = JoinSet::new();
    let tables =
        Vec::from_iter(ScheduleTable::all(&config.source).into_iter().map(TableMover::new));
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
    let mut pace = MovePace::default();
    let mut began = Instant::now();
    let mut warnings = LogLimit::new(LOG_INTERVAL);
    loop {
        // A round starts right after the relay has published its backlog.
        sleep_until(began + INTERVAL * 3 / 4).await;
        relay.mark_unchanged();
        drop(timeout(INTERVAL / 2, relay.changed()).await);
        let elapsed = std::mem::replace(&mut began, Instant::now()).elapsed();
        let load = RelayLoad::new(metrics.events_received.get(), &relay.borrow());
        let mut allowance = pace.allowance(load, elapsed);
        if !relay.borrow().can_deliver {
            if session.renew_at().is_some_and(|at| at <= began) {
                session.close();
            }
            continue;
        }
        let session = match session.get().await {
            Ok(session) => session,
            Err(failure) => {
                log_failure(&failure, &mut warnings);
                sleep(Duration::from_secs(2)).await;
                continue;
            }
        };
        // The tables take turns to be first.
        tables.rotate_left(1);
        for table in &mut tables {
            let moved = table.advance(session, allowance).await;
            pace.on_moved(moved);
            allowance = allowance.saturating_sub(moved);
        }
    }
}

struct TableMover {
    table: ScheduleTable,
    cursor: ScanCursor,
    /// The largest batch that the server is expected to move in time.
    limit: u64,
    /// After a lock timeout, a row that waits for a lock is deferred, so that other keys pass it.
    skips_locked: bool,
    /// The last one that was logged.
    subscription: Option<String>,
    paused_until: Instant,
    warnings: LogLimit,
}

impl TableMover {
    fn new(table: ScheduleTable) -> Self {
        Self {
            table,
            cursor: ScanCursor::new(Instant::now()),
            limit: MAX_BATCH,
            skips_locked: false,
            subscription: None,
            paused_until: Instant::now(),
            warnings: LogLimit::new(LOG_INTERVAL),
        }
    }

    /// Returns the number of moved rows. One round handles only some failing, retried or blocked rows, so more rounds may follow.
    async fn advance(&mut self, session: &SqlSession, allowance: u64) -> u64 {
        let began = Instant::now();
        let mut moved = 0;
        let mut includes_retries = true;
        while let Some(batch) = self.run_round(session, allowance - moved, includes_retries).await {
            moved += batch.rows;
            includes_retries = batch.has_recovered;
            let has_more = batch.has_recovered || batch.has_set_aside || batch.is_at_horizon;
            if !has_more || moved >= allowance || began.elapsed() >= INTERVAL / 2 {
                break;
            }
        }
        moved
    }

    async fn run_round(
        &mut self,
        session: &SqlSession,
        allowance: u64,
        includes_retries: bool,
    ) -> Option<MovedBatch> {
        let began = Instant::now();
        if began < self.paused_until {
            return None;
        }
        // A batch of one may defer its row, so only the limit leads there.
        let batch = allowance.max(2).min(self.limit);
        let round = MoveRound {
            table: &self.table,
            start: &self.cursor.start(began),
            batch,
            scan_limit: self.limit * SCAN_FACTOR,
            skips_locked: self.skips_locked,
            includes_retries,
        };
        match round.run(session).await {
            Ok(RoundOutcome { next, scan_time, subscription, batch: moved }) => {
                self.cursor.advance(
                    began,
                    scan_time,
                    next,
                    moved.as_ref().is_some_and(|it| it.is_at_horizon),
                );
                if let Some(name) = subscription.filter(|it| self.subscription.as_ref() != Some(it))
                {
                    info!("{}", replicated_by(&self.table.name.to_string(), &name));
                    self.subscription = Some(name);
                }
                moved.inspect(|moved| self.on_moved(batch, moved))
            }
            Err(failure) => {
                match failure.peer_code() {
                    Some(LOCKED) if !self.skips_locked => {
                        self.skips_locked = true;
                        return None;
                    }
                    Some(LOCKED) => {}
                    _ => self.limit = batch.div_ceil(8),
                }
                // A full scan that times out must not keep the others from running.
                if began.elapsed() >= SCAN_TIMEOUT {
                    self.cursor.advance(began, began.elapsed(), None, false);
                }
                log_failure(&failure, &mut self.warnings);
                self.paused_until = Instant::now() + Duration::from_secs(1);
                None
            }
        }
    }

    fn on_moved(&mut self, batch: u64, moved: &MovedBatch) {
        let MovedBatch { rows, time, has_deferred, .. } = *moved;
        self.limit =
            if time > TARGET_TIME { batch.div_ceil(2) } else { (self.limit * 2).min(MAX_BATCH) };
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
