//! Implements `pgoutbox check`, which tests the configuration, the database and the brokers, and
//! prints each finding.
//!
//! If the relay is running on this host, the problems that it currently reports are added as
//! warnings.

use std::cmp::Reverse;
use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use pgoutbox_admin::check::run_all;
use pgoutbox_config::{Config, FleetConfig};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::{counted, show_bytes};
use pgoutbox_report::finding::{Finding, Level};
use pgoutbox_service::status::{Attention, Problem, ProblemKind};

use super::directory::{DirectoryReport, RelayStep, member_command, read_relays};
use super::screen::print;
use super::token::configured_status;
use super::{ConfigArgs, output_failure, runtime};

/// How long to wait for the status of a running relay.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

const EXAMPLES: &str = "\
If the relay runs on this host, its current problems follow as warnings.
For a directory, checks each relay, their conflicts and their memory; with --json, each finding also has `relay`.

Exit code: 0 if no check reports an error, 1 if any does, 2 if the configuration is invalid.

Examples:
  pgoutbox check -c orders.yaml
  pgoutbox check -c /etc/pgoutbox/relays
  pgoutbox check -c orders.yaml --json | jq '.[] | select(.severity != \"ok\")'";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct CheckArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Print a JSON array of {severity, subject, message, fix}
    #[arg(long)]
    pub(super) json: bool,
}

pub(super) fn run(CheckArgs { config, json }: CheckArgs) -> Result<ExitCode, Failure> {
    if let Some(directory) = config.directory() {
        config.reject_shard_option("check -c DIRECTORY")?;
        return check_directory(directory, json);
    }

    let config = config.load()?;
    let runtime = runtime()?;
    let mut findings = runtime.block_on(run_all(&config))?;

    let mut problems = runtime
        .block_on(join_all(config.selected_shards().iter().map(fetch_relay_problems)))
        .concat();
    // List the most severe problems first, and a problem that several shards share only once.
    problems.sort_by(|a, b| {
        (Reverse(a.severity), a.kind, &a.cause).cmp(&(Reverse(b.severity), b.kind, &b.cause))
    });
    problems.dedup_by(|a, b| a.cause == b.cause);
    // The checks above have already found the renamed and missing columns.
    problems.retain(|problem| {
        let error = problem.detail.as_ref().unwrap_or(&problem.cause);
        !findings.iter().any(|finding| finding.subject == "columns" && finding.message == *error)
    });
    // The same holds for parked events whose only cause is an error above, such as a missing
    // binding.
    problems.retain(|problem| {
        let has_same_fix = |finding: &Finding| {
            finding.severity == Level::Error && finding.fix.as_ref() == Some(&problem.fix)
        };
        problem.kind != ProblemKind::Parked || !findings.iter().any(has_same_fix)
    });
    findings.extend(problems.iter().map(Problem::finding));

    print_findings(&findings, json).map_err(output_failure)?;
    let has_error = findings.iter().any(|finding| finding.severity == Level::Error);
    Ok(if has_error { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Checks each relay in `directory`, and then the memory that they need together.
fn check_directory(directory: &Path, json: bool) -> Result<ExitCode, Failure> {
    let fleet = read_relays(directory)?;
    // Without a valid `_fleet.yaml`, no relay starts.
    FleetConfig::load(directory)?;
    let mut report = DirectoryReport::new(json);
    report.run_each(&fleet, |entry| {
        if let Err(failure) = &entry.loaded {
            return Err(failure.clone());
        }
        Ok(RelayStep::Run(Box::new(member_command(&entry.member, &["check"])?)))
    })?;

    let valid_count = fleet.entries.iter().filter(|entry| entry.loaded.is_ok()).count();
    let prediction = format!(
        "up to {} for {}",
        show_bytes(fleet.predicted_memory_bytes() as f64),
        counted(valid_count as u64, "relay")
    );
    if json {
        report.add_finding(/* name */ None, &Finding::ok("memory", prediction))?;
    } else {
        report.print_text(&format!("memory  {prediction}"))?;
    }
    if let Some(advice) = fleet.memory_warning() {
        report.add_finding(/* name */ None, &Finding::from_advice("memory", advice))?;
    }
    report.finish()
}

/// Returns the current problems of this configuration's relay, or none if it does not answer on
/// this host. If a standby answers, they include those of the active instance.
async fn fetch_relay_problems(config: &Config) -> Vec<Problem> {
    let Some(status) = configured_status(config, STATUS_TIMEOUT).await else { return Vec::new() };

    // Another relay may be listening at this address, so compare its name, consumer group and slot
    // with the configuration. With PostgreSQL, both groups are `None`. The slot is compared
    // only if the relay reports one, which a polling relay does not.
    let slot = config.source.postgres().and_then(|it| it.slot.as_ref());
    let is_configured_relay = status.name == config.name
        && status.relay.consumer_group.as_deref() == config.source.group()
        && status.relay.slot.as_ref().is_none_or(|it| Some(it) == slot);
    if !is_configured_relay {
        return Vec::new();
    }
    let mut problems = status.problems;
    problems.extend(status.attention.iter().filter_map(Attention::to_active_problem));
    problems
}

pub(super) fn print_findings(findings: &[Finding], json: bool) -> io::Result<()> {
    if json {
        return print(&(serde_json::to_string_pretty(findings)? + "\n"));
    }
    findings.iter().try_for_each(|finding| print(&format!("{finding}\n")))
}
