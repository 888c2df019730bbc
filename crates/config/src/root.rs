//! Parses the top level of the configuration file into a [`Config`]. It calls the parser of each
//! section, and then derives the settings that depend on several sections.

use std::time::Duration;

use pgoutbox_primitives::failure::Failure;

use super::field::Field;
use super::{
    Config, ConfigError, OnHalt, OnUnmatched, Secret, SharedFiles, SinkConfig, SourceConfig,
    alerts, http, is_plain_name, monitor, parking, route, show, sink, source,
};

/// The maximum length of the relay's name. PostgreSQL truncates the `application_name`
/// `pgoutbox:<name>` to 63 bytes, of which the prefix takes 9.
const MAX_NAME_BYTES: usize = 54;

/// Parses the merged settings of all files. The caller fills in the result's fields that describe
/// those files, `watched_files` and `likely_mistakes`.
pub(super) fn parse_config(root: &Field<'_>) -> Result<Config, ConfigError> {
    // Merging has removed `extends`. It is listed so that a misspelling gets its suggestion.
    let fields = root.map_with_keys(&[
        "extends",
        "name",
        "source",
        "sinks",
        "headers",
        "routes",
        "on_unmatched",
        "parking",
        "on_halt",
        "grace_period",
        "max_rate",
        "max_delay",
        "http",
        "monitor",
        "alerts",
    ])?;

    let source = fields.require(
        "source",
        "{postgres: {url: postgres://unset@unset/unset, slot: unset}}",
        source::parse_source,
    )?;
    // Only a Cassandra source has a consumer group.
    let is_cassandra = source.group().is_some();
    let has_durable_position = source.has_stored_state();
    let sinks = fields.read_or("sinks", "{stdout: {stdout: {}}}", |field| {
        sink::parse_sinks(field, has_durable_position)
    })?;
    let on_unmatched_choices =
        [("park", OnUnmatched::Park), ("halt", OnUnmatched::Halt), ("drop", OnUnmatched::Drop)];
    let on_halt_choices = [("stay", OnHalt::Stay), ("exit", OnHalt::Exit)];
    let http = fields.read_or("http", "{}", http::parse_http)?;

    let mut config = Config {
        name: fields.read_or("name", "pgoutbox", parse_relay_name)?,
        routes: route::parse_routes(
            &fields,
            &sinks,
            &source.table_configs(),
            if is_cassandra { &route::CASSANDRA_DEFAULTS } else { &route::POSTGRES_DEFAULTS },
        )?,
        on_unmatched: fields
            .read_or("on_unmatched", "park", |field| field.choice(&on_unmatched_choices))?,
        parking: fields
            .read_or("parking", "{}", |field| parking::parse_parking(field, is_cassandra))?,
        on_halt: fields.read_or("on_halt", "stay", |field| field.choice(&on_halt_choices))?,
        max_rate: fields.read("max_rate", Field::positive_integer)?,
        max_delay: fields.read_or("max_delay", "40ms", parse_max_delay)?,
        grace_period: fields
            .read_or("grace_period", "25s", |field| field.duration_at_least(Duration::ZERO))?,
        http_listen: http.listen,
        pod_ip: http::pod_ip(root)?,
        http_token: http.token,
        http_shows_payloads: http.show_payloads,
        http_tls: http.tls,
        monitor: fields.read_or("monitor", "{}", monitor::parse_monitor)?,
        alerts: fields.read_or("alerts", "{}", alerts::parse_alerts)?,
        file: None,
        text: Secret::new(""),
        shared_files: SharedFiles::default(),
        member: None,
        shard_flag: None,
        watched_files: Vec::new(),
        redacted_yaml: String::new(),
        digest: String::new(),
        likely_mistakes: Vec::new(),
        source,
        lacks_required_sinks: has_durable_position && fields.get("sinks").is_none(),
        // A sink has no settings only if an inspection has continued after an error in it.
        sinks: sinks
            .into_iter()
            .map(|(name, sink)| (name, sink.unwrap_or(SinkConfig::Null)))
            .collect(),
    };

    match &mut config.source {
        SourceConfig::Postgres(source) => {
            // `batch_delay` is the WAL reader's pause, which the setting `gather` controls. It
            // counts towards `max_delay`. With `gather: auto`, the user has not chosen the pause,
            // so it is reduced to fit.
            if source.batches_adaptively {
                source.batch_delay = source.batch_delay.min(config.max_delay);
            }
            // Kafka Connect's converters choose a column's encoding by its full type declaration.
            source.needs_declarations =
                config.routes.iter().any(|route| route.message.converters.is_used());
            source.routes = config.routes.as_slice().into();
        }
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => {
            // After a sweep finds a late row, it sends the later events of that key again. An extra
            // header keeps a receiver that deduplicates from discarding them.
            source.adds_sweep_header = config.sinks.iter().any(|(_, sink)| sink.deduplicates());
        }
    }

    // Shards that share a file listen on consecutive HTTP ports. The port was just parsed, so it
    // includes no offset yet.
    let previous_offset = 0;
    config.replace_port_offset(previous_offset, config.source.sharding().port_offset);
    config.alerts.rules.retain(|rule| rule.metric.applies_to_source(is_cassandra));
    config.redacted_yaml = show::render_redacted_yaml(root);
    config.digest = show::digest_shared_settings(root);
    Ok(config)
}

impl Config {
    /// Fails if the relay has a durable position, but its file has no `sinks`. Such a relay would
    /// print its events and confirm them, so that no broker would ever get them.
    ///
    /// This applies wherever a relay is set up, run or checked. The parser accepts such a file,
    /// because commands such as `status` and `drop` deliver nothing.
    pub fn require_sinks(&self) -> Result<(), Failure> {
        if !self.lacks_required_sinks {
            return Ok(());
        }
        let message = "`sinks` is missing: a relay that stores its position must name where its \
                       events go";
        let fix = "add your broker or webhook under `sinks` (see docs/sinks.md); to only print \
                   the events, which counts as delivering them, add `sinks: {stdout: {stdout: {}}}`";
        Err(Failure::configuration(message).fix(fix))
    }
}

fn parse_max_delay(field: &Field<'_>) -> Result<Duration, ConfigError> {
    field.duration_between(Duration::ZERO, Duration::from_secs(1))
}

fn parse_relay_name(field: &Field<'_>) -> Result<String, ConfigError> {
    let requirement = "must be 1 to 54 letters, digits, `_`, `-` and `.`";
    field.valid_text(requirement, |name| name.len() <= MAX_NAME_BYTES && is_plain_name(name))
}
