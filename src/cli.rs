//! Parses the command line, runs the chosen command, and turns its result into an exit code.
//!
//! Data goes to standard output, and everything else to standard error. The exit code is 0 for
//! success or a requested stop, 1 for a failure, 2 for an invalid configuration or command line,
//! 101 for a panic, and 141 if standard output is a broken pipe.
//!
//! A *preview* reads the outbox tables with read-only queries instead of a slot, and writes
//! nothing. A trial and `tail` can fall back to a preview. An event is *in doubt* if it was sent
//! but not acknowledged, so the broker may have it.
//!
//! Most submodules implement the command of the same name. The others support the commands:
//!
//! - `config_args` selects the configuration: a file, a directory of relays, or one relay in it.
//! - `log` sets up logging, and `screen` prints a command's output as labeled `StatusLine`s. A line
//!   with an empty label continues the line above it.
//! - `panic_hook` ends the process when any of its threads panics.
//! - `prompt` asks questions at the terminal. After a warning, it runs a *countdown*, during which
//!   the user can press Ctrl-C. `skips_countdown` turns that off, as for `--yes` or a dry run.
//! - `admin_url` warns if the administrator's URL leads to another server than the configured one.
//! - `endpoint` reaches a running relay over HTTP, through a client called a *peer*. `identity`
//!   checks that it is the relay that the configuration describes.
//! - `fleet_endpoint` reaches the supervisor of a directory of relays, and `directory` repeats a
//!   command for each of its files.
//! - `direct` generates a configuration from command-line options and from what the database
//!   contains.
//! - `parse` reads the arguments, `help` groups the commands in `--help`, and `manual` generates
//!   the man pages and shell completions.

mod config_args;
mod log;
mod panic_hook;
mod screen;
mod prompt;
mod admin_url;
mod identity;
mod endpoint;
mod fleet_endpoint;
mod directory;
mod token;
mod direct;
mod init;
mod reshard;
mod recover;
mod check;
mod alerts;
mod config;
mod run;
mod reload;
mod status;
mod parked;
mod pause;
mod resend;
mod audit;
mod trace;
mod wait;
mod drop;
mod verify;
mod clean;
mod tail;
mod import;
mod help;
mod parse;
mod manual;
#[cfg(test)]
mod json_fields;

use std::env;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::{StringValueParser, TypedValueParser};
use clap::{CommandFactory, Parser, Subcommand};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::stderr::{self, Stderr};
use pgoutbox_primitives::terminal::escape;
use pgoutbox_primitives::unit::{MAX_DURATION, at_most, parse_duration};
use pgoutbox_report::finding::format_fix_lines;

use self::config_args::ConfigArgs;

const EXAMPLES: &str = "\
Quick start, without a configuration file or a broker:
  pgoutbox run --url postgres://me@localhost/shop

Examples:
  pgoutbox init -c orders.yaml --url postgres://postgres@db/shop --create-table
  pgoutbox check -c orders.yaml
  pgoutbox run -c orders.yaml
  pgoutbox status -c orders.yaml --watch
  pgoutbox -c orders.yaml parked    # -c may also precede the command";

/// Publish events from an outbox table in PostgreSQL or Cassandra to Kafka, RabbitMQ, NATS, SQS,
/// SNS or HTTP, with at-least-once delivery
#[derive(Debug, Parser)]
#[command(name = "pgoutbox", version, after_help = EXAMPLES, arg_required_else_help = true)]
#[command(arg = parse::leading_config_option())]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Set up the database for a relay: its state, and PostgreSQL's publication and slot or
    /// Cassandra's consumer group
    Init(init::InitArgs),
    /// Remove a relay's state and parked events, and PostgreSQL's slot and publication
    Drop(drop::DropArgs),
    /// Change the number of shards while the application writes
    Reshard(reshard::ReshardArgs),
    /// Recover from a lost slot: create a new one, and backfill the unprocessed rows
    Recover(recover::RecoverArgs),
    /// Check that the configuration, database and brokers are ready for `run`
    Check(check::CheckArgs),
    /// List the alert rules and their states, or send a test alert
    Alerts(alerts::AlertsArgs),
    /// Show, validate or test the configuration, or print its JSON Schema
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Run the relay until SIGTERM or SIGINT
    Run(run::RunArgs),
    /// Apply an edited configuration file to a running relay, and wait for the outcome
    Reload(reload::ReloadArgs),
    /// Show the status of a running relay: state, throughput, lag, sinks, and PostgreSQL's WAL
    /// headroom
    Status(status::StatusArgs),
    /// List, inspect, retry or skip events that could not be delivered
    Parked(parked::ParkedArgs),
    /// Stop sending to a sink, and keep its events until it is resumed
    Pause(pause::PauseArgs),
    /// Continue sending to a paused sink
    Resume(pause::ResumeArgs),
    /// Resend (replay) delivered events while live delivery continues
    Resend(resend::ResendArgs),
    /// Show what happened to an event: not read yet, in flight, parked, dropped, skipped or
    /// delivered
    Trace(trace::TraceArgs),
    /// Wait until every event committed so far is delivered
    Wait(wait::WaitArgs),
    /// Find rows that the relay has missed, and resend or accept them
    Audit(audit::AuditArgs),
    /// Compare Kafka topics with the outbox tables to find missing, reordered or duplicate events
    Verify(verify::VerifyArgs),
    /// Delete processed rows that are older than the retention period
    Clean(clean::CleanArgs),
    /// Preview the events that the relay would send, without sending them
    Tail(tail::TailArgs),
    /// Convert another relay's configuration to a pgoutbox configuration
    Import(import::ImportArgs),
}

/// The failure code which means that the reader of standard output has closed the pipe.
const BROKEN_PIPE_CODE: &str = "EPIPE";

/// The exit code that a shell reports for a program that was killed by SIGPIPE, which is signal 13.
const SIGPIPE_EXIT_CODE: u8 = 128 + 13;

/// Runs the program with the process's arguments.
pub fn main() -> ExitCode {
    panic_hook::install();
    let code = run_command_line();
    stderr::flush();
    code
}

fn run_command_line() -> ExitCode {
    // Initialize OpenSSL before librdkafka does, because this call registers no exit handler. Such
    // a handler would free OpenSSL's locks while background threads still use them.
    openssl::init();

    // Packaging runs the hidden command `write-manual`, which writes the man pages and shell
    // completions.
    if let Some(share_directory) = manual::requested_directory(env::args_os()) {
        return report_outcome(
            manual::write(&share_directory, &Cli::command()).map(|()| ExitCode::SUCCESS),
        );
    }

    let words: Vec<_> = env::args_os().collect();
    let cli = parse::command_line(&words).unwrap_or_else(|error| error.exit());
    // A trial and the text report of `check` log less by default, because they print output of
    // their own for a person to read.
    let is_trial = matches!(&cli.command, Command::Run(arguments) if arguments.is_trial());
    let prints_check_report = matches!(&cli.command, Command::Check(arguments) if !arguments.json);
    report_outcome(log::init(is_trial, prints_check_report).and_then(|()| match cli.command {
        Command::Init(arguments) => init::run(arguments),
        Command::Drop(arguments) => drop::run(arguments),
        Command::Reshard(arguments) => reshard::run(arguments),
        Command::Recover(arguments) => recover::run(arguments),
        Command::Check(arguments) => check::run(arguments),
        Command::Alerts(arguments) => alerts::run(arguments),
        Command::Config(command) => config::run(command),
        Command::Run(arguments) => run::run(arguments),
        Command::Reload(arguments) => reload::run(arguments),
        Command::Status(arguments) => status::run(arguments),
        Command::Parked(arguments) => parked::run(arguments),
        Command::Pause(arguments) => pause::run_pause(arguments),
        Command::Resume(arguments) => pause::run_resume(arguments),
        Command::Resend(arguments) => resend::run(arguments),
        Command::Trace(arguments) => trace::run(arguments),
        Command::Wait(arguments) => wait::run(arguments),
        Command::Audit(arguments) => audit::run(arguments),
        Command::Verify(arguments) => verify::run(arguments),
        Command::Clean(arguments) => clean::run(arguments),
        Command::Tail(arguments) => tail::run(arguments),
        Command::Import(arguments) => import::run(arguments),
    }))
}

/// Prints the command's failure, if any, and returns the process's exit code.
fn report_outcome(outcome: Result<ExitCode, Failure>) -> ExitCode {
    match outcome {
        Ok(code) => code,
        // A closed pipe is normal with `| head`, so exit silently.
        Err(failure) if failure.error_code() == Some(BROKEN_PIPE_CODE) => {
            ExitCode::from(SIGPIPE_EXIT_CODE)
        }
        Err(failure) => {
            print_failure(&failure);
            ExitCode::from(if failure.class() == FailureClass::Configuration { 2 } else { 1 })
        }
    }
}

/// Prints a failure on standard error, with its fix on separate lines. The message stays on one
/// line, because it can quote a row, whose text must not pass for a fix.
fn print_failure(failure: &Failure) {
    let mut text = format!("error: {}\n", escape(&failure.to_string()));
    if let Some(fix) = failure.known_fix() {
        // Each further command of the fix gets its own line, indented by the 7 columns of the
        // label.
        text.push_str(&format!("  fix: {}\n", format_fix_lines(fix, 7)));
    }
    // If standard error cannot be written, the exit code still reports the failure.
    Stderr.write_all(text.as_bytes()).ok();
}

/// Converts an error from writing to standard output into the command's failure.
pub(crate) fn output_failure(error: io::Error) -> Failure {
    let failure = Failure::definite("cannot write to standard output");
    let is_broken_pipe = error.kind() == io::ErrorKind::BrokenPipe;
    let failure = if is_broken_pipe { failure.code(BROKEN_PIPE_CODE) } else { failure };
    failure.cause(error)
}

pub(crate) fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    // The relay's loop runs on the main thread. The workers run the HTTP endpoint and background
    // tasks such as `wal::guard`.
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| Failure::transient("cannot start the runtime").cause(error))
}

/// Parses the value of a duration option for clap.
fn duration(text: &str) -> Result<Duration, String> {
    let expected = "expected a number with a unit, such as `90s` or `2m`";
    let duration = parse_duration(text).ok_or(expected)?;
    at_most(duration, MAX_DURATION)
}

/// Returns clap's parser for a `--table` that selects one of the relay's tables. It accepts the
/// quotes of the configuration's spelling, and removes them.
fn table_name() -> impl TypedValueParser<Value = String> {
    StringValueParser::new().map(|text: String| pgoutbox_config::unquoted_table_name(&text))
}

/// Returns the address at which a client on the same host reaches a listener. A wildcard becomes
/// the loopback address.
fn local_connect_address(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_listen_address_is_reached_through_loopback() {
        let connect_address =
            |listen: &str| local_connect_address(listen.parse().unwrap()).to_string();
        assert_eq!(connect_address("0.0.0.0:7432"), "127.0.0.1:7432");
        assert_eq!(connect_address("[::]:7432"), "[::1]:7432");
        assert_eq!(connect_address("10.0.0.7:80"), "10.0.0.7:80");
    }

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn an_id_may_begin_with_a_hyphen() {
        // `-V1St` and `--V1` are event IDs, which must not be mistaken for options.
        for line in ["show -V1St", "show -c a.yaml --V1", "skip --id -V1St --reason old"] {
            let words = ["pgoutbox", "parked"].into_iter().chain(line.split(' '));
            assert!(Cli::try_parse_from(words).is_ok(), "{line}");
        }
    }
}
