//! Provides a routed event for the unit tests of this crate and of those above it.

use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_outbox::{Column, OutboxEvent, RoleSource, Shape, Transaction, Tuple, Value};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_routing::{ContentKind, Destination, Headers, RouteIndex, RoutedEvent, SinkIndex};
use smallvec::SmallVec;

// These are PostgreSQL's type OIDs.
const UUID: u32 = 2950;
pub const TEXT: u32 = 25;
pub const BYTEA: u32 = 17;

/// Builds an event of order 42 that has no event type, and was committed at 2026-01-02
/// 03:04:05.000006 UTC.
pub fn event(payload_type: u32, payload: Option<&'static [u8]>) -> RoutedEvent {
    let column = |name: &str, type_oid| Column { name: name.to_owned(), type_oid };
    let shape = Shape {
        declarations: Vec::new(),
        bindings: Default::default(),
        schema: "public".to_owned(),
        table: "outbox".to_owned(),
        columns: vec![
            column("id", UUID),
            column("aggregate_id", TEXT),
            column("event_type", TEXT),
            column("payload", payload_type),
        ],
        // The roles are the ID, the aggregate type, the aggregate ID, the event type and the
        // payload.
        roles: [
            RoleSource::Column(0),
            RoleSource::Literal(Bytes::from_static(b"order")),
            RoleSource::Column(1),
            RoleSource::Column(2),
            RoleSource::Column(3),
        ],
        created_at: None,
        receipt_time: None,
    };
    let payload_value = payload.map_or(Value::Null, Value::Text);
    let row = [Value::Text(b"7b0f"), Value::Text(b"42"), Value::Null, payload_value];
    RoutedEvent {
        id: Bytes::from_static(b"7b0f"),
        route: RouteIndex(0),
        sink: SinkIndex(0),
        destination: Destination::Topic("outbox.event.order".into()),
        key: Some(Bytes::from_static(b"42")),
        value: payload.map(Bytes::from_static),
        content: if payload_type == BYTEA { ContentKind::Binary } else { ContentKind::Json },
        timestamp_micros: Some(1_767_323_045_000_006),
        has_default_timestamp: false,
        partition: None,
        headers: Headers {
            names: ["id".into(), "eventType".into()].into(),
            values: SmallVec::from([(0, Some(Bytes::from_static(b"7b0f"))), (1, None)]),
        },
        event: OutboxEvent { shape: Arc::new(shape), tuple: Tuple::from_values(row) },
        transaction: Transaction {
            xid: 769,
            commit_lsn: Lsn::new(0x1B5_0E58),
            commit_time_micros: 1_767_323_045_000_006,
        },
        ordering_key: None,
    }
}
