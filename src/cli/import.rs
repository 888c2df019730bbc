//! `pgoutbox import`: a configuration from that of another relay, on standard output.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::unwritable;
use crate::admin::import;
use crate::primitives::failure::Failure;

const EXAMPLES: &str = "\
Examples:
  pgoutbox import debezium connector.json > orders.yaml
  pgoutbox import debezium application.properties > orders.yaml
  curl -s localhost:8083/connectors/orders | pgoutbox import debezium - > orders.yaml";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct ImportArgs {
    #[command(subcommand)]
    from: OtherRelay,
}

#[derive(Debug, Subcommand)]
enum OtherRelay {
    /// Convert a Debezium connector that uses the outbox EventRouter
    ///
    /// Prints a configuration that keeps the record format where possible and explains differences in comments.
    /// Passwords are not copied.
    #[command(after_help = EXAMPLES)]
    Debezium {
        /// Connector JSON, Strimzi YAML or Debezium Server application.properties; `-` reads standard input
        file: PathBuf,
    },
}

pub(super) fn run(arguments: ImportArgs) -> Result<ExitCode, Failure> {
    let OtherRelay::Debezium { file } = arguments.from;
    let file = (file != Path::new("-")).then_some(file);
    let imported = import::debezium(&read(file.as_deref())?, file.as_deref())?;
    io::stdout().write_all(imported.yaml.as_bytes()).map_err(unwritable)?;
    write!(io::stderr(), "{}", imported.summary).map_err(unwritable)?;
    Ok(ExitCode::SUCCESS)
}

/// The file, or standard input.
fn read(file: Option<&Path>) -> Result<String, Failure> {
    let (name, text) = match file {
        Some(file) => (file.display().to_string(), std::fs::read_to_string(file)),
        None => {
            let mut text = String::new();
            ("standard input".to_owned(), io::stdin().read_to_string(&mut text).map(|_| text))
        }
    };
    text.map_err(|error| Failure::configuration(format!("cannot read `{name}`")).cause(error))
}
