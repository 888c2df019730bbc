//! `pgoutbox wait`: returns once every event committed so far is delivered.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::screen::print;
use super::{ConfigArgs, duration, runtime, unwritable};
use crate::admin::wait::wait;
use crate::primitives::failure::Failure;

/// Keeps a deadline representable.
const LONGEST: Duration = Duration::from_secs(365 * 24 * 3600);

const EXAMPLES: &str = "\
Reads the relay's progress from the database, for all shards. Events that a route drops or an operator has skipped count
as delivered.

Exit codes: 0 once everything committed before the call is delivered; 1 on a timeout, or if one of those events is parked,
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
    let waited = runtime()?.block_on(wait(&config, arguments.timeout.min(LONGEST)));
    waited?;
    print("delivered   everything committed before the call\n").map_err(unwritable)?;
    Ok(ExitCode::SUCCESS)
}
