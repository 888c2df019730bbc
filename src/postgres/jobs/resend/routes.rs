//! Detects a change of the routes between two sessions of one resend.

use ring::digest::{Context, SHA256};

use crate::config::{Config, MatchConfig, PostgresConfig, SinkConfig, TargetConfig};
use crate::postgres::replication::quote::TableName;

/// For each route of the table, a hash of what decides the destination and the message key. Templates can contain secrets.
pub(super) fn route_hashes(config: &Config<PostgresConfig>, table: &TableName) -> Vec<u32> {
    let table = table.to_string();
    let routes = config.routes.iter().filter(|it| it.takes_table(&table));
    routes
        .map(|route| {
            let mut hash = Context::new(&SHA256);
            let mut add = |text: &str| hash.update(&[text.as_bytes(), b"\0"].concat());
            for condition in route.matches.iter().filter(|it| !it.is_for_table()) {
                add(&condition.column);
                match &condition.accepts {
                    MatchConfig::Texts(texts) => texts.iter().for_each(|it| add(it)),
                    MatchConfig::Regex(regex) => add(regex.as_str()),
                }
            }
            if !matches!(route.target, TargetConfig::Nowhere) {
                config.sinks.get(route.sink).into_iter().for_each(|(_, sink)| add(&address(sink)));
            }
            for (template, _) in route.target.templates() {
                add(&template.stable_encoding());
            }
            hash.finish().as_ref().first_chunk().copied().map_or(0, u32::from_be_bytes)
        })
        .collect()
}

/// Without credentials, which can be rotated during a resend.
fn address(sink: &SinkConfig) -> String {
    match sink {
        SinkConfig::Kafka(it) => it.brokers.join(","),
        SinkConfig::RabbitMq(it) => Vec::from_iter(
            it.servers.iter().map(|it| format!("{}:{}/{}", it.host, it.port, it.vhost)),
        )
        .join(","),
        SinkConfig::Http(it) => it.endpoint.url.expose().split('?').take(1).collect(),
        SinkConfig::Nats(it) => it.servers.join(","),
        SinkConfig::Stdout | SinkConfig::Null => String::new(),
    }
}
