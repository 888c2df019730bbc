//! Whatever a server's messages and a route's templates are, each event is delivered or refused: `fuzz/` and
//! `tests/fuzz.rs` try it.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use bytes::{Buf, Bytes};
use serde::de::IgnoredAny;
use serde_json::json;

use crate::config::fuzz::{parse, with_routes};
use crate::config::{Config, TableConfig, is_topic};
use crate::outbox::{
    Column, LogicalMessages, OutboxEvent, Shape, Transaction, Tuple, Value, types,
};
use crate::postgres::replication::pgoutput::{Message, Streamed};
use crate::routing::{Content, Destination, Routed, RoutedEvent, Router};

/// Of CopyData and XLogData, before pgoutput's message.
const HEADER: usize = 30;

static CONFIG: LazyLock<Config> = LazyLock::new(|| {
    let text = "source: {postgres: {url: x, messages: [{prefix: outbox}]}}";
    parse(text).expect("a configuration")
});

/// Takes the rows out of a recorded stream and routes them.
pub fn pgoutput(bytes: &[u8]) {
    let config = &*CONFIG;
    let mut router = Router::new(config);
    let mut logical = LogicalMessages::new(config.source.postgres().map_or(&[], |it| &it.messages));
    let mut relations = HashMap::new();
    let mut transaction = Transaction::default();
    let mut is_in_block = false;
    for message in messages(bytes) {
        let message =
            if is_in_block { Message::decode_in_block(message) } else { Message::decode(message) };
        let event = match message {
            Ok(Message::Streamed(streamed)) => {
                is_in_block = matches!(streamed, Streamed::Start { .. } | Streamed::Content);
                None
            }
            Ok(Message::Begin(begun)) => {
                transaction = begun;
                None
            }
            Ok(Message::Relation(relation)) => {
                let shape = Shape::of(&TableConfig::default(), relation.columns);
                relations.insert(relation.id, Arc::new(shape));
                None
            }
            Ok(Message::Insert { relation_id, columns, row }) => {
                let count = usize::from(columns);
                let tuple = Tuple::parse(row, columns.into());
                tuple.ok().and_then(|tuple| {
                    assert_eq!(tuple.values().count(), count);
                    let shape = Arc::clone(relations.get(&relation_id)?);
                    (shape.columns.len() == count).then_some(OutboxEvent { shape, tuple })
                })
            }
            Ok(Message::Logical(message)) => logical.event(&message, &transaction),
            Ok(_) | Err(_) => None,
        };
        if let Some(event) = event {
            assert!(!is_in_block, "an event from a streamed block");
            routed(&mut router, event, &transaction);
        }
    }
}

/// The messages in CopyData frames; the last one may be cut, and a length that is too small counts as the least.
fn messages(bytes: &[u8]) -> impl Iterator<Item = Bytes> {
    let mut rest = Bytes::copy_from_slice(bytes);
    std::iter::from_fn(move || {
        let mut header = rest.get(1..5)?;
        let length = usize::try_from(header.get_u32()).unwrap_or(usize::MAX).saturating_add(1);
        let mut frame = rest.split_to(length.clamp(5, rest.len()));
        frame.advance(HEADER.min(frame.len()));
        Some(frame)
    })
}

/// The first line is the template, the rest a value for it.
pub fn template(bytes: &[u8]) {
    let text = &*String::from_utf8_lossy(bytes);
    let (template, value) = text.split_once('\n').unwrap_or((text, ""));
    let names = ["id", "aggregate_type", "aggregate_id", "event_type", "payload", "tenant"];
    let column = |name: &str| Column { name: name.to_owned(), type_oid: types::TEXT };
    let shape = Arc::new(Shape::of(&TableConfig::default(), names.map(column).into()));
    let values = [Value::Text(value.as_bytes()); 6];
    let event = OutboxEvent { shape, tuple: Tuple::from_values(values) };
    for route in [
        json!({"topic": template}),
        json!({"topic": "t", "key": template, "headers": {"h": template}}),
        json!({"topic": "t", "value": {"a": template, "b": {"c": template}}}),
    ] {
        let routes = json!({"routes": [route]}).to_string();
        let Some(config) = with_routes(&CONFIG, &routes) else { continue };
        let transaction = Transaction::default();
        let routed = routed(&mut Router::new(&config), event.clone(), &transaction);
        if let Some(RoutedEvent { value: Some(value), content: Content::Json, .. }) = routed {
            let read = serde_json::from_slice::<IgnoredAny>(&value);
            read.unwrap_or_else(|error| panic!("{error}: {value:?}"));
        }
    }
}

/// The event, if it can be delivered. A broker would refuse a wrong name for ever.
fn routed(
    router: &mut Router,
    event: OutboxEvent,
    transaction: &Transaction,
) -> Option<RoutedEvent> {
    let Routed::Deliver(event) = router.route(event, transaction) else { return None };
    if let Destination::Topic(topic) = &event.destination {
        assert!(is_topic(topic.as_bytes()), "{topic}");
    }
    Some(event)
}
