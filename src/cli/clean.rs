//! `pgoutbox clean`: what a relay does by itself where a table has a `retention`, now and with progress.

use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tokio::time::{Instant, sleep};

use super::screen::{Screen, StatusLine, Tone, note, print};
use super::{ConfigArgs, duration, runtime, unwritable, with_file};
use crate::cleaning::{CleanedTable, Cleaning, CleaningReport, CleaningStep, CleaningWay};
use crate::config::{Config, RetentionConfig, TableConfig};
use crate::failure::{Failure, with_file as fix_with_file};
use crate::postgres::{Settings, SqlSession, connect};
use crate::replication::marker::StateFormat;
use crate::replication::publication;
use crate::replication::quote::TableName;
use crate::unit::counted;

const EXAMPLES: &str = "\
A row is deleted only if every relay that reads its table has published it and no parked event needs it.
For a table with daily partitions, whole partitions are dropped. Rows are deleted in small batches to limit
the impact on writers. A running relay does this automatically for tables with `retention`.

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
}

/// Before another try where a relay cleans the table just now: it gives way.
const BUSY: Duration = Duration::from_millis(200);

/// Between two looks at how far it is.
const LOOK: Duration = Duration::from_secs(1);

pub(super) fn run(arguments: CleanArgs) -> Result<ExitCode, Failure> {
    let config = arguments.config.load()?;
    let done = runtime()?.block_on(arguments.clean(&config));
    done.map(|()| ExitCode::SUCCESS).map_err(|failure| with_file(failure, &config))
}

impl CleanArgs {
    async fn clean(&self, config: &Config) -> Result<(), Failure> {
        let slot = config.source.slot.as_deref().ok_or_else(|| {
            Failure::configuration(
                "`clean` requires `source.postgres.slot` to determine which rows are published",
            )
        })?;
        let settings = Settings::of(config)?;
        let session = connect(&settings, "pgoutbox clean").await?;
        StateFormat::require_current(&session, slot).await?;
        let (mut screen, mut reports, mut is_any) = (Screen::new(true), Vec::new(), false);
        for table in publication::tables(&session, &config.source).await? {
            let Some(retention) = self.retention(&table) else { continue };
            is_any = true;
            let source = &config.source;
            let described = CleanedTable::describe(&session, source, &table, &retention).await?;
            let missing = || publication::no_table(&TableName::from(&table), None);
            let table = described.ok_or_else(missing)?;
            match table.denied(&settings) {
                Err(failure) if self.dry_run => {
                    note(&format!("{failure}; fix: {}", failure.known_fix().unwrap_or_default()));
                }
                denied => denied?,
            }
            if table.way == CleaningWay::Partman {
                let name = &table.rows.table;
                note(&format!("skipping `{name}`: it is managed by pg_partman"));
                continue;
            }
            let cleaning = Cleaning::begin(&session, slot, table, self.dry_run).await?;
            let mut report = self.follow(&session, cleaning, &reports, &mut screen).await?;
            for held in &mut report.held_back {
                held.fix = fix_with_file(&held.fix, config.file.as_deref());
            }
            reports.push(report);
        }
        if !is_any {
            let message = "no outbox table has `retention` configured";
            return Err(Failure::configuration(message).fix("`pgoutbox clean --keep 3d`"));
        }
        if self.json {
            let json = serde_json::to_string_pretty(&serde_json::json!({"tables": reports}));
            let json = json.map_err(|error| Failure::definite("writing JSON").cause(error))?;
            return print(&format!("{json}\n")).map_err(unwritable);
        }
        let lines: Vec<_> = reports.iter().flat_map(|it| self.lines(it)).collect();
        screen.show(&lines).map_err(unwritable)
    }

    fn retention(&self, table: &TableConfig) -> Option<RetentionConfig> {
        let configured = table.retention.clone();
        match self.keep {
            Some(keep) => {
                Some(RetentionConfig { keep, column: configured.and_then(|it| it.column) })
            }
            None => configured,
        }
    }

    /// Cleans one table to its end, and shows how far it is on a terminal.
    async fn follow(
        &self,
        session: &SqlSession,
        mut cleaning: Cleaning,
        before: &[CleaningReport],
        screen: &mut Screen,
    ) -> Result<CleaningReport, Failure> {
        let is_watched = !self.json && io::stdout().is_terminal();
        let mut shown = Instant::now();
        loop {
            let began = Instant::now();
            match cleaning.step(session).await? {
                CleaningStep::Done => return Ok(cleaning.report),
                CleaningStep::Busy => sleep(BUSY).await,
                CleaningStep::On => sleep(began.elapsed()).await,
            }
            if is_watched && shown.elapsed() >= LOOK {
                shown = Instant::now();
                let mut lines: Vec<_> = before.iter().map(|it| self.gone(it)).collect();
                let share = (cleaning.share() * 100.0).floor();
                lines.push(self.gone(&cleaning.report));
                lines.push(StatusLine::new("scanned", format!("{share}% of the table")));
                screen.show(&lines).map_err(unwritable)?;
            }
        }
    }

    fn gone(&self, report: &CleaningReport) -> StatusLine {
        let CleaningReport { table, rows, partitions, .. } = report;
        let mut text = format!("{} of {table}", counted(*rows, "row"));
        if !partitions.is_empty() {
            let count = counted(partitions.len() as u64, "partition");
            text.push_str(&format!(", {count}: {}", partitions.join(", ")));
        }
        StatusLine::new(if self.dry_run { "to delete" } else { "deleted" }, text)
    }

    fn lines(&self, report: &CleaningReport) -> Vec<StatusLine> {
        let mut lines = vec![self.gone(report)];
        for held in &report.held_back {
            let text = format!("{} by {}; fix: {}", counted(held.rows, "row"), held.by, held.fix);
            lines.push(StatusLine::new("held back", text).tone(Tone::Warning));
        }
        let in_use = report.in_use.iter().map(|it| format!("partition {it}: try again later"));
        lines.extend(in_use.map(|text| StatusLine::new("in use", text).tone(Tone::Warning)));
        lines
    }
}
