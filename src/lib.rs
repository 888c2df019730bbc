//! A transactional outbox relay for PostgreSQL.
//!
//! ```text
//!  PostgreSQL                                                   Kafka / RabbitMQ / stdout
//!      │ XLogData                                                               ▲
//!      ▼                                                                        │ enqueue
//!  replication ─▶ pgoutput ─▶ outbox ─▶ source ═════▶ relay ─▶ routing ─▶ sink ─┘
//!      ▲            Message   OutboxEvent  Change       │   RoutedEvent    │
//!      │                              (bounded channel) ▼                  ▼ outcomes
//!      └── StandbyStatusUpdate ◀══════ watch ◀═════ order, ack ◀── acknowledged / rejected / …
//! ```
//!
//! A module uses only modules above it in the list below; `tests/it/layering.rs` holds that.

pub mod lsn;
mod timestamp;
mod unit;
mod terminal;
mod shell;
mod failure;
mod backoff;
mod log_limit;
mod window;
mod config;
mod metrics;
mod tls;
mod http_client;
mod command;
mod password;
mod registry;
mod sabotage;
mod postgres;
mod danger;
mod pgoutput;
mod outbox;
mod replication;
mod parked;
mod source;
mod routing;
mod resend;
mod cleaning;
mod sink;
mod check;
mod verify;
mod order;
mod ack;
mod journal;
mod relay;
mod slot_monitor;
mod status;
mod alert;
mod http;
mod import;
pub mod cli;

/// What the project's own tests and benchmarks look at from outside. A release has nothing of it.
#[cfg(feature = "internals")]
pub mod internals {
    pub mod config {
        pub use crate::config::{
            AlertMetric, AlertRule, AmqpUrl, Config, CreateTopics, KafkaConfig, KafkaTokens,
            OidcClient, PasswordSource, RabbitMqConfig, Sasl, Secret, SecretCommand, TlsFiles,
            TokenSource, WAL_STATUSES,
        };
    }
    /// What must hold for any input, whoever sends or writes it.
    pub mod fuzz {
        pub use crate::config::fuzz::configuration;
        pub use crate::import::fuzz::debezium;
        pub use crate::postgres::fuzz::{connection_string, libpq_files};
        pub use crate::replication::fuzz::{NONCE, login, replication};
        pub use crate::routing::fuzz::{pgoutput, template};
    }
    pub mod failure {
        pub use crate::failure::{Class, Failure};
    }
    pub mod metrics {
        pub use crate::metrics::families::{Family, families};
        pub use crate::metrics::{Metrics, SinkMetrics};
        pub use crate::status::metrics_at_start;
    }
    pub mod outbox {
        pub use crate::outbox::{
            Column, OutboxEvent, RoleSource, Shape, Transaction, Tuple, Value,
        };
    }
    pub mod parked {
        pub use crate::parked::{
            Fate, OTHER_HOLDER, ParkedEvent, ParkedFilter, ParkedTotals, ParkingHolder, Place,
            Refusal, find, kept_since, load, park, refuse, remove, revive, show, skip, totals,
            units,
        };
    }
    pub mod pgoutput {
        pub use crate::pgoutput::Message;
    }
    pub mod postgres {
        pub use crate::postgres::{Settings, SqlSession, connect};
    }
    pub mod replication {
        pub use crate::replication::{Connection, Frame, Stream};
        pub use crate::window::Window;
    }
    pub mod routing {
        pub use crate::routing::{
            Content, Destination, Headers, RouteIndex, Routed, RoutedEvent, Router, SinkIndex,
        };
    }
    pub mod timestamp {
        pub use crate::timestamp::Timestamp;
    }
    pub mod sink {
        pub use crate::sink::{DeliveryId, Lane, Mailbox, Outcome, Pace, Report};
        pub use crate::sink::{kafka, rabbitmq};
    }
}
