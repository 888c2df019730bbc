//! The task in which a relay cleans its tables, on a connection of its own that stays only while there is something to do.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::partitions::Days;
use super::table::{CleanedTable, CleaningWay};
use super::work::{Cleaning, CleaningStep};
use crate::config::{Config, PostgresConfig, TableConfig};
use crate::postgres::client::{Connector, LOCKED, RenewedSession, Settings};
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::TableName;
use crate::postgres::store::StateFormat;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::metrics::Metrics;
use crate::report::cleaning::CleaningReport;
use crate::report::cleaning::HoldReason;

/// Between two rounds; a table's rows stay longer than `keep` by a small part of it.
const ROUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3600));
const PART: u32 = 24;

/// A relay that starts may have to stand by.
const START: Duration = Duration::from_secs(1);

/// Before rows are called unpublished: a relay that has just started may only have to note that they are not.
const AGAIN: Duration = Duration::from_secs(30);

/// After a round that failed as a whole.
const RETRY: Pauses = Pauses { first: Duration::from_secs(5), longest: Duration::from_secs(600) };

/// Ends the task when it is dropped.
#[derive(Debug)]
pub struct Cleaner {
    _task: JoinSet<()>,
}

impl Cleaner {
    /// Begins in the current runtime. While the relay stands by, the other one cleans.
    pub fn start(
        config: &Config<PostgresConfig>,
        settings: &Settings,
        metrics: Arc<Metrics>,
        stands_by: impl Fn() -> bool + Send + 'static,
    ) -> Self {
        let mut task = JoinSet::new();
        // Nothing else knows what is published.
        if let Some(slot) = config.source.slot.clone() {
            let work = CleaningWork {
                config: config.clone(),
                settings: settings.clone(),
                slot,
                metrics,
                session: Connector::new(config, settings).session("cleaning"),
                told: HashMap::new(),
                behind: HashSet::new(),
                looks_again: false,
            };
            task.spawn(work.run(stands_by));
        }
        Self { _task: task }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Subject {
    Rows,
    Partitions,
}

struct CleaningWork {
    config: Config<PostgresConfig>,
    settings: Settings,
    slot: String,
    metrics: Arc<Metrics>,
    session: RenewedSession,
    /// What was last said about each table's rows and partitions, so that it is said once.
    told: HashMap<(TableName, Subject), String>,
    /// Tables of which a relay has not published all old rows, as of the last look.
    behind: HashSet<TableName>,
    looks_again: bool,
}

impl CleaningWork {
    async fn run(mut self, stands_by: impl Fn() -> bool) {
        let mut failures = 0;
        sleep(START).await;
        loop {
            if stands_by() {
                sleep(START).await;
                continue;
            }
            let done = self.round().await;
            self.session.close();
            let pause = match done {
                Ok(pause) => {
                    failures = 0;
                    pause
                }
                Err(failure) => {
                    debug!(%failure, "retention cleanup postponed");
                    failures += 1;
                    RETRY.after(failures - 1)
                }
            };
            sleep(pause).await;
        }
    }

    /// Cleans every table, and gives the pause until the next time.
    async fn round(&mut self) -> Result<Duration, Failure> {
        let session = self.session.get().await?;
        StateFormat::require_current(session, &self.slot).await?;
        let tables = publication::tables(session, &self.config.source).await?;
        let mut overdue = 0;
        let mut missing = 0;
        for table in &tables {
            let name = TableName::from(table);
            match self.tend(&name).await {
                Ok(lacks_tomorrow) => missing += i64::from(lacks_tomorrow),
                Err(failure) => self.failed(&name, Subject::Partitions, failure)?,
            }
            match self.clean(table).await {
                Ok(None) => {}
                Ok(Some(report)) => {
                    overdue += report.overdue;
                    self.tell(&name, &report);
                }
                Err(failure) => self.failed(&name, Subject::Rows, failure)?,
            }
        }
        let metrics = &self.metrics.cleaning;
        metrics.overdue_rows.set(overdue.cast_signed());
        metrics.missing_partitions.set(missing);
        let kept = tables.iter().filter_map(|it| Some(it.retention.as_ref()?.keep / PART));
        let (shortest, longest) = ROUNDS;
        let longest = if std::mem::take(&mut self.looks_again) { AGAIN } else { longest };
        Ok(kept.min().unwrap_or(longest).clamp(shortest, longest))
    }

    /// Sees to it that the next days have their partitions. Gives whether tomorrow has none.
    async fn tend(&mut self, table: &TableName) -> Result<bool, Failure> {
        let session = self.session.get().await?;
        let Some(lacking) = Days::lacking(session, table).await? else { return Ok(false) };
        if lacking.days == 0 {
            return Ok(false);
        }
        match Days::make(session, table).await {
            Ok(made) => made.iter().for_each(|name| info!(partition = name, "created a partition")),
            // Another relay makes them, or they are made the next time.
            Err(failure) if failure.class() == Class::Transient => {
                debug!(%failure, "partition creation postponed");
            }
            Err(failure) => self.warn(table, Subject::Partitions, &failure),
        }
        let session = self.session.get().await?;
        Ok(Days::lacking(session, table).await?.is_some_and(|lacking| lacking.tomorrow))
    }

    /// `None` if there is nothing to do for this relay.
    async fn clean(&mut self, config: &TableConfig) -> Result<Option<CleaningReport>, Failure> {
        let Some(retention) = &config.retention else { return Ok(None) };
        let (session, mut verified_generation) = self.session.get_with_generation().await?;
        let source = &self.config.source;
        let table = CleanedTable::describe(session, source, config, retention).await?;
        let Some(table) = table.filter(|table| table.way != CleaningWay::Partman) else {
            return Ok(None);
        };
        table.denied(&self.settings)?;
        let mut cleaning = Cleaning::begin(session, source, table, false).await?;
        let step = loop {
            let (session, generation) = self.session.get_with_generation().await?;
            if generation != verified_generation {
                cleaning.verify_server(session).await?;
                verified_generation = generation;
            }
            let began = Instant::now();
            let before = cleaning.report.rows;
            let step = cleaning.step(session).await?;
            self.metrics.cleaning.rows.inc_by(cleaning.report.rows - before);
            if step != CleaningStep::On {
                break step;
            }
            // Half of the time is for others.
            sleep(began.elapsed()).await;
        };
        let report = cleaning.report;
        self.metrics.cleaning.partitions.inc_by(report.partitions.len() as u64);
        // Another relay that cleans the table goes on with it.
        Ok((step == CleaningStep::Done).then_some(report))
    }

    /// One table that cannot be cleaned keeps no other from it. What goes away by itself is the end of the round.
    fn failed(
        &mut self,
        table: &TableName,
        subject: Subject,
        failure: Failure,
    ) -> Result<(), Failure> {
        if failure.peer_code() == Some(LOCKED) {
            debug!(%table, %failure, "retention cleanup of a locked table postponed");
            self.looks_again = true;
            return Ok(());
        }
        if failure.class() == Class::Transient {
            return Err(failure);
        }
        self.warn(table, subject, &failure);
        Ok(())
    }

    fn warn(&mut self, table: &TableName, subject: Subject, failure: &Failure) {
        if self.is_news(table, subject, failure.to_string()) {
            let fix = failure.known_fix().unwrap_or("");
            match subject {
                Subject::Rows => warn!(%table, %failure, fix, "cannot delete expired rows"),
                Subject::Partitions => warn!(%table, %failure, fix, "cannot create partitions"),
            }
        }
    }

    fn tell(&mut self, table: &TableName, report: &CleaningReport) {
        let CleaningReport { rows, partitions, held_back, overdue, .. } = report;
        if *rows > 0 || !partitions.is_empty() {
            info!(%table, rows, ?partitions, "deleted expired rows");
        }
        if held_back.iter().all(|it| it.reason != HoldReason::Unpublished) {
            self.behind.remove(table);
        } else if self.behind.insert(table.clone()) {
            self.looks_again = true;
            return;
        }
        let held: Vec<_> = held_back.iter().filter(|it| it.reason != HoldReason::Parked).collect();
        let by = held.iter().map(|it| it.by.as_str()).collect::<Vec<_>>().join("; ");
        if self.is_news(table, Subject::Rows, by.clone())
            && let Some(first) = held.first()
        {
            let fix = &first.fix;
            let why = match first.reason {
                HoldReason::Rejected => "they cannot be deleted",
                HoldReason::Resend => "a resend may need them",
                HoldReason::Transaction => "an older transaction is open",
                _ => "they are not known to be published",
            };
            warn!(%table, rows = overdue, by, fix, "keeping expired rows: {why}");
        }
    }

    fn is_news(&mut self, table: &TableName, subject: Subject, text: String) -> bool {
        let before = self.told.insert((table.clone(), subject), text.clone());
        before.unwrap_or_default() != text
    }
}
