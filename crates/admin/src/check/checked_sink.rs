//! Defines the input that `pgoutbox check` passes to its Kafka and RabbitMQ checks.

use pgoutbox_config::Config;
use pgoutbox_routing::Destination;

/// A sink to check, with its sampled destinations.
pub(super) struct CheckedSink<'a> {
    pub(super) config: &'a Config,
    /// The sink's position in `config.sinks`.
    pub(super) index: usize,
    /// How findings name the sink, such as "sink `events`".
    pub(super) subject: String,
    pub(super) sampled_destinations: Vec<Destination>,
    /// The sampled RabbitMQ destinations that need not be bound to a queue. Every route that leads
    /// to them has `unroutable: drop`.
    pub(super) optional_destinations: Vec<Destination>,
}
