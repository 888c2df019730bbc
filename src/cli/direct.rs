//! A relay from the command line: `run --url`, and the file that `init --example` writes.
//!
//! Both are the same text, made from the options and from what the database has. `run --url` reads it as if it had
//! been a file, so that nothing behind the configuration knows the difference.

mod mapping;
mod table;
mod file;
mod sink;
mod url;

use std::io::{self, Write};
use std::mem;
use std::time::Duration;

use clap::Args;
use tokio::sync::watch;
use tokio::time::sleep;

use self::sink::DirectSink;
use self::table::Layout;
use self::url::BareUrl;
use super::prompt::{self, Answer};
use crate::admin::discover::Catalog;
use crate::config::{Config, PostgresConfig, Secret, SourceMode};
use crate::postgres::client::Settings;
use crate::postgres::discovery::FoundServer;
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
    /// Use a persistent replication slot, which retains events written while the relay is stopped
    #[arg(long, value_name = "NAME", requires = "direct")]
    slot: Option<String>,
    /// Poll the table instead of using logical replication
    #[arg(long, requires = "direct")]
    poll: bool,
}

pub(super) fn secret(text: &str) -> Result<Secret, String> {
    Ok(Secret::new(text))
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
    /// For a file: a name that no slot has.
    slot: String,
    layout: Layout,
    payload_warning: Option<Finding>,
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
    ) -> Result<Self, Failure> {
        let options = options.completed();
        let settings = Settings::parse(url.expose(), None)?;
        let database = BareUrl::new(settings.url(), settings.password.as_ref(), "PGPASSWORD");
        let password = database.password.clone();
        let settings = Settings { password, may_be_pooled: options.poll, ..settings };
        let sink = DirectSink::of(&options)?;
        let catalog = Catalog::open(&settings).await?;
        let mut direct = Self {
            server: catalog.server().await?,
            slot: catalog.free_slot(&settings.dbname).await?,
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

    /// The configuration to run with. Asks for what the options leave open, if there is somebody to ask.
    pub(super) fn decide(
        &mut self,
        creates_table: bool,
    ) -> Result<Config<PostgresConfig>, Failure> {
        if let Some(failure) = self.unreadable.clone().filter(|_| !self.options.poll) {
            if !user_agrees(&format!("{failure}.\nPoll the table instead?")) {
                let fix = failure.known_fix().unwrap_or_default().to_owned();
                let poll = self.run_command(&["--poll"]);
                return Err(failure.fix(format!("{fix}; or poll the table: `{poll}`")));
            }
            self.options.poll = true;
        }
        self.accept_table(creates_table)?;
        self.config()
    }

    /// For `init --example`. A relay logs this warning itself.
    pub(super) fn warn_about_payload(&self) {
        if let Some(Finding { subject, message, fix: Some(fix), .. }) = &self.payload_warning {
            say("warning", &format!("{subject} {message}; {fix}"));
        }
    }

    /// What there is to know once events flow.
    pub(super) fn reading(&self, config: &Config<PostgresConfig>) -> String {
        let table = &self.table;
        let mut lines = vec![match (&config.source.slot, config.source.mode) {
            (Some(slot), SourceMode::Wal) => {
                format!(
                    "{table} through persistent slot {slot}: events written after exit are \
                     retained for the next start"
                )
            }
            (None, _) => {
                format!(
                    "{table} through a temporary slot: events written after exit are not captured"
                )
            }
            (Some(_), SourceMode::Table) => {
                format!("{table} by polling: events written after exit are read at the next start")
            }
        }];
        let page = config.http_listen.map(|address| format!("web UI: http://{address}"));
        lines.extend(page);
        if self.lacks_table() {
            lines.push(format!(
                "to try it: INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload) \
                 VALUES ('order', 'ord-17', 'OrderPaid', '{{\"cents\": 4200}}')"
            ));
        }
        lines.join(&format!("\n{:8} ", ""))
    }

    /// The broker that events go to, if they go to any.
    pub(super) fn broker(&self) -> Option<String> {
        self.sink.as_ref().map(|sink| sink.address.clone())
    }

    /// How to go on.
    pub(super) fn next_steps(&self) -> String {
        let (mut text, slot) = (String::new(), self.options.slot.as_ref());
        if self.broker().is_none() {
            let kafka = self.run_command(&["--kafka", "localhost:9092"]);
            let rabbitmq = self.run_command(&["--rabbitmq", "amqp://localhost"]);
            text = format!("\nTo send the events to a broker:\n  {kafka}\n  {rabbitmq}\n");
        }
        let file = self.example_command();
        text.push_str(&format!("\nTo generate a configuration file:\n  {file}\n"));
        text.extend(slot.map(|slot| {
            format!(
                "\nThe server retains WAL for slot {slot}. To drop the slot, generate the file \
                 and run:\n  pgoutbox drop\n"
            )
        }));
        text
    }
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
    let (mut told, mut sent) = (State::default(), 0);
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
