//! Implements `pgoutbox config`, which shows or validates a configuration file, tests its routes,
//! or prints the JSON Schema of such files. No subcommand connects to a server.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use pgoutbox_admin::route_test::{self, FieldDifference, TestResult};
use pgoutbox_admin::validate::{client_errors, validate};
use pgoutbox_config::{self as config, FleetEntry, FleetMember};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::terminal::escape;
use pgoutbox_report::finding::{Finding, Level};

use super::check::print_findings;
use super::directory::{DirectoryReport, RelayStep, member_command, read_relays};
use super::screen::{print, print_json};
use super::{ConfigArgs, output_failure};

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
    /// Print the effective configuration as YAML, with defaults, `${env:…}` expanded and secrets
    /// redacted
    ///
    /// Opens no connections. Exits with code 2 if the configuration is invalid.
    Show(ShowArgs),
    /// Report all errors and likely mistakes, without servers or secrets
    ///
    /// Values from unset variables and missing files are listed as not checked. Exits with code 2
    /// if the configuration is invalid. For a directory, validates each relay and their conflicts.
    #[command(after_help = "Examples:\n  pgoutbox config validate -c orders.yaml --strict")]
    Validate {
        #[command(flatten)]
        config: ConfigArgs,
        /// Exit with code 1 if there is a warning
        #[arg(long)]
        strict: bool,
        /// Print a JSON array of {severity, subject, message, fix}
        #[arg(long)]
        json: bool,
    },
    /// Route sample rows and compare the messages with the expected ones, without servers or
    /// secrets
    ///
    /// Exits with code 1 if a test fails, and 2 if a file is invalid.
    #[command(after_help = "Examples:\n  pgoutbox config test -c orders.yaml orders.test.yaml")]
    Test {
        #[command(flatten)]
        config: ConfigArgs,
        /// YAML files with a list `tests` of {name, row, expect}
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        /// Print a JSON array of {file, name, line, differences: [{field, expected, actual}]}
        #[arg(long)]
        json: bool,
    },
    /// Print the JSON Schema of the configuration file, for editors
    #[command(after_help = "Examples:\n  pgoutbox config schema > pgoutbox.schema.json")]
    Schema,
}

pub(super) fn run(command: ConfigCommand) -> Result<ExitCode, Failure> {
    match command {
        ConfigCommand::Show(ShowArgs { config }) => show(&config),
        ConfigCommand::Validate { config, strict, json } => run_validation(&config, strict, json),
        ConfigCommand::Test { config, files, json } => run_tests(&config, &files, json),
        ConfigCommand::Schema => {
            print(&config::json_schema()).map(|()| ExitCode::SUCCESS).map_err(output_failure)
        }
    }
}

/// Prints the effective configuration with its secrets redacted.
fn show(config: &ConfigArgs) -> Result<ExitCode, Failure> {
    let config = config.load()?;
    // The output would otherwise name a `stdout` sink that the user has never chosen.
    config.require_sinks()?;
    // Print nothing if a client library cannot parse one of its settings, such as the database URL.
    // The password in a malformed value cannot be located reliably, so it might escape
    // redaction.
    if let Some((_setting, failure)) = client_errors(&config).into_iter().next() {
        return Err(failure);
    }
    io::stdout().write_all(config.redacted_yaml.as_bytes()).map_err(output_failure)?;
    Ok(ExitCode::SUCCESS)
}

/// Prints the findings about a file. The exit code is 2 for an error, 1 for a warning if `strict`
/// is set, and else 0.
fn run_validation(config: &ConfigArgs, strict: bool, json: bool) -> Result<ExitCode, Failure> {
    if let Some(directory) = config.directory() {
        config.reject_shard_option("config validate -c DIRECTORY")?;
        return validate_directory(directory, strict, json);
    }

    let file = &config.path();
    // Unlike a normal load, an inspection collects all errors, and tolerates unset variables and
    // missing files.
    let mut findings = validate(file, &config.read()?.inspect(config.shard));
    let has = |level| findings.iter().any(|it| it.severity == level);
    let code: u8 = if has(Level::Error) {
        2
    } else if strict && has(Level::Warning) {
        1
    } else {
        findings.push(Finding::ok(file.display().to_string(), "valid"));
        0
    };
    print_findings(&findings, json).map_err(output_failure)?;
    Ok(code.into())
}

fn validate_directory(directory: &Path, strict: bool, json: bool) -> Result<ExitCode, Failure> {
    let fleet = read_relays(directory)?;
    let mut words = vec!["config", "validate"];
    words.extend(strict.then_some("--strict"));
    let mut report = DirectoryReport::new(json);
    report.run_each(&fleet, |FleetEntry { member, loaded }| {
        // A file may fail to load only for lack of its secrets. So that failure counts only if
        // `--name` cannot select the file.
        let is_selectable =
            FleetMember::new(directory, &member.name).is_ok() && member.path().is_file();
        match loaded {
            Err(failure) if !is_selectable => Err(failure.clone()),
            _ => Ok(RelayStep::Run(Box::new(member_command(member, &words)?))),
        }
    })?;
    report.finish()
}

/// Runs the route tests in `files`, each of which compares the message for a sample row with the
/// expected one.
fn run_tests(selected: &ConfigArgs, files: &[PathBuf], json: bool) -> Result<ExitCode, Failure> {
    let path = &selected.path();
    // The tests must run without secrets, so an unset variable or a missing file is an error only
    // if routing needs its value.
    let config = route_test::routing_config(selected.read()?.inspect(selected.shard))
        .map_err(|error| error.in_file(Some(path)))?;

    let mut results = Vec::new();
    for file in files {
        for test in config::route_test::load(file)? {
            let result = route_test::run(&config, file, &test);
            results.push(result.map_err(|error| error.in_file(Some(file)))?);
        }
    }

    let failed = results.iter().filter(|it| !it.differences.is_empty()).count();
    if json {
        print_json(&results)?;
    } else {
        let lines = String::from_iter(results.iter().map(format_test_result));
        print(&format!("{lines}{} passed, {failed} failed\n", results.len() - failed))
            .map_err(output_failure)?;
    }
    Ok(if failed > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn format_test_result(TestResult { file, name, line, differences }: &TestResult) -> String {
    if differences.is_empty() {
        return format!("ok      {}\n", escape(name));
    }
    let mut text = format!("FAILED  {} ({file}:{line})\n", escape(name));
    for FieldDifference { field, expected, actual } in differences {
        let [expected, actual] =
            [expected, actual].map(|it| escape(it.as_deref().unwrap_or("(null)")));
        text += &format!(
            "        {}\n          expected: {expected}\n          actual:   {actual}\n",
            escape(field)
        );
    }
    text
}
