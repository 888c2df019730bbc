//! The shared servers and the programs of `dev/services`, found through the variables that `dev/services env` prints.

use std::env;
use std::path::PathBuf;
use std::process::Command;

use super::Cluster;
use super::management::Management;
use super::rabbit_node::RabbitNode;
use crate::common::shared_servers::address;

/// A version of PostgreSQL. Every case is tested on the oldest and the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Server {
    /// The oldest version that is supported.
    Oldest,
    /// The newest one.
    Newest,
}

impl Server {
    pub(crate) const BOTH: [Self; 2] = [Self::Oldest, Self::Newest];

    /// The major version. The newest server is the distribution's if `dev/services` could not download the pinned one.
    pub(crate) fn major(self) -> u8 {
        match self {
            Self::Oldest => 15,
            Self::Newest => variable("POSTGRES_VERSION").parse().unwrap(),
        }
    }

    /// The shared server of this version.
    pub(crate) fn cluster(self) -> Cluster {
        let name = match self {
            Self::Oldest => "POSTGRES_OLDEST_URL",
            Self::Newest => "POSTGRES_URL",
        };
        Cluster::new(&address("postgres", name))
    }

    /// Its directory of programs.
    pub(crate) fn programs(self) -> PathBuf {
        PathBuf::from(variable(match self {
            Self::Oldest => "POSTGRES_OLDEST_BIN",
            Self::Newest => "POSTGRES_BIN",
        }))
    }
}

/// A client program of PostgreSQL, `psql` say, for a server of any version.
pub(crate) fn postgres_client(program: &str) -> Command {
    Command::new(Server::Newest.programs().join(program))
}

/// One of the two RabbitMQ versions that every case is tested on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RabbitVersion {
    /// Version 3.10.
    Oldest,
    /// Version 4.0, or the distribution's.
    Newest,
}

impl RabbitVersion {
    pub(crate) const BOTH: [Self; 2] = [Self::Oldest, Self::Newest];

    /// The shared node of this version.
    pub(crate) fn node(self) -> RabbitNode {
        RabbitNode {
            port: self.port("URL"),
            tls_port: self.port("TLS_URL"),
            management: Management::new(self.port("MANAGEMENT_URL")),
            script: address("rabbitmq", &self.variable_name("NODE")).into(),
            is_private: false,
        }
    }

    /// Where this version is installed.
    pub(crate) fn home(self) -> PathBuf {
        variable(&self.variable_name("HOME")).into()
    }

    /// The PostgreSQL to test it with: so either version of the one is seen with one of the other.
    pub(crate) fn postgres(self) -> Server {
        match self {
            Self::Oldest => Server::Oldest,
            Self::Newest => Server::Newest,
        }
    }

    fn port(self, name: &str) -> u16 {
        let url = address("rabbitmq", &self.variable_name(name));
        let port = url.rsplit(':').next().unwrap().split('/').next().unwrap();
        port.parse().unwrap_or_else(|_| panic!("no port in {url}"))
    }

    fn variable_name(self, name: &str) -> String {
        match self {
            Self::Oldest => format!("AMQP_OLDEST_{name}"),
            Self::Newest => format!("AMQP_{name}"),
        }
    }
}

/// The port of the process that tells the ports of RabbitMQ's nodes to their tools.
pub(crate) fn rabbit_port_mapper() -> u16 {
    address("rabbitmq", "AMQP_EPMD_PORT").parse().unwrap()
}

/// The shared broker's `host:port`.
pub(crate) fn kafka_brokers() -> String {
    address("kafka", "KAFKA_BROKERS")
}

/// The program of Alertmanager.
pub(crate) fn alertmanager() -> PathBuf {
    PathBuf::from(variable("ALERTMANAGER"))
}

/// The program of Chromium.
pub(super) fn chromium() -> PathBuf {
    PathBuf::from(variable("CHROMIUM"))
}

/// The program of PgBouncer.
pub(crate) fn pgbouncer() -> PathBuf {
    PathBuf::from(variable("PGBOUNCER"))
}

/// The file of Java's arguments for a schema registry.
pub(crate) fn registry_arguments() -> String {
    variable("REGISTRY_ARGUMENTS")
}

/// A Java that runs Kafka.
pub(crate) fn java() -> PathBuf {
    PathBuf::from(variable("JAVA"))
}

/// The folder of Kafka's jars.
pub(crate) fn kafka_libraries() -> String {
    variable("KAFKA_LIBS")
}

/// The file of Java's arguments for Kafka: its class path, and what lets it start soon.
pub(crate) fn kafka_arguments() -> String {
    variable("KAFKA_ARGUMENTS")
}

/// The file that says what Kafka's programs log.
pub(crate) fn kafka_log_settings() -> String {
    variable("KAFKA_CONF") + "/log4j2.properties"
}

/// The directory of Debezium's libraries, and those of the Kafka Connect that it runs in.
pub(crate) fn debezium_libraries() -> String {
    variable("DEBEZIUM_LIBS")
}

/// The address of the shared Cassandra node.
pub(crate) fn cassandra_node() -> String {
    address("cassandra", "CASSANDRA_NODES")
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| {
        panic!("{name} is not set: run `make test`, or eval \"$(dev/services env)\"")
    })
}
