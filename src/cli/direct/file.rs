//! Renders the command-line options and the discovered outbox table as a YAML configuration.
//!
//! `init --example` prints the YAML with its comments, and a trial parses it. This module also
//! builds the `run` and `init --example` commands that are suggested to the user, with the options
//! that the user gave. Neither the YAML nor a command contains a password.
//!
//! A [`Mapping`] is a YAML map. The module `mapping` is unrelated: it maps guessed columns to their
//! roles.

use pgoutbox_admin::discover::RabbitMqColumns;
use pgoutbox_admin_import::yaml::{Mapping, Node, comment, render, with_suggested_retention};
use pgoutbox_config::{Config, PostgresConfig, SourceMode, TrialSource, escape_references};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::shell;

use super::sink::CommandLineSink;
use super::table::{PROCESSED_AT, TableLayout};
use super::{DiscoveredSetup, mapping};

/// The Kafka address in an example file, if the options name no sink.
const DEFAULT_KAFKA_BROKERS: &str = "localhost:9092";

/// The comment near the top of an example file. `$more` is replaced with any further options for
/// `init`.
const NEXT_STEPS_COMMENT: &str = "
#
#   pgoutbox init$more   # once: create the publication and slot; add `--url ADMIN` to connect as an administrator
#   pgoutbox check   # check the database and brokers
#   pgoutbox run
#
# See docs/configuration.md for all keys.

";

pub(super) const MISSING_TABLE_ADVICE: &str = "\
No outbox table was found, so the file names `public.outbox`, which `pgoutbox init --create-table` creates. \
To use your own table, run `init --example` again with `--table SCHEMA.TABLE`.";

impl DiscoveredSetup {
    /// Returns the commented file that `init --example` prints. It uses a local Kafka if the
    /// options name no sink.
    pub(in crate::cli) fn example_file(&self) -> String {
        let server = &self.server;
        let tls = server.tls.as_deref().unwrap_or("no TLS");
        let version = &server.version;
        let level = &server.wal_level;
        let address = &self.database_address;
        let found = format!("PostgreSQL {version} at {address}: wal_level {level}, {tls}.");
        let commands = NEXT_STEPS_COMMENT
            .replace("$more", if self.lacks_table() { " --create-table" } else { "" });
        let indent = 0;
        let heading = comment(indent, &found).trim_end().to_owned();
        heading + &commands + &self.render_yaml(Some(DEFAULT_KAFKA_BROKERS))
    }

    /// Renders the source, the sink and the route. If the options name no sink, events go to the
    /// brokers in `default_kafka`, or to standard output if that is `None`.
    fn render_yaml(&self, default_kafka: Option<&str>) -> String {
        let source =
            render(&Mapping::of("source", Mapping::of("postgres", self.postgres_settings())));

        // A route's settings depend on the kind of sink, so building it needs a `CommandLineSink`.
        // Standard output takes the same settings as Kafka, so a Kafka sink with an empty
        // address stands in for it. That stand-in is not written to `sinks`.
        let fallback = CommandLineSink::kafka(default_kafka.unwrap_or_default());
        let sink = self.sink.as_ref().unwrap_or(&fallback);
        let has_sink = self.sink.is_some() || default_kafka.is_some();

        let RabbitMqColumns { exchange, routing_key } = &self.rabbitmq_columns;
        let mut route = match &self.layout {
            TableLayout::Guessed(guess) | TableLayout::Partial(guess) => {
                mapping::route(guess, sink)
            }
            // A file without `sinks` and `routes` prints its events through the default route.
            _ if !has_sink => return source,
            _ => {
                let mut route = sink
                    .destination(exchange.as_deref().unwrap_or("outbox.event.${aggregate_type}"));
                if sink.has_message_keys() {
                    route.set("key", "${aggregate_id}");
                }
                route
            }
        };
        if let Some(routing_key) = routing_key {
            let note = "A row whose routing key is NULL is parked.".to_owned();
            route.set_with_comments(vec![note], "routing_key", routing_key.as_str());
        }

        // The exchanges that rows name have their consumers' queues. A further queue for all of
        // their events would never be read, and would hide a missing binding.
        let creates_objects = exchange.is_none();
        let settings = sink.settings(creates_objects);
        let sinks =
            has_sink.then(|| render(&Mapping::of("sinks", Mapping::of("events", settings))));
        let mut routes = Mapping::default();
        let note = "Routes map events to destinations. See docs/routing.md.".to_owned();
        routes.set_with_comments(vec![note], "routes", vec![Node::from(route)]);
        [source, sinks.unwrap_or_default(), render(&routes)].join("\n")
    }

    /// Builds the settings under `source.postgres`.
    fn postgres_settings(&self) -> Mapping {
        let options = &self.options;
        let mut postgres = Mapping::default();
        postgres.set("url", &*self.database.url);
        if self.database.password.is_some() {
            postgres.set("password", format!("${{env:{}}}", self.database.password_variable));
        }

        let mut notes = Vec::new();
        if options.poll {
            postgres.set_with_comments(
                vec!["Polls the tables instead of reading the WAL.".to_owned()],
                "mode",
                "table",
            );
        } else {
            if let Some(failure) = &self.wal_failure {
                let fix = failure.known_fix().unwrap_or_default();
                notes.push(format!(
                    "{failure}: {fix}. Alternatively, set `mode: table` to poll the tables."
                ));
            }
            let note =
                "The slot retains WAL for undelivered events, even while the relay is stopped.";
            notes.push(note.to_owned());
        }

        postgres.set_with_comments(
            notes,
            "slot",
            options.slot.as_ref().unwrap_or(&self.default_slot).as_str(),
        );
        postgres.set("publication", escape_references(&self.publication));
        let (notes, table) = self.table_entry();
        postgres.set_with_comments(notes, "tables", vec![with_suggested_retention(table)]);
        postgres
    }

    /// Returns the comments above `tables`, and the entry for the outbox table.
    fn table_entry(&self) -> (Vec<String>, Node) {
        // This escapes any `${` in the name, which the parser would take for a variable.
        let name = escape_references(&self.table);
        let columns = self.columns.join(", ");
        let note = match &self.layout {
            // `--table` is a pattern or names a table that does not exist yet, so there are no
            // columns to describe. Its value stays unescaped, because the user may have put a
            // variable in it.
            TableLayout::Unknown => return (Vec::new(), Node::from(&*self.table)),
            TableLayout::Missing => MISSING_TABLE_ADVICE.to_owned(),
            TableLayout::Standard { event_type: None } => format!("Columns: {columns}."),
            // This table has an unusual name for its event type column, so the entry must map it.
            TableLayout::Standard { event_type: Some(column) } => {
                let mut table = Mapping::of("table", name);
                table.set("columns", Mapping::of("event_type", escape_references(column)));
                let note = format!("Columns: {columns}. `event_type` is guessed from these names.");
                return (vec![note], table.into());
            }
            TableLayout::Guessed(guess) | TableLayout::Partial(guess) => {
                let mut notes = vec![
                    format!("The table has the columns {columns}."),
                    "The mapping and the route are guessed from these names. Review them; see docs/frameworks.md.".to_owned(),
                    mapping::caveat(guess).to_owned(),
                ];
                if !guess.missing_roles().is_empty() {
                    notes.push(mapping::completion_advice(guess));
                }
                if self.may_set_status_column() {
                    notes.push(format!("Polling may use `{PROCESSED_AT}` as the status column and update it. See docs/polling.md."));
                }
                return (notes, mapping::table_entry(guess, &name).into());
            }
        };
        (vec![note], name.into())
    }

    /// Returns the configuration for a trial. Without `--slot` and `--poll`, it uses a temporary
    /// slot and stores no position.
    pub(super) fn trial_config(&self) -> Result<Config<PostgresConfig>, Failure> {
        // The YAML refers to its secrets as `${env:NAME}`. These pairs of a variable's name and
        // value stand in for the environment.
        let secrets = [
            self.database.password.clone().map(|it| (self.database.password_variable, it)),
            self.sink.as_ref().and_then(|it| it.secret.clone()),
        ];
        let env = |name: &str| {
            let (_, secret) = secrets.iter().flatten().find(|(variable, _)| *variable == name)?;
            Some(secret.expose().to_owned())
        };

        let default_kafka = None;
        let file_path = None;
        let parsed = Config::parse(&self.render_yaml(default_kafka), file_path, &env);
        let config = parsed.map_err(|error| {
            // Remove the leading line and column, because the user has no file in which to look
            // them up.
            let is_location_char = |c: char| c.is_ascii_digit() || matches!(c, ':' | ' ');
            Failure::configuration(error.to_string().trim_start_matches(is_location_char))
        })?;
        let mut config =
            config.postgres().ok_or_else(|| Failure::configuration("`--url` needs PostgreSQL"))?;

        // `Ordinary` makes the trial follow its `mode` and `slot` settings like a configured relay.
        // `admin::trial::plan` may later replace that with a read-only method, such as only
        // querying the table.
        config.source.trial = Some(TrialSource::Ordinary);
        if self.options.slot.is_none() && config.source.mode == SourceMode::Wal {
            // The YAML always names a slot, but the user has not asked for one.
            // `without_stored_state` removes the slot's name, so the trial streams from a temporary
            // slot and stores no state.
            config.source = config.source.without_stored_state(TrialSource::Ordinary);
        }
        Ok(config)
    }

    /// Returns the `pgoutbox run` command with the user's options, followed by `extra_arguments`.
    pub(super) fn run_command(&self, extra_arguments: &[&str]) -> String {
        self.command(&["run"], extra_arguments)
    }

    /// The command that writes these options to a configuration file.
    pub(in crate::cli) fn example_command(&self) -> String {
        self.example_command_with(&[])
    }

    /// Returns [`Self::example_command`] with `extra_arguments`.
    pub(super) fn example_command_with(&self, extra_arguments: &[&str]) -> String {
        self.command(&["init", "--example"], extra_arguments) + " > pgoutbox.yaml"
    }

    /// Returns a shell command that runs `subcommand` with the user's options and
    /// `extra_arguments`. A password that was part of a URL becomes a placeholder before the
    /// command, such as `PGPASSWORD=…`.
    fn command(&self, subcommand: &[&str], extra_arguments: &[&str]) -> String {
        let Self { options, database, sink, .. } = self;
        let mut command = database.password_assignment();
        if let Some(sink) = sink {
            command.push_str(&sink.password_assignment);
        }

        let mut words = [&["pgoutbox"], subcommand, &["--url", &database.url]].concat();
        for (option, value) in
            [("--table", options.table.as_ref()), ("--slot", options.slot.as_ref())]
        {
            if let Some(value) = value {
                words.extend([option, value.as_str()]);
            }
        }
        command += &shell::command(words);

        // The sink's option is already quoted. Quoting it again would keep the shell from expanding
        // `--webhook "$WEBHOOK_URL"`.
        let mut quoted_parts = vec![command];
        quoted_parts.extend(sink.as_ref().map(CommandLineSink::argument));
        if options.poll {
            quoted_parts.push(shell::command(["--poll"]));
        }
        for argument in extra_arguments {
            quoted_parts.push(shell::command([*argument]));
        }
        quoted_parts.join(" ")
    }
}
