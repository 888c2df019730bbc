//! Generates a configuration *directly* from command-line options and from what the database
//! contains.
//!
//! `init --example` prints that configuration as a YAML file. A trial (`run --url`) parses the same
//! YAML as if it came from a file, so that it runs on an ordinary configuration. This module also
//! prints the trial's progress lines.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `mapping` | Turns the guessed roles of a table's columns into YAML settings and messages |
//! | `table` | Chooses the outbox table, and works out the roles of its columns |
//! | `file` | Renders the YAML configuration |
//! | `sqs` | Splits a queue's URL into settings |
//! | `sink` | Describes the sink that the options select |
//! | `url` | Separates the password from a URL |
//! | `summary` | Composes the messages that a trial prints when it starts to read, and when it ends |

mod mapping;
mod table;
mod file;
mod sqs;
mod sink;
mod url;
mod summary;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::mem;
use std::time::Duration;

use clap::Args;
use pgoutbox_admin::discover::{Catalog, RabbitMqColumns};
use pgoutbox_admin::trial::{self, TrialOptions, TrialPlan};
use pgoutbox_config::{PostgresConfig, Secret, SourceMode};
use pgoutbox_postgres::setup::discovery::FoundServer;
use pgoutbox_postgres_client::Settings;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::stderr::Stderr;
use pgoutbox_primitives::terminal::{escape, escape_lines};
use pgoutbox_primitives::unit::counted;
use pgoutbox_relay::status::journal::{Journal, SampledOutcome};
use pgoutbox_relay::status::state::{RelayStatus, State};
use pgoutbox_report::finding::Finding;
use tokio::sync::watch;
use tokio::time::sleep;

use self::sink::CommandLineSink;
use self::table::TableLayout;
use self::url::RedactedUrl;
use super::init::ExistingRowsAction;
use super::prompt::{self, Answer};

/// The minimum time between two lines that report the number of delivered events.
const COUNT_REPORT_INTERVAL: Duration = Duration::from_secs(1);

// `requires = "direct"` names a clap argument group, and makes an option valid only with `run
// --url` or `init --example`. The options in the group `direct_sink` exclude each other.
/// The options of `run` and `init` that take the place of a configuration file's sink, table, slot
/// and mode.
#[derive(Clone, Debug, Args)]
pub(super) struct DirectArgs {
    /// Send events to this Kafka cluster, creating missing topics
    #[arg(long, value_name = "HOST:PORT", requires = "direct", group = "direct_sink")]
    kafka: Option<String>,
    /// Send events to this RabbitMQ broker, creating missing exchanges with one queue each
    #[arg(long, value_name = "URL", requires = "direct", value_parser = parse_secret, group = "direct_sink")]
    rabbitmq: Option<Secret>,
    /// Send events to this NATS server, creating the stream `OUTBOX` if it is missing
    #[arg(long, value_name = "URL", requires = "direct", value_parser = parse_secret, group = "direct_sink")]
    nats: Option<Secret>,
    /// Send events to this existing Amazon SQS queue, given by its name or URL
    #[arg(long, value_name = "QUEUE", requires = "direct", value_parser = parse_secret, group = "direct_sink")]
    sqs: Option<Secret>,
    /// Post events to this URL
    #[arg(long, value_name = "URL", requires = "direct", value_parser = parse_secret, group = "direct_sink")]
    webhook: Option<Secret>,
    /// Outbox table, as `schema.table` [default: detected from its name or columns]
    #[arg(long, value_name = "TABLE", requires = "direct")]
    table: Option<String>,
    /// Run a lasting relay of this name, which also reads the events written while it is stopped
    #[arg(long, value_name = "NAME", requires = "direct")]
    slot: Option<String>,
    /// Poll the table instead of using logical replication, and store the position in the database
    #[arg(long, requires = "direct")]
    poll: bool,
}

/// Wraps an option's value for clap, so that it is never printed. This cannot fail.
pub(super) fn parse_secret(text: &str) -> Result<Secret, String> {
    Ok(Secret::new(text))
}

/// The command that needs a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// `run --url`
    Trial,
    /// `init --example`
    ExampleFile,
}

/// The inputs of a generated configuration: the options, and what was discovered in the database.
#[derive(Debug)]
pub(super) struct DiscoveredSetup {
    options: DirectArgs,
    purpose: Purpose,
    database: RedactedUrl,
    /// The sink that the options select. If there is none, a trial prints its events on standard
    /// output.
    sink: Option<CommandLineSink>,
    dbname: String,
    /// The database as `host:port/dbname`, for messages.
    database_address: String,
    /// The server's version, `wal_level` and TLS state.
    server: FoundServer,
    /// Why the WAL cannot be read, or `None` if it can.
    wal_failure: Option<Failure>,
    /// The outbox table as `schema.table`, quoted as in a configuration file.
    table: String,
    /// The names of the table's columns. The list is empty if the table was not found.
    columns: Vec<String>,
    publication: String,
    /// The relay's name if `--slot` does not give one.
    default_slot: String,
    /// Whether the table was found, and how its columns map to roles.
    layout: TableLayout,
    /// The columns that the route takes its exchange and routing key from. A trial uses none,
    /// because its events would reach the application's real consumers.
    rabbitmq_columns: RabbitMqColumns,
    /// The warning for a payload column that refers to large objects instead of holding the
    /// payload.
    payload_warning: Option<Finding>,
    /// The description of a relay in the database that has the same name as the generated one.
    /// Only `init --example` looks for it.
    existing_relay: Option<String>,
}

impl DirectArgs {
    /// Adds the default schema to `--table`, and the default port to `--kafka`, where they are
    /// missing.
    fn with_defaults(self) -> Self {
        let table =
            self.table.map(|name| if name.contains('.') { name } else { format!("public.{name}") });
        let kafka =
            self.kafka.map(|host| if host.contains(':') { host } else { format!("{host}:9092") });
        Self { table, kafka, ..self }
    }
}

impl DiscoveredSetup {
    /// Connects to the database at `url`, and discovers its capabilities and its outbox table. This
    /// changes nothing. `creates_table` is the option `--create-table`.
    pub(super) async fn discover(
        options: DirectArgs,
        url: &Secret,
        creates_table: bool,
        purpose: Purpose,
    ) -> Result<Self, Failure> {
        let options = options.with_defaults();
        let separate_password = None;
        let settings = Settings::parse(url.expose(), separate_password)?;
        // The generated configuration refers to the environment variable `PGPASSWORD` instead of
        // containing the password.
        let database = RedactedUrl::new(settings.url(), settings.password.as_ref(), "PGPASSWORD");
        let password = database.password.clone();

        // A trial without `--slot` can fall back to a preview. Because that only queries the table,
        // it works on a standby server and, like polling, through a connection pooler such as
        // PgBouncer.
        let may_preview = purpose == Purpose::Trial && options.slot.is_none();
        let may_be_pooled = options.poll || may_preview;
        let settings = Settings { password, may_be_pooled, ..settings };
        let sink = CommandLineSink::from_options(&options)?;

        let accepts_standby = may_preview;
        let catalog = Catalog::open(&settings, accepts_standby).await?;
        // `SourceMode::Table` is polling. A polling relay has no replication slot, but its `slot`
        // setting still serves as its name.
        let mode = if options.poll { SourceMode::Table } else { SourceMode::Wal };
        let slot = catalog.default_name(&settings.dbname, mode).await?;
        let existing_relay = match purpose {
            Purpose::Trial => None,
            Purpose::ExampleFile => {
                catalog.existing_relay(options.slot.as_ref().unwrap_or(&slot)).await?
            }
        };

        let mut setup = Self {
            server: catalog.server().await?,
            default_slot: slot,
            existing_relay,
            options,
            purpose,
            dbname: settings.dbname.clone(),
            database_address: settings.to_string(),
            database,
            sink,
            wal_failure: catalog.replication_failure.clone(),
            // The remaining fields are the defaults for a database without an outbox. `find_table`
            // replaces them if it finds one.
            table: "public.outbox".to_owned(),
            columns: Vec::new(),
            publication: "pgoutbox".to_owned(),
            layout: TableLayout::Missing,
            rabbitmq_columns: RabbitMqColumns::default(),
            payload_warning: None,
        };
        setup.find_table(&catalog, creates_table).await?;
        Ok(setup)
    }

    /// Decides how the trial reads. On a terminal, this asks for consent to create a table, or to
    /// use column roles that were guessed. `existing` is the choice of `--existing` to send or
    /// skip the rows that are already in the table.
    pub(super) async fn plan(
        &self,
        creates_table: bool,
        existing: Option<ExistingRowsAction>,
    ) -> Result<TrialPlan, Failure> {
        self.confirm_table(creates_table)?;
        let config = self.trial_config()?;
        require_slot_for_backfill(&config.source, existing)?;
        let options = TrialOptions {
            has_named_slot: self.options.slot.is_some(),
            skips_existing_rows: existing == Some(ExistingRowsAction::Skip),
        };
        trial::plan(&config, options).await
    }

    /// Prints the warnings of `init --example`.
    pub(super) fn warn_about_file(&self) {
        match &self.layout {
            TableLayout::Missing => print_step("warning", file::MISSING_TABLE_ADVICE),
            TableLayout::Partial(guess) => {
                print_step("warning", &mapping::completion_advice(guess));
            }
            TableLayout::Unknown | TableLayout::Standard { .. } | TableLayout::Guessed(_) => {}
        }
        if let Some(Finding { subject, message, fix: Some(fix), .. }) = &self.payload_warning {
            print_step("warning", &format!("{subject} {message}; {fix}"));
        }
        if let Some(relay) = &self.existing_relay {
            let consequence = "This file continues from its position. For a separate relay, \
                               choose another name with `--slot`";
            print_step("warning", &format!("{relay}. {consequence}"));
        }
    }

    /// Returns the sink's address for messages, or `None` if the events go to standard output.
    pub(super) fn sink_address(&self) -> Option<String> {
        self.sink.as_ref().map(|sink| sink.address.clone())
    }
}

/// Rejects `--existing send` if no `slot` is configured. Such a relay stores no state, so it could
/// not record a backfill's progress.
pub(super) fn require_slot_for_backfill(
    source: &PostgresConfig,
    existing: Option<ExistingRowsAction>,
) -> Result<(), Failure> {
    if existing == Some(ExistingRowsAction::Send) && source.slot.is_none() {
        return Err(Failure::configuration("`--existing send` requires a persistent slot")
            .fix("set `source.postgres.slot`, or `--slot` with `--url`"));
    }
    Ok(())
}

/// Asks a question whose default is yes. Returns `false` if there is no terminal to ask on.
fn user_agrees(question: &str) -> bool {
    prompt::ask(io::stderr(), question, Answer::Yes) == Answer::Yes
}

/// Prints a progress line on standard error, in the two columns that `init` uses: a verb and its
/// details.
pub(super) fn print_step(verb: &str, details: &str) {
    write_stderr(&format!("{verb:8} {}\n", escape(details)));
}

/// Writes to standard error, because standard output carries the events.
pub(super) fn write_stderr(text: &str) {
    // A failed write is ignored, because there is nowhere else to report it.
    Stderr.write_all(escape_lines(text).as_bytes()).ok();
}

/// Names some of the topics, exchanges or subjects of recently delivered events, so that the user
/// knows where to look.
fn recent_destinations_clause(journal: &Journal) -> String {
    const MAX_NAMED_DESTINATIONS: usize = 3;

    let mut names = BTreeSet::new();
    // Sequence numbers are above 0, so this visits all of the journal's events, newest first.
    for event in journal.events_after(0).iter().rev() {
        // The path `/` says nothing about a webhook.
        let has_name = !matches!(event.destination.as_str(), "" | "/");
        let is_delivered = matches!(event.outcome, SampledOutcome::Acknowledged);
        if is_delivered && has_name && names.len() < MAX_NAMED_DESTINATIONS {
            names.insert(format!("`{}`", event.destination));
        }
    }
    if names.is_empty() {
        return String::new();
    }
    format!(", recently to {}", Vec::from_iter(names).join(", "))
}

/// Prints a trial's changes of state.
///
/// `reading_message` is printed when the relay first streams, and "resumed" on later occasions. If
/// there is a `sink_address`, the running total of delivered events is printed too.
pub(super) async fn report_progress(
    mut status: watch::Receiver<RelayStatus>,
    journal: Journal,
    mut reading_message: String,
    sink_address: Option<String>,
) {
    let mut reported_state = State::default();
    let mut reported_count = 0;
    loop {
        let RelayStatus { state, sinks, .. } = status.borrow_and_update().clone();
        if state != reported_state {
            match &state {
                State::Streaming => {
                    // Unlike other steps, this one has several lines.
                    let message = mem::replace(&mut reading_message, "resumed".to_owned());
                    write_stderr(&format!("reading  {message}\n"));
                }
                // These states need no line, because any problem in them is logged as a warning.
                State::Starting { .. } | State::Stopping { .. } => {}
                _ => print_step(state.name(), state.reason().unwrap_or_default()),
            }
            reported_state = state;
        }

        let delivered = sinks.iter().map(|sink| sink.delivered).sum();
        if let Some(sink_address) = &sink_address
            && delivered != reported_count
        {
            let events = counted(delivered, "event");
            let destinations = recent_destinations_clause(&journal);
            print_step("sent", &format!("{events} to {sink_address}{destinations}"));
            reported_count = delivered;
            sleep(COUNT_REPORT_INTERVAL).await;
        }

        if status.changed().await.is_err() {
            return;
        }
    }
}
