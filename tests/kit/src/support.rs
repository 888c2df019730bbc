//! Provides what the integration tests need: real servers, a database and topics for each test, the
//! relay's process, proxies that simulate network faults, and functions that wait for a condition.
//! The macros below register test functions.
//!
//! Tests share the servers of `dev/services`. A *private* server is started for a test that must
//! configure or stop it. A *soak run* is a longer run of the suite, with larger workloads.
//!
//! These exports have names that need an explanation:
//!
//! | Export | Meaning |
//! |---|---|
//! | `Server`, `RabbitVersion` | The choice between the oldest and the newest supported PostgreSQL or RabbitMQ |
//! | `Cluster`, `Sql` | A running PostgreSQL server, and an administrator's connection to it |
//! | `Pool`, `Lent` | Private servers that tests reuse, and one that a test has borrowed |
//! | `Reader`, `Record` | A consumer of a test's Kafka topics, and a record that it has read |
//! | `Rabbit`, `EXCHANGE` | A test's RabbitMQ virtual host, which `management` sets up through the HTTP API, and its exchange |
//! | `FleetFiles`, `Fleet` | A directory of relays, and the supervisor that runs them |
//! | `Refusal`, `code_spans` | The error and fix of a relay that refuses to start, and the parts of a fix between backticks |
//! | `TokenServer`, `TokenCheck` | An OAuth token endpoint, and how a Kafka broker validates its tokens |
//! | `USER`, `PASSWORD` | The credentials of a private Alertmanager |
//! | `sink_outbox` | An outbox table, and a configuration with one sink |
//! | `markdown`, `surface_list` | Readers of the manual, and of the lists in `tests/surface` |
//! | `small_unless_soak` | Chooses between a workload's normal size and its size in a soak run |
//!
//! Servers run as the *server account*, which is an unprivileged user if the tests run as root, and
//! which must own their files.
//!
//! A wait such as `wait_while_progressing` repeats its closure until that returns `Ok`. An `Err`
//! holds the progress so far, and the wait times out only once that value stops changing.

mod lsn;
mod versions;
mod wait;
mod services;
mod process;
mod pool;
mod cluster;
mod database;
mod private_postgres;
mod keyspace;
mod private_cassandra;
mod private_kafka;
mod kafka_connect;
mod kafka_proxy;
mod token_server;
mod topic;
mod management;
mod rabbit_node;
mod rabbit;
mod private_rabbit;
mod rabbit_message;
mod rabbit_reader;
mod reader;
mod private_alertmanager;
mod private_registry;
mod private_pooler;
mod webhook;
mod http_mock;
mod outage;
mod browser;
mod settings;
mod certificates;
mod relay;
mod fleet;
mod valgrind;
mod refusal;
mod help;
mod parked;
mod quick;
pub mod sink_outbox;
pub mod markdown;
pub mod surface_list;

pub use browser::{Browser, Screen};
pub use certificates::Certificates;
pub use cluster::{Cluster, Sql};
pub use database::Database;
pub use fleet::{Fleet, FleetFiles};
pub use help::commands_in_help;
pub use http_mock::HttpMock;
pub use kafka_connect::KafkaConnect;
pub use kafka_proxy::{GatewayRule, KafkaFaults, KafkaProxy, ResponseDamage};
pub use keyspace::{Keyspace, OutboxRow};
pub use lsn::Lsn;
pub use outage::{OutageFixture, OutageSink};
pub use parked::{list_parked, run_parked, run_parked_ok, skip_parked};
pub use pool::{Lent, Pool};
pub use private_alertmanager::{PASSWORD, PrivateAlertmanager, USER};
pub use private_cassandra::PrivateCassandra;
pub use private_kafka::{KafkaListener, KafkaOptions, PrivateKafka, TokenCheck};
pub use private_pooler::PrivatePooler;
pub use private_postgres::PrivatePostgres;
pub use private_rabbit::PrivateRabbit;
pub use private_registry::PrivateRegistry;
pub use quick::QuickTest;
pub use rabbit::{EXCHANGE, QueueKind, Rabbit};
pub use rabbit_message::Message;
pub use rabbit_reader::RabbitReader;
pub use reader::{ORIGINAL_TIMESTAMP_HEADER, Reader, Record, deduplicated_texts};
pub use refusal::{Refusal, code_spans};
pub use relay::Relay;
pub use services::{
    RabbitVersion, Server, cassandra_node, debezium_libraries, java, kafka_arguments,
    kafka_brokers, kafka_libraries, postgres_client,
};
pub use settings::Settings;
pub use token_server::TokenServer;
pub use topic::Topics;
pub use valgrind::RelayUnderValgrind;
pub use versions::{is_soak, small_unless_soak, versions_of};
pub use wait::{
    WaitTimer, wait_until, wait_until_blocking, wait_while_progressing, with_stall_timeout,
};
pub use webhook::Webhook;

pub use crate::common::port::free_port;
pub use crate::common::process::{Process, children_of, run as run_to_end};
pub use crate::common::proxy::Proxy;
pub use crate::common::{http, log};

/// Registers each function as the test `name::quick`, which `make test` runs. Every other test of
/// its program belongs to `make test-slow`. The function takes a [`Server`], a [`RabbitVersion`] or
/// nothing.
#[macro_export]
macro_rules! in_fast_suite {
    ($($name:ident),+ $(,)?) => {
        $(mod $name {
            #[tokio::test(flavor = "multi_thread")]
            async fn quick() {
                // `QuickTest` is implemented for each of the three signatures, and passes the
                // argument that the function needs.
                $crate::support::QuickTest::run(super::$name).await;
            }
        })+
    };
}

/// Registers each `async fn name(server: Server)` as the test `name::postgres`. It runs on either
/// the oldest or the newest PostgreSQL, which [`versions_of`] chooses by the test's name. A soak
/// run uses both.
#[macro_export]
macro_rules! on_postgres {
    ($($name:ident),+ $(,)?) => {
        $(mod $name {
            #[tokio::test(flavor = "multi_thread")]
            async fn postgres() {
                for server in $crate::support::versions_of(stringify!($name), $crate::support::Server::BOTH) {
                    eprintln!("on {server:?}");
                    super::$name(server).await;
                }
            }
        })+
    };
}

/// Registers each `async fn name(version: RabbitVersion)` as the test `name::rabbitmq`. It runs on
/// either the oldest or the newest RabbitMQ, which [`versions_of`] chooses by the test's name. A
/// soak run uses both.
#[macro_export]
macro_rules! on_rabbitmq {
    ($($name:ident),+ $(,)?) => {
        $(mod $name {
            #[tokio::test(flavor = "multi_thread")]
            async fn rabbitmq() {
                for version in $crate::support::versions_of(stringify!($name), $crate::support::RabbitVersion::BOTH) {
                    eprintln!("on {version:?}");
                    super::$name(version).await;
                }
            }
        })+
    };
}

/// Registers each `async fn name(server: Server)` as two tests, `name::oldest` and `name::newest`.
/// Use it for behavior that differs between PostgreSQL versions.
#[macro_export]
macro_rules! on_each_postgres {
    ($($name:ident),+ $(,)?) => {
        $(mod $name {
            use $crate::support::Server;

            #[tokio::test(flavor = "multi_thread")]
            async fn oldest() {
                super::$name(Server::Oldest).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn newest() {
                super::$name(Server::Newest).await;
            }
        })+
    };
}

/// Registers each `async fn name(version: RabbitVersion)` as two tests, `name::oldest` and
/// `name::newest`. Use it for behavior that differs between RabbitMQ versions.
#[macro_export]
macro_rules! on_each_rabbitmq {
    ($($name:ident),+ $(,)?) => {
        $(mod $name {
            use $crate::support::RabbitVersion;

            #[tokio::test(flavor = "multi_thread")]
            async fn oldest() {
                super::$name(RabbitVersion::Oldest).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn newest() {
                super::$name(RabbitVersion::Newest).await;
            }
        })+
    };
}
