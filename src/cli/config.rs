//! `pgoutbox config`: what the relay makes of its configuration file.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::{ConfigArgs, unwritable};
use crate::postgres::client::Settings;
use crate::primitives::failure::Failure;

const EXAMPLES: &str = "\
Examples:
  pgoutbox config show -c orders.yaml
  pgoutbox config show -c orders.yaml | grep max_event_size
  diff <(pgoutbox config show -c old.yaml) <(pgoutbox config show -c new.yaml)";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct ShowArgs {
    #[command(flatten)]
    config: ConfigArgs,
}

#[derive(Debug, Subcommand)]
pub(super) enum ConfigCommand {
    /// Print the effective configuration as YAML, with defaults, `${env:…}` expanded and secrets redacted
    ///
    /// Opens no connections. Exits with code 2 if the configuration is invalid.
    Show(ShowArgs),
}

pub(super) fn run(command: ConfigCommand) -> Result<ExitCode, Failure> {
    let ConfigCommand::Show(ShowArgs { config }) = command;
    let config = config.load()?;
    // A broken connection string may have its password anywhere.
    if let Some(config) = config.postgres() {
        Settings::of(&config)?;
    }
    io::stdout().write_all(config.shown.as_bytes()).map_err(unwritable)?;
    Ok(ExitCode::SUCCESS)
}
