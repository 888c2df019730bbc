//! Tests delivery to each kind of sink: Kafka, RabbitMQ, HTTP and NATS.

pub(crate) mod kafka_sink;
mod kafka_pool;
pub(crate) mod rabbitmq_sink;
pub(crate) mod mixed;
pub(crate) mod auto_creation;
pub(crate) mod subscribers;
mod conformance;
mod degraded;
mod driver;
mod http;
mod last_record;
mod nats;
mod outbox;
