//! Builds the configuration file with which a test runs a relay and its commands.
//!
//! The file is built as JSON, which is valid YAML and makes it easy to change a single key.

use std::env;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::{Database, EXCHANGE, Rabbit, Topics};
use crate::common::binary;
use crate::common::port::{free_port, free_ports};
use crate::common::repo_path;

/// A relay's configuration, and the executable and environment with which it runs.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The content of the configuration file.
    file: Value,
    /// If set, this text is written to the configuration file instead of `file`.
    literal_yaml: Option<String>,
    /// The `pgoutbox` executable. Benchmarks change it to compare an older build with this one.
    pub program: PathBuf,
    /// The fault to inject into the relay and its commands.
    pub sabotage: Option<&'static str>,
    /// Whether [`Settings::with_short_waits`] applies.
    pub has_short_waits: bool,
    /// Additional environment variables for the relay and its commands.
    pub environment: Vec<(&'static str, String)>,
}

impl Settings {
    /// Configures a relay from `public.outbox` to Kafka, with one topic per aggregate type, under
    /// the test's topic prefix. It logs in as the database's relay role, which owns nothing.
    /// The slot and publication have the database's name.
    pub fn new(database: &Database, topics: &Topics) -> Self {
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

    /// Like [`Self::new`], but delivers to RabbitMQ, with the aggregate type as the routing key.
    /// [`Rabbit::create_layout`] creates the exchange and a queue for each type.
    pub fn rabbit(database: &Database, rabbit: &Rabbit) -> Self {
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

    /// Like [`Self::new`], but prints the events to standard output.
    pub fn stdout(database: &Database) -> Self {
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

    /// Configures only the database URL and a free HTTP port, and leaves everything else at its
    /// default.
    pub fn bare(database: &Database) -> Self {
        Self::from(json!({
            "source": {"postgres": {"url": database.relay_url()}},
            "http": {"listen": format!("127.0.0.1:{}", free_port())},
        }))
    }

    /// Sets the key at a dotted path, such as `source.postgres.window`. A number indexes an array,
    /// as in `routes.0.topic`.
    #[must_use]
    pub fn with(mut self, path: &str, value: impl Into<Value>) -> Self {
        let mut target = &mut self.file;
        for key in path.split('.') {
            target = match key.parse::<usize>() {
                Ok(index) => &mut target[index],
                Err(_) => &mut target[key],
            };
        }
        *target = value.into();
        self
    }

    /// Makes the relay halt on a rejected or unmatched event instead of parking it. The confirmed
    /// position then stays before that event until an operator intervenes.
    #[must_use]
    pub fn halting(mut self) -> Self {
        let routes =
            self.file.get_mut("routes").and_then(Value::as_array_mut).into_iter().flatten();
        for route in routes.filter(|route| route["drop"] != true) {
            route["refused"] = "halt".into();
        }
        self.with("on_unmatched", "halt")
    }

    /// Limits the relay's backoff to 3 s, and parks held events after 1 s. Do not use this in a
    /// test of `parked retry`, because the automatic retry would make the test pass even if
    /// that command did nothing.
    #[must_use]
    pub fn with_short_waits(self) -> Self {
        Self { has_short_waits: true, ..self }
    }

    /// Makes all instances with this setting count as having the same configuration, so that each
    /// can have its own link to a broker.
    #[must_use]
    pub fn with_shared_digest(mut self) -> Self {
        self.environment.push(("PGOUTBOX_CONFIG_DIGEST", "shared".to_owned()));
        self
    }

    /// Makes each Kafka sink change its number of producers every second, to 2, 4, 8 and 1 in turn.
    pub fn with_forced_resizes(mut self) -> Self {
        self.environment.push(("PGOUTBOX_RESIZE_MS", "1000".to_owned()));
        self
    }

    /// Makes each Kafka sink retire (forget) its topics every second, as if they had long been
    /// idle, unless they have events in flight.
    pub fn with_eager_topic_retirement(mut self) -> Self {
        self.environment.push(("PGOUTBOX_RETIRE_TOPICS", "1".to_owned()));
        self
    }

    /// Makes the Kafka sink `events` send every unconfirmed event again. A test needs this to see
    /// in the topic which events a session has read again.
    #[must_use]
    pub fn without_duplicate_prevention(self) -> Self {
        self.with("sinks.events.kafka.prevent_duplicates", false)
    }

    /// Sets a librdkafka property of the sink `events`. [`Self::with`] cannot, because the property
    /// names contain dots.
    #[must_use]
    pub fn with_kafka_property(mut self, name: &str, value: &str) -> Self {
        self.file["sinks"]["events"]["kafka"]["properties"][name] = value.into();
        self
    }

    /// Chooses a new HTTP port, so that a second relay can run beside the first.
    #[must_use]
    pub fn with_free_http_port(self) -> Self {
        self.with("http.listen", format!("127.0.0.1:{}", free_port()))
    }

    /// Configures a set of `count` shards, with a free HTTP port for each. A count of 1 gives an
    /// ordinary relay.
    #[must_use]
    pub fn with_shards(self, count: u16) -> Self {
        // Each shard listens on the configured port plus its index. `free_ports` returns the first
        // of `count` consecutive ports.
        let this = self.with("http.listen", format!("127.0.0.1:{}", free_ports(count)));
        if count == 1 { this } else { this.with("source.postgres.shard.of", count) }
    }

    /// Uses `yaml` verbatim, and appends an `http` section with a free port.
    pub fn from_yaml(yaml: &str) -> Self {
        let this = Self::from(json!({})).with_free_http_port();
        let written = Some(format!("{yaml}\nhttp: {}\n", this.file["http"]));
        Self { literal_yaml: written, ..this }
    }

    pub fn text(&self) -> String {
        let json = || serde_json::to_string_pretty(&self.file).unwrap();
        self.literal_yaml.clone().unwrap_or_else(json)
    }

    /// Returns the content of the file for the relay `name` in a directory of relays, which must
    /// have that name and no `http` section.
    pub fn for_fleet(&self, name: &str) -> Value {
        let mut file = self.file.clone();
        file["name"] = name.into();
        file.as_object_mut().unwrap().remove("http");
        file
    }

    pub fn http_port(&self) -> u16 {
        let address = self.file["http"]["listen"].as_str().unwrap();
        address.rsplit(':').next().unwrap().parse().unwrap()
    }

    /// Returns the link that opens the web UI as an operator.
    pub fn web_ui_link(&self) -> String {
        format!("http://127.0.0.1:{}/#token={}", self.http_port(), crate::common::http::TOKEN)
    }
}

impl From<Value> for Settings {
    fn from(file: Value) -> Self {
        // `TEST_BIN` lets the tests run another build, such as one for a different CPU
        // architecture.
        let program = repo_path(env::var_os("TEST_BIN").unwrap_or(binary::program().into()));
        Self {
            file,
            literal_yaml: None,
            sabotage: None,
            has_short_waits: false,
            environment: Vec::new(),
            program,
        }
    }
}
