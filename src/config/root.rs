//! The top level of the file.

use std::time::Duration;

use super::field::Field;
use super::{
    Config, ConfigError, OnHalt, OnUnmatched, SinkConfig, SourceConfig, alerts, http, is_plain,
    monitor, parking, route, show, sink, source,
};

/// Reads the whole file.
pub(super) fn config(root: &Field<'_>) -> Result<Config, ConfigError> {
    let fields = root.fields(&[
        "name",
        "source",
        "sinks",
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
        source::source,
    )?;
    let is_cassandra = source.group().is_some();
    let has_slot = source.postgres().is_none_or(|it| it.slot.is_some());
    let sinks = fields.read_or("sinks", "{stdout: {stdout: {}}}", |f| sink::sinks(f, has_slot))?;
    let unmatched =
        [("park", OnUnmatched::Park), ("halt", OnUnmatched::Halt), ("drop", OnUnmatched::Drop)];
    let halt = [("stay", OnHalt::Stay), ("exit", OnHalt::Exit)];
    let http = fields.read_or("http", "{}", http::http)?;
    let mut config = Config {
        name: fields.read_or("name", "pgoutbox", name)?,
        routes: route::routes(
            &fields,
            &sinks,
            if is_cassandra { &route::CASSANDRA } else { &route::POSTGRES },
        )?,
        on_unmatched: fields.read_or("on_unmatched", "park", |f| f.choice(&unmatched))?,
        parking: fields.read_or("parking", "{}", |f| parking::parking(f, is_cassandra))?,
        on_halt: fields.read_or("on_halt", "stay", |f| f.choice(&halt))?,
        max_rate: fields.read("max_rate", Field::count)?,
        max_delay: fields.read_or("max_delay", "40ms", max_delay)?,
        grace_period: fields.read_or("grace_period", "25s", |f| f.duration(Duration::ZERO))?,
        http_listen: http.listen,
        pod_ip: http::pod_ip(root)?,
        http_token: http.token,
        http_payloads: http.show_payloads,
        http_tls: http.tls,
        monitor: fields.read_or("monitor", "{}", monitor::monitor)?,
        alerts: fields.read_or("alerts", "{}", alerts::alerts)?,
        file: None,
        shard_flag: None,
        inputs: Vec::new(),
        shown: String::new(),
        likely_mistakes: Vec::new(),
        source,
        sinks: sinks
            .into_iter()
            .map(|(name, sink)| (name, sink.unwrap_or(SinkConfig::Null)))
            .collect(),
    };
    match &mut config.source {
        SourceConfig::Postgres(source) => {
            if source.batches_adaptively {
                source.gather = source.gather.min(config.max_delay);
            }
            source.needs_declarations =
                config.routes.iter().any(|route| route.message.converters.is_used());
        }
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => {
            source.marks_repeats = config.sinks.iter().any(|(_, sink)| sink.deduplicates());
        }
    }
    config.move_port(0, config.source.sharding().port_offset);
    config.alerts.rules.retain(|rule| rule.metric.applies(is_cassandra));
    Ok(Config { shown: show::show(root), ..config })
}

fn max_delay(field: &Field<'_>) -> Result<Duration, ConfigError> {
    let delay = field.duration(Duration::ZERO)?;
    (delay <= Duration::from_secs(1))
        .then_some(delay)
        .ok_or_else(|| field.invalid("must be at most 1s"))
}

/// `application_name` is `pgoutbox:<name>`, and PostgreSQL cuts it at 63 bytes.
fn name(field: &Field<'_>) -> Result<String, ConfigError> {
    let must = "must be 1 to 54 letters, digits, `_`, `-` and `.`";
    field.valid_text(must, |name| name.len() <= 54 && is_plain(name))
}
