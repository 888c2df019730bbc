//! Implements `pgoutbox import`, which converts a Debezium connector's configuration to one for
//! pgoutbox.
//!
//! The YAML goes to standard output. A summary of the assumptions, and of the differences that
//! consumers would see, goes to standard error. The conversion itself is in `admin::import`.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::output_failure;
use crate::admin::import::{self, ConverterChoice, DifferenceKind, ImportRequest, Input};
use crate::config::text;
use crate::primitives::failure::Failure;

const EXAMPLES: &str = "\
Examples:
  pgoutbox import debezium connector.json --worker connect-distributed.properties > orders.yaml
  pgoutbox import debezium connector.json --key-converter string --value-converter json > orders.yaml
  pgoutbox import debezium compose.yaml --connector orders > orders.yaml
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
    /// Prints a configuration that keeps the record format where possible. Assumptions and
    /// differences for consumers are listed on standard error. Passwords are not copied.
    #[command(after_help = EXAMPLES)]
    Debezium(DebeziumArgs),
}

#[derive(Debug, Args)]
struct DebeziumArgs {
    /// Connector as JSON, YAML, properties or environment variables; `-` reads standard input
    file: PathBuf,
    /// Connector to import from a file with several, by name or number
    #[arg(long, value_name = "NAME")]
    connector: Option<String>,
    /// Kafka Connect worker's properties, environment variables, compose file or Strimzi
    /// KafkaConnect
    #[arg(long, value_name = "FILE")]
    worker: Option<PathBuf>,
    /// Worker's key converter: string, json, json-with-schema, bytes, avro, protobuf or a class
    #[arg(long, value_name = "CONVERTER", value_parser = ConverterChoice::parse)]
    key_converter: Option<ConverterChoice>,
    /// Worker's value converter, with the same values
    #[arg(long, value_name = "CONVERTER", value_parser = ConverterChoice::parse)]
    value_converter: Option<ConverterChoice>,
    /// Worker's header converter, with the same values or `simple`
    #[arg(long, value_name = "CONVERTER", value_parser = ConverterChoice::parse)]
    header_converter: Option<ConverterChoice>,
    /// Set a connector option, or remove it with an empty value; repeatable
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_assignment)]
    set: Vec<(String, String)>,
    /// Exit with code 1 and print no configuration if consumers would see a difference, or if a
    /// converter is unknown
    #[arg(long)]
    strict: bool,
    /// Let `--strict` pass despite the differences with this name; repeatable
    #[arg(long, value_name = "NAME", requires = "strict", value_delimiter = ',', value_parser = DifferenceKind::ALL.map(|(_, name)| name))]
    accept: Vec<String>,
}

pub(super) fn run(arguments: ImportArgs) -> Result<ExitCode, Failure> {
    let OtherRelay::Debezium(arguments) = arguments.from;
    let file = path_unless_stdin(&arguments.file);
    // This is `None` without `--worker`, and `Some(None)` for `--worker -`.
    let worker_file = arguments.worker.as_deref().map(path_unless_stdin);
    let connector_is_stdin = file.is_none();
    let worker_is_stdin = worker_file == Some(None);
    if connector_is_stdin && worker_is_stdin {
        return Err(Failure::configuration("only one of the files can be standard input"));
    }

    let text = read(file)?;
    let worker_text = worker_file.map(read).transpose()?;
    let imported = import::debezium(&ImportRequest {
        input: Input { text: &text, file },
        connector: arguments.connector.as_deref(),
        worker: worker_text.as_deref().map(|text| Input { text, file: worker_file.flatten() }),
        converters: [
            arguments.key_converter,
            arguments.value_converter,
            arguments.header_converter,
        ],
        overrides: &arguments.set,
    })?;

    // A *difference* is a way in which the relay's records would differ from Debezium's. Look up
    // the kinds that `--accept` names.
    let mut accepted = Vec::new();
    for (kind, name) in DifferenceKind::ALL {
        if arguments.accept.iter().any(|given| given == name) {
            accepted.push(kind);
        }
    }
    let unaccepted = imported.summary.unaccepted(&accepted);
    let fails_strict_check = arguments.strict && !unaccepted.is_empty();
    if !fails_strict_check {
        io::stdout().write_all(imported.yaml.as_bytes()).map_err(output_failure)?;
    }

    let summary = if arguments.strict {
        // The alternate format labels each difference with its name for `--accept`.
        format!("{:#}", imported.summary)
    } else {
        imported.summary.to_string()
    };
    io::stderr().write_all(summary.as_bytes()).map_err(output_failure)?;

    if fails_strict_check {
        return Err(Failure::fixable("consumers may see different records").fix(format!(
            "resolve the items above, or add `--accept {}`",
            Vec::from_iter(unaccepted).join(",")
        )));
    }
    Ok(ExitCode::SUCCESS)
}

/// Parses the value of `--set` into a name and a value.
fn parse_assignment(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected `NAME=VALUE`")?;
    Ok((name.trim().to_owned(), value.to_owned()))
}

/// Returns the path, or `None` if it is `-`, which stands for standard input.
fn path_unless_stdin(file: &Path) -> Option<&Path> {
    (file != Path::new("-")).then_some(file)
}

/// Reads the text of a file, or of standard input for `None`.
fn read(file: Option<&Path>) -> Result<String, Failure> {
    let (name, text) = match file {
        Some(file) => (file.display().to_string(), File::open(file).and_then(text::read_stream)),
        None => ("standard input".to_owned(), text::read_stream(io::stdin())),
    };
    text.map_err(|error| Failure::configuration(format!("cannot read `{name}`")).cause(error))
}
