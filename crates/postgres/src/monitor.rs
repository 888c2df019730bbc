//! Monitors the relay's slot on an SQL connection of its own. It reports the lag, and forecasts
//! when the slot will be invalidated, the WAL volume will be full, or parking will reach its limit.
//!
//! At each interval, one statement takes a *sample* of the server. The `watcher` module compares it
//! with earlier samples and builds a report, which a watch channel passes to the status, metrics
//! and alerts. The monitor also logs each new [`Danger`]. A polling relay has no slot, so the
//! monitor counts its unprocessed rows instead.
//!
//! The monitor lives as long as the process, and does not depend on a running session. It therefore
//! also reports on a relay that stands by, is halted or cannot start. Before each sample, another
//! statement reads the relay's rows, including the pauses of the sinks and the stored token. If a
//! sample finds an open resend, the monitor wakes the resend worker. Between samples, it lends its
//! connection to the [`InstanceFollower`].
//!
//! An *outage* is a period in which a sink accepts no events. The *WAL budget* is the lag beyond
//! which the relay then parks the waiting events, which *releases* its slot to advance.
//!
//! | Submodule | Responsibility |
//! |---|---|
//! | `look` | Takes the samples, which are also called *looks*, as in the report's `looked_at` |
//! | `tables` | Samples the outbox tables and the stored state |
//! | `columns` | Finds the configured columns that a migration has renamed or removed |
//! | `watcher`, `report` | Build the report, and define its fields |
//! | `age` | Estimates how old a WAL position is, which gives the lag in seconds |
//! | `forecast` | Extrapolates when the retained WAL will have used up a given space |
//! | `exhaustion` | Makes the forecasts for the slot, the WAL volume and parking |
//! | `silence` | Detects a relay that receives nothing although the WAL grows |
//! | `idle` | Protects a slot that has no reader against `idle_replication_slot_timeout` |
//! | `inactive` | Lists the slots that have no reader, for `check` |
//! | `archiver` | Determines how far the WAL is archived |
//! | `listing` | Lists `pg_wal`, on servers that allow it |
//! | `spill` | Measures the files to which logical decoding spills large transactions |
//! | `backfill` | Computes the progress and remaining time of a backfill |

mod inactive;
mod backfill;
mod columns;
mod report;
mod archiver;
mod idle;
mod look;
mod listing;
mod spill;
mod age;
mod forecast;
mod exhaustion;
mod silence;
mod watcher;
mod tables;

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

pub use backfill::BackfillProgress;
pub use columns::ColumnReport;
pub use idle::disable_idle_timeout;
pub use inactive::InactiveSlot;
use listing::WalLister;
use look::{SlotSampler, free_bytes, inbox_duplicates};
use pgoutbox_config::{Config, PostgresConfig, SourceMode, WalVolume};
use pgoutbox_postgres_client::{
    Connector, HasSqlState as _, RenewedSession, Settings, SqlSession, SqlState, connect,
};
use pgoutbox_postgres_jobs::resend::ResendSignal;
use pgoutbox_postgres_replication::standbys::{self, StandbySlot};
use pgoutbox_postgres_replication::walsender::matching_standby_name;
use pgoutbox_postgres_store::extra_row::instances::InstanceFollower;
use pgoutbox_postgres_store::extra_row::pause::PauseFollower;
use pgoutbox_postgres_store::extra_row::token;
use pgoutbox_postgres_store::sample::{StoreSample, StoreSampler};
use pgoutbox_postgres_store::shards::members::{Members, SetStatus};
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, error, warn};
use pgoutbox_primitives::log_limit::LogLimit;
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::control::RequestSender;
use pgoutbox_relay::status::state::RelayStatus;
use pgoutbox_report::lag::LagReport;
pub use report::{HoldingTransaction, SlotReport, SlotStatistics, WalHolder, Walsender};
use spill::SpillFiles;
use tables::TableMonitor;
use tokio::sync::watch::{self, Receiver, Sender};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use watcher::{DiskSample, Watcher};

use crate::preflight::danger::Danger;

/// The minimum delay after a sample before a change of the relay's state triggers another one.
const MIN_RESAMPLE_DELAY: Duration = Duration::from_millis(300);

/// If a sample takes longer than this, its connection is considered lost.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The longest time for which reading the stored token may delay a sample.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(2);

/// A danger that comes and goes is logged no more often than this.
const DANGER_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// The database's standbys are queried once in this many sampling intervals.
const INTERVALS_PER_STANDBY_CHECK: u32 = 3;

const RECONNECT_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(1), longest: Duration::from_secs(30) };

/// The handle of a relay's monitor task. Dropping it ends the task.
#[derive(Debug)]
pub struct SlotMonitor {
    /// The latest report, which has its default value until the first sample.
    pub reports: Receiver<SlotReport>,
    monitored_relays: Sender<MonitoredRelay>,
}

/// The relay and the server to monitor. A reload of the configuration replaces them.
#[derive(Clone, Debug)]
pub struct MonitoredRelay {
    pub config: Config<PostgresConfig>,
    pub settings: Settings,
    pub relay: Receiver<RelayStatus>,
    pub pauses: PauseFollower,
    pub instances: InstanceFollower,
    /// Passes the requests from other instances on to this relay.
    pub requests: RequestSender,
    pub resend_signal: ResendSignal,
}

impl SlotMonitor {
    /// Spawns the monitor task on the current Tokio runtime.
    pub fn start(monitored: MonitoredRelay) -> Self {
        let (monitored_relays, monitored) = watch::channel(monitored);
        let (sender, reports) = watch::channel(SlotReport::default());
        tokio::spawn(Monitor::new(sender, &monitored.borrow()).run(monitored.clone()));
        Self { reports, monitored_relays }
    }

    /// Switches to the relay that replaces the current one after a reload. The reports continue on
    /// the same channel. Earlier samples are kept if they are comparable, so that the lag and
    /// the forecasts continue too.
    pub fn switch_to(&self, monitored: MonitoredRelay) {
        self.monitored_relays.send_replace(monitored);
    }

    /// Removes this instance's entry before the process exits; see [`InstanceFollower::leave`].
    #[boxed]
    pub async fn leave_instances(&self) {
        let instances = self.monitored_relays.borrow().instances.clone();
        Box::pin(instances.leave()).await;
    }
}

impl MonitoredRelay {
    /// Exchanges entries with the other instances until `wait` completes, and returns its result.
    async fn exchange_during<T>(
        &self,
        connection: &RenewedSession,
        wait: impl Future<Output = T>,
    ) -> T {
        let Some(session) = connection.current() else {
            self.instances.channel.mark_roster_outdated();
            return wait.await;
        };
        let mut wait = pin!(wait);
        loop {
            tokio::select! {
                biased;
                result = &mut wait => return result,
                () = sleep_until(self.instances.next_exchange_at()) => {}
            }
            self.instances.exchange_if_due(session, &self.requests).await;
            // `init` may have created the relay's state since the last sample.
            if self.instances.channel.stored_token().is_none() {
                Box::pin(self.refresh_token(session)).await;
            }
        }
    }

    /// Passes the pauses and the token in `store` on to the relay. `reads_before` is as in
    /// [`PauseFollower::synchronize`].
    async fn follow_store(
        &self,
        session: &SqlSession,
        store: Option<&StoreSample>,
        reads_before: u64,
    ) {
        match store.map(|it| &it.pauses) {
            Some(Ok(pauses)) => {
                self.pauses.synchronize(session, pauses.clone(), reads_before).await;
            }
            Some(Err(failure)) => debug!(%failure, "cannot check for paused sinks"),
            None => {}
        }
        match store.map(|it| &it.token) {
            Some(Ok(Some(token))) => self.instances.channel.set_stored_token(Some(token.clone())),
            _ => self.refresh_token(session).await,
        }
    }

    /// Reads the stored token, and creates it if it is missing. After a failure, the relay keeps
    /// the one that it knows.
    async fn refresh_token(&self, session: &SqlSession) {
        match timeout(TOKEN_TIMEOUT, token::read_or_create(session, &self.config.source)).await {
            Ok(Ok(token)) => self.instances.channel.set_stored_token(token),
            Ok(Err(failure)) => debug!(%failure, "cannot read the stored token"),
            Err(_) => debug!("reading the stored token has timed out"),
        }
    }

    /// Returns whether samples that were taken for `before` can be compared with those taken for
    /// `self`.
    fn is_comparable_with(&self, before: &Self) -> bool {
        let watched = |monitored: &Self| {
            (
                monitored.settings.host.clone(),
                monitored.settings.port,
                monitored.config.source.slot.clone(),
            )
        };
        watched(self) == watched(before)
            && self.config.monitor.interval == before.config.monitor.interval
    }
}

/// Waits until the relay has left `state`, but at least for `MIN_RESAMPLE_DELAY`. A new sample is
/// then needed, because the previous sample may show a slot without a reader, and so contradict the
/// new state.
async fn until_state_changes(relay: &mut Receiver<RelayStatus>, state: &str) {
    sleep(MIN_RESAMPLE_DELAY).await;
    if relay.wait_for(|status| status.state.name() != state).await.is_err() {
        // The relay is gone, so its state will never change.
        std::future::pending::<()>().await;
    }
}

/// Waits until the relay has applied a pause or a resume, but at least for `MIN_RESAMPLE_DELAY`.
/// The monitor then stores the relay's acknowledgement, for which `pgoutbox pause` or `pgoutbox
/// resume` is waiting. A *revision* numbers the changes to the pauses, and `drained_revision` is
/// the latest one that is applied with nothing in flight to a paused sink.
async fn until_pauses_applied(drained_revision: &mut Receiver<Option<u64>>) {
    sleep(MIN_RESAMPLE_DELAY).await;
    while drained_revision.changed().await.is_ok() {
        // Revision 0 means that no sink was ever paused.
        if drained_revision.borrow().is_some_and(|revision| revision > 0) {
            return;
        }
    }
    std::future::pending::<()>().await;
}

/// The state of the monitor task.
struct Monitor {
    reports: Sender<SlotReport>,
    watcher: Watcher,
    store: StoreSampler,
    tables: TableMonitor,
    spill: SpillFiles,
    wal_lister: WalLister,
    /// The origin of the times that are passed to the watcher.
    began: Instant,
    standbys_checked_at: Option<Instant>,
    /// Limits how often the monitor logs that the server may treat the relay as a synchronous
    /// standby.
    synchronous_log_limit: LogLimit,
    /// Limits how often the monitor logs a dangerous `wal_status` of the slot.
    wal_status_log_limit: LogLimit,
}

impl Monitor {
    fn new(reports: Sender<SlotReport>, monitored: &MonitoredRelay) -> Self {
        Self {
            reports,
            watcher: Watcher::new(
                monitored.config.monitor.clone(),
                monitored.settings.user.clone(),
            ),
            store: StoreSampler::default(),
            tables: TableMonitor::default(),
            spill: SpillFiles::default(),
            wal_lister: WalLister::default(),
            began: Instant::now(),
            standbys_checked_at: None,
            synchronous_log_limit: LogLimit::new(DANGER_LOG_INTERVAL),
            wal_status_log_limit: LogLimit::new(DANGER_LOG_INTERVAL),
        }
    }

    /// Monitors the latest [`MonitoredRelay`] until the [`SlotMonitor`] is dropped.
    async fn run(mut self, mut monitored_relays: Receiver<MonitoredRelay>) {
        let mut monitored = monitored_relays.borrow_and_update().clone();
        loop {
            tokio::select! {
                () = self.sample_forever(&monitored) => {}
                changed = monitored_relays.changed() => if changed.is_err() {
                    return;
                }
            }

            let next = monitored_relays.borrow_and_update().clone();
            let config = next.config.monitor.clone();
            let role = next.settings.user.clone();
            if next.is_comparable_with(&monitored) {
                self.watcher.config = config;
                self.watcher.role = role;
            } else {
                self.watcher = Watcher::new(config, role);
            }
            monitored = next;
            self.store = StoreSampler::default();
            self.tables = TableMonitor::default();
        }
    }

    /// Takes samples forever, with backoff after each failure.
    async fn sample_forever(&mut self, monitored: &MonitoredRelay) {
        if monitored.config.source.is_preview() {
            return self.report_no_backlog(monitored).await;
        }

        // This connection's `application_name` differs from that of the replication connection, by
        // which relays recognize each other.
        let mut connection =
            Connector::new(&monitored.config, &monitored.settings).session("monitor");
        let mut failures = 0;
        loop {
            let Err(failure) =
                self.sample_until_failure(monitored, &mut connection, &mut failures).await;
            if failure.error_code().is_some() {
                // An error code shows that the server still answers on this connection. It might
                // refuse a new one, so this connection is kept until its
                // replacement is open.
                connection.renew_soon();
            } else {
                connection.close();
            }

            if failures == 0 {
                warn!(%failure, "slot monitoring failed");
            } else {
                debug!(%failure, "slot monitoring is still failing");
            }
            // The report keeps its last values, whose timestamp shows how old they are.
            self.reports.send_modify(|report| {
                report.lag.failure = Some(failure.to_string());
                report.is_login_refused = is_login_refused(&failure);
                report.is_error_from_database = is_error_from_database(&failure);
            });
            // The backoff ends early if the relay's state changes. That suggests that the server is
            // back, and the other instances then need this instance's entry.
            let mut relay = monitored.relay.clone();
            let state = relay.borrow().state.name();
            let delay = RECONNECT_BACKOFF.jittered_delay(failures);
            let backoff = timeout(delay, until_state_changes(&mut relay, state));
            monitored.exchange_during(&connection, backoff).await.ok();
            failures = failures.saturating_add(1);
        }
    }

    /// Takes a sample at every interval. A slot is also sampled when the relay's state changes or
    /// the connection is renewed. Each success resets `failures`.
    async fn sample_until_failure(
        &mut self,
        monitored: &MonitoredRelay,
        connection: &mut RenewedSession,
        failures: &mut u32,
    ) -> Result<Infallible, Failure> {
        let has_slot = monitored.config.source.mode == SourceMode::Wal;
        let mut relay = monitored.relay.clone();
        let mut drained_revision = monitored.pauses.channel.drained_revision();
        let mut ticks = interval(monitored.config.monitor.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The connection's generation changes whenever it reconnects.
        let mut known_generation = None;
        let mut slot_sampler = None;
        let mut warned_generation = None;
        loop {
            sabotage::panic_if_requested("monitor");
            let (session, generation) = connection.get_with_generation().await?;
            if known_generation != Some(generation) {
                known_generation = Some(generation);
                // The primary may be another server now.
                self.standbys_checked_at = None;
                if has_slot {
                    slot_sampler = Some(SlotSampler::prepare(session).await?);
                }
                ticks.reset();
            }

            monitored.instances.exchange_if_due(session, &monitored.requests).await;

            // The state is read first, because it may change while the server answers.
            let state = relay.borrow().state.name();
            let reads_before = monitored.pauses.finished_reads();
            let reading = Box::pin(self.store.sample(session, &monitored.config.source));
            let timed_out = |_| Failure::transient("reading `pgoutbox.relay`: timed out");
            let store = timeout(SAMPLE_TIMEOUT, reading).await.map_err(timed_out)?;
            if let Ok(store) = &store {
                Box::pin(monitored.follow_store(session, store.as_ref(), reads_before)).await;
            }
            let sampled = match &slot_sampler {
                Some(sampler) => {
                    Box::pin(self.sample_slot(monitored, session, sampler, store)).await
                }
                None => Box::pin(self.sample_polled_tables(monitored, session, store)).await,
            };
            // A resend must start even if a later query of the sample has failed.
            if self.tables.resend.is_some() {
                monitored.resend_signal.wake_idle_worker();
            }
            sampled?;
            *failures = 0;

            // A failed renewal affects every connection of the relay alike, so only the monitor
            // reports it.
            if let Some(failure) = connection.renewal_failure()
                && warned_generation != Some(generation)
            {
                warned_generation = Some(generation);
                warn!(%failure, fix = failure.known_fix(), "cannot open a new connection to PostgreSQL; the open ones still work, but cannot be replaced if they are lost");
            }

            if !has_slot {
                // Counting the backlog is expensive, so a renewal alone causes no sample.
                renew_until_tick(monitored, connection, &mut ticks, &mut drained_revision).await?;
                continue;
            }
            let renew_at = connection.renew_at().unwrap_or_else(Instant::now);
            // Sampling also protects a slot that has no reader against the server's idle timeout.
            // If that timeout is short, the next sample is therefore due before the next tick.
            let max_delay = idle::max_sample_delay(&self.reports.borrow());
            let next_sample = async {
                tokio::select! {
                    _ = ticks.tick() => {}
                    () = sleep(max_delay.unwrap_or_default()), if max_delay.is_some() => ticks.reset(),
                    () = until_state_changes(&mut relay, state) => ticks.reset(),
                    () = until_pauses_applied(&mut drained_revision) => ticks.reset(),
                    () = sleep_until(renew_at) => ticks.reset(),
                }
            };
            monitored.exchange_during(connection, next_sample).await;
        }
    }

    /// Reports an empty backlog forever. This is for a preview, which has neither a slot nor a
    /// stored position to query.
    async fn report_no_backlog(&self, monitored: &MonitoredRelay) {
        loop {
            let lag = LagReport { looked_at: Some(Timestamp::now()), ..LagReport::default() };
            self.reports.send_replace(SlotReport {
                lag,
                is_preview: true,
                ..SlotReport::default()
            });
            sleep(monitored.config.monitor.interval).await;
        }
    }

    async fn sample_polled_tables(
        &mut self,
        monitored: &MonitoredRelay,
        session: &SqlSession,
        store: Result<Option<StoreSample>, Failure>,
    ) -> Result<(), Failure> {
        let config = &monitored.config;
        let shards = set_status(&store);
        let sampled_at = Some(Timestamp::now());
        let counted = timeout(
            SAMPLE_TIMEOUT,
            self.tables.sample(session, config, &monitored.settings.user, store),
        )
        .await;
        let timed_out = |_| Failure::transient("counting unprocessed rows: timed out");
        let (gaps, backlog) = counted.map_err(timed_out)??;

        let slot = None;
        let standbys = self.check_standbys(monitored, session, slot).await;
        let lag_seconds = backlog.and_then(|it| it.oldest_seconds);
        self.reports.send_replace(SlotReport {
            lag: LagReport { looked_at: sampled_at, lag_seconds, ..LagReport::default() },
            standbys,
            unsent_events: backlog.map(|it| it.rows),
            gaps,
            backfill: self.tables.backfill,
            receipts: self.tables.receipts.clone(),
            resend: self.tables.resend.clone(),
            incomplete_keys: self.tables.incomplete_keys.clone(),
            columns: self.tables.columns.report.clone(),
            schedules: self.tables.schedules.clone(),
            shards: shards?,
            // The inbox is the optional table in which consumers detect duplicates.
            inbox_duplicates: inbox_duplicates(session).await?,
            ..SlotReport::default()
        });

        // After a switch to polling, the relay's slot may still hold undelivered events. Protect it
        // against the server's idle timeout while the relay is not reading it.
        let is_owner = monitored.relay.borrow().ownership.is_owner();
        if !is_owner && let Some(slot) = &config.source.slot {
            Box::pin(idle::keep_unfinished_slot(session, slot)).await?;
        }
        Ok(())
    }

    async fn sample_slot(
        &mut self,
        monitored: &MonitoredRelay,
        session: &SqlSession,
        sampler: &SlotSampler,
        store: Result<Option<StoreSample>, Failure>,
    ) -> Result<(), Failure> {
        let report = timeout(
            SAMPLE_TIMEOUT,
            Box::pin(self.build_slot_report(monitored, session, sampler, store)),
        )
        .await;
        let timed_out = |_| Failure::transient("querying slot status: timed out");
        self.send_report(report.map_err(timed_out)??);
        Ok(())
    }

    /// Samples the slot, the tables, the WAL volume and the standbys, and combines the results.
    async fn build_slot_report(
        &mut self,
        monitored: &MonitoredRelay,
        session: &SqlSession,
        sampler: &SlotSampler,
        store: Result<Option<StoreSample>, Failure>,
    ) -> Result<SlotReport, Failure> {
        let relay = monitored.relay.borrow().clone();
        let shards = set_status(&store);
        // A relay that starts with a backfill creates its slot only when that backfill ends. If the
        // slot were sampled before the tables, the backfill could end in between, and the
        // report would show neither a slot nor a backfill.
        let tables =
            self.tables.sample(session, &monitored.config, &monitored.settings.user, store).await;
        let mut sample = sampler
            .sample(session, relay.slot.as_deref(), monitored.config.monitor.all_slots)
            .await?;

        sample.report.backfill = self.tables.backfill;
        // The WAL budget can depend on the server's limit for slots.
        sample.wal_budget =
            self.tables.budget.and_then(|it| it.bytes(sample.report.max_slot_wal_keep_size));
        sample.is_other_slot_a_shard = sample
            .oldest_other_slot
            .as_ref()
            .is_some_and(|(name, _)| monitored.config.source.sharding.has_slot(name));
        // The server treats the relay as a synchronous standby if `synchronous_standby_names`
        // matches this name.
        let application_name = format!("pgoutbox:{}", monitored.config.name);
        sample.report.is_synchronous =
            matching_standby_name(&sample.standby_names, &application_name).is_some();
        sample.report.recovers_lost_slot = monitored.config.source.recovers_lost_slot;
        sample.report.streams_large_transactions =
            monitored.config.source.streams_large_transactions;
        let may_list_spill_files = sample.lists_spill;
        if may_list_spill_files && let Some(slot) = &sample.report.slot {
            sample.report.spill_file_bytes = self.spill.bytes(session, slot).await;
        }

        // `record_sample` returns a WAL position if the watcher needs a listing of `pg_wal`. The
        // lister then measures that directory's size, and the age of the segment with that
        // position, from which the watcher learns how old the unconfirmed WAL is.
        let now = self.began.elapsed();
        let mut disk = DiskSample::default();
        let mut listing_failure = None;
        if let Some(position) = self.watcher.record_sample(now, &sample) {
            match self.wal_lister.list(session, position).await {
                Ok(files) => disk.files = Some(files),
                Err(message) => listing_failure = Some(message),
            }
        }
        if let Some(WalVolume::Path(path)) = &monitored.config.monitor.wal_volume {
            disk.free = Some(free_bytes(path.clone()).await);
        }
        let mut report = self.watcher.report(now, sample, &disk, &relay);
        if let Some(message) = listing_failure {
            report.missing.push(format!("the size and age of WAL files: {message}"));
        }
        Box::pin(idle::keep_slot(session, &mut report)).await?;

        // A failed query on the tables does not fail the report, because the slot's metrics matter
        // most at such times.
        match tables {
            Ok((gaps, _)) => report.gaps = gaps,
            Err(failure) => {
                report.gaps.clone_from(&self.reports.borrow().gaps);
                report.missing.push(format!("table gaps: {failure}"));
            }
        }

        report.resend.clone_from(&self.tables.resend);
        report.incomplete_keys.clone_from(&self.tables.incomplete_keys);
        report.receipts.clone_from(&self.tables.receipts);
        report.columns.clone_from(&self.tables.columns.report);
        report.schedules.clone_from(&self.tables.schedules);
        report.standbys = self.check_standbys(monitored, session, report.slot.as_ref()).await;
        report.shards = shards.unwrap_or_else(|_| self.reports.borrow().shards.clone());
        Ok(report)
    }

    /// Returns the state of `slot` on the other configured servers. Without a permanent slot, it
    /// only looks for other primaries. Each check needs a login to each server, so its result
    /// is reused for several intervals.
    async fn check_standbys(
        &mut self,
        monitored: &MonitoredRelay,
        session: &SqlSession,
        slot: Option<&SlotStatistics>,
    ) -> Vec<StandbySlot> {
        let is_fresh = |at: Instant| {
            at.elapsed() < monitored.config.monitor.interval * INTERVALS_PER_STANDBY_CHECK
        };
        if self.standbys_checked_at.is_some_and(is_fresh) {
            return self.reports.borrow().standbys.clone();
        }
        self.standbys_checked_at = Some(Instant::now());
        let permanent_slot = if monitored.config.source.slot.is_some() { slot } else { None };
        let Some(slot) = permanent_slot else {
            return standbys::other_primaries(session, &monitored.settings)
                .await
                .unwrap_or_default();
        };
        // The check can also drop a standby server's stale copy of the slot. That is safe only if
        // the primary's slot is usable, which this instance knows only while it streams
        // from that slot.
        let drops_stale_copies = slot.active && monitored.relay.borrow().ownership.is_owner();
        standbys::check_slot_copies(session, &monitored.settings, &slot.name, drops_stale_copies)
            .await
            .unwrap_or_default()
    }

    /// Sends the report to its receivers, and logs any new danger.
    fn send_report(&mut self, report: SlotReport) {
        debug!(
            wal_position = %report.wal_position,
            lag_seconds = report.lag.lag_seconds,
            seconds_to_exhaustion = report.seconds_to_exhaustion,
            "sampled slot status"
        );
        // The danger of unlimited WAL retention is not logged here, because the checks at startup
        // have already reported it.
        let synchronous_danger = report.synchronous_standby_danger();
        let wal_status_danger = report.wal_status_danger();
        let before = self.reports.send_replace(report);
        // The fixes depend on `managed`, the service that hosts the server, such as Amazon RDS.
        if let Some(danger) = danger_to_log(
            before.synchronous_standby_danger(),
            synchronous_danger,
            &mut self.synchronous_log_limit,
        ) {
            error!("{}", danger.describe_with_fix(self.reports.borrow().managed.as_ref()));
        }
        if let Some(danger) = danger_to_log(
            before.wal_status_danger(),
            wal_status_danger,
            &mut self.wal_status_log_limit,
        ) {
            warn!("{}", danger.describe_with_fix(self.reports.borrow().managed.as_ref()));
        }
    }
}

/// Reads every slot of the server, for a command that cannot reach a running relay.
#[boxed]
pub async fn read_slots(settings: &Settings) -> Result<Vec<SlotStatistics>, Failure> {
    let session = connect(settings, "pgoutbox status").await?;
    let sampler = SlotSampler::prepare(&session).await?;
    let own_slot = None;
    let includes_all_slots = true;
    Ok(sampler.sample(&session, own_slot, includes_all_slots).await?.report.other_slots)
}

/// Summarizes the set of shards in `store`, if the relay belongs to one.
fn set_status(store: &Result<Option<StoreSample>, Failure>) -> Result<Option<SetStatus>, Failure> {
    let Some(store) = store.as_ref().map_err(Failure::clone)? else { return Ok(None) };
    store.members.as_ref().map(Members::status).map_err(Failure::clone)
}

/// Returns the current danger if it must be logged. A danger that appears is subject to the rate
/// limit. One that replaces another is always logged, because `wal_status` may have become worse.
fn danger_to_log(
    before: Option<Danger>,
    current: Option<Danger>,
    limit: &mut LogLimit,
) -> Option<Danger> {
    let danger = current.filter(|current| before.as_ref() != Some(current))?;
    let is_within_limit = limit.admit(Instant::now()).is_some();
    (is_within_limit || before.is_some()).then_some(danger)
}

/// Waits for the next tick or an applied pause, and renews the connection whenever that is due.
async fn renew_until_tick(
    monitored: &MonitoredRelay,
    connection: &mut RenewedSession,
    ticks: &mut Interval,
    drained_revision: &mut Receiver<Option<u64>>,
) -> Result<(), Failure> {
    let mut relay = monitored.relay.clone();
    loop {
        let renew_at = connection.renew_at().unwrap_or_else(Instant::now);
        let state = relay.borrow().state.name();
        let is_sample_due = async {
            tokio::select! {
                _ = ticks.tick() => true,
                () = until_pauses_applied(drained_revision) => true,
                () = sleep_until(renew_at) => false,
                // The server may have restarted, which changes the token's fingerprint.
                () = until_state_changes(&mut relay, state) => false,
            }
        };
        if monitored.exchange_during(connection, is_sample_due).await {
            return Ok(());
        }
        // `get` renews a connection that is due or closed.
        Box::pin(monitored.refresh_token(connection.get().await?)).await;
    }
}

/// Whether the server has answered with an error that does not mean that the database is away.
fn is_error_from_database(failure: &Failure) -> bool {
    let absences = [
        SqlState::ADMIN_SHUTDOWN,
        SqlState::CRASH_SHUTDOWN,
        SqlState::CANNOT_CONNECT_NOW,
        SqlState::CONNECTION_FAILURE,
        SqlState::DATABASE_DROPPED,
        SqlState::INVALID_CATALOG_NAME,
    ];
    let mut failures = [Some(failure), failure.failure_behind()].into_iter().flatten();
    failures.any(|it| it.error_code().is_some() && !it.is_any(&absences))
}

/// Whether the server has refused the role or its password. A password that may be rotating is
/// reported as a transient failure, with the refusal as its cause.
fn is_login_refused(failure: &Failure) -> bool {
    let refusals = [SqlState::INVALID_PASSWORD, SqlState::INVALID_AUTHORIZATION_SPECIFICATION];
    let cause = failure.failure_behind().unwrap_or(failure);
    failure.is_any(&refusals) || cause.is_any(&refusals)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_absent_database_is_no_error_from_the_database() {
        assert!(!is_error_from_database(&Failure::transient("timed out")));
        for (code, expected) in [("3D000", false), ("57P03", false), ("42501", true)] {
            assert_eq!(is_error_from_database(&Failure::fixable("no").code(code)), expected);
        }
    }

    /// Samples these values of `wal_status` five seconds apart, and returns how many of them are
    /// logged.
    async fn logged<'a>(statuses: impl IntoIterator<Item = &'a str>) -> usize {
        let mut limit = LogLimit::new(DANGER_LOG_INTERVAL);
        let mut before = None;
        let mut logged = 0;
        for wal_status in statuses {
            let invalidation_reason = None;
            let danger = Danger::from_wal_status("orders", wal_status, invalidation_reason);
            if danger_to_log(before, danger.clone(), &mut limit).is_some() {
                logged += 1;
            }
            before = danger;
            tokio::time::advance(Duration::from_secs(5)).await;
        }
        logged
    }

    #[tokio::test(start_paused = true)]
    async fn a_danger_is_logged_when_it_begins_and_when_it_grows() {
        // `reserved` is healthy, `extended` is a danger, and `unreserved` is a worse one.
        assert_eq!(logged(["reserved"]).await, 0);
        assert_eq!(logged(["reserved", "extended", "extended"]).await, 1);
        assert_eq!(logged(["reserved", "extended", "unreserved", "reserved"]).await, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flapping_danger_is_logged_once_per_log_interval() {
        // 240 samples, five seconds apart, span two log intervals of ten minutes.
        let twenty_minutes = ["extended", "reserved"].into_iter().cycle().take(240);
        assert_eq!(logged(twenty_minutes).await, 2);
    }
}
