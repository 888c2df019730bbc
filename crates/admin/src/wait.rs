//! Waits until every event that was committed before a *cutoff* is delivered, for `pgoutbox wait`.
//!
//! The cutoff is the start of the command. The wait polls the stored state and the slot, so it
//! needs no connection to the relay. An *obstacle* is a message that says what is not delivered
//! yet. A problem that waiting cannot solve is a failure.
//!
//! After a timeout, [`diagnose`] checks the database and the sinks for the likely cause of the
//! delay.

mod diagnosis;
mod parked_events;
mod renamed_tables;

use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig, SinkConfig, SourceConfig, SourceMode};
use pgoutbox_postgres::preflight::recovery;
use pgoutbox_postgres_client::{
    HasSqlState as _, RenewedSession, Settings, SqlSession, SqlState, functions, renew_after,
};
use pgoutbox_postgres_jobs::schedule::ScheduleTable;
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_state::Source;
use pgoutbox_postgres_store::extra_row::pause::StoredPauses;
use pgoutbox_postgres_store::receipts::schema::ReceiptAccess;
use pgoutbox_postgres_store::receipts::{AuditStore, current_receipt_horizon};
use pgoutbox_postgres_store::{CommittedRows, RelayView, parked};
use pgoutbox_postgres_table::Progress;
use pgoutbox_primitives::advice::{PARKED_LIST, RECOVER};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::{counted, show_bytes};
use tokio::time::{Instant, sleep, timeout_at};

pub use self::diagnosis::diagnose;
use self::parked_events::ParkedCheck;
use super::connection;

const APPLICATION_NAME: &str = "pgoutbox wait";
/// The minimum time between two checks. The duration of the last check is added, to limit the load
/// on the database.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The first check may take this long even if the command's timeout is shorter.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

pub enum WaitOutcome {
    Delivered,
    TimedOut {
        /// The obstacle that the last check found.
        obstacle: String,
        /// The index of the lagging relay among the selected shards.
        shard: usize,
        /// The names of the sinks that an operator has paused.
        paused_sinks: Vec<String>,
    },
}

/// The events to wait for. Each backend has its own implementation.
pub(super) trait AwaitedEvents {
    /// Returns why some events are not delivered yet, or `None` if all are. Fails if waiting would
    /// not help.
    async fn obstacle(&mut self) -> Result<Option<String>, Failure>;

    /// Returns the index, among the selected shards, of the one that the last obstacle refers to.
    fn lagging_shard(&self) -> usize {
        0
    }

    /// Returns the names of the sinks that were paused when the last obstacle was found.
    fn paused_sinks(&self) -> Vec<String> {
        Vec::new()
    }
}

/// The events that PostgreSQL had committed at the cutoff.
struct CommittedEvents {
    session: RenewedSession,
    /// Each selected shard's configuration, and the search for its unprocessed rows from before
    /// the cutoff.
    shards: Vec<(PostgresConfig, CommittedRows)>,
    lagging_shard: usize,
    parked: ParkedCheck,
    sinks: Vec<(String, SinkConfig)>,
    paused_sinks: Vec<String>,
    /// The relay's database role, for use in the text of a fix.
    role: String,
    /// The schedule tables. This is emptied once the events that were due at the cutoff are in
    /// their outboxes.
    schedules: Vec<ScheduleTable>,
    /// The cutoff as a snapshot.
    cutoff_progress: Progress,
    /// The cutoff on the server's clock.
    cutoff_time: Timestamp,
    /// The cutoff as a WAL position. In WAL mode it is read at the start. In polling mode, which
    /// must otherwise call no WAL function, and after the cutoff has advanced, it is `None` until
    /// a shard turns out to read from a slot.
    wal_end: Option<Lsn>,
}

/// Waits until all events that are committed by now are delivered, or `timeout` has passed.
#[boxed]
pub async fn wait(config: &Config, timeout: Duration) -> Result<WaitOutcome, Failure> {
    match &config.source {
        SourceConfig::Postgres(source) => {
            until_delivered(
                CommittedEvents::until_now(&config.for_postgres(source)).await?,
                timeout,
            )
            .await
        }
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => {
            until_delivered(
                super::cassandra::WrittenRows::until_now(config, source).await?,
                timeout,
            )
            .await
        }
    }
}

/// Returns the failure for `count` undeliverable events. `first_id` and `reason` describe the
/// oldest of them.
pub(super) fn undeliverable(count: u64, first_id: &str, reason: Option<&str>) -> Failure {
    let reason = reason.map_or_default(|it| format!(": {it}"));
    let events = counted(count, "parked or dead-lettered event");
    Failure::fixable(format!("{events} cannot be delivered, starting with `{first_id}`{reason}"))
        .fix(format!("`{PARKED_LIST}`"))
}

async fn until_delivered(
    mut target: impl AwaitedEvents,
    timeout: Duration,
) -> Result<WaitOutcome, Failure> {
    // `last_obstacle` is `None` only until the first check has ended. That check always runs, even
    // with a timeout of zero.
    let deadline = Instant::now() + timeout;
    let mut last_obstacle = None;
    while let began = Instant::now()
        && (began < deadline || last_obstacle.is_none())
    {
        let check_deadline = if last_obstacle.is_some() {
            deadline
        } else {
            deadline.max(began + FIRST_CHECK_TIMEOUT)
        };
        last_obstacle = Some(match timeout_at(check_deadline, target.obstacle()).await {
            Ok(Ok(None)) => return Ok(WaitOutcome::Delivered),
            Ok(Ok(Some(obstacle))) => obstacle,
            Ok(Err(failure)) if failure.class() == FailureClass::Transient => failure.to_string(),
            Ok(Err(failure)) => return Err(failure),
            Err(_) => last_obstacle.unwrap_or_else(|| "the database does not respond".to_owned()),
        });

        let interval = MIN_CHECK_INTERVAL + began.elapsed();
        let remaining = deadline.saturating_duration_since(Instant::now());
        sleep(interval.min(remaining)).await;
    }
    Ok(WaitOutcome::TimedOut {
        obstacle: last_obstacle.unwrap_or_default(),
        shard: target.lagging_shard(),
        paused_sinks: target.paused_sinks(),
    })
}

impl CommittedEvents {
    /// Connects, and takes the present moment as the cutoff.
    async fn until_now(config: &Config<PostgresConfig>) -> Result<Self, Failure> {
        if config.source.slot.is_none() {
            return Err(Failure::configuration("`wait` requires `source.postgres.slot`"));
        }
        let settings = Settings::from_config(config)?;
        let session = connection::open_for_state(config, &settings, APPLICATION_NAME).await?;
        let progress = Progress::now(&session).await?;
        let shards = config.selected_shards().into_iter();
        Ok(Self {
            shards: shards.map(|it| (it.source, CommittedRows::new(progress.clone()))).collect(),
            lagging_shard: 0,
            parked: ParkedCheck::new(config),
            sinks: config.sinks.clone(),
            paused_sinks: Vec::new(),
            role: settings.user.clone(),
            schedules: ScheduleTable::all(&config.source),
            cutoff_progress: progress,
            // Only the server's current time is needed from this query, whether or not receipts are
            // enabled.
            cutoff_time: current_receipt_horizon(&session).await?.time,
            wal_end: match config.source.mode {
                SourceMode::Wal => Some(functions::flushed_wal_end(&session).await?),
                SourceMode::Table => None,
            },
            // `None` selects the default renewal interval.
            session: RenewedSession::new(settings, APPLICATION_NAME.to_owned(), renew_after(None)),
        })
    }

    /// Returns an obstacle while events that were due at the cutoff are still in a schedule table.
    /// Once all have moved to their outboxes, it advances the cutoff to the present, so that
    /// the wait includes their new rows.
    async fn check_schedules(&mut self) -> Result<Option<String>, Failure> {
        let session = self.session.get().await?;
        // All shards have the same tables.
        let Some((source, _)) = self.shards.first() else { return Ok(None) };
        for table in &mut self.schedules {
            if table.has_due(session, self.cutoff_time).await.is_ok_and(|has_due| !has_due) {
                continue;
            }
            // Events are still due, or the query has failed. The table's status says whether an
            // error keeps them from being moved.
            let status = table.status(session, source).await?;
            return match status.error() {
                Some((cause, Some(fix))) => Err(Failure::fixable(cause).fix(fix)),
                Some((cause, None)) => Err(Failure::fixable(cause)),
                None => Ok(Some(
                    status
                        .overdue_message()
                        .unwrap_or_else(|| format!("`{}` still has due events", table.name)),
                )),
            };
        }

        self.cutoff_progress = Progress::now(session).await?;
        for (_, rows) in &mut self.shards {
            *rows = CommittedRows::new(self.cutoff_progress.clone());
        }
        self.cutoff_time = current_receipt_horizon(session).await?.time;
        self.wal_end = None;
        self.schedules = Vec::new();
        Ok(None)
    }

    /// Returns the names of the paused sinks, or `None` if they cannot be read.
    async fn read_paused_sinks(&mut self) -> Option<Vec<String>> {
        let (source, _) = self.shards.first()?;
        let set = source.sharding.set_name.as_ref()?;
        let session = self.session.get().await.ok()?;
        let pauses = StoredPauses::read(session, set).await.ok()?.pauses;
        Some(pauses.paused_sinks(&self.sinks).into_iter().map(|paused| paused.sink).collect())
    }

    async fn check(&mut self) -> Result<Option<String>, Failure> {
        if !self.schedules.is_empty()
            && let Some(obstacle) = self.check_schedules().await?
        {
            return Ok(Some(obstacle));
        }

        let session = self.session.get().await?;
        let mut obstacle = None;
        for (index, (source, rows)) in self.shards.iter_mut().enumerate() {
            let view = RelayView::require(session, source).await?;
            if view.state.checkpoint.source == Source::Slot && self.wal_end.is_none() {
                self.wal_end = Some(functions::flushed_wal_end(session).await?);
            }

            // A configured table that is missing may have been renamed, and may still have
            // unprocessed rows.
            let missing_table = view.catalog.require_named(source).err().map(|it| it.to_string());
            // A lost slot is normally a failure. It is worth waiting, though, if the relay is
            // configured to replace an invalidated slot itself, and no table prevents that.
            // `first_table_obstacle` needs a role name only for its message, which is not shown
            // here, so the name is empty.
            let will_recover = source.recovers_lost_slot
                && recovery::is_invalidated(&view)
                && recovery::first_table_obstacle(&view, "").is_none();
            // A slot that the relay has yet to take over may have the events of deleted rows.
            let awaits_slot = source.mode == SourceMode::Wal
                && view.stored.is_trusted
                && view.state.checkpoint.source == Source::Tables
                && view.has_usable_slot();
            let shard_obstacle = if will_recover {
                Some(format!("slot `{}` is invalid and not recovered yet", view.stored.row.slot))
            } else if awaits_slot {
                Some(format!("the relay has not begun to read slot `{}`", view.stored.row.slot))
            } else {
                let unsettled = check_settled(session, &view, rows, self.wal_end, &self.role)
                    .await?
                    .or(missing_table);
                // A slot delivers the rows of a renamed table, so its position already accounts for
                // them.
                if unsettled.is_none() && view.state.checkpoint.source == Source::Tables {
                    renamed_tables::check(session, source, &view).await?
                } else {
                    unsettled
                }
            };
            if obstacle.is_none() {
                obstacle = shard_obstacle;
                self.lagging_shard = index;
            }

            // Read the parked events after the progress. The progress covers an event only once it
            // is delivered or parked, so this order cannot miss one.
            let slot = &view.stored.row.slot;
            // Only the parked events from before the cutoff matter: those of the transactions below
            // the cutoff snapshot's `xmax`. If it is unknown when some events were
            // written, the current snapshot is used instead, so that none of them is overlooked.
            let xmax = if has_undated_events(&view) {
                Progress::now(session).await?.snapshot.xmax
            } else {
                self.cutoff_progress.snapshot.xmax
            };
            let groups = parked::undelivered_before(session, slot, self.cutoff_time, xmax).await?;
            if !groups.is_empty() {
                let pauses = StoredPauses::read(session, view.stored.set_name()).await?.pauses;
                let parked_obstacle =
                    self.parked.obstacle(source, &view.catalog, &groups, &pauses)?;
                obstacle = obstacle.or(parked_obstacle);
            }

            // Fail if the audit has found a problem, provided that the current database role may
            // read its findings.
            let connected_role = None;
            if obstacle.is_none() && ReceiptAccess::read(session, connected_role).await?.may_read()
            {
                let status = AuditStore { session, relay: view.stored.set_name() }
                    .status(&view.state)
                    .await?;
                if let Some(advice) = status.unaccounted_rows_advice() {
                    return Err(advice.into_failure());
                }
            }
        }
        Ok(obstacle)
    }
}

impl AwaitedEvents for CommittedEvents {
    async fn obstacle(&mut self) -> Result<Option<String>, Failure> {
        // After a failure, close the connection so that the next check reconnects.
        let obstacle = self.check().await.inspect_err(|_| self.session.close())?;
        if obstacle.is_some()
            && let Some(sinks) = self.read_paused_sinks().await
        {
            self.paused_sinks = sinks;
        }
        Ok(obstacle)
    }

    fn paused_sinks(&self) -> Vec<String> {
        self.paused_sinks.clone()
    }

    fn lagging_shard(&self) -> usize {
        self.lagging_shard
    }
}

/// Returns why one relay has not settled everything that was committed before the cutoff, or `None`
/// if it has.
async fn check_settled(
    session: &SqlSession,
    view: &RelayView,
    rows: &mut CommittedRows,
    wal_end: Option<Lsn>,
    role: &str,
) -> Result<Option<String>, Failure> {
    let RelayView { stored, state, catalog, slot: slot_info } = view;
    let name = &stored.row.slot;
    let is_streaming = state.checkpoint.source == Source::Slot;
    if !stored.is_trusted || (is_streaming && !view.has_usable_slot()) {
        let message = format!(
            "relay `{name}` has lost its slot, or its state comes from a copy of the database"
        );
        return Err(Failure::fixable(message).fix(format!("`{RECOVER}`")));
    }

    // Check the slot's position, because the tables show neither logical messages nor rows that
    // were deleted.
    if is_streaming
        && let Some(slot_info) = slot_info
        && let Some(end) = wal_end
    {
        // The relay may confirm a tagged position, which is short of the one that it has reached.
        let confirmed = slot::untagged(slot_info.confirmed_flush_lsn.unwrap_or_default());
        let behind = end.bytes_since(confirmed);
        if behind > 0 {
            let reader =
                if slot_info.holder.is_some() { "" } else { ", and no relay is reading it" };
            return Ok(Some(format!(
                "slot `{name}` has not confirmed the last {} of WAL{reader}",
                show_bytes(behind as f64)
            )));
        }
    }

    // The slot's position says nothing about rows that the relay reads directly from a table. Those
    // rows are checked in three cases:
    // - The relay polls, and so reads all tables that way.
    // - The table is pinned, and waits for a backfill.
    // - The table's last backfill may have to be repeated. That is necessary if the slot sends an
    //   older event of a backfilled key afterwards, because consumers must get the key's newest
    //   event last.
    let is_read_from_table = |oid| {
        !is_streaming
            || state.pin_of(oid).is_some()
            || state.backfill_that_may_repeat(oid).is_some()
    };
    for table in catalog.tables.values().filter(|it| is_read_from_table(it.oid)) {
        let has_pending = match rows.has_pending(session, state, table).await {
            Err(failure) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => {
                let fix =
                    if is_streaming { table.streaming_fix(role) } else { table.polling_fix(role) };
                return Err(failure.fix(fix));
            }
            result => result?,
        };
        if has_pending {
            let why = state.pin_of(table.oid).map_or_default(|pin| format!(" ({})", pin.reason));
            return Ok(Some(format!(
                "relay `{name}` has not delivered all rows of table `{}`{why}",
                table.name
            )));
        }
    }
    Ok(None)
}

/// Returns whether the relay polls a table that has neither a transaction ID column nor a creation
/// time. Its parked events are dated only by their rows' last update, so any of them may precede
/// the cutoff.
fn has_undated_events(RelayView { state, catalog, .. }: &RelayView) -> bool {
    state.checkpoint.source == Source::Tables
        && catalog
            .tables
            .values()
            .any(|it| it.xid_column.is_none() && it.created_at_sql().is_none())
}
