//! Provides the fuzz targets for pgoutput decoding and for route templates, which `fuzz/` and
//! `tests/fuzz.rs` run.
//!
//! For any input, an event must either be rejected or be routed to a valid message. A panic means a
//! defect.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use bytes::{Buf, Bytes};
use pgoutbox_config::fuzz::{parse, with_routes};
use pgoutbox_config::{Config, TableConfig, is_legal_topic_name};
use pgoutbox_outbox::{
    Column, LogicalMessages, OutboxEvent, Shape, Transaction, Tuple, Value, types,
};
use pgoutbox_postgres_replication::pgoutput::{Message, Streamed};
use pgoutbox_routing::{ContentKind, Destination, Routed, RoutedEvent, Router};
use serde::de::IgnoredAny;
use serde_json::json;

/// The size of a CopyData frame's header: a type byte, and a 32-bit length that counts everything
/// after the type byte.
const FRAME_HEADER_BYTES: usize = 5;
/// The offset of the pgoutput message in a frame, which follows the headers of CopyData (5 bytes)
/// and XLogData (25 bytes).
const MESSAGE_OFFSET: usize = 30;

static CONFIG: LazyLock<Config> = LazyLock::new(|| {
    let text = "source: {postgres: {url: x, messages: [{prefix: outbox}]}}";
    parse(text).expect("a configuration")
});

/// Decodes `bytes` as a recorded replication stream, and routes each event in it.
pub fn pgoutput(bytes: &[u8]) {
    let config = &*CONFIG;
    let mut router = Router::new(config);
    // This turns messages from `pg_logical_emit_message` into events, if they have the prefix that
    // `CONFIG` names.
    let mut logical = LogicalMessages::new(config.source.postgres().map_or(&[], |it| &it.messages));
    let mut relations = HashMap::new();
    let mut transaction = Transaction::default();
    // A block is a chunk of an uncommitted transaction, between Stream Start and Stream Stop.
    let mut is_in_block = false;

    for message in messages(bytes) {
        let message =
            if is_in_block { Message::decode_in_block(message) } else { Message::decode(message) };
        let event = match message {
            Ok(Message::Streamed(streamed)) => {
                // `Content` stands for any message inside a block, so the block stays open after
                // it.
                is_in_block = matches!(streamed, Streamed::Start { .. } | Streamed::Content);
                None
            }
            Ok(Message::Begin(begun)) => {
                transaction = begun;
                None
            }
            Ok(Message::Relation(relation)) => {
                // The lenient form returns a shape even if the relation lacks the columns of an
                // outbox.
                let shape = Shape::resolve_lenient(&TableConfig::default(), relation.columns);
                relations.insert(relation.id, Arc::new(shape));
                None
            }
            Ok(Message::Insert { relation_id, columns: column_count, row }) => {
                let count = usize::from(column_count);
                let tuple = Tuple::parse(row, column_count.into());
                tuple.ok().and_then(|tuple| {
                    assert_eq!(tuple.values().count(), count);
                    let shape = Arc::clone(relations.get(&relation_id)?);
                    (shape.columns.len() == count).then_some(OutboxEvent { shape, tuple })
                })
            }
            Ok(Message::Logical(message)) => logical.decode(&message, &transaction),
            Ok(_) | Err(_) => None,
        };

        if let Some(event) = event {
            assert!(!is_in_block, "an event from a streamed block");
            route_and_check(&mut router, event, &transaction);
        }
    }
}

/// Extracts the pgoutput messages from CopyData frames. The last frame may be truncated, and a
/// frame with an impossibly small length is treated as empty.
fn messages(bytes: &[u8]) -> impl Iterator<Item = Bytes> {
    let mut rest = Bytes::copy_from_slice(bytes);
    std::iter::from_fn(move || {
        let mut length_field = rest.get(1..FRAME_HEADER_BYTES)?;
        let length = usize::try_from(length_field.get_u32()).unwrap_or(usize::MAX);
        let length_with_type_byte = length.saturating_add(1);
        let mut frame = rest.split_to(length_with_type_byte.clamp(FRAME_HEADER_BYTES, rest.len()));
        frame.advance(MESSAGE_OFFSET.min(frame.len()));
        Some(frame)
    })
}

/// Uses a template as a route's topic, key, header and value, and checks that any JSON output is
/// valid. The first line of `bytes` is the template, and the rest is the value of every column of
/// the event.
pub fn template(bytes: &[u8]) {
    let text = &*String::from_utf8_lossy(bytes);
    let (template, value) = text.split_once('\n').unwrap_or((text, ""));
    let names = ["id", "aggregate_type", "aggregate_id", "event_type", "payload", "tenant"];
    let column = |name: &str| Column { name: name.to_owned(), type_oid: types::TEXT };
    let shape = Arc::new(Shape::resolve_lenient(&TableConfig::default(), names.map(column).into()));
    let values = [Value::Text(value.as_bytes()); 6];
    let event = OutboxEvent { shape, tuple: Tuple::from_values(values) };

    for route in [
        json!({"topic": template}),
        json!({"topic": "t", "key": template, "headers": {"h": template}}),
        json!({"topic": "t", "value": {"a": template, "b": {"c": template}}}),
    ] {
        let routes = json!({"routes": [route]}).to_string();
        // An invalid template makes the configuration invalid, which is an acceptable outcome.
        let Some(config) = with_routes(&CONFIG, &routes) else { continue };
        let transaction = Transaction::default();
        let routed = route_and_check(&mut Router::new(&config), event.clone(), &transaction);
        if let Some(RoutedEvent { value: Some(value), content: ContentKind::Json, .. }) = routed {
            let parsed = serde_json::from_slice::<IgnoredAny>(&value);
            parsed.unwrap_or_else(|error| panic!("{error}: {value:?}"));
        }
    }
}

/// Routes an event, and returns it if it is deliverable. Panics on an invalid topic name, which a
/// broker would reject forever.
fn route_and_check(
    router: &mut Router,
    event: OutboxEvent,
    transaction: &Transaction,
) -> Option<RoutedEvent> {
    let Routed::Deliver(event) = router.route(event, transaction) else { return None };
    if let Destination::Topic(topic) = &event.destination {
        assert!(is_legal_topic_name(topic.as_bytes()), "{topic}");
    }
    Some(event)
}
