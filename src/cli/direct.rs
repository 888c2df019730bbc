//! A relay from the command line: `run --url`, and the file that `init --example` writes.
//!
//! Both are the same text, made from the options and from what the database has. `run --url` reads it as if it had
//! been a file, so that nothing behind the configuration knows the difference.

mod mapping;
mod table;
mod file;
mod sink;
mod url;
mod summary;

use std::io::{self, Write};
use std::mem;
use std::time::Duration;

use clap::Args;
use tokio::sync::watch;
use tokio::time::sleep;

use self::sink::DirectSink;
use self::table::Layout;
use self::url::BareUrl;
use super::init::Existing;
use super::prompt::{self, Answer};
use crate::admin::discover::Catalog;
use crate::admin::trial::{self, TrialOptions, TrialPlan};
use crate::config::{PostgresConfig, Secret, SourceMode};
use crate::postgres::client::Settings;
use crate::postgres::setup::discovery::FoundServer;
use crate::primitives::failure::Failure;
use crate::primitives::terminal::escape_lines;
use crate::primitives::unit::counted;
use crate::relay::report::state::{RelayStatus, State};
use crate::report::finding::Finding;

/// However many events are sent, their number is told at this pace.
const BETWEEN_COUNTS: Duration = Duration::from_secs(1);

/// What a file would say, beside the database's URL.
#[derive(Clone, Debug, Args)]
pub(super) struct DirectArgs {
    /// Send events to this Kafka cluster, creating missing topics
    #[arg(long, value_name = "HOST:PORT", requires = "direct", conflicts_with = "rabbitmq")]
    kafka: Option<String>,
    /// Send events to this RabbitMQ broker, creating missing exchanges with one queue each
    #[arg(long, value_name = "URL", requires = "direct", value_parser = secret)]
    rabbitmq: Option<Secret>,
    /// Send events to this NATS server, creating the stream `OUTBOX` if it is missing
    #[arg(long, value_name = "URL", requires = "direct", value_parser = secret, conflicts_with_all = ["kafka", "rabbitmq"])]
    nats: Option<Secret>,
    /// Post events to this URL
    #[arg(long, value_name = "URL", requires = "direct", value_parser = secret, conflicts_with_all = ["kafka", "rabbitmq", "nats"])]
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

pub(super) fn secret(text: &str) -> Result<Secret, String> {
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

/// The options, and what was found in the database.
#[derive(Debug)]
pub(super) struct Direct {
    options: DirectArgs,
    database: BareUrl,
    /// `None` is standard output.
    sink: Option<DirectSink>,
    dbname: String,
    /// `host:port/dbname`
    place: String,
    server: FoundServer,
    /// Why the write-ahead log cannot be read, with the fix.
    unreadable: Option<Failure>,
    /// As a file names it.
    table: String,
    /// Empty if the table was not found.
    columns: Vec<String>,
    publication: String,
    /// The relay's name if `--slot` does not give one.
    slot: String,
    layout: Layout,
    payload_warning: Option<Finding>,
    /// For a file: a description of the relay that is already stored under its `slot`.
    existing_relay: Option<String>,
}

impl DirectArgs {
    /// With what is usual where only a part was typed.
    fn completed(self) -> Self {
        let table = self.table.map(|it| if it.contains('.') { it } else { format!("public.{it}") });
        let kafka = self.kafka.map(|it| if it.contains(':') { it } else { format!("{it}:9092") });
        Self { table, kafka, ..self }
    }
}

impl Direct {
    /// Looks at the database behind `url`.
    pub(super) async fn find(
        options: DirectArgs,
        url: &Secret,
        creates_table: bool,
        purpose: Purpose,
    ) -> Result<Self, Failure> {
        let options = options.completed();
        let settings = Settings::parse(url.expose(), None)?;
        let database = BareUrl::new(settings.url(), settings.password.as_ref(), "PGPASSWORD");
        let password = database.password.clone();
        // The preview works through a connection pooler and on a standby.
        let may_preview = purpose == Purpose::Trial && options.slot.is_none();
        let may_be_pooled = options.poll || may_preview;
        let settings = Settings { password, may_be_pooled, ..settings };
        let sink = DirectSink::of(&options)?;
        let catalog = Catalog::open(&settings, may_preview).await?;
        let mode = if options.poll { SourceMode::Table } else { SourceMode::Wal };
        let slot = catalog.default_name(&settings.dbname, mode).await?;
        let existing_relay = match purpose {
            Purpose::Trial => None,
            Purpose::ExampleFile => {
                catalog.existing_relay(options.slot.as_ref().unwrap_or(&slot)).await?
            }
        };
        let mut direct = Self {
            server: catalog.server().await?,
            slot,
            existing_relay,
            options,
            dbname: settings.dbname.clone(),
            place: settings.to_string(),
            database,
            sink,
            unreadable: catalog.unreadable.clone(),
            table: "public.outbox".to_owned(),
            columns: Vec::new(),
            publication: "pgoutbox".to_owned(),
            layout: Layout::Missing,
            payload_warning: None,
        };
        direct.find_table(&catalog, creates_table).await?;
        Ok(direct)
    }

    /// Decides how the trial reads. On a terminal, this asks before it creates or guesses a table.
    pub(super) async fn plan(
        &self,
        creates_table: bool,
        existing: Option<Existing>,
    ) -> Result<TrialPlan, Failure> {
        self.accept_table(creates_table)?;
        let config = self.config()?;
        require_slot_for_backfill(&config.source, existing)?;
        let options = TrialOptions {
            has_named_slot: self.options.slot.is_some(),
            skips_existing_rows: existing == Some(Existing::Skip),
        };
        trial::plan(&config, options).await
    }

    /// Prints the warnings of `init --example`.
    pub(super) fn warn_about_file(&self) {
        if let Some(Finding { subject, message, fix: Some(fix), .. }) = &self.payload_warning {
            say("warning", &format!("{subject} {message}; {fix}"));
        }
        if let Some(relay) = &self.existing_relay {
            let consequence = "This file continues from its position. For a separate relay, \
                               choose another name with `--slot`";
            say("warning", &format!("{relay}. {consequence}"));
        }
    }

    /// The broker that events go to, if they go to any.
    pub(super) fn broker(&self) -> Option<String> {
        self.sink.as_ref().map(|sink| sink.address.clone())
    }
}

/// Fails for `--existing send` without a stored position, because nothing could track the backfill.
pub(super) fn require_slot_for_backfill(
    source: &PostgresConfig,
    existing: Option<Existing>,
) -> Result<(), Failure> {
    if existing == Some(Existing::Send) && source.slot.is_none() {
        return Err(Failure::configuration("`--existing send` requires a persistent slot")
            .fix("set `source.postgres.slot`, or `--slot` with `--url`"));
    }
    Ok(())
}

/// Asks a question whose default is yes. Without a terminal, the user does not agree.
fn user_agrees(question: &str) -> bool {
    prompt::ask(io::stderr(), question, Answer::Yes) == Answer::Yes
}

/// A line like those of `init`.
pub(super) fn say(verb: &str, what: &str) {
    write(&format!("{verb:8} {what}\n"));
}

/// To standard error: the events have the other stream.
pub(super) fn write(text: &str) {
    // Without a reader there is nobody to tell.
    io::stderr().write_all(escape_lines(text).as_bytes()).ok();
}

/// Tells what the relay does: `streams` once events flow, then how many have gone `to` a broker.
pub(super) async fn tell(
    mut status: watch::Receiver<RelayStatus>,
    mut streams: String,
    to: Option<String>,
) {
    let mut told = State::default();
    let mut sent = 0;
    loop {
        let RelayStatus { state, sinks, .. } = status.borrow_and_update().clone();
        if state != told {
            match &state {
                State::Streaming => {
                    say("reading", &mem::replace(&mut streams, "resumed".to_owned()));
                }
                // A warning says it.
                State::Starting { .. } | State::Stopping { .. } => {}
                _ => say(state.name(), state.reason().unwrap_or_default()),
            }
            told = state;
        }
        let delivered = sinks.iter().map(|sink| sink.delivered).sum();
        if let (Some(to), true) = (&to, delivered != sent) {
            say("sent", &format!("{} to {to}", counted(delivered, "event")));
            sent = delivered;
            sleep(BETWEEN_COUNTS).await;
        }
        if status.changed().await.is_err() {
            return;
        }
    }
}
