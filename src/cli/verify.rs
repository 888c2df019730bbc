//! Implements `pgoutbox verify`, which reads Kafka topics back and compares them with the outbox
//! tables.
//!
//! `admin::verify` does the comparison. This module shows its progress and prints its report.
//! `lines` formats the ordinary report as text, with the sections that `receipts` derives from the
//! events' receipts. `migration` formats the report of `--migration`.

mod receipts;
mod lines;
mod migration;

use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use pgoutbox_admin::verify::migration::{MigrationReport, MigrationRequest, compare};
use pgoutbox_admin::verify::{self, VerifyReport, verify};
use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::terminal::escape;
use serde::Serialize;
use tokio::time::Instant;

use super::screen::{Screen, StatusLine, print};
use super::{ConfigArgs, output_failure, runtime};

const EXAMPLES: &str = "\
Kafka only. The command is read-only and safe to use while the relay runs. Tables are scanned in short queries,
without payloads. Each topic is read from the start of the time range to its latest offset.

An event that an earlier configuration sent elsewhere is recognized by its receipt, and reported separately.

Exit code: 0 if every compared event is present and in order, 1 otherwise.

With --migration, the command compares the newest records that Debezium has written with the records that this
configuration would send, and names the setting behind each difference. It needs no `pgoutbox init` and can run
while Debezium holds the slot. Exit code: 1 if a record differs or none was found, 0 otherwise.

Examples:
  pgoutbox verify -c orders.yaml --since 2h
  pgoutbox verify -c orders.yaml --since '2026-01-02 03:00' --until '2026-01-02 04:00' --topic outbox.event.order
  pgoutbox verify -c orders.yaml --json | jq .missing
  pgoutbox verify -c orders.yaml --migration";

/// The minimum time between two progress updates on a terminal.
const TERMINAL_PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The minimum time between two progress updates if standard error is a file or a pipe.
const LOG_PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The ANSI sequence that moves the cursor to the start of the line and erases the line.
const ERASE_LINE: &str = "\r\x1b[K";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct VerifyArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Select events written at or after this time: `2026-01-02 03:04` (UTC by default), or an age
    /// such as `2h`
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Select events written before this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Verify only this topic
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
    /// Compare Debezium's records with what this configuration would send
    #[arg(long)]
    migration: bool,
    /// With --migration, the number of records to read from the end of each partition
    #[arg(long, value_name = "COUNT", default_value_t = 200, requires = "migration")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    sample: u32,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: VerifyArgs) -> Result<ExitCode, Failure> {
    let config = arguments.config.load_postgres("verify")?;
    let has_passed = if arguments.migration {
        let report = run_to_completion(arguments.compare_with_debezium(&config))?;
        arguments.show(&report, migration::format_report)?;
        report.has_passed()
    } else {
        let report = run_to_completion(arguments.verify(&config))?;
        arguments.show(&report, lines::format_report)?;
        report.has_passed()
    };
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs `work` on a new runtime, and returns its result without waiting for the tasks that it
/// leaves behind.
fn run_to_completion<R>(work: impl Future<Output = Result<R, Failure>>) -> Result<R, Failure> {
    let runtime = runtime()?;
    let report = runtime.block_on(work);
    // A background task may still be waiting for Kafka, but its result is no longer needed.
    runtime.shutdown_background();
    report
}

impl VerifyArgs {
    /// Prints the report as JSON, or as the text that `format_text` returns.
    fn show<R: Serialize>(
        &self,
        report: &R,
        format_text: fn(&R) -> Vec<StatusLine>,
    ) -> Result<(), Failure> {
        if self.json {
            let json = serde_json::to_string_pretty(report);
            let json = json.map_err(|error| Failure::definite("writing JSON").cause(error))?;
            return print(&format!("{json}\n")).map_err(output_failure);
        }
        let lines = format_text(report);
        Screen::scrolling().show(&lines).map_err(output_failure)
    }

    /// Compares Debezium's records with those that this configuration would send, for
    /// `--migration`.
    async fn compare_with_debezium(
        &self,
        config: &Config<PostgresConfig>,
    ) -> Result<MigrationReport, Failure> {
        let request = MigrationRequest {
            since: self.since.as_deref(),
            until: self.until.as_deref(),
            topic: self.topic.as_deref(),
            sample: self.sample,
        };
        let mut progress = ProgressIndicator::new();
        let report = Box::pin(compare(config, request, &mut |activity, fraction_done| {
            progress.update(activity, fraction_done);
        }))
        .await;
        progress.clear();
        report
    }

    /// Checks that the events of the outbox tables are in their topics, and in order.
    async fn verify(&self, config: &Config<PostgresConfig>) -> Result<VerifyReport, Failure> {
        let Self { since, until, topic, .. } = self;
        let plan = verify::plan(config, since.as_deref(), until.as_deref(), topic.clone()).await?;
        let mut progress = ProgressIndicator::new();
        let report = verify(config, &plan, &mut |activity, fraction_done| {
            progress.update(activity, fraction_done);
        })
        .await;
        progress.clear();
        report
    }
}

/// Reports progress on standard error. On a terminal it rewrites one line, and elsewhere it appends
/// a line per update.
struct ProgressIndicator {
    is_terminal: bool,
    last_update: Instant,
}

impl ProgressIndicator {
    fn new() -> Self {
        Self { is_terminal: io::stderr().is_terminal(), last_update: Instant::now() }
    }

    /// Shows the current activity and its progress, from 0 to 1, unless the previous update is too
    /// recent.
    fn update(&mut self, activity: &str, fraction_done: f64) {
        let interval =
            if self.is_terminal { TERMINAL_PROGRESS_INTERVAL } else { LOG_PROGRESS_INTERVAL };
        if self.last_update.elapsed() < interval {
            return;
        }
        self.last_update = Instant::now();
        let (start, end) = if self.is_terminal { (ERASE_LINE, "") } else { ("", "\n") };
        // Progress is only informational, so a failed write is ignored.
        write!(io::stderr(), "{start}{}: {:.0} %{end}", escape(activity), fraction_done * 100.0)
            .ok();
    }

    fn clear(&self) {
        if self.is_terminal {
            write!(io::stderr(), "{ERASE_LINE}").ok();
        }
    }
}
