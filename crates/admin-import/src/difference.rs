//! Classifies the ways in which consumers may see different records after a migration from
//! Debezium. `pgoutbox import --strict` fails on any such difference, unless `--accept` names its
//! kind.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DifferenceKind {
    /// The import had to guess how Debezium encodes the records.
    AssumedEncoding,
    /// The Avro settings cannot be reproduced exactly.
    Avro,
    /// CloudEvents lack Debezium's extensions and the schema of their data.
    CloudEvents,
    /// Values of some column types are encoded differently.
    ColumnTypes,
    /// The `__debezium.context.…` headers are not sent.
    ContextHeaders,
    /// A converter's output or character set cannot be reproduced.
    Encoding,
    /// The schema of the object that wraps the payload has no version.
    Envelope,
    /// The connector delivers each event exactly once, and the relay at least once.
    ExactlyOnce,
    /// A payload that is expanded into a JSON structure differs in details, such as the rounding of
    /// numbers.
    ExpandedPayload,
    /// The headers have a different order.
    HeaderOrder,
    /// The producer's Java interceptors and custom serializers do not run.
    Interceptors,
    /// Keys move to other partitions, because the connector does not use Kafka's default
    /// partitioning.
    Partitioning,
    /// A header or field that the connector adds twice is sent only once.
    Placement,
    /// No RabbitMQ queue is created for a new routing key.
    Queues,
    /// There is no initial snapshot of existing rows.
    Snapshot,
    /// The record timestamp is the commit time instead of the time of reading.
    Timestamp,
    /// Some of the connector's transforms were not imported.
    Transforms,
}

impl DifferenceKind {
    /// Every kind, with its name for `--accept`.
    pub const ALL: [(Self, &str); 17] = [
        (Self::AssumedEncoding, "assumed-encoding"),
        (Self::Avro, "avro"),
        (Self::CloudEvents, "cloudevents"),
        (Self::ColumnTypes, "column-types"),
        (Self::ContextHeaders, "context-headers"),
        (Self::Encoding, "encoding"),
        (Self::Envelope, "envelope"),
        (Self::ExactlyOnce, "exactly-once"),
        (Self::ExpandedPayload, "expanded-payload"),
        (Self::HeaderOrder, "header-order"),
        (Self::Interceptors, "interceptors"),
        (Self::Partitioning, "partitioning"),
        (Self::Placement, "placement"),
        (Self::Queues, "queues"),
        (Self::Snapshot, "snapshot"),
        (Self::Timestamp, "timestamp"),
        (Self::Transforms, "transforms"),
    ];

    pub fn name(self) -> &'static str {
        Self::ALL.iter().find(|(it, _)| *it == self).map_or("", |(_, name)| name)
    }
}
