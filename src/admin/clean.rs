//! `pgoutbox clean`: deletes published rows that are older than the retention period.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::connection;
use crate::config::{Config, PostgresConfig, RetentionConfig, TableConfig};
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::jobs::retention::{CleanedTable, Cleaning, CleaningStep, CleaningWay};
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::TableName;
use crate::primitives::advice::CLEAN;
use crate::primitives::failure::Failure;
use crate::report::cleaning::CleaningReport;

/// Before another try where a relay cleans the table just now: it gives way.
const BUSY: Duration = Duration::from_millis(200);

/// The tables to clean. Rows are selected during the scan, batch by batch.
pub struct CleanPlan<'a> {
    session: SqlSession,
    config: &'a Config<PostgresConfig>,
    settings: Settings,
    tables: Vec<(TableConfig, RetentionConfig)>,
}

pub enum CleanEvent<'a> {
    /// A preview found that the role lacks a privilege that [`apply`] needs.
    Denied(Failure),
    /// The table is skipped.
    ManagedByPartman(&'a TableName),
    /// The scan of a table has started.
    Started,
    /// A batch has ended; `scanned` runs from 0 to 1.
    Progress { done: &'a [CleaningReport], current: &'a CleaningReport, scanned: f64 },
}

type CleanObserver<'a> = &'a mut dyn FnMut(CleanEvent<'_>) -> Result<(), Failure>;

/// Selects the tables that have a retention period; `keep` overrides it for all tables.
pub async fn plan(
    config: &Config<PostgresConfig>,
    keep: Option<Duration>,
) -> Result<CleanPlan<'_>, Failure> {
    config.source.slot.as_deref().ok_or_else(|| {
        Failure::configuration(
            "`clean` requires `source.postgres.slot` to determine which rows are published",
        )
    })?;
    let settings = Settings::of(config)?;
    let session = connection::to_state(config, &settings, "pgoutbox clean").await?;
    let tables = publication::tables(&session, &config.source).await?.into_iter();
    let tables: Vec<_> =
        tables.filter_map(|table| retention(&table, keep).map(|it| (table, it))).collect();
    if tables.is_empty() {
        let message = "no outbox table has `retention` configured";
        return Err(Failure::configuration(message).fix(format!("`{CLEAN} --keep 3d`")));
    }
    Ok(CleanPlan { session, config, settings, tables })
}

/// Deletes the expired rows and partitions, and returns one report per table.
pub async fn apply(
    plan: &CleanPlan<'_>,
    observe: CleanObserver<'_>,
) -> Result<Vec<CleaningReport>, Failure> {
    plan.scan(false, observe).await
}

impl CleanPlan<'_> {
    /// Counts what [`apply`] would delete.
    pub async fn preview(
        &self,
        observe: CleanObserver<'_>,
    ) -> Result<Vec<CleaningReport>, Failure> {
        self.scan(true, observe).await
    }

    async fn scan(
        &self,
        dry_run: bool,
        observe: CleanObserver<'_>,
    ) -> Result<Vec<CleaningReport>, Failure> {
        let Self { session, config, settings, tables } = self;
        let mut reports = Vec::new();
        for (table, retention) in tables {
            let described =
                CleanedTable::describe(session, &config.source, table, retention).await?;
            let table =
                described.ok_or_else(|| publication::no_table(&TableName::from(table), None))?;
            match table.denied(settings) {
                Err(failure) if dry_run => observe(CleanEvent::Denied(failure))?,
                denied => denied?,
            }
            if table.way == CleaningWay::Partman {
                observe(CleanEvent::ManagedByPartman(&table.table.name))?;
                continue;
            }
            let mut cleaning = Cleaning::begin(session, &config.source, table, dry_run).await?;
            observe(CleanEvent::Started)?;
            loop {
                let began = Instant::now();
                match cleaning.step(session).await? {
                    CleaningStep::Done => break,
                    CleaningStep::Busy => sleep(BUSY).await,
                    CleaningStep::On => sleep(began.elapsed()).await,
                }
                let current = &cleaning.report;
                let scanned = cleaning.share();
                observe(CleanEvent::Progress { done: &reports, current, scanned })?;
            }
            reports.push(cleaning.report);
        }
        Ok(reports)
    }
}

fn retention(table: &TableConfig, keep: Option<Duration>) -> Option<RetentionConfig> {
    let configured = table.retention.clone();
    match keep {
        Some(keep) => Some(RetentionConfig { keep, column: configured.and_then(|it| it.column) }),
        None => configured,
    }
}
