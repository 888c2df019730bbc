//! `pgoutbox check`: everything `run` needs, one line each.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::Args;

use super::{ConfigArgs, runtime, unwritable};
use crate::check::{Finding, Level, everything};
use crate::failure::Failure;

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
    print(&findings, json, &mut io::stdout()).map_err(unwritable)?;
    let has_error = findings.iter().any(|finding| finding.severity == Level::Error);
    Ok(if has_error { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn print(findings: &[Finding], json: bool, out: &mut dyn Write) -> io::Result<()> {
    if json {
        serde_json::to_writer_pretty(&mut *out, findings)?;
        writeln!(out)?;
    } else {
        for finding in findings {
            writeln!(out, "{finding}")?;
        }
    }
    out.flush()
}
