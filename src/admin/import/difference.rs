//! The names by which `--accept` selects what consumers will see differently.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DifferenceKind {
    AssumedEncoding,
    Avro,
    CloudEvents,
    ColumnTypes,
    ContextHeaders,
    Encoding,
    Envelope,
    ExpandedPayload,
    HeaderOrder,
    Interceptors,
    Partitioning,
    Placement,
    Queues,
    Snapshot,
    Timestamp,
    Transforms,
}

impl DifferenceKind {
    pub(crate) const ALL: [(Self, &str); 16] = [
        (Self::AssumedEncoding, "assumed-encoding"),
        (Self::Avro, "avro"),
        (Self::CloudEvents, "cloudevents"),
        (Self::ColumnTypes, "column-types"),
        (Self::ContextHeaders, "context-headers"),
        (Self::Encoding, "encoding"),
        (Self::Envelope, "envelope"),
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

    pub(crate) fn name(self) -> &'static str {
        Self::ALL.iter().find(|(it, _)| *it == self).map_or("", |(_, name)| name)
    }
}
