//! Watches the relay's slot on an ordinary connection of its own, and reports how much time is left.
//!
//! ```text
//!  look (one statement) ─▶ watcher ─▶ report ─▶ watch (status, metrics, alerts), warnings in the log
//!                          ├── age: since when the WAL has been past a position
//!                          └── exhaustion: when the slot, the volume and parking run out
//! ```
//!
//! Where the tables are polled there is no slot: then it counts what is not sent yet.
//!
//! It lives as long as the process, whatever the relay does, and needs only the slot's name from it: so it
//! also reports on a relay that stands by, is halted or cannot start.

mod backfill;
mod report;
mod archiver;
mod look;
mod spill;
mod age;
mod forecast;
mod exhaustion;
mod watcher;
mod tables;

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::watch::{self, Receiver, Sender};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tracing::{debug, error, warn};

pub use backfill::BackfillProgress;
pub use report::{HoldingTransaction, SlotFigures, SlotReport, WalHolder, Walsender};

use crate::config::{Config, PostgresConfig, SourceMode, WalVolume};
use crate::postgres::client::{Connector, RenewedSession, Settings, SqlSession, connect};
use crate::postgres::preflight::danger::Danger;
use crate::postgres::replication::standbys::{self, StandbySlot};
use crate::postgres::replication::walsender::matching_standby_name;
use crate::postgres::store::members::{Members, SetStatus};
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;
use crate::primitives::log_limit::LogLimit;
use crate::primitives::timestamp::Timestamp;
use crate::relay::report::state::{RelayStatus, State};
use crate::report::lag::LagReport;
use look::{Looker, free_bytes, inbox_duplicates, wal_files};
use spill::SpillFiles;
use tables::TableMonitor;
use watcher::{Disk, Watcher};

/// Between a look and the next one, if a change of the relay's state causes that.
const SETTLED: Duration = Duration::from_millis(300);

/// A look that takes longer has lost its connection.
const PATIENCE: Duration = Duration::from_secs(15);

/// A danger that comes and goes is logged no more often than this.
const LOGGED_AGAIN: Duration = Duration::from_secs(600);

/// The standbys are asked once in this many intervals.
const STANDBY_INTERVALS: u32 = 3;

/// Before the next connection.
const RECONNECT: Pauses =
    Pauses { first: Duration::from_secs(1), longest: Duration::from_secs(30) };

/// The monitor of one relay; it ends when this is dropped.
#[derive(Debug)]
pub struct SlotMonitor {
    /// What it finds: the default before the first look.
    pub reports: Receiver<SlotReport>,
    jobs: Sender<Job>,
}

/// What is watched.
#[derive(Clone, Debug)]
struct Job {
    config: Config<PostgresConfig>,
    settings: Settings,
    relay: Receiver<RelayStatus>,
}

impl SlotMonitor {
    /// Begins to watch the slot of `relay`. Must be called in a runtime.
    pub fn start(
        config: &Config<PostgresConfig>,
        settings: &Settings,
        relay: Receiver<RelayStatus>,
    ) -> Self {
        let (jobs, job) = watch::channel(Job::of(config, settings, relay));
        let (sender, reports) = watch::channel(SlotReport::default());
        tokio::spawn(Monitor::new(sender, &job.borrow()).run(job.clone()));
        Self { reports, jobs }
    }

    /// Watches for the relay that takes over in this process, with another configuration of the same name.
    /// What was seen so far is remembered, so lag and forecast go on, and so do the reports.
    pub fn turn_to(
        &self,
        config: &Config<PostgresConfig>,
        settings: &Settings,
        relay: Receiver<RelayStatus>,
    ) {
        self.jobs.send_replace(Job::of(config, settings, relay));
    }
}

impl Job {
    fn of(
        config: &Config<PostgresConfig>,
        settings: &Settings,
        relay: Receiver<RelayStatus>,
    ) -> Self {
        Self { config: config.clone(), settings: settings.clone(), relay }
    }

    /// Whether positions and looks of the job `before` can be compared with this one's.
    fn continues(&self, before: &Self) -> bool {
        let watched = |job: &Self| {
            (job.settings.host.clone(), job.settings.port, job.config.source.slot.clone())
        };
        watched(self) == watched(before)
            && self.config.monitor.interval == before.config.monitor.interval
    }
}

/// Waits for another state of the relay than `state`, at least a moment after the last look: what was seen in
/// the old one, such as a slot without a reader, would contradict it until the next look.
async fn changed(relay: &mut Receiver<RelayStatus>, state: &str) {
    sleep(SETTLED).await;
    if relay.wait_for(|status| status.state.name() != state).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// What the task owns.
struct Monitor {
    reports: Sender<SlotReport>,
    watcher: Watcher,
    tables: TableMonitor,
    spill: SpillFiles,
    /// The watcher's time counts from here.
    began: Instant,
    standbys_asked: Option<Instant>,
    synchronous: LogLimit,
    wal_status: LogLimit,
}

impl Monitor {
    fn new(reports: Sender<SlotReport>, job: &Job) -> Self {
        Self {
            reports,
            watcher: Watcher::new(job.config.monitor.clone(), job.settings.user.clone()),
            tables: TableMonitor::default(),
            spill: SpillFiles::default(),
            began: Instant::now(),
            standbys_asked: None,
            synchronous: LogLimit::new(LOGGED_AGAIN),
            wal_status: LogLimit::new(LOGGED_AGAIN),
        }
    }

    /// Works until its [`SlotMonitor`] is dropped.
    async fn run(mut self, mut jobs: Receiver<Job>) {
        let mut job = jobs.borrow_and_update().clone();
        loop {
            tokio::select! {
                () = self.work(&job) => {}
                changed = jobs.changed() => if changed.is_err() {
                    return;
                }
            }
            let next = jobs.borrow_and_update().clone();
            let config = next.config.monitor.clone();
            let role = next.settings.user.clone();
            if next.continues(&job) {
                self.watcher.config = config;
                self.watcher.role = role;
            } else {
                self.watcher = Watcher::new(config, role);
            }
            job = next;
            self.tables = TableMonitor::default();
        }
    }

    /// Takes samples forever, and pauses after each failure.
    async fn work(&mut self, job: &Job) {
        if job.config.source.is_preview() {
            return self.report_no_backlog(job).await;
        }

        // The name differs from that of the replication connection, by which relays recognize each other.
        let mut connection = Connector::new(&job.config, &job.settings).session("monitor");
        let mut failures = 0;
        loop {
            let Err(failure) = self.sample_until_failure(job, &mut connection, &mut failures).await;
            if failure.peer_code().is_some() {
                // The server still answers on this connection, and may refuse another one.
                connection.renew_soon();
            } else {
                connection.close();
            }

            if failures == 0 {
                warn!(%failure, "slot monitoring failed");
            } else {
                debug!(%failure, "slot monitoring is still failing");
            }
            // The figures stay; their time says how old they are.
            self.reports.send_modify(|report| report.lag.failure = Some(failure.to_string()));
            sleep(RECONNECT.after(failures)).await;
            failures = failures.saturating_add(1);
        }
    }

    /// Takes a sample at every interval, and of a slot also at every renewal of the connection. Each success resets `failures`.
    async fn sample_until_failure(
        &mut self,
        job: &Job,
        connection: &mut RenewedSession,
        failures: &mut u32,
    ) -> Result<Infallible, Failure> {
        let has_slot = job.config.source.mode == SourceMode::Wal;
        let mut relay = job.relay.clone();
        let mut ticks = interval(job.config.monitor.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut known_generation = None;
        let mut slot_looker = None;
        let mut warned_generation = None;
        loop {
            let (session, generation) = connection.get_with_generation().await?;
            if known_generation != Some(generation) {
                known_generation = Some(generation);
                // The primary may be another server now.
                self.standbys_asked = None;
                if has_slot {
                    slot_looker = Some(Looker::prepare(session).await?);
                }
                ticks.reset();
            }

            // The state is read first, because it may change while the server answers.
            let state = relay.borrow().state.name();
            match &slot_looker {
                Some(looker) => self.sample_slot(job, session, looker).await?,
                None => self.sample_polled_tables(job, session).await?,
            }
            *failures = 0;

            // Every connection of the relay meets the same refusal, so only the monitor reports it.
            if let Some(failure) = connection.renewal_failure()
                && warned_generation != Some(generation)
            {
                warned_generation = Some(generation);
                warn!(%failure, fix = failure.known_fix(), "cannot open a new connection to PostgreSQL; the open ones still work, but cannot be replaced if they are lost");
            }

            if !has_slot {
                // Counting the backlog is expensive, so a renewal alone causes no sample.
                renew_until_tick(connection, &mut ticks).await?;
                continue;
            }
            let renew_at = connection.renew_at().unwrap_or_else(Instant::now);
            tokio::select! {
                _ = ticks.tick() => {}
                () = changed(&mut relay, state) => ticks.reset(),
                () = sleep_until(renew_at) => ticks.reset(),
            }
        }
    }

    /// Reports forever that a preview has no backlog. It has neither a slot nor a position to ask the server about.
    async fn report_no_backlog(&self, job: &Job) {
        loop {
            let lag = LagReport { looked_at: Some(Timestamp::now()), ..LagReport::default() };
            self.reports.send_replace(SlotReport {
                lag,
                is_preview: true,
                ..SlotReport::default()
            });
            sleep(job.config.monitor.interval).await;
        }
    }

    async fn sample_polled_tables(
        &mut self,
        job: &Job,
        session: &SqlSession,
    ) -> Result<(), Failure> {
        let config = &job.config;
        let looked_at = Some(Timestamp::now());
        let counted =
            timeout(PATIENCE, self.tables.look(session, config, &job.settings.user)).await;
        let silent = |_| Failure::transient("counting unpublished rows: timed out");
        let (gaps, backlog) = counted.map_err(silent)??;
        let standbys = self.standbys(job, session, None).await;
        let lag_seconds = backlog.and_then(|it| it.oldest_seconds);
        self.reports.send_replace(SlotReport {
            lag: LagReport { looked_at, lag_seconds, ..LagReport::default() },
            standbys,
            unsent_events: backlog.map(|it| it.rows),
            gaps,
            backfill: self.tables.backfill,
            receipts: self.tables.receipts.clone(),
            incomplete_keys: self.tables.incomplete_keys.clone(),
            schedules: self.tables.schedules.clone(),
            shards: set_status(session, config).await?,
            inbox_duplicates: inbox_duplicates(session).await?,
            ..SlotReport::default()
        });
        Ok(())
    }

    async fn sample_slot(
        &mut self,
        job: &Job,
        session: &SqlSession,
        looker: &Looker,
    ) -> Result<(), Failure> {
        let report = timeout(PATIENCE, self.look(job, session, looker)).await;
        let silent = |_| Failure::transient("querying slot status: timed out");
        self.publish(report.map_err(silent)??);
        Ok(())
    }

    async fn look(
        &mut self,
        job: &Job,
        session: &SqlSession,
        looker: &Looker,
    ) -> Result<SlotReport, Failure> {
        let relay = job.relay.borrow().clone();
        // Before the slot, which a backfill creates when it ends.
        let tables = self.tables.look(session, &job.config, &job.settings.user).await;
        let mut look =
            looker.look(session, relay.slot.as_deref(), job.config.monitor.all_slots).await?;
        look.report.backfill = self.tables.backfill;
        look.wal_budget =
            self.tables.budget.and_then(|it| it.bytes(look.report.max_slot_wal_keep_size));
        look.is_other_slot_a_shard = look
            .oldest_other_slot
            .as_ref()
            .is_some_and(|it| job.config.source.sharding.has_slot(&it.0));
        let name = format!("pgoutbox:{}", job.config.name);
        look.report.is_synchronous = matching_standby_name(&look.standby_names, &name).is_some();
        look.report.recovers_lost_slot = job.config.source.recovers_lost_slot;
        look.report.streams_large_transactions = job.config.source.streams_large_transactions;
        if let Some(slot) = look.report.slot.as_ref().filter(|_| look.lists_spill) {
            look.report.spill_file_bytes = self.spill.bytes(session, slot).await;
        }
        let now = self.began.elapsed();
        let mut disk = Disk::default();
        if let Some(position) = self.watcher.remember(now, &look) {
            disk.files = Some(wal_files(session, position).await?);
        }
        if let Some(WalVolume::Path(path)) = &job.config.monitor.wal_volume {
            disk.free = Some(free_bytes(path.clone()).await);
        }
        let mut report = self.watcher.report(now, look, &disk, &relay);
        // The slot's figures matter most when other queries fail.
        match tables {
            Ok((gaps, _)) => report.gaps = gaps,
            Err(failure) => {
                report.gaps.clone_from(&self.reports.borrow().gaps);
                report.missing.push(format!("table gaps: {failure}"));
            }
        }
        report.incomplete_keys.clone_from(&self.tables.incomplete_keys);
        report.receipts.clone_from(&self.tables.receipts);
        report.schedules.clone_from(&self.tables.schedules);
        report.standbys = self.standbys(job, session, report.slot.as_ref()).await;
        report.shards = match set_status(session, &job.config).await {
            Ok(status) => status,
            Err(_) => self.reports.borrow().shards.clone(),
        };
        Ok(report)
    }

    /// Each question takes a login, so it is asked less often than the others.
    async fn standbys(
        &mut self,
        job: &Job,
        session: &SqlSession,
        slot: Option<&SlotFigures>,
    ) -> Vec<StandbySlot> {
        let is_fresh = |at: Instant| at.elapsed() < job.config.monitor.interval * STANDBY_INTERVALS;
        if self.standbys_asked.is_some_and(is_fresh) {
            return self.reports.borrow().standbys.clone();
        }
        self.standbys_asked = Some(Instant::now());
        let Some(slot) = slot.filter(|_| job.config.source.slot.is_some()) else {
            return standbys::other_primaries(session, &job.settings).await.unwrap_or_default();
        };
        // Only the relay that reads the slot knows that it is usable.
        let repairs = slot.active && job.relay.borrow().state == State::Streaming;
        standbys::ask(session, &job.settings, &slot.name, repairs).await.unwrap_or_default()
    }

    fn publish(&mut self, report: SlotReport) {
        debug!(
            wal_position = %report.wal_position,
            lag_seconds = report.lag.lag_seconds,
            seconds_to_exhaustion = report.seconds_to_exhaustion,
            "sampled slot status"
        );
        // That nothing limits the WAL is in the log already, with all that `check` finds at a start.
        let synchronous = report.synchronous();
        let wal_status = report.of_wal_status();
        let before = self.reports.send_replace(report);
        if let Some(danger) = news(before.synchronous(), synchronous, &mut self.synchronous) {
            error!("{}", danger.with_fix(self.reports.borrow().managed.as_ref()));
        }
        if let Some(danger) = news(before.of_wal_status(), wal_status, &mut self.wal_status) {
            warn!("{}", danger.with_fix(self.reports.borrow().managed.as_ref()));
        }
    }
}

/// Every slot of the server, for a command that cannot ask a relay.
pub async fn read_slots(settings: &Settings) -> Result<Vec<SlotFigures>, Failure> {
    let session = connect(settings, "pgoutbox status").await?;
    let looker = Looker::prepare(&session).await?;
    Ok(looker.look(&session, None, true).await?.report.other_slots)
}

async fn set_status(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
) -> Result<Option<SetStatus>, Failure> {
    let Some(set) = &config.source.sharding.set else { return Ok(None) };
    Ok(Members::read(session, set).await?.status())
}

/// The danger that is there now, if it must be logged: it was not there before, or it was another one. That is
/// news at any time, because `wal_status` goes from bad to worse.
fn news(before: Option<Danger>, now: Option<Danger>, limit: &mut LogLimit) -> Option<Danger> {
    let danger = now.filter(|now| before.as_ref() != Some(now))?;
    let is_in_time = limit.admit(Instant::now()).is_some();
    (is_in_time || before.is_some()).then_some(danger)
}

/// Waits for the next tick, and renews the connection whenever that is due.
async fn renew_until_tick(
    connection: &mut RenewedSession,
    ticks: &mut Interval,
) -> Result<(), Failure> {
    loop {
        let renew_at = connection.renew_at().unwrap_or_else(Instant::now);
        tokio::select! {
            _ = ticks.tick() => return Ok(()),
            () = sleep_until(renew_at) => {}
        }
        connection.get().await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of these `wal_status` are logged, with five seconds between two.
    async fn logged<'a>(statuses: impl IntoIterator<Item = &'a str>) -> usize {
        let mut limit = LogLimit::new(LOGGED_AGAIN);
        let mut before = None;
        let mut logged = 0;
        for wal_status in statuses {
            let danger = Danger::of_wal_status("orders", wal_status, None);
            logged += usize::from(news(before, danger.clone(), &mut limit).is_some());
            before = danger;
            tokio::time::advance(Duration::from_secs(5)).await;
        }
        logged
    }

    #[tokio::test(start_paused = true)]
    async fn a_danger_is_logged_when_it_begins_and_when_it_grows() {
        assert_eq!(logged(["reserved"]).await, 0);
        assert_eq!(logged(["reserved", "extended", "extended"]).await, 1);
        assert_eq!(logged(["reserved", "extended", "unreserved", "reserved"]).await, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_danger_that_comes_and_goes_is_logged_once_in_a_while() {
        let twenty_minutes = ["extended", "reserved"].into_iter().cycle().take(240);
        assert_eq!(logged(twenty_minutes).await, 2);
    }
}
