//! Defines [`Config`], the validated configuration that the other crates use. Its references
//! to environment variables and files are resolved, and its defaults are filled in.
//!
//! [`ConfigFile::read`] reads one YAML file, and those that it extends. A mistake in it is a
//! [`ConfigError`], which names the file, line and column, and suggests a correction for a
//! misspelled key. No error shows a value that may be a secret.
//!
//! A parser reads a `Field`, which is one YAML value with its location, or the `Fields` of a map:
//!
//! | Method | Result |
//! |---|---|
//! | `get(key)`, `need(key)` | The unparsed value of an optional key, or of a required one |
//! | `read(key, parser)` | The parsed value of an optional key |
//! | `read_or(key, default, parser)` | The same, with a default that is written as YAML |
//! | `require(key, substitute, parser)` | The parsed value of a required key |
//! | `choice(pairs)` | The value that `pairs` gives for the field's word |
//! | `unexpanded_text()` | The text as it is written, with its references |
//!
//! Parsing stops at the first error, except in an *inspection*, which `config validate` and
//! `config test` run. An inspection records each error, and continues with `None`, a default or a
//! *substitute*, which is a dummy value such as "unset". It also substitutes an *unresolved* value,
//! which refers to an unavailable variable or file.
//!
//! A *template* is text with *placeholders*, such as `outbox.event.${aggregate_type}`, which the
//! router fills from each row. A route's *target* is the set of templates for its destination and
//! message key.
//!
//! Each section of the file has a submodule with its types and its parser. These submodules support
//! them:
//!
//! | Module | Responsibility |
//! |---|---|
//! | `text`, `yaml`, `root` | Decode the file, parse its YAML, and call the parser of each section |
//! | `field` | The typed accessors with which those parsers read a value |
//! | `expand` | Expands the references `${env:…}` and `${file:…}` |
//! | `file` | Holds the texts of a configuration for a reload, and parses only what a command needs to reach the relay |
//! | `extends` | Finds the files that a file extends, and merges them |
//! | `fleet`, `member` | Read a directory of relays, and check the rules for each of them |
//! | `stream_key`, `memory` | Tell whether two relays read the same events, and how much memory one needs |
//! | `conninfo` | Splits a PostgreSQL connection string into libpq's keys and values |
//! | `input` | Detects changes in the referenced files |
//! | `lint`, `mistakes`, `unbraced` | Find values that are valid but probably not meant, such as `$NAME` without braces |
//! | `inspect` | Runs an inspection, whose result is an [`Inspection`] |
//! | `show` | Renders the effective configuration for `config show` |
//! | `addressing` | How each kind of sink names its destinations |
//! | `create` | The settings with which a sink creates missing topics or exchanges |
//! | `scalars` | Parses the YAML and JSON files of other tools, for `pgoutbox import` |

mod alerts;
mod amazon;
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
pub mod conninfo;
mod converters;
mod create;
mod error;
mod expand;
mod extends;
mod field;
mod fleet;
mod http;
mod http_sink;
mod show;
mod input;
mod inspect;
mod json_schema;
mod lint;
mod root;
mod file;
pub mod route_test;
mod kafka_token;
mod logical;
mod member;
mod memory;
mod message;
mod mistakes;
mod monitor;
mod nats;
mod parking;
mod password;
mod pattern;
mod percent;
mod postgres;
mod previous_slot;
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
mod stream_key;
mod table;
mod table_pattern;
mod target;
mod template;
pub mod text;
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
pub use alerts::http_address;
pub use alerts::{
    AlertMetric, AlertRule, AlertsConfig, Credentials, EndpointConfig, ReceiverConfig,
    ReceiverKind, Severity, WAL_STATUSES,
};
#[cfg(feature = "internals")]
pub use alerts::{Bound, Unit};
pub use amazon::{AmazonConfig, AmazonService, BodyEncoding};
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
pub use error::{did_you_mean, most_similar};
pub use expand::escape_references;
pub use file::{ConfigFile, RelayAccess, SharedFiles};
pub use fleet::{FleetConfig, FleetDirectory, FleetEntry, LoadedRelay, require_free_stream};
pub use http::HttpTls;
pub use http_sink::HttpSinkConfig;
pub use input::WatchedFile;
pub use inspect::Inspection;
pub use json_schema::json_schema;
pub use kafka_token::{KafkaTokens, OidcClient, TokenSource};
pub use lint::{ConfigWarning, is_variable_name};
pub use logical::{LogicalConfig, LogicalContent, MAX_MESSAGE_PREFIX_BYTES};
pub use member::{FLEET_FILE, FleetMember};
pub use message::{JsonConfig, MessageConfig, TimeUnit, TimestampConfig};
pub use monitor::{MonitorConfig, WalVolume};
pub use nats::NatsConfig;
#[cfg(feature = "nats")]
pub use nats::{CreateStream, NatsLogin};
pub use parking::{ParkingConfig, RejectionPolicy};
pub use password::PasswordSource;
pub use pattern::Rename;
pub use pattern::as_written as pattern_as_written;
pub use pattern::compile as compile_regex;
pub use payload_schema::{AvroConfig, JsonSchemaConfig, RegistryConfig};
pub use percent::{PercentError, percent_decode, percent_encode};
pub use postgres::{Origin, PostgresConfig, ReceiptMode, SourceMode, WalBudget};
pub use previous_slot::{BacklogHandling, PreviousSlot};
pub use rabbitmq::{ManagementConfig, RabbitMqConfig, Sasl};
pub use route::RouteConfig;
#[cfg(any(test, feature = "internals"))]
pub use scalars::scalars;
pub use scalars::{Scalar, Tree, TreeContent, parse_documents};
pub use schedule::{ScheduleConfig, is_schedule_table};
pub use schema::SchemaConfig;
pub use shard::{MAX_SHARDS, Shard, Sharding};
pub use sink::{KafkaConfig, SinkConfig};
pub use source::{SizeLimits, SourceConfig};
pub use stream_key::StreamKey;
pub use table::{
    ColumnConfig, FormerColumns, MarkConfig, OnOperation, Operation, RetentionConfig, TableConfig,
    unquoted_table_name,
};
pub use table_pattern::TablePattern;
pub use target::TargetConfig;
pub use template::{Filter, TemplatePart, TemplateText};
pub use template::{MAX_AMQP_NAME_BYTES, is_legal_topic_name};
pub use tls::TlsFiles;
pub use trial::{PreviewStart, TrialSource};

/// The default `linger.ms` of the Kafka client with adaptive batching.
const ADAPTIVE_CLIENT_LINGER: Duration = Duration::from_micros(500);

/// One relay's whole configuration. Code for one backend narrows `S` to that backend's settings.
#[derive(Clone, Debug)]
pub struct Config<S = SourceConfig> {
    /// The relay's name, which appears in metrics, logs and PostgreSQL's `application_name`.
    pub name: String,
    pub source: S,
    /// The sinks with their names, in file order. There is at least one, which is `stdout` if the
    /// file has no `sinks`.
    pub sinks: Vec<(String, SinkConfig)>,
    /// Whether the file has no `sinks` although the source has a durable position. See
    /// [`Config::require_sinks`].
    pub lacks_required_sinks: bool,
    /// The routes, of which an event takes the first that matches. There is at least one.
    pub routes: Vec<RouteConfig>,
    /// What to do with an event that no route matches.
    pub on_unmatched: OnUnmatched,
    pub parking: ParkingConfig,
    /// Whether the process exits or keeps running when the relay halts.
    pub on_halt: OnHalt,
    /// The maximum number of events per second for each sink, including events that are sent
    /// again. `None` is no limit.
    pub max_rate: Option<usize>,
    /// The maximum latency that automatic batching may add to an event.
    pub max_delay: Duration,
    /// How long to wait for acknowledgements when stopping.
    pub grace_period: Duration,
    /// The address of the relay's HTTP endpoint. `None` disables the endpoint.
    pub http_listen: Option<SocketAddr>,
    /// The value of `PGOUTBOX_POD_IP`. Other hosts reach the endpoint there if it listens on all
    /// interfaces.
    pub pod_ip: Option<IpAddr>,
    /// The bearer token for HTTP requests that change state. Without one, only the same machine
    /// may send such requests.
    pub http_token: Option<Secret>,
    /// Whether the web UI shows excerpts of payloads.
    pub http_shows_payloads: bool,
    pub http_tls: Option<HttpTls>,
    pub monitor: MonitorConfig,
    pub alerts: AlertsConfig,
    /// The path of the configuration file, for messages. It is `None` if the configuration was
    /// built in memory.
    pub file: Option<PathBuf>,
    /// The text of that file, which may contain passwords.
    pub text: Secret,
    /// The other files that the settings were merged from.
    pub shared_files: SharedFiles,
    /// The relay's place in a fleet. If it has one, the `http_` settings describe the supervisor's
    /// endpoint.
    pub member: Option<FleetMember>,
    /// The shard index from the option `--shard`, which also limits a command to that shard.
    pub shard_flag: Option<u32>,
    /// The relay reloads when one of these files changes. They are the files that `${file:…}`
    /// refers to, and the certificates that a sink reads only when it starts.
    pub watched_files: Vec<WatchedFile>,
    /// The effective configuration as `config show` prints it, with defaults and without secrets.
    pub redacted_yaml: String,
    /// The digest by which instances compare their configurations. It ignores `http` and
    /// `alerts.labels`, which may differ between them, and the secrets, which it must not help to
    /// guess.
    pub digest: String,
    /// The warnings that were found during parsing. [`Config::warnings`] adds those that need the
    /// whole configuration.
    pub likely_mistakes: Vec<ConfigWarning>,
}

impl<S> Config<S> {
    /// Returns the destination templates of all routes to the sink with index `sink`, including
    /// those for dead letters.
    pub fn targets(&self, sink: usize) -> impl Iterator<Item = &TargetConfig> {
        let routes = self.routes.iter().filter(move |route| route.sink == sink);
        routes.flat_map(|route| [&route.target].into_iter().chain(route.dead_letter()))
    }

    pub fn http_scheme(&self) -> &'static str {
        if self.http_tls.is_some() { "https" } else { "http" }
    }

    /// Returns the path that precedes each of the relay's HTTP routes. It is empty outside a fleet.
    pub fn http_path(&self) -> String {
        self.member.as_ref().map_or_default(FleetMember::http_path)
    }

    /// Returns the paths of the configuration's files, which [`Location::file`] indexes. The first
    /// is empty if the configuration was built in memory.
    pub fn file_paths(&self) -> Vec<PathBuf> {
        self.shared_files.paths_after(self.file.clone().unwrap_or_default())
    }

    /// Returns a copy with `source` in place of the current source, whose type may differ.
    pub fn with_source<T>(&self, source: T) -> Config<T> {
        Config {
            source,
            name: self.name.clone(),
            sinks: self.sinks.clone(),
            lacks_required_sinks: self.lacks_required_sinks,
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
            http_shows_payloads: self.http_shows_payloads,
            http_tls: self.http_tls.clone(),
            monitor: self.monitor.clone(),
            alerts: self.alerts.clone(),
            file: self.file.clone(),
            text: self.text.clone(),
            shared_files: self.shared_files.clone(),
            member: self.member.clone(),
            shard_flag: self.shard_flag,
            watched_files: self.watched_files.clone(),
            redacted_yaml: self.redacted_yaml.clone(),
            digest: self.digest.clone(),
            likely_mistakes: self.likely_mistakes.clone(),
        }
    }

    /// Returns a copy with `source`, in the type that the PostgreSQL backend takes.
    pub fn for_postgres(&self, source: &PostgresConfig) -> Config<PostgresConfig> {
        self.with_source(source.clone())
    }
}

impl Config<PostgresConfig> {
    /// Returns a copy in the type that backend-independent code takes.
    pub fn to_generic(&self) -> Config {
        self.with_source(self.source.clone().into())
    }
}

impl Config {
    /// Returns how long a sink may delay an event to batch it. Three stages share `max_delay`: the
    /// WAL reader's batching delay, the Kafka client's linger, and the sink, which gets the
    /// remainder.
    pub fn max_sink_delay(&self) -> Duration {
        self.delay_after_reader().saturating_sub(self.client_linger())
    }

    /// Returns the default `linger.ms` of the Kafka client. Without a linger, the client would send
    /// the start of a batch while the relay still enqueues the rest.
    pub fn client_linger(&self) -> Duration {
        let linger =
            if self.source.batches_adaptively() { ADAPTIVE_CLIENT_LINGER } else { Duration::ZERO };
        self.delay_after_reader().min(linger)
    }

    /// Returns what remains of `max_delay` after the WAL reader's batching delay.
    fn delay_after_reader(&self) -> Duration {
        let reader_delay =
            self.source.postgres().map_or(Duration::ZERO, |source| source.batch_delay);
        self.max_delay.saturating_sub(reader_delay)
    }

    /// Returns a copy in the type that the PostgreSQL backend takes, or `None` if the source is
    /// Cassandra.
    pub fn postgres(&self) -> Option<Config<PostgresConfig>> {
        self.source.postgres().map(|source| self.for_postgres(source))
    }

    /// Reads and parses the file at `path`, with the process's environment variables. Stops at the
    /// first error.
    #[cfg(any(test, feature = "internals"))]
    pub fn load(path: &Path, shard_flag: Option<u32>) -> Result<Self, ConfigError> {
        ConfigFile::read(path)?.parse(shard_flag)
    }

    /// Parses `text`, which was read from `file`. A relative path in `extends` or `${file:…}` is
    /// resolved against that file's directory, and `env` looks up the variables in `${env:…}`.
    pub fn parse(
        text: &str,
        file: Option<PathBuf>,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self, ConfigError> {
        Self::parse_with(text, file, env, &text::read).map(Self::watching_certificates)
    }

    /// Adds the certificates that the sinks read only once to the watched files.
    fn watching_certificates(mut self) -> Self {
        let certificate_files: Vec<PathBuf> =
            self.sinks.iter().flat_map(|(_, sink)| sink.files_to_watch()).collect();
        for path in certificate_files {
            // An unreadable file is not an error here, because the sink reports it when it
            // connects.
            if let Ok(content) = std::fs::read(&path) {
                self.watched_files.push(WatchedFile::new(path, &content));
            }
        }
        self
    }

    /// Parses `text` like [`Config::parse`], but reads referenced files through `read`, and does
    /// not add the sinks' certificates to the watched files.
    pub fn parse_with(
        text: &str,
        file: Option<PathBuf>,
        env: &dyn Fn(&str) -> Option<String>,
        read: &dyn Fn(&Path) -> io::Result<String>,
    ) -> Result<Self, ConfigError> {
        let mut texts = ConfigFile::from_text(file.clone().unwrap_or_default(), text.to_owned());
        texts.read_bases(read)?;
        Ok(Self { file, ..texts.parse_with(env, read)? })
    }
}

/// A line and a column in a configuration file, counted from 1. Both are 0 for a value that is not
/// in any file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// The file's index in [`Config::file_paths`], which is 0 for the relay's own file.
    pub file: usize,
    pub line: u32,
    pub column: u32,
}

impl Location {
    /// Returns a location in the relay's own file, or in the only file that is being read.
    pub const fn new(line: u32, column: u32) -> Self {
        Self { file: 0, line, column }
    }

    /// Whether this is not in one of the [`SharedFiles`].
    pub const fn is_in_own_file(self) -> bool {
        self.file == 0
    }

    /// Converts a location within an excerpt of a file, such as the JSON in a script that `import`
    /// reads, to a location in that file. The excerpt begins on the file's line `line`.
    fn shifted_to_line(self, line: u32) -> Self {
        Self { line: self.line.saturating_add(line.saturating_sub(1)), ..self }
    }
}

/// What the relay does with an event that no route matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnUnmatched {
    /// The event is parked in the database until a route matches it.
    Park,
    /// The event is held in memory, and the confirmed position does not advance past it.
    Halt,
    /// The event is discarded and counted, which settles it.
    Drop,
}

/// What the process does when the relay halts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnHalt {
    /// It keeps running, and reports that it is not ready.
    Stay,
    /// It exits with code 1.
    Exit,
}

/// A string that is never printed: `Debug` hides it, and there is no `Display`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the plain text. The caller must not log or print it.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Compares the secret with `text`. The time does not depend on which bytes differ, which
    /// prevents timing attacks.
    pub fn constant_time_eq(&self, text: &str) -> bool {
        let pairs = self.0.bytes().zip(text.bytes());
        // `black_box` keeps the compiler from stopping at the first difference.
        let differing_bits =
            pairs.fold(0, |differing_bits, (a, b)| black_box(differing_bits | (a ^ b)));
        self.0.len() == text.len() && differing_bits == 0
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(…)")
    }
}

fn read_file(path: &Path) -> Result<String, ConfigError> {
    text::read(path)
        .map_err(|error| ConfigError::about_file(path, format!("cannot be read: {error}")))
}

/// Returns a lookup of the process's environment variables, in which `--shard` overrides
/// `PGOUTBOX_SHARD`.
fn environment(shard_flag: Option<u32>) -> impl Fn(&str) -> Option<String> {
    move |name| match shard_flag {
        Some(index) if name == shard::INDEX_VARIABLE => Some(index.to_string()),
        _ => std::env::var(name).ok(),
    }
}

/// Whether `name` can appear in metrics and messages without quoting or escaping.
fn is_plain_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    !name.is_empty() && name.chars().all(is_allowed)
}
