//! Implements `pgoutbox wait`, which returns once every event committed so far is delivered.
//!
//! `admin::wait` does the waiting. After a timeout, this module finds the likely causes and reports
//! them in the error.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use pgoutbox_admin::wait::{WaitOutcome, diagnose, wait};
use pgoutbox_config::Config;
use pgoutbox_primitives::advice::{RESUME, STATUS};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::show_duration;
use pgoutbox_service::status::{ProblemKind, StatusSnapshot};

use super::screen::print;
use super::token::configured_status;
use super::{ConfigArgs, duration, output_failure, runtime};

/// The cap on `--timeout`, which keeps the calculation of the deadline from overflowing.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// How long to wait for the relay's `/status` endpoint while looking for the cause of a timeout.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The kinds of problem in a relay's status that explain why events are late. `NotStreaming` is
/// left out, because it names no cause, whereas this command's own checks may find one.
const DELAYING_PROBLEMS: [ProblemKind; 12] = [
    ProblemKind::SlotLost,
    ProblemKind::Halted,
    ProblemKind::SourceUnreachable,
    ProblemKind::SinkDown,
    ProblemKind::StateUnavailable,
    ProblemKind::Blocked,
    ProblemKind::Stalled,
    ProblemKind::Gap,
    ProblemKind::Parked,
    ProblemKind::MissingColumn,
    ProblemKind::Backfill,
    ProblemKind::CatchUp,
];

// The text that `--help` prints after the options.
const EXAMPLES: &str = "\
Reads the relay's progress from the database, for all shards. Events that a route drops or an operator has skipped count
as delivered. Scheduled events count if they are due, and a failed one is an error.
After a timeout, it takes up to 4 s more to find the cause.

Exit codes: 0 once everything committed before the call is delivered; 1 on a timeout, or if one of those events is rejected and parked,
dead-lettered in the database or listed as unaccounted for; 2 if the configuration is invalid.

Examples:
  pgoutbox wait -c orders.yaml
  pgoutbox wait -c orders.yaml --timeout 10m";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct WaitArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Fail after this timeout
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = duration)]
    timeout: Duration,
}

pub(super) fn run(arguments: WaitArgs) -> Result<ExitCode, Failure> {
    let config = arguments.config.load()?;
    wait_for_delivery(&config, arguments.timeout)?;
    print("delivered   everything committed before the call\n").map_err(output_failure)?;
    Ok(ExitCode::SUCCESS)
}

/// Blocks until every event committed so far is delivered. After `limit`, it fails with the likely
/// causes of the delay.
pub(super) fn wait_for_delivery(config: &Config, limit: Duration) -> Result<(), Failure> {
    let runtime = runtime()?;
    let limit = limit.min(MAX_TIMEOUT);
    if let WaitOutcome::TimedOut { obstacle, shard, paused_sinks } =
        runtime.block_on(wait(config, limit))?
    {
        // `obstacle` describes what is not delivered yet. `shard` is the index of the lagging
        // relay in `shards`, which has all shards unless `--shard` selects one.
        let shards = config.selected_shards();
        let lagging_shard = shards.get(shard).unwrap_or(config);
        let mut causes = Vec::new();
        for sink in &paused_sinks {
            let fix = format!("`{}`", RESUME.with_args(["--sink", sink.as_str()]));
            causes.push(Failure::transient(format!("sink `{sink}` is paused")).fix(fix));
        }
        causes.extend(runtime.block_on(find_delay_causes(lagging_shard)));
        // The diagnosis may have left a connection attempt to a broker running. Do not wait for it.
        runtime.shutdown_background();
        return Err(timeout_failure(config, limit, obstacle, &causes));
    }
    Ok(())
}

/// Returns the likely reasons why the relay is behind. A problem that the relay itself reports
/// takes precedence over this command's own diagnosis.
async fn find_delay_causes(config: &Config) -> Vec<Failure> {
    let status = configured_status(config, STATUS_TIMEOUT).await;
    // Another relay may be listening on the configured address.
    let status = status.filter(|it| it.name == config.name);
    if let Some(problem) = status.as_ref().and_then(worst_problem) {
        return vec![problem];
    }

    let mut causes = diagnose(config).await;
    // `blocked_by` is the unsettled event that keeps the relay's position from advancing.
    if let Some(status) = status
        && let Some(blocker) = status.relay.blocked_by
    {
        let reason = blocker
            .reason
            .unwrap_or_else(|| format!("sink `{}` has not acknowledged it", blocker.sink));
        causes.push(Failure::transient(format!(
            "the relay waits for event `{}`: {reason}",
            blocker.event
        )));
    }
    causes
}

/// Returns the worst reported problem that delays events. The status lists its problems with the
/// worst first.
fn worst_problem(status: &StatusSnapshot) -> Option<Failure> {
    let problem = status.problems.iter().find(|it| DELAYING_PROBLEMS.contains(&it.kind))?;
    let detail = problem.detail.as_ref().map_or_default(|it| format!(" ({it})"));
    Some(Failure::transient(format!("{}{detail}", problem.cause)).fix(&problem.fix))
}

/// Builds the error for a timeout after `limit`. `obstacle` describes what is not delivered yet,
/// and is included unless one of the `causes` already mentions it.
fn timeout_failure(
    config: &Config,
    limit: Duration,
    obstacle: String,
    causes: &[Failure],
) -> Failure {
    let mut reasons: Vec<_> = causes.iter().map(Failure::to_string).collect();
    if !reasons.iter().any(|it| it.contains(&obstacle)) {
        reasons.push(obstacle);
    }
    let fixes: Vec<_> = causes.iter().filter_map(Failure::known_fix).collect();
    let fix = if !fixes.is_empty() {
        fixes.join("; ")
    } else if config.http_listen.is_some() {
        format!("raise `--timeout`, or check `{STATUS}`")
    } else {
        "raise `--timeout`, or check the relay's log".to_owned()
    };
    Failure::transient(format!("timed out after {}: {}", show_duration(limit), reasons.join("; ")))
        .fix(fix)
}
