//! Defines [`StreamKey`], by which a fleet notices that two files would read the same events.

use std::collections::BTreeSet;

use super::conninfo::{effective_value, parse_pairs};
use super::{Config, PostgresConfig, SourceConfig, SourceMode};

/// Identifies the slot or lease that a relay competes for, without any secret. Of two relays with
/// the same key, whichever becomes active consumes the events of both.
///
/// Servers are compared by the names that the files give them, without asking DNS. Different keys
/// therefore do not prove that the streams differ.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamKey(pub String);

impl StreamKey {
    /// Returns `None` if the relay stores no state, or has a connection string that is invalid.
    pub fn of(config: &Config) -> Option<Self> {
        match &config.source {
            SourceConfig::Postgres(source) => Self::of_postgres(source),
            #[cfg(feature = "cassandra")]
            SourceConfig::Cassandra(source) => {
                let nodes = source.contact_points.iter().map(|node| {
                    let (host, port) = node.rsplit_once(':').unwrap_or((node.as_str(), "9042"));
                    address(host, port)
                });
                let nodes = join_sorted(nodes);
                Some(Self(format!("{nodes} keyspace {} group {}", source.keyspace, source.group)))
            }
        }
    }

    fn of_postgres(source: &PostgresConfig) -> Option<Self> {
        let slot = source.slot.as_ref()?;
        let pairs = parse_pairs(source.url.expose()).ok()?;
        let value = |key: &str| effective_value(&pairs, key).filter(|value| !value.is_empty());

        // As in libpq, a single port applies to all hosts.
        let ports = value("port").unwrap_or_default().split(',').cycle();
        let hosts = value("host").unwrap_or_default().split(',');
        let addresses = hosts
            .zip(ports)
            .map(|(host, port)| address(host, if port.is_empty() { "5432" } else { port }));
        let servers = join_sorted(addresses);
        // A service file can supply the server.
        let service = value("service").map_or_default(|name| format!(" service {name}"));
        // A slot's name is unique in its server, but a polling relay's state is in its database.
        let database = match source.mode {
            SourceMode::Wal => String::new(),
            SourceMode::Table => {
                let name = value("dbname").or_else(|| value("user")).unwrap_or_default();
                format!(" database {name}")
            }
        };
        Some(Self(format!("{servers}{service}{database} slot {slot}")))
    }
}

/// Returns `host:port`, with one spelling for each host name and for the local machine.
fn address(host: &str, port: &str) -> String {
    match host.to_ascii_lowercase().as_str() {
        "127.0.0.1" | "::1" => format!("localhost:{port}"),
        host => format!("{host}:{port}"),
    }
}

fn join_sorted(addresses: impl Iterator<Item = String>) -> String {
    Vec::from_iter(addresses.collect::<BTreeSet<_>>()).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::parse;

    fn key(url: &str, settings: &str) -> Option<String> {
        let text = format!("source: {{postgres: {{url: '{url}', {settings}}}}}");
        StreamKey::of(&parse(&text).unwrap()).map(|key| key.0)
    }

    #[test]
    fn every_spelling_of_a_server_gives_the_same_key_without_the_login() {
        for url in [
            "postgres://relay:hush@db/acme",
            "postgresql://other@DB:5432/globex?sslmode=require",
            "jdbc:postgresql://db/acme?password=hush",
            "host=db dbname=acme password=hush",
            "Host=db;Port=5432;Password=hush",
        ] {
            assert_eq!(key(url, "slot: a").unwrap(), "db:5432 slot a", "{url}");
        }
        assert_eq!(key("postgres://b:2,a/x", "slot: a").unwrap(), "a:5432,b:2 slot a");
        assert_eq!(key("host=127.0.0.1", "slot: a"), key("host=localhost", "slot: a"));
        assert_ne!(key("service=one", "slot: a"), key("service=two", "slot: a"));
    }

    #[test]
    fn a_polling_relay_has_its_database_in_the_key() {
        let polling = key("postgres://db/acme", "slot: a, mode: table");
        assert_eq!(polling.unwrap(), "db:5432 database acme slot a");
    }

    #[test]
    fn a_relay_without_a_slot_has_no_key() {
        assert_eq!(key("postgres://db/acme", "publication: a"), None);
    }

    #[cfg(feature = "cassandra")]
    #[test]
    fn a_cassandra_relay_is_identified_by_its_nodes_keyspace_and_group() {
        let text = "source: {cassandra: {contact_points: [b, 'a:9042'], keyspace: shop, \
                    group: billing, topics: orders, partitions: 1, buckets: {pool: [a]}}}";
        let key = StreamKey::of(&parse(text).unwrap()).unwrap();
        assert_eq!(key.0, "a:9042,b:9042 keyspace shop group billing");
    }
}
