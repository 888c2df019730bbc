//! Locates the servers that all tests share, and the programs with which a test starts servers of
//! its own.
//!
//! The script `dev/services` installs them, and `dev/services env` prints the environment variables
//! that are read here. The variables with a server's address are set only while that server runs,
//! and are read with `address(service, variable)`.

use std::env;
use std::path::PathBuf;
use std::process::Command;

use super::Cluster;
use super::management::Management;
use super::rabbit_node::RabbitNode;
use crate::common::shared_servers::address;

/// The PostgreSQL version on which a test runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Server {
    /// The oldest version that is supported.
    Oldest,
    /// The newest version that is supported.
    Newest,
}

impl Server {
    pub const BOTH: [Self; 2] = [Self::Oldest, Self::Newest];

    /// Returns the major version. That of `Newest` varies, because `dev/services` falls back to the
    /// Linux distribution's PostgreSQL if it cannot download the intended release.
    pub fn major(self) -> u8 {
        match self {
            Self::Oldest => 15,
            Self::Newest => required_env_var("POSTGRES_VERSION").parse().unwrap(),
        }
    }

    /// The shared server of this version.
    pub fn cluster(self) -> Cluster {
        let name = match self {
            Self::Oldest => "POSTGRES_OLDEST_URL",
            Self::Newest => "POSTGRES_URL",
        };
        Cluster::new(&address("postgres", name))
    }

    /// Returns the `bin` directory of this version.
    pub fn programs(self) -> PathBuf {
        PathBuf::from(required_env_var(match self {
            Self::Oldest => "POSTGRES_OLDEST_BIN",
            Self::Newest => "POSTGRES_BIN",
        }))
    }
}

/// Returns a command for a PostgreSQL client program, such as `psql`, that works with a server of
/// any version.
pub fn postgres_client(program: &str) -> Command {
    Command::new(Server::Newest.programs().join(program))
}

/// The RabbitMQ version on which a test runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RabbitVersion {
    /// Version 3.10.
    Oldest,
    /// Version 4.2, or the version that the Linux distribution provides.
    Newest,
}

impl RabbitVersion {
    pub const BOTH: [Self; 2] = [Self::Oldest, Self::Newest];

    /// The shared node of this version.
    pub fn node(self) -> RabbitNode {
        RabbitNode {
            port: self.port("URL"),
            tls_port: self.port("TLS_URL"),
            management: Management::new(self.port("MANAGEMENT_URL")),
            // The variable holds the path of the wrapper script that runs CLI tools against this
            // node.
            script: address("rabbitmq", &self.variable_name("NODE")).into(),
            is_private: false,
        }
    }

    /// Where this version is installed.
    pub fn home(self) -> PathBuf {
        required_env_var(&self.variable_name("HOME")).into()
    }

    /// Returns the PostgreSQL version to pair with this one, so that two runs cover both versions
    /// of both servers.
    pub fn postgres(self) -> Server {
        match self {
            Self::Oldest => Server::Oldest,
            Self::Newest => Server::Newest,
        }
    }

    /// Returns the port of the URL in this version's environment variable that ends in `suffix`.
    fn port(self, suffix: &str) -> u16 {
        let url = address("rabbitmq", &self.variable_name(suffix));
        let port = url.rsplit(':').next().unwrap().split('/').next().unwrap();
        port.parse().unwrap_or_else(|_| panic!("no port in {url}"))
    }

    fn variable_name(self, suffix: &str) -> String {
        match self {
            Self::Oldest => format!("AMQP_OLDEST_{suffix}"),
            Self::Newest => format!("AMQP_{suffix}"),
        }
    }
}

/// Returns the port of the Erlang port mapper (epmd), through which RabbitMQ's CLI tools find a
/// node.
pub fn rabbit_port_mapper() -> u16 {
    address("rabbitmq", "AMQP_EPMD_PORT").parse().unwrap()
}

/// The shared broker's `host:port`.
pub fn kafka_brokers() -> String {
    address("kafka", "KAFKA_BROKERS")
}

pub fn alertmanager() -> PathBuf {
    PathBuf::from(required_env_var("ALERTMANAGER"))
}

pub(super) fn chromium() -> PathBuf {
    PathBuf::from(required_env_var("CHROMIUM"))
}

/// Returns the path of axe-core's script, which checks a page's accessibility.
pub(super) fn axe_script() -> PathBuf {
    PathBuf::from(required_env_var("AXE_SCRIPT"))
}

pub(super) fn valgrind() -> PathBuf {
    PathBuf::from(required_env_var("VALGRIND"))
}

pub fn pgbouncer() -> PathBuf {
    PathBuf::from(required_env_var("PGBOUNCER"))
}

/// Returns the path of the Java argument file (`@file`) that starts a schema registry.
pub fn registry_arguments() -> String {
    required_env_var("REGISTRY_ARGUMENTS")
}

/// Returns the path of a `java` executable that can run Kafka.
pub fn java() -> PathBuf {
    PathBuf::from(required_env_var("JAVA"))
}

/// The folder of Kafka's jars.
pub fn kafka_libraries() -> String {
    required_env_var("KAFKA_LIBS")
}

/// Returns the path of the Java argument file (`@file`) with Kafka's class path and the JVM options
/// for a fast start.
pub fn kafka_arguments() -> String {
    required_env_var("KAFKA_ARGUMENTS")
}

/// Returns the path of the Log4j configuration for Kafka's programs.
pub fn kafka_log_settings() -> String {
    required_env_var("KAFKA_CONF") + "/log4j2.properties"
}

/// The directory of Debezium's libraries, and those of the Kafka Connect that it runs in.
pub fn debezium_libraries() -> String {
    required_env_var("DEBEZIUM_LIBS")
}

/// The address of the shared Cassandra node.
pub fn cassandra_node() -> String {
    address("cassandra", "CASSANDRA_NODES")
}

fn required_env_var(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| {
        panic!("{name} is not set: run `make test`, or eval \"$(dev/services env)\"")
    })
}
