//! The configuration as the rest of the crate sees it: checked, resolved, every default filled in.
//!
//! [`Config::load`] reads one YAML file. Everything wrong with it is a [`ConfigError`] that names
//! file, line, column and the nearest valid key; no error shows a value that may be a secret.
//!
//! Each section has a module of its own, with what it becomes and how it is read.

mod alerts;
mod amqp;
mod addressing;
mod aws;
#[cfg(feature = "cassandra")]
mod buckets;
#[cfg(feature = "cassandra")]
mod cassandra;
mod cloudevents;
mod command;
mod condition;
mod converters;
mod create;
mod error;
mod expand;
mod field;
mod http;
mod http_sink;
mod show;
mod input;
mod inspect;
mod json_schema;
mod lint;
mod root;
pub mod route_test;
mod kafka_token;
mod logical;
mod message;
mod mistakes;
mod monitor;
mod nats;
mod parking;
mod password;
mod pattern;
mod percent;
mod postgres;
mod rabbitmq;
mod regexes;
mod route;
mod schema;
mod schedule;
mod payload_schema;
mod scalars;
mod shard;
mod sink;
mod source;
mod table;
mod table_pattern;
mod target;
mod template;
pub(crate) mod text;
mod tls;
mod unbraced;
mod wildcard;
mod trial;
mod yaml;
#[cfg(feature = "internals")]
pub mod fuzz;

#[cfg(test)]
mod tests;

use std::hint::black_box;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use addressing::{Escape, NameRules};
#[cfg(test)]
pub(crate) use alerts::Bound;
pub(crate) use alerts::http_address;
pub use alerts::{
    AlertMetric, AlertRule, AlertsConfig, Credentials, EndpointConfig, ReceiverConfig,
    ReceiverKind, Severity, WAL_STATUSES,
};
pub use amqp::AmqpUrl;
pub use aws::AwsIam;
#[cfg(feature = "aws")]
pub use aws::AwsRole;
#[cfg(feature = "cassandra")]
pub use buckets::{Buckets, MinuteFormat};
#[cfg(feature = "cassandra")]
pub use cassandra::{CassandraConfig, ReadConsistency};
pub use cloudevents::{AttributeConfig, CloudEventsBinding, CloudEventsConfig, CloudEventsMode};
pub use command::SecretCommand;
pub use condition::{Condition, MatchConfig};
pub use converters::{Converter, ConvertersConfig, Decimals, Expansion, TimePrecision, TypeModes};
pub use create::{CreateExchanges, CreateTopics};
pub use error::ConfigError;
pub(crate) use error::{did_you_mean, nearest};
use expand::Expander;
pub(crate) use expand::{literal, without_newline};
pub use http::HttpTls;
pub use http_sink::HttpSinkConfig;
pub use input::InputFile;
pub use inspect::Inspection;
pub use json_schema::JSON_SCHEMA;
pub use kafka_token::{KafkaTokens, OidcClient, TokenSource};
pub use lint::{ConfigWarning, is_variable_name};
pub use logical::{LogicalConfig, LogicalContent, MAX_PREFIX};
pub use message::{JsonConfig, MessageConfig, TimeUnit, TimestampConfig};
pub use monitor::{MonitorConfig, WalVolume};
pub use nats::NatsConfig;
#[cfg(feature = "nats")]
pub use nats::{CreateStream, NatsLogin};
pub use parking::{ParkingConfig, Refused};
pub use password::PasswordSource;
pub use pattern::Rename;
pub(crate) use pattern::compile as compile_regex;
pub use payload_schema::{AvroConfig, JsonSchemaConfig, RegistryConfig};
pub(crate) use percent::{PercentError, percent_decode, percent_encode};
pub use postgres::{Origin, PostgresConfig, ReceiptMode, SourceMode, WalBudget};
pub use rabbitmq::{ManagementConfig, RabbitMqConfig, Sasl};
pub use route::RouteConfig;
#[cfg(any(test, feature = "internals"))]
pub(crate) use scalars::scalars;
pub(crate) use scalars::{Branch, Scalar, Tree, documents};
pub use schedule::{ScheduleConfig, is_schedule_table};
pub use schema::SchemaConfig;
pub use shard::{MAX_SHARDS, Shard, Sharding};
pub use sink::{KafkaConfig, SinkConfig};
pub use source::{SizeLimits, SourceConfig};
pub use table::{ColumnConfig, MarkConfig, OnOperation, Operation, RetentionConfig, TableConfig};
pub use table_pattern::TablePattern;
pub use target::TargetConfig;
pub use template::{Filter, TemplatePart, TemplateText};
pub(crate) use template::{MAX_AMQP_NAME, is_topic};
pub use tls::TlsFiles;
pub use trial::{PreviewStart, TrialSource};

/// One relay's whole configuration. Code for one backend narrows `S` to that backend's settings.
#[derive(Clone, Debug)]
pub struct Config<S = SourceConfig> {
    /// The relay's name: in metrics, logs and `application_name`.
    pub name: String,
    pub source: S,
    /// In the file's order; never empty (stdout by default).
    pub sinks: Vec<(String, SinkConfig)>,
    /// The first match wins; never empty.
    pub routes: Vec<RouteConfig>,
    /// What to do with an event that no route matches.
    pub on_unmatched: OnUnmatched,
    pub parking: ParkingConfig,
    /// Exit instead of staying up in state `halted`.
    pub on_halt: OnHalt,
    /// The most events a second that each sink gets, including those sent again; `None` is no limit.
    pub max_rate: Option<usize>,
    /// The most that automatic batching adds to the latency of an event.
    pub max_delay: Duration,
    /// How long to wait for acknowledgements when stopping.
    pub grace_period: Duration,
    /// Address of the HTTP endpoint; `None` switches it off.
    pub http_listen: Option<SocketAddr>,
    /// `PGOUTBOX_POD_IP`: where others reach an endpoint that listens on every address.
    pub pod_ip: Option<IpAddr>,
    /// What a request to it must show if it changes something; `None` allows that only from the same machine.
    pub http_token: Option<Secret>,
    /// The page shows the beginnings of payloads.
    pub http_payloads: bool,
    pub http_tls: Option<HttpTls>,
    pub monitor: MonitorConfig,
    pub alerts: AlertsConfig,
    /// The file it was read from, for messages; `None` for a configuration made in memory.
    pub file: Option<PathBuf>,
    /// `--shard`, which also limits a command to that shard.
    pub shard_flag: Option<u32>,
    /// The other files that it was read from, and those that connections read.
    pub inputs: Vec<InputFile>,
    /// All of it as YAML, defaults too, without its secrets.
    pub shown: String,
    /// The warnings that were found while reading it. [`Config::warnings`] adds the others.
    pub likely_mistakes: Vec<ConfigWarning>,
}

impl<S> Config<S> {
    /// Where the routes to this sink lead, and where their dead letters go.
    pub fn targets(&self, sink: usize) -> impl Iterator<Item = &TargetConfig> {
        let routes = self.routes.iter().filter(move |route| route.sink == sink);
        routes.flat_map(|route| [&route.target].into_iter().chain(route.dead_letter()))
    }

    pub fn http_scheme(&self) -> &'static str {
        if self.http_tls.is_some() { "https" } else { "http" }
    }

    /// The same configuration with another source, or another type of it.
    pub fn with_source<T>(&self, source: T) -> Config<T> {
        Config {
            source,
            name: self.name.clone(),
            sinks: self.sinks.clone(),
            routes: self.routes.clone(),
            on_unmatched: self.on_unmatched,
            parking: self.parking,
            on_halt: self.on_halt,
            max_rate: self.max_rate,
            max_delay: self.max_delay,
            grace_period: self.grace_period,
            http_listen: self.http_listen,
            pod_ip: self.pod_ip,
            http_token: self.http_token.clone(),
            http_payloads: self.http_payloads,
            http_tls: self.http_tls.clone(),
            monitor: self.monitor.clone(),
            alerts: self.alerts.clone(),
            file: self.file.clone(),
            shard_flag: self.shard_flag,
            inputs: self.inputs.clone(),
            shown: self.shown.clone(),
            likely_mistakes: self.likely_mistakes.clone(),
        }
    }

    /// The form that the PostgreSQL backend takes.
    pub fn for_postgres(&self, source: &PostgresConfig) -> Config<PostgresConfig> {
        self.with_source(source.clone())
    }
}

impl Config<PostgresConfig> {
    /// The form that backend-independent code takes.
    pub fn generic(&self) -> Config {
        self.with_source(self.source.clone().into())
    }
}

impl Config {
    /// The part of `max_delay` that the reader's pause and the client's linger leave.
    pub fn max_sink_delay(&self) -> Duration {
        self.delay_after_reader().saturating_sub(self.client_linger())
    }

    /// The default `linger.ms`. Without it, the client sends the start of a batch while the relay still enqueues the rest.
    pub fn client_linger(&self) -> Duration {
        let micros = if self.source.batches_adaptively() { 500 } else { 0 };
        self.delay_after_reader().min(Duration::from_micros(micros))
    }

    fn delay_after_reader(&self) -> Duration {
        self.max_delay.saturating_sub(self.source.postgres().map_or(Duration::ZERO, |it| it.gather))
    }

    /// `None` for another source.
    pub fn postgres(&self) -> Option<Config<PostgresConfig>> {
        self.source.postgres().map(|source| self.for_postgres(source))
    }

    /// Reads `path`, with the process's environment. Fails at the first thing that is wrong.
    pub fn load(path: &Path, shard_flag: Option<u32>) -> Result<Self, ConfigError> {
        let text = read_file(path)?;
        let env = environment(shard_flag);
        Ok(Self { shard_flag, ..Self::parse(&text, Some(path.to_owned()), &env)? })
    }

    /// Reads `text`, which came from `file`: a relative `${file:…}` starts at its directory. `env`
    /// answers `${env:…}`.
    pub fn parse(
        text: &str,
        file: Option<PathBuf>,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self, ConfigError> {
        let mut config = Self::parse_with(text, file, env, &text::read_verbatim)?;
        let files: Vec<PathBuf> = config.sinks.iter().flat_map(|(_, sink)| sink.files()).collect();
        for path in files {
            // If it cannot be read, the connection will say so.
            if let Ok(content) = std::fs::read(&path) {
                config.inputs.push(InputFile::new(path, &content));
            }
        }
        Ok(config)
    }

    /// The same where `read` answers `${file:…}`, without the files that connections read.
    pub(crate) fn parse_with(
        text: &str,
        file: Option<PathBuf>,
        env: &dyn Fn(&str) -> Option<String>,
        read: &dyn Fn(&Path) -> io::Result<String>,
    ) -> Result<Self, ConfigError> {
        let base = file.as_deref().and_then(Path::parent).unwrap_or(Path::new("")).to_owned();
        let expander = Expander::new(env, read, base);
        let config = yaml::parse(text, &expander).and_then(|root| root::config(&root));
        let config =
            config.map_err(|error| expander.mistakes.explain(error).in_file(file.as_deref()))?;
        let likely_mistakes = expander.mistakes.take_warnings();
        Ok(Self { file, likely_mistakes, inputs: expander.inputs.take(), ..config })
    }
}

/// Line and column in the configuration file, from 1; zeros for what is not in a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    pub line: u32,
    pub column: u32,
}

impl Location {
    /// The place in a file of this place in a text that begins on `line` of the file.
    fn below(self, line: u32) -> Self {
        Self { line: self.line.saturating_add(line.saturating_sub(1)), ..self }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnUnmatched {
    /// It waits in the table for a route.
    Park,
    /// It waits in memory, and the confirmed position stands before it.
    Halt,
    /// Settled, and counted.
    Drop,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnHalt {
    /// Stay up, not ready.
    Stay,
    /// Exit with 1.
    Exit,
}

/// A text that is never printed: `Debug` hides it, and there is no `Display`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// The text itself, to be sent and never shown.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Whether it is `text`; takes as long whichever characters differ, so that nobody can try them one by one.
    pub fn is(&self, text: &str) -> bool {
        let pairs = self.0.bytes().zip(text.bytes());
        let differ = pairs.fold(0, |differ, (a, b)| black_box(differ | (a ^ b)));
        self.0.len() == text.len() && differ == 0
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(…)")
    }
}

fn read_file(path: &Path) -> Result<String, ConfigError> {
    text::read(path).map_err(|error| {
        ConfigError::invalid(Location::default(), format!("cannot be read: {error}"))
            .in_file(Some(path))
    })
}

/// The process's environment, in which `--shard` takes precedence.
fn environment(shard_flag: Option<u32>) -> impl Fn(&str) -> Option<String> {
    move |name| match shard_flag {
        Some(index) if name == shard::INDEX_VARIABLE => Some(index.to_string()),
        _ => std::env::var(name).ok(),
    }
}

/// Whether a name can stand in metrics and messages as it is.
fn is_plain(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    !name.is_empty() && name.chars().all(plain)
}
