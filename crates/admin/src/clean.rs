//! Implements `pgoutbox clean` for PostgreSQL, which deletes the processed rows that are older than
//! the retention period.
//!
//! It runs the same steps as a relay's own retention, so it never deletes an unprocessed row.

use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig, RetentionConfig, TableConfig};
use pgoutbox_postgres_client::{Settings, SqlSession};
use pgoutbox_postgres_jobs::retention::{CleanedTable, Cleaning, CleaningMethod, CleaningStep};
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_primitives::advice::CLEAN;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use pgoutbox_report::cleaning::CleaningReport;
use tokio::time::{Instant, sleep};

use super::connection;

/// How long to wait before retrying while a relay is cleaning the same table. The relay yields to
/// this command.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The tables to clean. Rows are selected during the scan, batch by batch.
pub struct CleanPlan<'a> {
    session: SqlSession,
    config: &'a Config<PostgresConfig>,
    settings: Settings,
    tables: Vec<(TableConfig, RetentionConfig)>,
}

/// A progress notification for the command line.
pub enum CleanEvent<'a> {
    /// A dry run found that the role lacks a privilege that [`apply`] needs.
    Denied(Failure),
    /// The table is skipped, because pg_partman manages its partitions.
    ManagedByPartman(&'a TableName),
    /// The scan of a table has started.
    Started,
    /// A batch has ended. `done` has the reports of the finished tables, and `scanned` is the
    /// fraction of the `current` table that has been scanned, from 0 to 1.
    Progress { done: &'a [CleaningReport], current: &'a CleaningReport, scanned: f64 },
}

/// Receives the progress notifications. An error from it aborts the command.
type CleanObserver<'a> = &'a mut dyn FnMut(CleanEvent<'_>) -> Result<(), Failure>;

/// Selects the tables that have a retention period; `keep` overrides it for all tables.
#[boxed]
pub async fn plan<'a>(
    config: &'a Config<PostgresConfig>,
    keep: Option<Duration>,
) -> Result<CleanPlan<'a>, Failure> {
    if config.source.slot.is_none() {
        return Err(Failure::configuration(
            "`clean` requires `source.postgres.slot` to determine which rows are processed",
        ));
    }

    let settings = Settings::from_config(config)?;
    let session = connection::open_for_state(config, &settings, "pgoutbox clean").await?;
    let mut tables = Vec::new();
    for table in publication::configured_tables(&session, &config.source).await? {
        if let Some(retention) = effective_retention(&table, keep) {
            tables.push((table, retention));
        }
    }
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
    let dry_run = false;
    plan.scan(dry_run, observe).await
}

impl CleanPlan<'_> {
    /// Counts what [`apply`] would delete.
    pub async fn dry_run(
        &self,
        observe: CleanObserver<'_>,
    ) -> Result<Vec<CleaningReport>, Failure> {
        let dry_run = true;
        self.scan(dry_run, observe).await
    }

    /// Cleans one table after the other. With `dry_run`, it only counts the rows.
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
            let renamed_to = None;
            // `described` is `None` if the table does not exist.
            let table = described.ok_or_else(|| {
                publication::missing_table_failure(&TableName::from(table), renamed_to)
            })?;
            // A missing privilege fails the command, but a dry run only reports it.
            match table.require_privileges(settings) {
                Err(failure) if dry_run => observe(CleanEvent::Denied(failure))?,
                result => result?,
            }
            if table.method == CleaningMethod::Partman {
                observe(CleanEvent::ManagedByPartman(&table.table.name))?;
                continue;
            }

            if let Some(warning) = &table.warning {
                log::warn!(fix = warning.known_fix(), "{warning}");
            }

            let mut cleaning = Cleaning::begin(session, &config.source, table, dry_run).await?;
            observe(CleanEvent::Started)?;
            loop {
                let began = Instant::now();
                match cleaning.step(session).await? {
                    CleaningStep::Done => break,
                    CleaningStep::Busy => sleep(BUSY_RETRY_INTERVAL).await,
                    // Pause for as long as the batch took, so that the database is loaded only half
                    // of the time.
                    CleaningStep::InProgress => sleep(began.elapsed()).await,
                }
                let current = &cleaning.report;
                let scanned_fraction = cleaning.fraction_done();
                observe(CleanEvent::Progress {
                    done: &reports,
                    current,
                    scanned: scanned_fraction,
                })?;
            }
            reports.push(cleaning.report);
        }
        Ok(reports)
    }
}

/// Returns the table's retention settings, with the period `keep` if that is given.
fn effective_retention(table: &TableConfig, keep: Option<Duration>) -> Option<RetentionConfig> {
    let configured = table.retention.clone();
    match keep {
        Some(keep) => Some(RetentionConfig { keep, column: configured.and_then(|it| it.column) }),
        None => configured,
    }
}
