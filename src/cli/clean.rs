//! Implements `pgoutbox clean`, which runs retention once and shows its progress.
//!
//! It deletes the same old, processed rows that a running relay deletes automatically from a table
//! with `retention`.

use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use pgoutbox_admin::clean::{self, CleanEvent};
use pgoutbox_config::{Config, PostgresConfig, SourceConfig, TableConfig};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::{counted, show_duration};
use pgoutbox_report::cleaning::CleaningReport;
use tokio::time::Instant;

use super::screen::{Screen, StatusLine, Tone, print_json, print_note};
use super::{ConfigArgs, duration, output_failure, prompt, runtime};

const EXAMPLES: &str = "\
A row is deleted only if every relay that reads its table has processed it and no parked event needs it.
For a table with daily partitions, whole partitions are dropped. Rows are deleted in small batches to limit
the impact on writers. A running relay does this automatically for tables with `retention`.

With Cassandra, whole minutes are deleted once every consumer group has read them.

Examples:
  pgoutbox clean -c orders.yaml --dry-run      # show what would be deleted and what is held back
  pgoutbox clean -c orders.yaml
  pgoutbox clean -c orders.yaml --keep 12h     # override each table's `retention`";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct CleanArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Retention period for all tables; overrides `retention`
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    keep: Option<Duration>,
    /// Show what would be deleted, without deleting it
    #[arg(long)]
    dry_run: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// Do not wait 10 s after a warning at a terminal
    #[arg(long)]
    yes: bool,
}

/// The minimum time between two updates of the progress on a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(arguments: CleanArgs) -> Result<ExitCode, Failure> {
    let config = arguments.config.load()?;
    let mut warnings = Vec::new();
    if arguments.config.shard.is_some() {
        warnings.push("`--shard` has no effect: `clean` deletes the rows of all shards".to_owned());
    }
    warnings.extend(arguments.keep.and_then(|keep| retention_warning(&config, keep)));
    if !warnings.is_empty() {
        let skips_countdown = arguments.yes || arguments.dry_run;
        prompt::warn_and_count_down(&warnings.join("; "), skips_countdown);
    }
    let done = runtime()?.block_on(arguments.clean(&config));
    done.map(|()| ExitCode::SUCCESS)
}

/// Returns a warning if `--keep` deletes rows that the configuration would keep. That may be a
/// mistake, such as `1m` (one minute) where a month was meant.
fn retention_warning(config: &Config, keep: Duration) -> Option<String> {
    // Each table's name and configured retention period, where `None` keeps its rows forever.
    let periods: Vec<(String, Option<Duration>)> = match &config.source {
        SourceConfig::Postgres(source) => {
            // An entry with an empty schema is not a table. It configures events from
            // `pg_logical_emit_message`, which leave no rows.
            let tables = source.table_configs().filter(|table| !table.schema.is_empty());
            let name_and_period = |table: &TableConfig| {
                let period = table.retention.as_ref().map(|retention| retention.keep);
                (format!("{}.{}", table.schema, table.table), period)
            };
            tables.map(name_and_period).collect()
        }
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => vec![("the outbox".to_owned(), source.keep)],
    };

    let mut shortened = Vec::new();
    for (table, period) in periods {
        match period {
            Some(period) if period <= keep => {}
            Some(period) => shortened.push(format!("{table} for {}", show_duration(period))),
            None => shortened.push(format!("{table} forever")),
        }
    }
    if shortened.is_empty() {
        return None;
    }
    Some(format!(
        "`--keep` deletes the processed rows that are older than {}, which cannot be resent afterwards; the configuration keeps those of {}",
        show_duration(keep),
        shortened.join(", ")
    ))
}

impl CleanArgs {
    async fn clean(&self, config: &Config) -> Result<(), Failure> {
        let mut screen = Screen::redrawing();
        let reports = match &config.source {
            SourceConfig::Postgres(source) => {
                self.clean_tables(&config.for_postgres(source), &mut screen).await?
            }
            #[cfg(feature = "cassandra")]
            SourceConfig::Cassandra(source) => {
                pgoutbox_admin::cassandra::clean(source, self.keep, self.dry_run).await?
            }
        };
        self.print_reports(reports, &mut screen)
    }

    /// Cleans PostgreSQL's tables. A dry run only finds what would be deleted. Returns one report
    /// per table.
    async fn clean_tables(
        &self,
        config: &Config<PostgresConfig>,
        screen: &mut Screen,
    ) -> Result<Vec<CleaningReport>, Failure> {
        let plan = clean::plan(config, self.keep).await?;
        let shows_progress = !self.json && io::stdout().is_terminal();
        let mut last_shown_at = Instant::now();
        let mut observe = |event: CleanEvent<'_>| {
            match event {
                // A dry run has found that the role lacks a privilege that the real run needs.
                CleanEvent::Denied(failure) => {
                    print_note(&format!(
                        "{failure}; fix: {}",
                        failure.known_fix().unwrap_or_default()
                    ));
                }
                CleanEvent::ManagedByPartman(name) => {
                    print_note(&format!("skipping `{name}`: it is managed by pg_partman"));
                }
                CleanEvent::Started => last_shown_at = Instant::now(),
                CleanEvent::Progress { done, current, scanned } => {
                    if shows_progress && last_shown_at.elapsed() >= PROGRESS_INTERVAL {
                        last_shown_at = Instant::now();
                        screen
                            .show(&self.progress_lines(done, current, scanned))
                            .map_err(output_failure)?;
                    }
                }
            }
            Ok(())
        };

        if self.dry_run {
            plan.dry_run(&mut observe).await
        } else {
            clean::apply(&plan, &mut observe).await
        }
    }

    fn print_reports(
        &self,
        reports: Vec<CleaningReport>,
        screen: &mut Screen,
    ) -> Result<(), Failure> {
        if self.json {
            return print_json(&serde_json::json!({"tables": reports}));
        }
        let lines: Vec<_> = reports.iter().flat_map(|it| self.report_lines(it)).collect();
        screen.show(&lines).map_err(output_failure)
    }

    /// Formats the totals of the finished tables and the current one, and how much of the current
    /// one is scanned.
    fn progress_lines(
        &self,
        done: &[CleaningReport],
        current: &CleaningReport,
        scanned_fraction: f64,
    ) -> Vec<StatusLine> {
        let mut lines: Vec<_> =
            done.iter().chain([current]).map(|it| self.deleted_line(it)).collect();
        let percent = (scanned_fraction * 100.0).floor();
        lines.push(StatusLine::new("scanned", format!("{percent}% of the table")));
        lines
    }

    /// Formats the rows and partitions that were deleted from a table, or that a dry run would
    /// delete.
    fn deleted_line(&self, report: &CleaningReport) -> StatusLine {
        let CleaningReport { table, rows, partitions, .. } = report;
        let mut text = format!("{} of {table}", counted(*rows, "row"));
        if !partitions.is_empty() {
            let count = counted(partitions.len() as u64, "partition");
            text.push_str(&format!(", {count}: {}", partitions.join(", ")));
        }
        StatusLine::new(if self.dry_run { "to delete" } else { "deleted" }, text)
    }

    /// Formats a table's result: what was deleted, which old rows had to be kept, and which
    /// partitions were in use.
    fn report_lines(&self, report: &CleaningReport) -> Vec<StatusLine> {
        let mut lines = vec![self.deleted_line(report)];
        // These rows are old enough to delete, but are still needed. `by` says what needs them,
        // such as a relay that is behind.
        for kept in &report.undeleted {
            let text = format!("{} by {}; fix: {}", counted(kept.rows, "row"), kept.by, kept.fix);
            lines.push(StatusLine::new("held back", text).with_tone(Tone::Warning));
        }
        let in_use = report.in_use.iter().map(|it| format!("partition {it}: try again later"));
        lines.extend(in_use.map(|text| StatusLine::new("in use", text).with_tone(Tone::Warning)));
        lines
    }
}
