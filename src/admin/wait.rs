//! `pgoutbox wait`: tells from the stored state whether everything committed before a moment is delivered.

mod diagnosis;

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

pub use self::diagnosis::diagnose;
use super::connection;
use crate::config::{Config, PostgresConfig, SourceConfig, SourceMode, WalBudget};
use crate::postgres::client::{RenewedSession, Settings, SqlSession, functions, renew_after};
use crate::postgres::jobs::schedule::ScheduleTable;
use crate::postgres::preflight::recovery;
use crate::postgres::replication::slot;
use crate::postgres::store::receipts::schema::ReceiptAccess;
use crate::postgres::store::receipts::{Findings, current_horizon};
use crate::postgres::store::state::Source;
use crate::postgres::store::{CommittedRows, View, parked};
use crate::postgres::table::Progress;
use crate::primitives::advice::{PARKED_LIST, RECOVER};
use crate::primitives::failure::{Class, Failure};
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::{counted, show_bytes};

const APPLICATION_NAME: &str = "pgoutbox wait";
/// Between two checks, plus the time that the last one took.
const PAUSE: Duration = Duration::from_millis(50);

pub enum Waited {
    Delivered,
    TimedOut {
        /// What is not delivered.
        obstacle: String,
        /// The index of the lagging relay among the selected shards.
        shard: usize,
    },
}

/// The events to wait for.
pub(super) trait DeliveryTarget {
    /// Why some are not delivered yet. Fails if waiting would not help.
    async fn obstacle(&mut self) -> Result<Option<String>, Failure>;

    /// The selected shard that the last obstacle refers to.
    fn lagging_shard(&self) -> usize {
        0
    }
}

/// Everything that PostgreSQL had committed at one moment.
struct Committed {
    session: RenewedSession,
    shards: Vec<(PostgresConfig, CommittedRows)>,
    lagging_shard: usize,
    /// Empty once the events that were due at the call are in their outboxes.
    schedules: Vec<ScheduleTable>,
    progress: Progress,
    time: Timestamp,
    /// `None` until a shard needs it: polling calls no WAL function.
    wal_end: Option<Lsn>,
}

pub async fn wait(config: &Config, limit: Duration) -> Result<Waited, Failure> {
    match &config.source {
        SourceConfig::Postgres(source) => {
            until_delivered(Committed::until_now(&config.for_postgres(source)).await?, limit).await
        }
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => {
            until_delivered(super::cassandra::WrittenRows::until_now(config, source).await?, limit)
                .await
        }
    }
}

/// The failure for `count` undeliverable events, of which `first` is the oldest.
pub(super) fn undeliverable(count: u64, first: &str, reason: Option<&str>) -> Failure {
    let reason = reason.map(|it| format!(": {it}")).unwrap_or_default();
    let events = counted(count, "parked or dead-lettered event");
    Failure::fixable(format!("{events} cannot be delivered, starting with `{first}`{reason}"))
        .fix(format!("`{PARKED_LIST}`"))
}

async fn until_delivered(
    mut target: impl DeliveryTarget,
    limit: Duration,
) -> Result<Waited, Failure> {
    // Even a limit of zero gets one answer.
    let deadline = Instant::now() + limit;
    let mut latest = None;
    while let began = Instant::now()
        && (began < deadline || latest.is_none())
    {
        let patience =
            if latest.is_some() { deadline } else { deadline.max(began + Duration::from_secs(10)) };
        latest = Some(match timeout_at(patience, target.obstacle()).await {
            Ok(Ok(None)) => return Ok(Waited::Delivered),
            Ok(Ok(Some(obstacle))) => obstacle,
            Ok(Err(failure)) if failure.class() == Class::Transient => failure.to_string(),
            Ok(Err(failure)) => return Err(failure),
            Err(_) => latest.unwrap_or_else(|| "the database does not respond".to_owned()),
        });
        sleep((PAUSE + began.elapsed()).min(deadline.saturating_duration_since(Instant::now())))
            .await;
    }
    Ok(Waited::TimedOut { obstacle: latest.unwrap_or_default(), shard: target.lagging_shard() })
}

impl Committed {
    async fn until_now(config: &Config<PostgresConfig>) -> Result<Self, Failure> {
        if config.source.slot.is_none() {
            return Err(Failure::configuration("`wait` requires `source.postgres.slot`"));
        }
        let settings = Settings::of(config)?;
        let session = connection::to_state(config, &settings, APPLICATION_NAME).await?;
        let progress = Progress::now(&session).await?;
        let shards = config.selected_shards().into_iter();
        Ok(Self {
            shards: shards.map(|it| (it.source, CommittedRows::new(progress.clone()))).collect(),
            lagging_shard: 0,
            schedules: ScheduleTable::all(&config.source),
            progress,
            time: current_horizon(&session).await?.time,
            wal_end: match config.source.mode {
                SourceMode::Wal => Some(flushed_wal_end(&session).await?),
                SourceMode::Table => None,
            },
            session: RenewedSession::new(settings, APPLICATION_NAME.to_owned(), renew_after(None)),
        })
    }

    /// Why events that were due at the call are not in the outbox yet. Once they are, the target advances past their move.
    async fn unmoved(&mut self) -> Result<Option<String>, Failure> {
        let session = self.session.get().await?;
        for table in &self.schedules {
            if table.has_due(session, self.time).await.is_ok_and(|has_due| !has_due) {
                continue;
            }
            let status = table.status(session).await?;
            return match status.error() {
                Some((cause, fix)) => {
                    Err(fix.into_iter().fold(Failure::fixable(cause), Failure::fix))
                }
                None => Ok(Some(
                    status
                        .delay()
                        .unwrap_or_else(|| format!("`{}` still has due events", table.name)),
                )),
            };
        }
        self.progress = Progress::now(session).await?;
        self.shards
            .iter_mut()
            .for_each(|(_, rows)| *rows = CommittedRows::new(self.progress.clone()));
        self.time = current_horizon(session).await?.time;
        self.wal_end = None;
        self.schedules = Vec::new();
        Ok(None)
    }

    async fn check(&mut self) -> Result<Option<String>, Failure> {
        if !self.schedules.is_empty()
            && let Some(obstacle) = self.unmoved().await?
        {
            return Ok(Some(obstacle));
        }
        let session = self.session.get().await?;
        let mut obstacle = None;
        for (index, (source, rows)) in self.shards.iter_mut().enumerate() {
            let view = View::require(session, source).await?;
            if view.state.checkpoint.source == Source::Slot && self.wal_end.is_none() {
                self.wal_end = Some(flushed_wal_end(session).await?);
            }
            // A renamed table may have unsent rows.
            let missing = view.catalog.require_named(source).err().map(|it| it.to_string());
            let will_recover = source.recovers_lost_slot
                && recovery::is_invalidated(&view)
                && recovery::obstacle_of_tables(&view, "").is_none();
            let found = match will_recover {
                true => Some(format!(
                    "slot `{}` is invalid and not recovered yet",
                    view.stored.row.slot
                )),
                false => unsettled(session, &view, rows, self.wal_end).await?.or(missing),
            };
            if obstacle.is_none() {
                obstacle = found;
                self.lagging_shard = index;
            }
            // After the progress, which covers an event only once it is delivered or stored.
            let slot = &view.stored.row.slot;
            let xmax = match has_undated_events(&view) {
                true => Progress::now(session).await?.snapshot.xmax,
                false => self.progress.snapshot.xmax,
            };
            if let Some((count, first, reason, is_transient)) =
                parked::undelivered_before(session, slot, self.time, xmax).await?
            {
                // The slot advances during an outage, which therefore must not end the wait.
                if !is_transient
                    || source.mode != SourceMode::Wal
                    || source.wal_budget == WalBudget::Off
                {
                    return Err(undeliverable(count, &first, reason.as_deref()));
                }
                obstacle.get_or_insert_with(|| {
                    format!(
                        "{} not delivered yet, starting with `{first}`",
                        counted(count, "parked event")
                    )
                });
            }
            if obstacle.is_none() && ReceiptAccess::read(session, None).await?.may_read() {
                let status =
                    Findings { session, relay: view.stored.set() }.status(&view.state).await?;
                if let Some(advice) = status.problem() {
                    return Err(advice.into_failure());
                }
            }
        }
        Ok(obstacle)
    }
}

impl DeliveryTarget for Committed {
    async fn obstacle(&mut self) -> Result<Option<String>, Failure> {
        self.check().await.inspect_err(|_| self.session.close())
    }

    fn lagging_shard(&self) -> usize {
        self.lagging_shard
    }
}

/// Why one relay has not settled everything that was committed before the call.
async fn unsettled(
    session: &SqlSession,
    view: &View,
    rows: &mut CommittedRows,
    wal_end: Option<Lsn>,
) -> Result<Option<String>, Failure> {
    let View { stored, state, catalog, slot: found } = view;
    let name = &stored.row.slot;
    let streams = state.checkpoint.source == Source::Slot;
    if !stored.is_trusted || streams && !view.has_usable_slot() {
        let message = format!(
            "relay `{name}` has lost its slot, or its state comes from a copy of the database"
        );
        return Err(Failure::fixable(message).fix(format!("`{RECOVER}`")));
    }
    // Only the slot has logical messages and deleted rows.
    if let Some((found, end)) = found.as_ref().zip(wal_end).filter(|_| streams) {
        let behind = end.bytes_since(slot::untagged(found.confirmed_flush_lsn.unwrap_or_default()));
        if behind > 0 {
            let reader = if found.holder.is_some() { "" } else { ", and no relay is reading it" };
            return Ok(Some(format!(
                "slot `{name}` has not confirmed the last {} of WAL{reader}",
                show_bytes(behind as f64)
            )));
        }
    }
    let is_read =
        |oid| !streams || state.pin_of(oid).is_some() || state.pending_repeat(oid).is_some();
    for table in catalog.tables.values().filter(|it| is_read(it.oid)) {
        if rows.has_pending(session, state, table).await? {
            let why =
                state.pin_of(table.oid).map(|pin| format!(" ({})", pin.reason)).unwrap_or_default();
            return Ok(Some(format!(
                "relay `{name}` has not delivered all rows of table `{}`{why}",
                table.name
            )));
        }
    }
    Ok(None)
}

/// Whether a parked event may be dated only by its row's last update, so that any of them can precede the call.
fn has_undated_events(View { state, catalog, .. }: &View) -> bool {
    state.checkpoint.source == Source::Tables
        && catalog.tables.values().any(|it| it.xid.is_none() && it.created_at_sql().is_none())
}

/// The slot reaches only flushed WAL. A later commit makes the server flush it.
async fn flushed_wal_end(session: &SqlSession) -> Result<Lsn, Failure> {
    let end = functions::wal_end(session).await?;
    session.batch("flushing the WAL", "SELECT pg_current_xact_id()").await.map(|()| end)
}
