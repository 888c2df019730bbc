//! Tests delivery to each kind of sink: Kafka, RabbitMQ, HTTP, NATS, SQS and SNS.
//!
//! Besides one module for each kind, there are these:
//!
//! | Module | Purpose |
//! |---|---|
//! | `kafka_pool` | Tests that resizing the pool of Kafka producers neither loses nor reorders events |
//! | `mixed` | Tests one relay with both a Kafka sink and a RabbitMQ sink |
//! | `auto_creation` | Tests the creation of missing topics, exchanges and queues |
//! | `subscribers` | Tests RabbitMQ queues that are deleted, unbound or full, beside healthy ones |
//! | `amazon_emulated` | Tests SQS and SNS on emulators |
//! | `amazon_scripted` | Tests SQS and SNS against scripted responses |
//! | `conformance` | Tests the guarantees that every sink must keep |
//! | `degraded` | Tests destinations that hang, throttle or fail for some keys |
//! | `last_record` | Tests that each key's last record is its newest event, even after redeliveries |
//! | `driver` | Provides the fixture that runs one real sink without a database |
//! | `outbox` | Provides the fixture for a whole relay: an outbox table, and a configuration with one sink |

pub(crate) mod kafka_sink;
mod kafka_pool;
pub(crate) mod rabbitmq_sink;
pub(crate) mod mixed;
pub(crate) mod auto_creation;
pub(crate) mod subscribers;
mod amazon_emulated;
mod amazon_scripted;
mod conformance;
mod degraded;
mod driver;
mod http;
mod last_record;
mod nats;
mod outbox;
