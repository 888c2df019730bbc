//! A transactional outbox relay for PostgreSQL and Cassandra.
//!
//! ARCHITECTURE.md describes the modules. Each uses only those above it in the list below.

mod primitives;
mod schema;
mod config;
mod net;
mod outbox;
mod routing;
mod sink;
mod relay;
mod report;
mod postgres;
#[cfg(feature = "cassandra")]
mod cassandra;
mod admin;
mod service;
pub mod cli;

/// Exposes internal items to the project's own tests, fuzzers and benchmarks. Release builds omit
/// this module.
#[cfg(feature = "internals")]
pub mod internals {
    #[cfg(feature = "cassandra")]
    pub mod cassandra {
        pub use crate::cassandra::client::Client;
        pub use crate::cassandra::schema;
        pub use crate::cassandra::store::lease::{Lease, LeaseRow};
        pub use crate::cassandra::store::parked::ParkedStore;
        pub use crate::cassandra::store::table::StatePartition;
    }
    pub mod config {
        pub use crate::config::{
            AlertMetric, AlertRule, AmqpUrl, Config, CreateTopics, KafkaConfig, KafkaTokens,
            OidcClient, PasswordSource, PostgresConfig, RabbitMqConfig, Sasl, Secret,
            SecretCommand, SourceConfig, TlsFiles, TokenSource, Unit, WAL_STATUSES,
        };
    }
    /// The fuzz targets. Each checks invariants that must hold for arbitrary input.
    pub mod fuzz {
        pub use crate::admin::import::fuzz::debezium;
        pub use crate::config::fuzz::configuration;
        pub use crate::postgres::client::fuzz::{connection_string, libpq_files};
        pub use crate::postgres::fuzz::{pgoutput, template};
        pub use crate::postgres::replication::fuzz::{NONCE_PLACEHOLDER, login, replication};
        #[cfg(feature = "schemas")]
        pub use crate::schema::fuzz::avro;
        #[cfg(feature = "aws")]
        pub use crate::sink::amazon::fuzz::amazon_response;
    }
    pub mod failure {
        pub use crate::primitives::failure::{Failure, FailureClass, FailureKind, FailureScope};
    }
    pub mod lsn {
        pub use crate::primitives::lsn::Lsn;
    }
    pub mod metrics {
        pub use crate::primitives::metrics::families::{Family, families};
        pub use crate::primitives::metrics::{Metrics, SinkMetrics};
        pub use crate::service::http::fleet::fleet_metrics_at_start;
        pub use crate::service::status::metrics_at_start;
    }
    pub mod outbox {
        pub use crate::outbox::{
            Column, ColumnHold, OutboxEvent, Position, Role, RoleSource, Shape, Transaction, Tuple,
            Value,
        };
    }
    pub mod parked {
        pub use crate::outbox::Place;
        pub use crate::postgres::replication::quote::TableName;
        pub use crate::postgres::store::parked::{
            CopyFilter, EPOCH_LOST, EpochClaim, delete_orphaned_values, find, load, park, queues,
            record_rejection, referenced_ids_sql, remove, rename_tables, requeue, reroute,
            settled_since, show, skip, totals,
        };
        pub use crate::postgres::table::Catalog;
        pub use crate::relay::parked::{
            Assignment, ParkedEvent, ParkedFilter, ParkedPage, ParkedQueueSummary, ParkedState,
            ParkedTotals, PendingDeadLetter, Refusal, Rerouter, SelectedEvent,
        };
    }
    pub mod pgoutput {
        pub use crate::postgres::replication::pgoutput::{Message, Streamed};
    }
    pub mod postgres {
        pub use crate::postgres::client::{Connector, Settings, SqlSession, connect};
        pub use crate::postgres::replication::quote;
        pub use crate::postgres::store::lease;
        pub use crate::postgres::store::session::worker as store;
        pub use crate::postgres::table::{scan, sql};
    }
    /// The state machine that tracks a PostgreSQL session's progress, and the state that it stores,
    /// for `tests/simulation`.
    pub mod progress {
        pub use crate::postgres::replication::Identity;
        pub use crate::postgres::replication::slot::{SlotInfo, untagged};
        pub use crate::postgres::source::progress::{
            BackfillOverlap, Effects, Input, OwnedState, Permit, Protocol, Query, ReaderProgress,
            Response, SendableCommits, SlotSample, StreamState, Survey, SurveyGoal, SurveyOutcome,
            SurveyRequest, SurveyStep, Tracker, TrackerConfig, Urgency, WalSnapshot, Writer,
            backfill_start, next_session,
        };
        pub use crate::postgres::state::{
            BackfillCursor, BackfillExtent, BackfillHazard, BackfillPhase, Exemption, GapGuard,
            LossCause, ReceiptHorizon, ReceiptLoss, Repair, SessionAction, Source, State,
            StreamPosition, StreamStart,
        };
        pub use crate::postgres::store::OwnTransactions;
        pub use crate::postgres::store::receipts::DiscardedReceipts;
        pub use crate::postgres::table::{
            Catalog, Digests, PgSnapshot, Progress, ServerRun, Table, digest,
        };
    }
    /// The core and its contracts, for the simulation.
    pub mod relay {
        pub use crate::relay::backend::Storage;
        pub use crate::relay::control::ParkedRequest;
        pub use crate::relay::core::{
            Core, DeliveryQueue, Dispatch, Effects, Input, Now, Pipeline, SessionEnd, TICK_INTERVAL,
        };
        pub use crate::relay::pause::PausedSink;
        pub use crate::relay::receipt::{FinalOutcome, ReceiptBatch, ReceiptKey};
        pub use crate::relay::resend::{
            MAX_RESEND_UPDATES, ResendOrder, ResendUpdate, WatchRequest,
        };
        pub use crate::relay::source::{Batch, Change, Health, ReadFrom, RetainedLog};
        pub use crate::relay::status::journal::Journal;
        pub use crate::relay::status::state::BudgetState;
        pub use crate::relay::store::{
            ParkOutcome, SessionStart, Store, StoreAnswer, StoreContent, StoreJob,
        };
    }
    pub mod replication {
        pub use crate::postgres::replication::{Connection, Frame, Stream};
        pub use crate::primitives::window::Window;
    }
    /// The state machine that runs a resend, and the state that it stores, for `tests/simulation`.
    pub mod resend {
        pub use crate::postgres::jobs::resend::machine::{
            ListLimits, ReadRow, ResendKey, ResendLimits, ResendMachine, ResendRow, ResendStep,
            RowList, SelectedTable,
        };
        pub use crate::postgres::store::extra_row::incomplete::{
            IncompleteCause, IncompleteEdit, IncompleteEntry,
        };
        pub use crate::postgres::store::resend_job::{
            JobState, ResendJob, ResendLayout, TableLayout,
        };
    }
    pub mod schema {
        pub use crate::schema::{
            Framing, JsonSchema, Schema, SchemaTexts, SchemaVersion, Subjects,
        };
    }
    pub mod routing {
        pub use crate::routing::{
            ContentKind, DeadLetterCause, Destination, Headers, RouteIndex, Routed, RoutedEvent,
            Router, SinkIndex, ordering_hash,
        };
    }
    #[cfg(feature = "sabotage")]
    pub mod sabotage {
        pub use crate::primitives::sabotage::{Fault, THREAD_FAULT};
    }
    pub mod tls {
        pub use crate::net::tls::crypto_provider;
    }
    pub mod timestamp {
        pub use crate::primitives::timestamp::Timestamp;
    }
    pub mod sink {

        pub use crate::sink::{
            BrokerWait, Capabilities, DeliveryId, Lane, LaneLimit, Lookup, Mailbox, Outcome, Pace,
            Recall, RecordOffset, SessionNews, Sink, SinkClient, SinkUpdate, TopicLosses,
        };
        pub use crate::sink::{kafka, rabbitmq};
    }
}
