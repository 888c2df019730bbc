//! Reduces a record to what the rules compare: its key, its event's ID, its time and a digest.
//!
//! A record that was read and one that is about to be sent go through the same functions.
//!
//! Keys and IDs are kept as short hashes. A collision can only make a record look like a repeat,
//! so that more is sent. The digest alone decides that two records are equal.

use std::hash::BuildHasher as _;

use foldhash::quality::FixedState;
use pgoutbox_config::RouteConfig;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::RoutedEvent;
use ring::digest::{Context, SHA256};

use crate::outgoing::OutgoingRecord;
use crate::retention::parse_original_timestamp;
use crate::{ORIGINAL_TIMESTAMP_HEADER, RecordTime};

/// The first half of a SHA-256 hash.
pub(super) type Digest = [u8; 16];

/// The names of the headers that carry an event's ID.
#[derive(Clone, Debug, Default)]
pub struct IdHeaders {
    /// The name for each route, in the configuration's order. It is `None` if the route has none.
    by_route: Vec<Option<String>>,
    distinct: Vec<String>,
}

impl IdHeaders {
    /// Takes the name for each route, in the configuration's order.
    pub fn new(by_route: Vec<Option<String>>) -> Self {
        let mut distinct = Vec::from_iter(by_route.iter().flatten().cloned());
        distinct.sort();
        distinct.dedup();
        Self { by_route, distinct }
    }

    /// Takes the names from all of the configuration's routes.
    pub fn of_routes(routes: &[RouteConfig]) -> Self {
        Self::new(routes.iter().map(|route| route.id_header().map(str::to_owned)).collect())
    }

    /// Whether the event's record has its ID in a header. The name that another route uses does
    /// not count, because this route may put anything there.
    pub(super) fn identifies(&self, event: &RoutedEvent) -> bool {
        let Some(Some(wanted)) = self.by_route.get(usize::from(event.route.0)) else {
            return false;
        };
        event.headers.iter().any(|(name, value)| name == wanted && value.is_some())
    }
}

/// The content of a Kafka record.
#[derive(Clone, Debug)]
pub struct Record<'a> {
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    /// The name and value of each header, in order. Another producer's names need not be UTF-8.
    pub headers: Vec<(&'a [u8], Option<&'a [u8]>)>,
    /// The timestamp that the producer has set. It is `None` if the broker has assigned one.
    pub timestamp_ms: Option<i64>,
}

impl<'a> Record<'a> {
    /// Returns the record that the sink writes for `event`.
    pub fn of_event(event: &'a RoutedEvent, time: &'a RecordTime) -> Self {
        let record = OutgoingRecord::new(event, time);
        Self {
            key: record.key,
            value: record.value,
            headers: record.headers().map(|(name, value)| (name.as_bytes(), value)).collect(),
            timestamp_ms: record.timestamp_ms,
        }
    }

    /// Returns the hash of the event's ID, or `None` if the record has none.
    pub(super) fn id_hash(&self, names: &IdHeaders) -> Option<u64> {
        let id = names.distinct.iter().find_map(|name| self.last_header(name))?;
        Some(FixedState::default().hash_one(id))
    }

    /// Returns the hash of the key. A record without a key uses its ID, which is hashed twice so
    /// that it differs from a key with the same text.
    pub(super) fn key_hash(&self, names: &IdHeaders) -> Option<u64> {
        match self.key {
            Some(key) => Some(FixedState::default().hash_one(key)),
            None => self.id_hash(names).map(|id_hash| FixedState::default().hash_one(id_hash)),
        }
    }

    /// Returns the event's own time. A late record has the send time as its timestamp, by which the
    /// repeat of an old event would look like the newest one.
    pub(super) fn event_time_ms(&self) -> Option<i64> {
        let timestamp_ms = self.timestamp_ms?;
        if sabotage::active(Fault::TrustSendTime) {
            return Some(timestamp_ms);
        }
        let original = self.last_header(ORIGINAL_TIMESTAMP_HEADER);
        Some(original.and_then(parse_original_timestamp).unwrap_or(timestamp_ms))
    }

    pub(super) fn digest(&self) -> Digest {
        let mut context = Context::new(&SHA256);
        // Each field begins with its length, so that no two records have the same encoding.
        let mut add = |field: Option<&[u8]>| {
            let length = field.map_or(u64::MAX, |bytes| bytes.len() as u64);
            context.update(&length.to_be_bytes());
            context.update(field.unwrap_or_default());
        };
        let timestamp = self.timestamp_ms.map(i64::to_be_bytes);
        add(timestamp.as_ref().map(|bytes| &bytes[..]));
        add(self.key);
        add(self.value);
        for &(name, value) in &self.headers {
            add(Some(name));
            add(value);
        }

        let mut digest = Digest::default();
        for (byte, hashed) in digest.iter_mut().zip(context.finish().as_ref()) {
            *byte = *hashed;
        }
        digest
    }

    fn last_header(&self, wanted: &str) -> Option<&'a [u8]> {
        self.headers.iter().rfind(|(name, _)| *name == wanted.as_bytes())?.1
    }
}
