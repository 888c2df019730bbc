//! `pgoutbox check`: everything `run` needs, one line each.

use std::io;
use std::process::ExitCode;

use clap::Args;

use super::screen::print;
use super::{ConfigArgs, runtime, unwritable};
use crate::admin::check::everything;
use crate::primitives::failure::Failure;
use crate::report::finding::{Finding, Level};

const EXAMPLES: &str = "\
Exit code: 0 if no check reports an error, 1 if any does, 2 if the configuration is invalid.

Examples:
  pgoutbox check -c orders.yaml
  pgoutbox check -c orders.yaml --json | jq '.[] | select(.severity != \"ok\")'";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct CheckArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Print a JSON array of {severity, subject, message, fix}
    #[arg(long)]
    json: bool,
}

pub(super) fn run(CheckArgs { config, json }: CheckArgs) -> Result<ExitCode, Failure> {
    let config = config.load()?;
    let findings = runtime()?.block_on(everything(&config))?;
    print_findings(&findings, json).map_err(unwritable)?;
    let has_error = findings.iter().any(|finding| finding.severity == Level::Error);
    Ok(if has_error { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn print_findings(findings: &[Finding], json: bool) -> io::Result<()> {
    if json {
        return print(&(serde_json::to_string_pretty(findings)? + "\n"));
    }
    findings.iter().try_for_each(|finding| print(&format!("{finding}\n")))
}
