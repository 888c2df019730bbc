//! The configuration as a file for people, and the commands that do the same.

use super::sink::DirectSink;
use super::table::{Layout, PROCESSED_AT};
use super::{Direct, mapping};
use crate::admin::import::yaml::{Mapping, Node, comment, render, with_suggested_retention};
use crate::config::{Config, PostgresConfig, SourceMode, TrialSource, literal};
use crate::primitives::failure::Failure;
use crate::primitives::shell;

/// Where Kafka is, until somebody says it.
const KAFKA: &str = "localhost:9092";

const COMMANDS: &str = "
#
#   pgoutbox init$more   # once: create the publication and slot; add `--url ADMIN` to connect as an administrator
#   pgoutbox check   # check the database and brokers
#   pgoutbox run
#
# See docs/configuration.md for all keys.

";

const NO_TABLE: &str = "\
No outbox table was found. `pgoutbox init --create-table` creates this one. To use your own table, map its columns:
- {table: public.events, columns: {id: event_id, payload: body}}";

impl Direct {
    /// A file to go on with, where a broker without an address has that of a usual one.
    pub(in crate::cli) fn file(&self) -> String {
        let server = &self.server;
        let tls = server.tls.as_deref().unwrap_or("no TLS");
        let version = &server.version;
        let level = &server.wal_level;
        let place = &self.place;
        let found = format!("PostgreSQL {version} at {place}: wal_level {level}, {tls}.");
        let commands =
            COMMANDS.replace("$more", if self.lacks_table() { " --create-table" } else { "" });
        comment(0, &found).trim_end().to_owned() + &commands + &self.content(Some(KAFKA))
    }

    /// `kafka` is where events go if the options name no broker; without it that is standard output.
    fn content(&self, kafka: Option<&str>) -> String {
        let source = render(&Mapping::of("source", Mapping::of("postgres", self.postgres())));
        let fallback = DirectSink::kafka(kafka.unwrap_or_default());
        let sink = self.sink.as_ref().unwrap_or(&fallback);
        let has_sink = self.sink.is_some() || kafka.is_some();
        let route = match &self.layout {
            Layout::Guessed(guess) => mapping::route(guess, sink),
            _ if !has_sink => return source,
            _ => {
                let mut route = sink.destination("outbox.event.${aggregate_type}");
                if sink.has_keys() {
                    route.set("key", "${aggregate_id}");
                }
                route
            }
        };
        let sinks =
            has_sink.then(|| render(&Mapping::of("sinks", Mapping::of("events", sink.settings()))));
        let mut routes = Mapping::default();
        let note = "Routes map events to destinations. See docs/routing.md.".to_owned();
        routes.noted(vec![note], "routes", vec![Node::from(route)]);
        [source, sinks.unwrap_or_default(), render(&routes)].join("\n")
    }

    fn postgres(&self) -> Mapping {
        let options = &self.options;
        let mut postgres = Mapping::default();
        postgres.set("url", &*self.database.url);
        if self.database.password.is_some() {
            postgres.set("password", format!("${{env:{}}}", self.database.variable));
        }
        let mut notes = Vec::new();
        if options.poll {
            postgres.noted(
                vec!["Polls the tables instead of reading the WAL.".to_owned()],
                "mode",
                "table",
            );
        } else {
            notes.extend(self.unreadable.as_ref().map(|failure| {
                let fix = failure.known_fix().unwrap_or_default();
                format!("{failure}: {fix}. Alternatively, set `mode: table` to poll the tables.")
            }));
            let note =
                "The slot retains WAL for undelivered events, even while the relay is stopped.";
            notes.push(note.to_owned());
        }
        postgres.noted(notes, "slot", options.slot.as_ref().unwrap_or(&self.slot).as_str());
        postgres.set("publication", literal(&self.publication));
        let (notes, table) = self.table_entry();
        postgres.noted(notes, "tables", vec![with_suggested_retention(table)]);
        postgres
    }

    /// The entry of `tables`, and the comments above it.
    fn table_entry(&self) -> (Vec<String>, Node) {
        let name = literal(&self.table);
        let columns = self.columns.join(", ");
        let note = match &self.layout {
            // As it was typed, which may be with a variable.
            Layout::Unknown => return (Vec::new(), Node::from(&*self.table)),
            Layout::Missing => NO_TABLE.to_owned(),
            Layout::Standard { event_type: None } => format!("Columns: {columns}."),
            Layout::Standard { event_type: Some(column) } => {
                let mut table = Mapping::of("table", name);
                table.set("columns", Mapping::of("event_type", literal(column)));
                let note = format!("Columns: {columns}. `event_type` is guessed from these names.");
                return (vec![note], table.into());
            }
            Layout::Unmapped => format!(
                "The table has the columns {columns}. Map them to their roles, for example:\n\
                 - {{table: {name}, columns: {{aggregate_id: key, payload: body}}}}"
            ),
            Layout::Guessed(guess) => {
                let mut notes = vec![
                    format!("The table has the columns {columns}."),
                    "The mapping and the route are guessed from these names. Review them; see docs/frameworks.md.".to_owned(),
                    mapping::caveat(guess).to_owned(),
                ];
                notes.extend(self.would_mark().then(|| {
                    format!("Polling may use `{PROCESSED_AT}` as the status column and update it. See docs/polling.md.")
                }));
                return (notes, mapping::table(guess, &name).into());
            }
        };
        (vec![note], name.into())
    }

    /// What is to run. Without `--slot` its slot goes with it.
    pub(super) fn config(&self) -> Result<Config<PostgresConfig>, Failure> {
        let secrets = [
            self.database.password.clone().map(|it| (self.database.variable, it)),
            self.sink.as_ref().and_then(|it| it.secret.clone()),
        ];
        let env = |name: &str| {
            let (_, secret) = secrets.iter().flatten().find(|(variable, _)| *variable == name)?;
            Some(secret.expose().to_owned())
        };
        let parsed = Config::parse(&self.content(None), None, &env);
        let config = parsed.map_err(|error| {
            // There is no file to look into.
            let place = |c: char| c.is_ascii_digit() || matches!(c, ':' | ' ');
            Failure::configuration(error.to_string().trim_start_matches(place))
        })?;
        let mut config =
            config.postgres().ok_or_else(|| Failure::configuration("`--url` needs PostgreSQL"))?;
        config.source.trial = Some(TrialSource::Ordinary);
        if self.options.slot.is_none() && config.source.mode == SourceMode::Wal {
            config.source = config.source.without_position(TrialSource::Ordinary);
        }
        Ok(config)
    }

    /// `pgoutbox run` with the same options and `more`.
    pub(super) fn run_command(&self, more: &[&str]) -> String {
        self.command(&["run"], more)
    }

    /// The command that writes these options to a configuration file.
    pub(in crate::cli) fn example_command(&self) -> String {
        self.command(&["init", "--example"], &[]) + " > pgoutbox.yaml"
    }

    /// `pgoutbox VERB` with the same options and `more`. Passwords come from the environment.
    fn command(&self, verb: &[&str], more: &[&str]) -> String {
        let Self { options, database, sink, .. } = self;
        let mut command = database.password_assignment();
        command.extend(sink.as_ref().map(|it| it.assignment.as_str()));
        let mut words = [&["pgoutbox"], verb, &["--url", &database.url]].concat();
        for (option, value) in
            [("--table", options.table.as_ref()), ("--slot", options.slot.as_ref())]
        {
            words.extend(value.into_iter().flat_map(|value| [option, value.as_str()]));
        }
        command += &shell::command(words);
        let rest = options
            .poll
            .then_some("--poll")
            .into_iter()
            .chain(more.iter().copied())
            .map(|it| shell::command([it]));
        sink.iter()
            .map(DirectSink::argument)
            .chain(rest)
            .fold(command, |all, word| all + " " + &word)
    }
}
