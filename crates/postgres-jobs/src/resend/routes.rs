//! Hashes a table's routes, so that a resend can detect that they have changed between two
//! sessions.

use pgoutbox_config::{Config, MatchConfig, PostgresConfig, SinkConfig, TargetConfig};
use pgoutbox_postgres_replication::quote::TableName;
use ring::digest::{Context, SHA256};

/// Returns, for each route of the table, a hash of the settings that decide the destination and the
/// message key. The job stores only these hashes, because templates can contain secrets.
pub(super) fn route_hashes(config: &Config<PostgresConfig>, table: &TableName) -> Vec<u32> {
    let table = table.to_string();
    let routes = config.routes.iter().filter(|it| it.matches_table(&table));
    routes
        .map(|route| {
            let mut hash = Context::new(&SHA256);
            let mut add = |text: &str| hash.update(&[text.as_bytes(), b"\0"].concat());
            // A condition on the table's name was already applied above.
            for condition in route.matches.iter().filter(|it| !it.tests_table_name()) {
                add(&condition.column);
                match &condition.accepts {
                    MatchConfig::Texts(texts) => {
                        for text in texts {
                            add(text);
                        }
                    }
                    MatchConfig::Regex(regex) => add(regex.as_str()),
                }
            }
            // `Nowhere` belongs to a route with `drop: true`, whose sink does not matter.
            if !matches!(route.target, TargetConfig::Nowhere)
                && let Some((_name, sink)) = config.sinks.get(route.sink)
            {
                add(&address(sink));
            }
            // These are the templates of the destination and the message key. Their encoding is the
            // same in every release.
            for (template, _is_destination) in route.target.templates() {
                add(&template.stable_encoding());
            }
            hash.finish().as_ref().first_chunk().copied().map_or(0, u32::from_be_bytes)
        })
        .collect()
}

/// Returns the sink's address without credentials, which can be rotated during a resend.
fn address(sink: &SinkConfig) -> String {
    match sink {
        SinkConfig::Kafka(kafka) => kafka.brokers.join(","),
        SinkConfig::RabbitMq(rabbitmq) => {
            let servers = rabbitmq
                .servers
                .iter()
                .map(|server| format!("{}:{}/{}", server.host, server.port, server.vhost));
            Vec::from_iter(servers).join(",")
        }
        // The query string is dropped, because it can contain a token.
        SinkConfig::Http(http) => http.endpoint.url.expose().split('?').take(1).collect(),
        SinkConfig::Nats(nats) => nats.servers.join(","),
        // The sinks above cannot use `server_addresses`, which formats an address differently,
        // because stored jobs have the hashes of the formats above.
        _ => Vec::from_iter(sink.server_addresses()).join(","),
    }
}
