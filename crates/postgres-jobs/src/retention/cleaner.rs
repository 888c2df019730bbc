//! Runs the background task in which a relay applies retention to its tables.
//!
//! In each periodic run, the task creates upcoming daily partitions, runs a pass over
//! each table, and logs why any expired rows must be kept. It has a connection of its own, which it
//! closes between runs.
//!
//! The task deletes rows and drops partitions only while its [`LatestSession`] is current. It
//! creates partitions even without a session, because the application needs them for its inserts.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig, TableConfig};
use pgoutbox_postgres_client::{Connector, LOCK_NOT_AVAILABLE, RenewedSession, Settings};
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_store::extra_row::instances::InstanceFollower;
use pgoutbox_postgres_store::format;
use pgoutbox_postgres_store::latest_session::LatestSession;
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::{debug, info, warn};
use pgoutbox_primitives::metrics::{Metrics, UpkeepJob};
use pgoutbox_relay::instances::InstanceChannel;
use pgoutbox_report::cleaning::CleaningReport;
use pgoutbox_report::cleaning::KeepReason;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::partitions::MissingPartitions;
use super::table::{CleanedTable, CleaningMethod};
use super::work::{Cleaning, CleaningStep};

const MIN_RUN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RUN_INTERVAL: Duration = Duration::from_secs(3600);
/// How many runs fit into the shortest retention period (`keep`), so that rows outlive it by
/// only a small fraction.
const RUNS_PER_RETENTION_PERIOD: u32 = 24;

/// How often the task checks whether this instance has taken over, while it waits for that.
const TAKEOVER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The longest wait for the next run after a table was locked, could not be cleaned, or was first
/// seen with unprocessed expired rows.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The backoff after a run that failed as a whole.
const RETRY_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(5), longest: Duration::from_secs(600) };

/// The handle of the retention task. Dropping it aborts the task.
#[derive(Debug)]
pub struct Cleaner {
    _task: JoinSet<()>,
}

impl Cleaner {
    /// Spawns the task on the current runtime. A standby instance leaves all of its work to the
    /// active one.
    pub fn start(
        config: &Config<PostgresConfig>,
        settings: &Settings,
        metrics: Arc<Metrics>,
        instances: &InstanceFollower,
    ) -> Self {
        let mut task = JoinSet::new();
        // A relay without a configured slot name stores no state, so it cannot know which rows are
        // processed.
        if let Some(slot) = config.source.slot.clone() {
            let work = CleanerTask {
                config: config.clone(),
                settings: settings.clone(),
                slot,
                metrics,
                session: Connector::new(config, settings).session("cleaning"),
                latest_session: instances.latest_session.clone(),
                awaits_session: false,
                last_warnings: HashMap::new(),
                tables_with_backlog: HashSet::new(),
                needs_recheck: false,
            };
            task.spawn(work.run(instances.channel.clone()));
        }
        Self { _task: task }
    }
}

/// What a warning concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum WarningSubject {
    /// The deletion of rows.
    Rows,
    /// The creation of partitions.
    Partitions,
    /// A framework's own subscribers to the table, which may still need its rows.
    Subscribers,
}

struct CleanerTask {
    config: Config<PostgresConfig>,
    settings: Settings,
    slot: String,
    metrics: Arc<Metrics>,
    session: RenewedSession,
    latest_session: LatestSession,
    /// Whether this run has found that it may not delete. The next run then begins as soon as this
    /// process starts a session.
    awaits_session: bool,
    /// The last warning for each table and subject, so that it is not repeated in every run.
    last_warnings: HashMap<(TableName, WarningSubject), String>,
    /// The tables that had unprocessed expired rows when they were last cleaned.
    tables_with_backlog: HashSet<TableName>,
    /// Whether the next run should follow within `RECHECK_INTERVAL`.
    needs_recheck: bool,
}

/// Waits until this process has started a session after the one with `known_epoch`.
async fn wait_for_new_session(latest_session: &LatestSession, known_epoch: Option<i64>) {
    loop {
        sleep(TAKEOVER_CHECK_INTERVAL).await;
        if latest_session.epoch() != known_epoch {
            return;
        }
    }
}

impl CleanerTask {
    async fn run(mut self, instances: InstanceChannel) {
        let mut failures = 0;
        loop {
            if instances.ownership().is_standby() {
                // A standby does not clean, so it would report its last findings forever.
                self.metrics.cleaning.overdue_rows.set(0);
                self.metrics.cleaning.missing_partitions.set(0);
                self.metrics.upkeep_failures.forget(UpkeepJob::Retention);
                sleep(TAKEOVER_CHECK_INTERVAL).await;
                continue;
            }
            let epoch_before_run = self.latest_session.epoch();
            self.awaits_session = false;
            let result = self.run_once().await;
            self.session.close();
            let pause = match result {
                Ok(pause) => {
                    failures = 0;
                    pause
                }
                Err(failure) => {
                    debug!(%failure, "retention cleanup postponed");
                    failures += 1;
                    RETRY_BACKOFF.jittered_delay(failures - 1)
                }
            };
            let new_session = wait_for_new_session(&self.latest_session, epoch_before_run);
            tokio::select! {
                () = sleep(pause) => {}
                () = instances.wait_until_standby() => {}
                () = new_session, if self.awaits_session => {}
            }
        }
    }

    /// Cleans every table, and returns the delay until the next run.
    async fn run_once(&mut self) -> Result<Duration, Failure> {
        let session = self.session.get().await?;
        format::require_current(session, &self.slot).await?;
        let tables = publication::configured_tables(session, &self.config.source).await?;

        let mut overdue_rows = 0;
        let mut missing_partitions = 0;
        for table in &tables {
            let name = TableName::from(table);
            match self.create_upcoming_partitions(&name).await {
                Ok(lacks_tomorrow) if lacks_tomorrow => missing_partitions += 1,
                Ok(_) => {}
                Err(failure) => {
                    self.on_table_failure(&name, WarningSubject::Partitions, failure)?;
                }
            }
            let cleaned = self.clean(table).await;
            self.show_in_status(&name, cleaned.as_ref().err());
            match cleaned {
                Ok(None) => {}
                Ok(Some(report)) => {
                    overdue_rows += report.overdue;
                    self.log_report(&name, &report);
                }
                Err(failure) => self.on_table_failure(&name, WarningSubject::Rows, failure)?,
            }
        }

        let metrics = &self.metrics.cleaning;
        metrics.overdue_rows.set(overdue_rows.cast_signed());
        metrics.missing_partitions.set(missing_partitions);
        let names: Vec<_> = tables.iter().map(|table| TableName::from(table).to_string()).collect();
        self.metrics.upkeep_failures.retain_tables(UpkeepJob::Retention, &names);

        let retentions = tables.iter().filter_map(|table| table.retention.as_ref());
        let interval = retentions.map(|retention| retention.keep / RUNS_PER_RETENTION_PERIOD).min();
        let needs_recheck = std::mem::take(&mut self.needs_recheck);
        let max_interval = if needs_recheck { RECHECK_INTERVAL } else { MAX_RUN_INTERVAL };
        Ok(interval.unwrap_or(max_interval).clamp(MIN_RUN_INTERVAL, max_interval))
    }

    /// Creates the missing daily partitions, if the table uses them. Returns whether tomorrow's is
    /// still missing.
    async fn create_upcoming_partitions(&mut self, table: &TableName) -> Result<bool, Failure> {
        let session = self.session.get().await?;
        let Some(missing) = MissingPartitions::find(session, table).await? else {
            return Ok(false);
        };
        if missing.days == 0 {
            return Ok(false);
        }
        match MissingPartitions::create(session, table).await {
            Ok(created) => {
                for name in &created {
                    info!(partition = name, "created a partition");
                }
            }
            // Either another relay is creating them, or the next run will.
            Err(failure) if failure.class() == FailureClass::Transient => {
                debug!(%failure, "partition creation postponed");
            }
            Err(failure) => self.warn_once(table, WarningSubject::Partitions, &failure),
        }
        let session = self.session.get().await?;
        Ok(MissingPartitions::find(session, table).await?.is_some_and(|missing| missing.tomorrow))
    }

    /// Deletes the table's expired rows. Returns `None` if the table has no retention, does not
    /// exist, is managed by pg_partman, or is left to another process.
    async fn clean(&mut self, config: &TableConfig) -> Result<Option<CleaningReport>, Failure> {
        let Some(retention) = &config.retention else { return Ok(None) };
        if !self.may_delete().await? {
            return Ok(None);
        }
        let (session, mut verified_generation) = self.session.get_with_generation().await?;
        let source = &self.config.source;
        let table = CleanedTable::describe(session, source, config, retention).await?;
        let Some(table) = table.filter(|table| table.method != CleaningMethod::Partman) else {
            return Ok(None);
        };
        table.require_privileges(&self.settings)?;

        let is_dry_run = false;
        let name = table.table.name.clone();
        let warning = table.warning.clone();
        let mut cleaning = Cleaning::begin(session, source, table, is_dry_run).await?;
        if let Some(warning) = warning {
            self.warn_once(&name, WarningSubject::Subscribers, &warning);
        }

        let step = loop {
            // A pass deletes nothing if an epoch has changed since it was planned, but then plans
            // again. Checking between its steps therefore leaves no gap for a takeover.
            if !self.may_delete().await? {
                break CleaningStep::Busy;
            }
            let (session, generation) = self.session.get_with_generation().await?;
            // A new generation means that the session has reconnected, so `verify_server` must rule
            // out a restart or failover.
            if generation != verified_generation {
                cleaning.verify_server(session).await?;
                verified_generation = generation;
            }
            let began = Instant::now();
            let before = cleaning.report.rows;
            let step = cleaning.step(session).await?;
            self.metrics.cleaning.rows_deleted.inc_by(cleaning.report.rows - before);
            if step != CleaningStep::InProgress {
                break step;
            }
            // Sleeping as long as the step took halves the load on the server.
            sleep(began.elapsed()).await;
        };

        let report = cleaning.report;
        self.metrics.cleaning.partitions_dropped.inc_by(report.partitions.len() as u64);
        // Any final step other than `Done` means that another process is cleaning the table, and
        // will finish the work.
        Ok((step == CleaningStep::Done).then_some(report))
    }

    /// Returns whether this process ran the relay's latest session. A negative answer holds for the
    /// rest of the run.
    async fn may_delete(&mut self) -> Result<bool, Failure> {
        if self.awaits_session {
            return Ok(false);
        }
        let session = self.session.get().await?;
        if self.latest_session.is_current(session).await? {
            return Ok(true);
        }
        debug!("leaving retention to the process that ran the latest session");
        self.awaits_session = true;
        Ok(false)
    }

    /// Records why the table could not be cleaned, or with `None` that nothing has failed. A lock
    /// is no fault, because a migration can hold one for long.
    fn show_in_status(&mut self, table: &TableName, failure: Option<&Failure>) {
        let failures = &self.metrics.upkeep_failures;
        match failure {
            None => failures.clear(UpkeepJob::Retention, Some(table.to_string())),
            Some(failure) if failure.error_code() == Some(LOCK_NOT_AVAILABLE) => {}
            Some(failure) => {
                failures.record(UpkeepJob::Retention, Some(table.to_string()), failure);
                // The problem must end soon after its fix.
                self.needs_recheck = true;
            }
        }
    }

    /// Logs a failure that concerns only this table, so that the other tables are still cleaned. A
    /// transient failure other than a lock timeout is returned, and ends the run.
    fn on_table_failure(
        &mut self,
        table: &TableName,
        subject: WarningSubject,
        failure: Failure,
    ) -> Result<(), Failure> {
        if failure.error_code() == Some(LOCK_NOT_AVAILABLE) {
            debug!(%table, %failure, "retention cleanup of a locked table postponed");
            self.needs_recheck = true;
            return Ok(());
        }
        if failure.class() == FailureClass::Transient {
            return Err(failure);
        }
        self.warn_once(table, subject, &failure);
        Ok(())
    }

    fn warn_once(&mut self, table: &TableName, subject: WarningSubject, failure: &Failure) {
        if self.warning_has_changed(table, subject, failure.to_string()) {
            let fix = failure.known_fix().unwrap_or("");
            match subject {
                WarningSubject::Rows => warn!(%table, %failure, fix, "cannot delete expired rows"),
                WarningSubject::Subscribers => warn!(%table, fix, "{failure}"),
                WarningSubject::Partitions => {
                    warn!(%table, %failure, fix, "cannot create partitions");
                }
            }
        }
    }

    /// Logs what was deleted, and warns of expired rows that had to be kept.
    fn log_report(&mut self, table: &TableName, report: &CleaningReport) {
        let CleaningReport { rows, partitions, undeleted, overdue, .. } = report;
        if *rows > 0 || !partitions.is_empty() {
            info!(%table, rows, ?partitions, "deleted expired rows");
        }

        // Unprocessed rows cause a warning only when they are seen for the second time. A relay
        // that has just started may merely not have stored its progress yet.
        if undeleted.iter().all(|it| it.reason != KeepReason::Unprocessed) {
            self.tables_with_backlog.remove(table);
        } else if self.tables_with_backlog.insert(table.clone()) {
            self.needs_recheck = true;
            return;
        }

        // Rows that are kept for parked events cause no warning.
        let kept: Vec<_> = undeleted.iter().filter(|it| it.reason != KeepReason::Parked).collect();
        // Each `by` names what prevents the deletion, such as a relay that is behind.
        let by = kept.iter().map(|it| it.by.as_str()).collect::<Vec<_>>().join("; ");
        if self.warning_has_changed(table, WarningSubject::Rows, by.clone())
            && let Some(first) = kept.first()
        {
            let fix = &first.fix;
            let why = match first.reason {
                KeepReason::Rejected => "they cannot be deleted",
                KeepReason::Resend => "a resend may need them",
                KeepReason::UnfinishedWork => "the application has not finished them",
                KeepReason::OpenTransaction => "an older transaction is open",
                _ => "they are not known to be processed",
            };
            // Log the larger count, because `overdue` omits the rows that are kept for a resend or
            // a framework, and so can be 0.
            let rows = first.rows.max(*overdue);
            warn!(%table, rows, by, fix, "keeping expired rows: {why}");
        }
    }

    /// Remembers `text` as the latest warning, and returns whether it differs from the previous
    /// one.
    fn warning_has_changed(
        &mut self,
        table: &TableName,
        subject: WarningSubject,
        text: String,
    ) -> bool {
        let before = self.last_warnings.insert((table.clone(), subject), text.clone());
        before.unwrap_or_default() != text
    }
}
