//! Runs the preview's rounds in a task.
//!
//! It pauses between rounds so that it uses less than a tenth of a server core, even where each
//! round scans a large table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::{Config, PostgresConfig, PreviewStart};
use pgoutbox_outbox::{Place, Position};
use pgoutbox_postgres_client::{RenewedSession, Settings, SqlSession, renew_after};
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_table::page::{PageLimits, PolledRow};
use pgoutbox_postgres_table::{Catalog, StatusColumn, Table};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::window::{Window, WindowReservation};
use pgoutbox_relay::source::{Batch, Change, Health};
use pgoutbox_routing::Router;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::watched_table::{WatchedTable, written_since_sql};
use crate::poll::changes_of_page;

/// The pause after a round, as a multiple of the time that it spent querying the tables.
const PAUSE_PER_QUERY_TIME: u32 = 11;
const MIN_PAUSE: Duration = Duration::from_millis(200);

/// The extra pause after a failure. It is fixed, because a failed query's duration may be a network
/// timeout.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

const MAX_PAGE_ROWS: usize = 1000;
const MAX_PAGE_BYTES: usize = 4 << 20;

/// Reads the three fields of [`Transactions`], in order.
///
/// The first column must change whenever a transaction ends. A standby server's snapshot does not
/// list the running transactions, and so may stay the same, which is why the replay position is
/// appended. A primary skips that call, because Aurora restricts WAL functions.
///
/// `age` counts from a transaction ID to the next unassigned one, so `xmax + age(xmax)` is that
/// next ID.
const TRANSACTIONS_SQL: &str = "\
SELECT concat(snapshot, ' ', CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() END),
       pg_snapshot_xmin(snapshot)::text::bigint,
       pg_snapshot_xmax(snapshot)::text::bigint + age(pg_snapshot_xmax(snapshot)::xid)
FROM pg_current_snapshot() AS snapshot";

pub(super) struct PreviewReader {
    session: RenewedSession,
    tables: WatchedTables,
    output: Output,
}

/// The tables, and how far they have been read.
struct WatchedTables {
    config: Config<PostgresConfig>,
    database_role: String,
    /// `None` if the catalog must be read before the next round.
    catalog: Option<Catalog>,
    /// `by_oid` has every table that was created before this transaction ID. It is `None` until
    /// the catalog is first read.
    catalog_current_before_xid: Option<u64>,
    by_oid: BTreeMap<u32, WatchedTable>,
    /// The [`Transactions::signature`] before the last round, if that round showed every new row.
    caught_up_at: Option<String>,
    /// The time spent in queries on the tables since the last pause.
    query_time: Duration,
}

/// The state of the server's transactions at one moment.
struct Transactions {
    /// This text changes whenever a transaction ends.
    signature: String,
    oldest_running_xid: u64,
    next_xid: u64,
}

/// The channel to the relay.
pub(super) struct Output {
    batches: mpsc::Sender<Batch>,
    window: Window,
    health: Arc<Mutex<Health>>,
    /// The number of the last page sent. The preview has no position in the WAL, so it numbers its
    /// pages instead. Number 1 is the empty batch of [`Self::report_start`].
    last_page: Lsn,
}

impl PreviewReader {
    /// Checks that the tables can be read. It remembers their existing rows as already known,
    /// except those that `start` asks to show.
    pub(super) async fn open(
        config: &Config<PostgresConfig>,
        start: &PreviewStart,
        output: Output,
    ) -> Result<Self, Failure> {
        let settings = Settings { may_be_pooled: true, ..Settings::from_config(config)? };
        let mut tables = WatchedTables {
            config: config.clone(),
            database_role: settings.user.clone(),
            catalog: None,
            catalog_current_before_xid: None,
            by_oid: BTreeMap::new(),
            caught_up_at: None,
            query_time: Duration::ZERO,
        };
        // There is no `wal_sender_timeout` to consider, so the default renewal interval applies.
        let mut session =
            RenewedSession::new(settings, "pgoutbox preview".to_owned(), renew_after(None));
        tables.read_catalog(session.get().await?, start).await?;
        Ok(Self { session, tables, output })
    }

    /// Reads until a failure needs an operator. After a lost connection, it continues where it
    /// stopped.
    pub(super) async fn run(mut self) -> Failure {
        self.output.report_start();
        loop {
            let query_time = std::mem::take(&mut self.tables.query_time);
            sleep(MIN_PAUSE.max(query_time * PAUSE_PER_QUERY_TIME)).await;

            match self.round().await {
                Ok(()) => self.output.health.lock().stall = None,
                Err(failure) if failure.class() == FailureClass::Transient => {
                    let previous = self.output.health.lock().stall.replace(failure.clone());
                    if previous.is_none() {
                        warn!(%failure, "the preview cannot read; retrying");
                    }
                    self.session.close();
                    // A migration may have caused the failure.
                    self.tables.catalog = None;
                    sleep(RETRY_PAUSE).await;
                }
                Err(failure) => return failure,
            }
        }
    }

    async fn round(&mut self) -> Result<(), Failure> {
        let session = self.session.get().await?;
        self.tables.show_new_rows(session, &mut self.output).await
    }
}

impl WatchedTables {
    async fn show_new_rows(
        &mut self,
        session: &SqlSession,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let transactions = Transactions::read(session).await?;
        // If no transaction has ended since the last complete round, there can be no new rows.
        if self.caught_up_at.as_ref() == Some(&transactions.signature) {
            return Ok(());
        }
        let is_catalog_stale = match &self.catalog {
            Some(catalog) => catalog.is_stale(session, &self.config.source).await?,
            None => true,
        };
        if is_catalog_stale {
            self.read_catalog(session, &PreviewStart::NewRows).await?;
        }

        let limits = self.page_limits();
        let mut is_caught_up = true;
        for table in self.by_oid.values_mut() {
            let began = Instant::now();
            table.forget_old_rows(session, transactions.next_xid).await?;
            let (mut listing, mut page) = table.begin_round(session, limits).await?;
            self.query_time += began.elapsed();

            while !page.is_empty() {
                output.send(page).await;
                let began = Instant::now();
                page = table.fetch_page(session, &mut listing, limits).await?;
                self.query_time += began.elapsed();
            }
            // An incomplete listing has left some new rows for the next round.
            if listing.is_complete() {
                table.complete_round(transactions.oldest_running_xid);
            } else {
                is_caught_up = false;
            }
        }
        self.caught_up_at = is_caught_up.then_some(transactions.signature);
        Ok(())
    }

    /// Describes the tables, and starts to watch those that are not watched yet.
    async fn read_catalog(
        &mut self,
        session: &SqlSession,
        start: &PreviewStart,
    ) -> Result<(), Failure> {
        let source = &self.config.source;
        let transactions = Transactions::read(session).await?;
        let additional_oids = Vec::new();
        let catalog = Catalog::read(session, source, additional_oids).await?;
        let tables = catalog.readable_tables(source)?;
        let mut backlogs = backlog_conditions(session, source, &tables, start).await?;

        // A table that newly matches a pattern, such as a new tenant's, can get its first rows
        // before a round finds it. Show all rows that were written to it since the catalog
        // was last read. `is_named` is false for a table that only a pattern selects.
        if let Some(xid) = self.catalog_current_before_xid {
            for table in tables
                .iter()
                .filter(|table| !table.is_named && !self.by_oid.contains_key(&table.oid))
            {
                backlogs.insert(table.oid, written_since_sql(xid));
            }
        }

        self.by_oid.retain(|oid, _| tables.iter().any(|table| table.oid == *oid));
        for table in tables {
            self.check_readable(&table)?;
            let oid = table.oid;
            // Keep a table's remembered rows, unless its new description identifies rows
            // differently.
            let watched = self.by_oid.remove(&oid).and_then(|old| old.with_description(&table));
            let watched = match watched {
                Some(watched) => watched,
                None => {
                    let began = Instant::now();
                    let backlog = backlogs.remove(&oid);
                    let oldest = transactions.oldest_running_xid;
                    let opened = WatchedTable::open(session, table, backlog, oldest).await?;
                    self.query_time += began.elapsed();
                    opened
                }
            };
            self.by_oid.insert(oid, watched);
        }
        self.catalog = Some(catalog);
        self.catalog_current_before_xid = Some(transactions.oldest_running_xid);
        Ok(())
    }

    /// Checks that the role may read every row of `table`, and that the table has the columns that
    /// the routes and other settings need.
    fn check_readable(&self, table: &Table) -> Result<(), Failure> {
        if !table.may_select() {
            let message =
                format!("role `{}` cannot read every row of `{}`", self.database_role, table.name);
            return Err(Failure::fixable(message).fix(table.select_fix(&self.database_role)));
        }
        Ok(Router::new(&self.config).check_columns(&table.shape)?)
    }

    fn page_limits(&self) -> PageLimits {
        let limits = &self.config.source.limits;
        PageLimits {
            rows: MAX_PAGE_ROWS.min(limits.window_events),
            // A page takes at most a quarter of the window, so that several can be in flight.
            bytes: MAX_PAGE_BYTES.min(limits.window_bytes / 4),
            max_event_bytes: limits.max_event_size,
        }
    }
}

/// Returns, by table OID, an SQL condition for the *backlog*: the existing rows that `start` asks
/// to show.
async fn backlog_conditions(
    session: &SqlSession,
    source: &PostgresConfig,
    tables: &[Arc<Table>],
    start: &PreviewStart,
) -> Result<BTreeMap<u32, String>, Failure> {
    let mut conditions = BTreeMap::new();
    match start {
        PreviewStart::NewRows => {}
        PreviewStart::UnsentRows => {
            for table in tables {
                if let Some(status_column) = StatusColumn::of(table)? {
                    conditions.insert(table.oid, status_column.is_unmarked_sql());
                }
            }
        }
        // Show the rows that the relay `name` has yet to send, according to its stored state.
        PreviewStart::PositionOfRelay(name) => {
            let Some(stored) = StoredState::read(session, name).await? else {
                return Ok(conditions);
            };
            let catalog = Catalog::read(session, source, stored.table_oids()).await?;
            let state = stored.effective_state(&catalog, Some(source));
            // A table has an `entry` in the state only if that relay reads it.
            for table in tables.iter().filter(|table| state.entry(table.oid).is_some()) {
                conditions.insert(table.oid, state.pending_sql(table).to_string());
            }
        }
    }
    Ok(conditions)
}

impl Transactions {
    async fn read(session: &SqlSession) -> Result<Self, Failure> {
        let row = session.query_one("reading a snapshot", TRANSACTIONS_SQL, &[]).await?;
        Ok(Self {
            signature: row.get(0),
            oldest_running_xid: row.get::<_, i64>(1).unsigned_abs(),
            next_xid: row.get::<_, i64>(2).unsigned_abs(),
        })
    }
}

impl Output {
    pub(super) fn new(
        batches: mpsc::Sender<Batch>,
        window: Window,
        health: Arc<Mutex<Health>>,
    ) -> Self {
        Self { batches, window, health, last_page: Lsn::new(1) }
    }

    /// Sends a batch without events. It tells the relay that reading works, so that the relay stops
    /// reporting an earlier session's failure.
    fn report_start(&self) {
        let changes = vec![Change::Progress(Position::from(self.last_page))];
        // The channel is still empty, so this fails only if the relay is stopping.
        self.batches.try_send(Batch { changes, share: WindowReservation::default() }).ok();
    }

    /// Waits for room in the window, and sends the rows. The batch keeps that room as its `share`.
    async fn send(&mut self, rows: Vec<PolledRow>) {
        let bytes = rows.iter().map(|row| row.event.tuple.size()).sum();
        let reservation = loop {
            match self.window.try_reserve(bytes) {
                Some(reservation) => break reservation,
                None => self.window.wait_for_room(bytes).await,
            }
        };

        self.last_page = self.last_page.plus(1);
        // Convert the rows to the changes of a batch, with the page's number in place of a commit
        // LSN. `end` is the position after them.
        let (mut changes, end) =
            changes_of_page(rows, Place { commit_lsn: self.last_page, ordinal: 0 });
        // A row's creation time stands in for its commit time. A `timestamp` column without a time
        // zone is read as UTC, so a local time from east of UTC appears to be in the
        // future. Kafka rejects such records, so the time is capped at the present.
        let now = Timestamp::now().as_micros();
        for change in &mut changes {
            if let Change::Begin(transaction, ..) = change {
                transaction.commit_time_micros = transaction.commit_time_micros.min(now);
            }
        }

        self.health.lock().server_position = end;
        // If the relay has closed the channel, it is about to drop this task.
        self.batches.send(Batch { changes, share: reservation }).await.ok();
    }
}
