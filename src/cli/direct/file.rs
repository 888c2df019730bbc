//! The configuration as a file for people, and the commands that do the same.

use super::Direct;
use crate::admin::import::yaml::{Mapping, Node, comment, render};
use crate::config::{Config, SourceMode};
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
        let (version, level, place) = (&server.version, &server.wal_level, &self.place);
        let found = format!("PostgreSQL {version} at {place}: wal_level {level}, {tls}.");
        let commands =
            COMMANDS.replace("$more", if self.lacks_table { " --create-table" } else { "" });
        comment(0, &found).trim_end().to_owned() + &commands + &self.content(Some(KAFKA))
    }

    /// `kafka` is where events go if the options name no broker; without it that is standard output.
    fn content(&self, kafka: Option<&str>) -> String {
        let source = render(&Mapping::of("source", Mapping::of("postgres", self.postgres())));
        let (sink, route) = match (&self.rabbitmq, self.options.kafka.as_deref().or(kafka)) {
            (Some(url), _) => {
                let mut rabbitmq = Mapping::default();
                rabbitmq.set("url", &*url.url);
                if url.password.is_some() {
                    rabbitmq.set("password", format!("${{env:{}}}", url.variable));
                }
                let note = "Creates missing exchanges, each with a queue of the same name.";
                let queues = Mapping::of("${exchange}", "#");
                rabbitmq.noted(vec![note.to_owned()], "create", Mapping::of("queues", queues));
                let route = Mapping::of("exchange", "outbox.event.${aggregate_type}");
                (Mapping::of("rabbitmq", rabbitmq), route)
            }
            (None, Some(brokers)) => {
                let mut kafka = Mapping::default();
                kafka.set("brokers", brokers);
                let note = "Creates missing topics with the broker defaults.";
                kafka.noted(vec![note.to_owned()], "create_topics", Mapping::default());
                let mut route = Mapping::of("topic", "outbox.event.${aggregate_type}");
                route.set("key", "${aggregate_id}");
                (Mapping::of("kafka", kafka), route)
            }
            (None, None) => return source,
        };
        let sinks = render(&Mapping::of("sinks", Mapping::of("events", sink)));
        let mut routes = Mapping::default();
        let note = "Routes map events to destinations. See docs/routing.md.".to_owned();
        routes.noted(vec![note], "routes", vec![Node::from(route)]);
        [source, sinks, render(&routes)].join("\n")
    }

    fn postgres(&self) -> Mapping {
        let (options, mut postgres) = (&self.options, Mapping::default());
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
        postgres.set("publication", &*self.publication);
        let note = match &self.columns[..] {
            _ if self.lacks_table => Some(NO_TABLE.to_owned()),
            columns if self.is_strange => Some(format!(
                "The table has the columns {}. Map them to their roles, for example:\n\
                 - {{table: {}, columns: {{aggregate_id: key, payload: body}}}}",
                columns.join(", "),
                self.table
            )),
            [] => None,
            columns => Some(format!("Columns: {}.", columns.join(", "))),
        };
        let tables = vec![Node::from(&*self.table)];
        postgres.noted(note.into_iter().collect(), "tables", tables);
        postgres
    }

    /// What is to run. Without `--slot` its slot goes with it.
    pub(super) fn config(&self) -> Result<Config, Failure> {
        let urls = [Some(&self.database), self.rabbitmq.as_ref()];
        let env = |name: &str| {
            let url = urls.into_iter().flatten().find(|url| url.variable == name)?;
            Some(url.password.as_ref()?.expose().to_owned())
        };
        let parsed = Config::parse(&self.content(None), None, &env);
        let mut config = parsed.map_err(|error| {
            // There is no file to look into.
            let place = |c: char| c.is_ascii_digit() || matches!(c, ':' | ' ');
            Failure::configuration(error.to_string().trim_start_matches(place))
        })?;
        if self.options.slot.is_none() && config.source.mode == SourceMode::Wal {
            config.source.slot = None;
        }
        Ok(config)
    }

    /// `pgoutbox run` with the same options and `more`.
    pub(super) fn run_command(&self, more: &[&str]) -> String {
        self.command(&["run"], more)
    }

    /// The command that writes these options to a configuration file.
    pub(super) fn example_command(&self) -> String {
        self.command(&["init", "--example"], &[]) + " > pgoutbox.yaml"
    }

    /// `pgoutbox VERB` with the same options and `more`. Passwords come from the environment.
    fn command(&self, verb: &[&str], more: &[&str]) -> String {
        let Self { options, database, rabbitmq, .. } = self;
        let mut command = database.assignment();
        command.extend(rabbitmq.as_ref().map(super::url::BareUrl::assignment));
        let mut words = [&["pgoutbox"], verb, &["--url", &database.url]].concat();
        for (option, value) in [
            ("--table", options.table.as_ref()),
            ("--slot", options.slot.as_ref()),
            ("--kafka", options.kafka.as_ref()),
            ("--rabbitmq", rabbitmq.as_ref().map(|url| &url.url)),
        ] {
            words.extend(value.into_iter().flat_map(|value| [option, value.as_str()]));
        }
        words.extend(options.poll.then_some("--poll"));
        words.extend(more);
        command + &shell::command(words)
    }
}
