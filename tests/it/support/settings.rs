//! A relay's configuration file, made in the test.
//!
//! JSON is YAML, and a JSON value is easy to change at one place.

use std::env;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::{Database, EXCHANGE, Rabbit, Topics};
use crate::common::port::{free_port, free_ports};

/// One configuration, and the relay that is to run with it.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    file: Value,
    /// The text, where that was written by somebody else.
    written: Option<String>,
    /// Benchmarks run an older build beside this one.
    pub(crate) program: PathBuf,
    /// The fault to inject into the relay and its commands.
    pub(crate) sabotage: Option<&'static str>,
    pub(crate) has_short_waits: bool,
    pub(crate) environment: Vec<(&'static str, String)>,
}

impl Settings {
    /// From the table `public.outbox` of a database, as the role that owns nothing, to a topic for
    /// each aggregate type, named by [`Topics::name`]; the slot and the publication have the name of
    /// the database.
    pub(crate) fn new(database: &Database, topics: &Topics) -> Self {
        let brokers: Vec<&str> = topics.brokers().split(',').collect();
        Self::from(json!({
            "name": "orders",
            "source": {"postgres": {
                "url": database.relay_url(),
                "slot": database.name(),
                "publication": database.name(),
                "tables": [{"table": "public.outbox"}],
            }},
            "sinks": {"events": {"kafka": {"brokers": brokers, "properties": {}}}},
            "routes": [{"sink": "events", "topic": topics.name("${aggregate_type}")}],
            "http": {"listen": format!("127.0.0.1:{}", free_port())},
        }))
    }

    /// The same table, slot and publication, to the layout of [`Rabbit::create_layout`].
    pub(crate) fn rabbit(database: &Database, rabbit: &Rabbit) -> Self {
        Self::from(json!({
            "name": "orders",
            "source": {"postgres": {
                "url": database.relay_url(),
                "slot": database.name(),
                "publication": database.name(),
                "tables": [{"table": "public.outbox"}],
            }},
            "sinks": {"tasks": {"rabbitmq": {"url": rabbit.relay_url()}}},
            "routes": [
                {"sink": "tasks", "exchange": EXCHANGE, "routing_key": "${aggregate_type}"},
            ],
            "http": {"listen": format!("127.0.0.1:{}", free_port())},
        }))
    }

    /// The same table, slot and publication, to standard output.
    pub(crate) fn stdout(database: &Database) -> Self {
        Self::from(json!({
            "name": "orders",
            "source": {"postgres": {
                "url": database.relay_url(),
                "slot": database.name(),
                "publication": database.name(),
            }},
            "sinks": {"out": {"stdout": {}}},
            "http": {"listen": format!("127.0.0.1:{}", free_port())},
        }))
    }

    /// Only where the server is, and a free port: everything else by default.
    pub(crate) fn bare(database: &Database) -> Self {
        Self::from(json!({
            "source": {"postgres": {"url": database.relay_url()}},
            "http": {"listen": format!("127.0.0.1:{}", free_port())},
        }))
    }

    /// Sets one key, named by its path with dots: `source.postgres.window`.
    #[must_use]
    pub(crate) fn with(mut self, path: &str, value: impl Into<Value>) -> Self {
        let place = path.split('.').fold(&mut self.file, |place, key| match key.parse::<usize>() {
            Ok(index) => &mut place[index],
            Err(_) => &mut place[key],
        });
        *place = value.into();
        self
    }

    /// Nothing is parked: what cannot be delivered keeps the position where it is, until somebody decides.
    #[must_use]
    pub(crate) fn halting(mut self) -> Self {
        let routes =
            self.file.get_mut("routes").and_then(Value::as_array_mut).into_iter().flatten();
        for route in routes.filter(|route| route["drop"] != true) {
            route["refused"] = "halt".into();
        }
        self.with("on_unmatched", "halt")
    }

    /// Limits the relay's backoffs to 3 s, and parks after 1 s. A test of `parked retry` would then pass without that command.
    #[must_use]
    pub(crate) fn with_short_waits(self) -> Self {
        Self { has_short_waits: true, ..self }
    }

    /// Each Kafka sink resizes its producer pool every second, to 2, 4, 8 and 1 in turn.
    pub(crate) fn with_forced_resizes(mut self) -> Self {
        self.environment.push(("PGOUTBOX_RESIZE_MS", "1000".to_owned()));
        self
    }

    /// Each Kafka sink retires its topics every second, unless they have events in flight.
    pub(crate) fn with_eager_topic_retirement(mut self) -> Self {
        self.environment.push(("PGOUTBOX_RETIRE_TOPICS", "1".to_owned()));
        self
    }

    /// One of librdkafka's properties of the sink `events`; their names have dots themselves.
    #[must_use]
    pub(crate) fn with_kafka_property(mut self, name: &str, value: &str) -> Self {
        self.file["sinks"]["events"]["kafka"]["properties"][name] = value.into();
        self
    }

    /// The same for a second relay beside the first.
    #[must_use]
    pub(crate) fn with_free_http_port(self) -> Self {
        self.with("http.listen", format!("127.0.0.1:{}", free_port()))
    }

    /// The same for a set of `count` shards, with a free port for each. One shard is an ordinary relay.
    #[must_use]
    pub(crate) fn with_shards(self, count: u16) -> Self {
        let this = self.with("http.listen", format!("127.0.0.1:{}", free_ports(count)));
        if count == 1 { this } else { this.with("source.postgres.shard.of", count) }
    }

    /// YAML as it was written, on a free port.
    pub(crate) fn written(yaml: &str) -> Self {
        let this = Self::from(json!({})).with_free_http_port();
        let written = Some(format!("{yaml}\nhttp: {}\n", this.file["http"]));
        Self { written, ..this }
    }

    /// The text of the file.
    pub(crate) fn text(&self) -> String {
        let json = || serde_json::to_string_pretty(&self.file).unwrap();
        self.written.clone().unwrap_or_else(json)
    }

    /// The port of the HTTP endpoint.
    pub(crate) fn http_port(&self) -> u16 {
        let address = self.file["http"]["listen"].as_str().unwrap();
        address.rsplit(':').next().unwrap().parse().unwrap()
    }
}

impl From<Value> for Settings {
    fn from(file: Value) -> Self {
        let program = env::var_os("TEST_BIN").unwrap_or(env!("CARGO_BIN_EXE_pgoutbox").into());
        Self {
            file,
            written: None,
            sabotage: None,
            has_short_waits: false,
            environment: Vec::new(),
            program: program.into(),
        }
    }
}
