//! Implements `pgoutbox import`, which converts a Debezium connector's configuration to one for
//! pgoutbox.
//!
//! The YAML goes to standard output. A summary of the assumptions, and of the differences that
//! consumers would see, goes to standard error. With `--all`, each connector's YAML goes to a file
//! of its own instead. The conversion itself is in `admin::import`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use pgoutbox_admin_import::{
    self as import, ClusterConnector, ConverterChoice, DifferenceKind, ImportRequest, Imported,
    Input,
};
use pgoutbox_config::{FleetMember, text};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::terminal::escape;

use super::output_failure;

const EXAMPLES: &str = "\
Examples:
  pgoutbox import debezium connector.json --worker connect-distributed.properties > orders.yaml
  pgoutbox import debezium connector.json --key-converter string --value-converter json > orders.yaml
  pgoutbox import debezium compose.yaml --connector orders > orders.yaml
  curl -s localhost:8083/connectors/orders | pgoutbox import debezium - > orders.yaml
  curl -s 'localhost:8083/connectors?expand=info' | pgoutbox import debezium - --all --out relays";

const MERGED_PASSWORDS_NOTE: &str = "The connectors have different passwords, but their files all \
                                     read `PGPASSWORD`. Give each `password` its own variable or file.";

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
    /// Import every outbox connector in the file, and list the connectors that are skipped
    #[arg(long, requires = "out", conflicts_with = "connector")]
    all: bool,
    /// Directory in which `--all` writes one file for each relay; no file is overwritten
    #[arg(long, value_name = "DIRECTORY", requires = "all", conflicts_with = "connector")]
    out: Option<PathBuf>,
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

impl DebeziumArgs {
    /// Fails under `--strict` if there is a difference that `--accept` does not name. A
    /// *difference* is a way in which the relay's records would differ from Debezium's.
    fn check_strictness(&self, imported: &Imported) -> Result<(), Failure> {
        let mut accepted = Vec::new();
        for (kind, name) in DifferenceKind::ALL {
            if self.accept.iter().any(|given| given == name) {
                accepted.push(kind);
            }
        }
        let unaccepted = imported.summary.unaccepted(&accepted);
        if !self.strict || unaccepted.is_empty() {
            return Ok(());
        }
        Err(Failure::fixable("consumers may see different records").fix(format!(
            "resolve the items above, or add `--accept {}`",
            Vec::from_iter(unaccepted).join(",")
        )))
    }

    fn summary_of(&self, imported: &Imported) -> String {
        if self.strict {
            // The alternate format labels each difference with its name for `--accept`.
            format!("{:#}", imported.summary)
        } else {
            imported.summary.to_string()
        }
    }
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
    let request = ImportRequest {
        input: Input { text: &text, file },
        connector: arguments.connector.as_deref(),
        worker: worker_text.as_deref().map(|text| Input { text, file: worker_file.flatten() }),
        converters: [
            arguments.key_converter.clone(),
            arguments.value_converter.clone(),
            arguments.header_converter.clone(),
        ],
        overrides: &arguments.set,
    };
    match &arguments.out {
        Some(directory) if arguments.all => import_all(&request, &arguments, directory)?,
        _ => import_one(&request, &arguments)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn import_one(request: &ImportRequest<'_>, arguments: &DebeziumArgs) -> Result<(), Failure> {
    let imported = import::debezium(request)?;
    let strictness = arguments.check_strictness(&imported);
    if strictness.is_ok() {
        io::stdout().write_all(imported.yaml.as_bytes()).map_err(output_failure)?;
    }
    report(&arguments.summary_of(&imported))?;
    strictness
}

/// Writes a file for each outbox connector. Fails if it writes none, or if `--strict` rejects one.
fn import_all(
    request: &ImportRequest<'_>,
    arguments: &DebeziumArgs,
    directory: &Path,
) -> Result<(), Failure> {
    let cluster = import::debezium_cluster(request)?;
    let mut names = BTreeSet::new();
    let mut written_count = 0_usize;
    // These are printed last, where many summaries cannot hide them.
    let mut skipped = Vec::new();
    let mut strictness = Ok(());
    for ClusterConnector { label, relay } in cluster.connectors {
        let named = relay.and_then(|(name, it)| Ok((FleetMember::new(directory, &name)?, it)));
        let (member, imported) = match named {
            Ok(named) => named,
            Err(error) => {
                skipped.push(format!("{label}: {error}"));
                continue;
            }
        };

        let path = member.path();
        let summary = arguments.summary_of(&imported);
        if !names.insert(member.name) {
            skipped.push(format!(
                "{label}: an earlier connector also becomes `{}`: import it with `--connector` and \
                 `--set name=NAME`",
                path.display()
            ));
        } else if let Err(failure) = arguments.check_strictness(&imported) {
            report(&format!("Rejected {}\n{summary}\n", escape(&label)))?;
            skipped.push(format!("{label}: {failure}"));
            strictness = Err(failure);
        } else if create_file(directory, &path, &imported.yaml)? {
            written_count += 1;
            report(&format!("Wrote {}\n{summary}\n", escape(&path.to_string_lossy())))?;
        } else {
            skipped.push(format!("{label}: `{}` already exists", path.display()));
        }
    }

    for line in &skipped {
        report(&format!("Skipped {}\n", escape(line)))?;
    }
    report(&format!("Files written: {written_count}. Skipped: {}.\n", skipped.len()))?;
    if written_count > 0 && cluster.has_merged_passwords {
        report(&format!("{MERGED_PASSWORDS_NOTE}\n"))?;
    }
    strictness?;
    if written_count == 0 {
        return Err(Failure::fixable("no connector was imported"));
    }
    Ok(())
}

/// Creates the file at `path` and its `directory`. Returns false if the file already exists.
fn create_file(directory: &Path, path: &Path, text: &str) -> Result<bool, Failure> {
    let cannot_write = |path: &Path, error: io::Error| {
        Failure::fixable(format!("cannot write to `{}`", path.display())).cause(error)
    };
    fs::create_dir_all(directory).map_err(|error| cannot_write(directory, error))?;
    let mut file = match File::create_new(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(false),
        Err(error) => return Err(cannot_write(path, error)),
    };
    if let Err(error) = file.write_all(text.as_bytes()) {
        // The next import would skip a truncated file, which might even be a valid configuration.
        fs::remove_file(path).ok();
        return Err(cannot_write(path, error));
    }
    Ok(true)
}

/// Writes `text` to standard error.
fn report(text: &str) -> Result<(), Failure> {
    io::stderr().write_all(text.as_bytes()).map_err(output_failure)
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
