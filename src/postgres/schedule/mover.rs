//! The task that moves due rows while the relay is streaming. Each move is one round trip, so a frozen relay holds no lock.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch::Receiver;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, warn};

use super::pace::{INTERVAL, MovePace};
use super::status::BY_INDEX;
use super::table::{ScheduleTable, block};
use crate::config::{Config, PostgresConfig};
use crate::postgres::client::{LOCKED, Settings, SqlSession, renew_after};
use crate::postgres::store::RenewedSession;
use crate::primitives::failure::Failure;
use crate::primitives::log_limit::LogLimit;
use crate::primitives::metrics::Metrics;
use crate::relay::report::state::{RelayStatus, State};

const MOVE: &str = include_str!("move.sql");
const MAX_BATCH: u64 = 2500;
/// A batch that takes longer on the server is too large: a cancellation of one of its rows waits for it.
const TARGET_SECONDS: f64 = 0.25;
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// After this many lock timeouts in a row, other rows may overtake the blocked ones.
const MAX_LOCK_TIMEOUTS: u32 = 3;

/// The task ends when the result is dropped.
pub fn start_mover(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    metrics: Arc<Metrics>,
    relay: Receiver<RelayStatus>,
) -> JoinSet<()> {
    let (mut task, tables) = (
        JoinSet::new(),
        Vec::from_iter(ScheduleTable::all(&config.source).into_iter().map(TableMover::new)),
    );
    if !tables.is_empty() {
        let name = format!("pgoutbox:{} schedule", config.name);
        let session = RenewedSession::new(
            settings.clone(),
            name,
            renew_after(config.source.wal_sender_timeout),
        );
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
    let (mut pace, mut began, mut warnings) =
        (MovePace::default(), Instant::now(), LogLimit::new(LOG_INTERVAL));
    loop {
        // A round starts right after the relay has published its backlog.
        sleep_until(began + INTERVAL * 3 / 4).await;
        relay.mark_unchanged();
        drop(timeout(INTERVAL / 2, relay.changed()).await);
        let elapsed = std::mem::replace(&mut began, Instant::now()).elapsed();
        let mut allowance =
            pace.allowance(metrics.events_received.get(), relay.borrow().window_events, elapsed);
        if relay.borrow().state != State::Streaming {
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
    probe: String,
    /// The largest batch that the server is expected to move in time.
    limit: u64,
    lock_timeouts: u32,
    paused_until: Instant,
    warnings: LogLimit,
}

impl TableMover {
    fn new(table: ScheduleTable) -> Self {
        let probe = table
            .sql(&format!("{BY_INDEX} ($due_rows$ LIMIT 1) UNION ALL ($retried_rows$ LIMIT 1)"));
        Self {
            table,
            probe,
            limit: MAX_BATCH,
            lock_timeouts: 0,
            paused_until: Instant::now(),
            warnings: LogLimit::new(LOG_INTERVAL),
        }
    }

    /// Returns the number of moved rows.
    async fn advance(&mut self, session: &SqlSession, allowance: u64) -> u64 {
        if Instant::now() < self.paused_until {
            return 0;
        }
        // A batch of one may defer its row, so only the limit leads there.
        self.move_due(session, allowance.max(2).min(self.limit)).await.unwrap_or_else(|failure| {
            log_failure(&failure, &mut self.warnings);
            self.paused_until = Instant::now() + Duration::from_secs(1);
            0
        })
    }

    async fn move_due(&mut self, session: &SqlSession, batch: u64) -> Result<u64, Failure> {
        let doing = format!("moving scheduled events from `{}`", self.table.name);
        if session.texts(&doing, &self.probe).await?.is_empty() {
            return Ok(0);
        }
        let skips_locked = self.lock_timeouts >= MAX_LOCK_TIMEOUTS;
        let body = MOVE
            .replace("$limit$", &batch.to_string())
            .replace("$skips_locked$", &skips_locked.to_string());
        // The lock timeout is below `deadlock_timeout`, so the relay yields in a deadlock.
        let sql = format!(
            "SET LOCAL lock_timeout = '100ms'; SET LOCAL statement_timeout = '{}'; SET LOCAL client_min_messages = error;
             SET LOCAL pgoutbox.moved = 0; SET LOCAL pgoutbox.deferred = off; {}
             SELECT current_setting('pgoutbox.moved'), extract(epoch FROM clock_timestamp() - now()), current_setting('pgoutbox.deferred')",
            if batch > 1 { "800ms" } else { "10s" },
            block(&self.table.sql(&body)),
        );
        let rows =
            session.texts(&doing, &sql).await.inspect_err(|failure| match failure.peer_code() {
                Some(LOCKED) => self.lock_timeouts = self.lock_timeouts.saturating_add(1),
                _ => self.limit = batch.div_ceil(8),
            })?;
        let value =
            |column: usize| rows.first().and_then(|row| row.get(column)).unwrap_or_default();
        let (moved, seconds) = (value(0).parse().unwrap_or(0), value(1).parse().unwrap_or(0.0));
        self.limit = if seconds > TARGET_SECONDS {
            batch.div_ceil(2)
        } else {
            (self.limit * 2).min(MAX_BATCH)
        };
        if moved > 0 && value(2) != "on" {
            self.lock_timeouts = 0;
        }
        debug!(table = %self.table.name, moved, seconds, "moved scheduled events");
        Ok(moved)
    }
}

fn log_failure(failure: &Failure, limit: &mut LogLimit) {
    if let Some(suppressed) = limit.admit(Instant::now()) {
        warn!(%failure, suppressed, "scheduled events are delayed; retrying");
    }
}
