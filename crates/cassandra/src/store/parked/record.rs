//! Converts a parked event to and from its row in `pgoutbox_state`.
//!
//! The row's name encodes the event's place. Its JSON document is a [`ParkedRecord`], and its
//! *body* holds the column values of the outbox row. Records persist across releases, so their
//! serialized names must not change.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use pgoutbox_config::TableConfig;
use pgoutbox_outbox::{Column, OutboxEvent, Place, Role, Shape, Transaction, Tuple};
use pgoutbox_primitives::failure::{CLASS_NAMES, Failure, FailureClass};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::parked::{
    Assignment, ParkedEvent, ParkedFilter, ParkedState, PendingDeadLetter, Refusal,
};
use serde::{Deserialize, Serialize};

use crate::offset::Offset;
use crate::outbox::{self, RowId};

/// The columns that locate an event's outbox row. They are all that an erased event keeps.
const LOCATING_COLUMNS: [&str; 4] = ["offset", "topic", "partition_id", "bucket"];

/// The metadata of a parked event.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ParkedRecord {
    pub id: String,
    /// Whether the event is parked, halted, dead or skipped.
    #[serde(rename = "fate")]
    pub state: ParkedState,
    /// The sink's name, or `None` for an event without a route.
    pub sink: Option<String>,
    pub destination: String,
    /// The parts of the ordering key in Base64, each `None` if it is NULL. The field is `None` for
    /// an event without a key.
    key: Option<Vec<Option<String>>>,
    aggregate_id: Option<String>,
    /// The topic, partition and offset that identify the event's row in the outbox table.
    origin: Option<(String, u32, Offset)>,
    /// The transaction ID that the event carried. Cassandra has no transactions, so its source
    /// always sets 0.
    xid: u32,
    /// When the application wrote the event.
    pub written_at: Timestamp,
    pub parked_at: Timestamp,
    /// The failed deliveries, or `None` if the event only waits behind an earlier one.
    refusal: Option<StoredRefusal>,
    pub skip: Option<Skip>,
    /// The size of the body.
    pub bytes: u64,
    /// The name and the type OID of each value in the body.
    columns: Vec<(String, u32)>,
}

/// Records when, by whom and why an event was skipped.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Skip {
    pub at: Timestamp,
    pub by: String,
    pub reason: String,
}

/// The stored form of a [`Refusal`]: the latest delivery failure, and the number and times of the
/// attempts.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct StoredRefusal {
    class: String,
    reason: String,
    code: Option<String>,
    fix: Option<String>,
    attempts: u32,
    /// Earlier releases do not store this.
    #[serde(default)]
    own_rejections: u32,
    first_at: Timestamp,
    last_at: Timestamp,
    /// This is set if the event is a dead letter that has yet to reach its dead-letter
    /// destination.
    #[serde(skip_serializing_if = "Option::is_none")]
    letter: Option<Box<PendingDeadLetter>>,
}

impl ParkedRecord {
    /// Converts an event to its record and its body.
    pub(super) fn from_event(parked: &ParkedEvent) -> (Self, Bytes) {
        let ParkedEvent { event, transaction, .. } = parked;
        let mut body = BytesMut::with_capacity(event.tuple.size());
        for value in event.tuple.values() {
            value.encode_into(&mut body);
        }

        let mut record = Self {
            id: parked.id.clone(),
            state: parked.state,
            sink: None,
            destination: String::new(),
            key: None,
            aggregate_id: event
                .text(Role::AggregateId)
                .map(|it| String::from_utf8_lossy(it).into_owned()),
            origin: outbox::origin(event).map(|(topic, id)| (topic, id.partition, id.offset)),
            xid: transaction.xid,
            written_at: Timestamp::from_micros(transaction.commit_time_micros),
            parked_at: Timestamp::now(),
            refusal: None,
            skip: None,
            bytes: body.len() as u64,
            columns: event.shape.columns.iter().map(|it| (it.name.clone(), it.type_oid)).collect(),
        };
        record.assign(Assignment::of(parked));
        if let Some(refusal) = &parked.refusal {
            record.record_rejection(refusal);
        }
        (record, body.freeze())
    }

    /// Rebuilds the event from this record and its `body`. Returns `None` if the body is malformed.
    ///
    /// `cached_shape` holds the shape of the previous event. It is reused if the columns match,
    /// because the router has already prepared its routes for that shape.
    pub(super) fn to_event(
        &self,
        table: &TableConfig,
        place: Place,
        body: &[u8],
        cached_shape: &mut Option<Arc<Shape>>,
    ) -> Option<ParkedEvent> {
        let columns: Vec<_> = self
            .columns
            .iter()
            .map(|(name, type_oid)| Column { name: name.clone(), type_oid: *type_oid })
            .collect();
        let tuple = Tuple::parse(Bytes::copy_from_slice(body), columns.len()).ok()?;

        if cached_shape.as_ref().is_some_and(|shape| shape.columns != columns) {
            *cached_shape = None;
        }
        let shape = Arc::clone(
            cached_shape.get_or_insert_with(|| Arc::new(Shape::resolve_lenient(table, columns))),
        );

        let commit_time_micros = self.written_at.as_micros();
        Some(ParkedEvent {
            place,
            transaction: Transaction {
                xid: self.xid,
                commit_lsn: place.commit_lsn,
                commit_time_micros,
            },
            event: OutboxEvent { shape, tuple },
            id: self.id.clone(),
            sink: self.sink.clone(),
            destination: self.destination.clone(),
            key: self.key(),
            refusal: self.refusal(),
            state: self.state,
            is_value_missing: false,
        })
    }

    /// Returns the record and the body of this event, whose row is `event`, after `skip` has erased
    /// it. Neither has anything that comes from the key, the value or the headers, or can quote
    /// them.
    pub(super) fn erased(&self, event: &OutboxEvent, skip: Skip) -> (Self, Bytes) {
        let mut columns = Vec::new();
        let mut body = BytesMut::new();
        for (column, value) in event.shape.columns.iter().zip(event.tuple.values()) {
            if LOCATING_COLUMNS.contains(&column.name.as_str()) {
                columns.push((column.name.clone(), column.type_oid));
                value.encode_into(&mut body);
            }
        }
        let record = Self {
            id: self.id.clone(),
            state: ParkedState::Skipped,
            sink: self.sink.clone(),
            destination: String::new(),
            key: None,
            aggregate_id: None,
            origin: self.origin.clone(),
            xid: self.xid,
            written_at: self.written_at,
            parked_at: self.parked_at,
            refusal: None,
            skip: Some(skip),
            bytes: body.len() as u64,
            columns,
        };
        (record, body.freeze())
    }

    /// Returns whether an operator has erased the event. Its columns show that, because an earlier
    /// release would drop a new field when it writes the record. Without the column `value`, no
    /// release can deliver the event.
    pub fn is_erased(&self) -> bool {
        self.state == ParkedState::Skipped
            && self.columns.iter().all(|(name, _)| LOCATING_COLUMNS.contains(&name.as_str()))
    }

    /// Sets the sink, destination and ordering key that routing has chosen.
    pub(super) fn assign(&mut self, Assignment { sink, destination, key }: Assignment) {
        let encode = |parts: Vec<Option<Bytes>>| {
            parts.into_iter().map(|part| part.map(|bytes| STANDARD.encode(bytes))).collect()
        };
        self.sink = sink;
        self.destination = destination;
        self.key = key.map(encode);
    }

    /// Records the latest delivery failure. If that makes the event a pending dead letter, it
    /// leaves its key's queue.
    pub(super) fn record_rejection(&mut self, refusal: &Refusal) {
        let Refusal {
            failure,
            attempts,
            own_rejections,
            first_failed_at: first_at,
            last_failed_at: last_at,
            letter,
        } = refusal;
        let text = failure.to_string();
        let code = failure.error_code();
        // The code is stored separately, and would otherwise appear twice when the failure is
        // restored.
        let reason =
            code.and_then(|code| text.strip_suffix(&format!(" ({code})"))).unwrap_or(&text);
        let class = CLASS_NAMES
            .iter()
            .find(|(class, _)| *class == failure.class())
            .map_or("", |(_, name)| name);
        self.refusal = Some(StoredRefusal {
            class: class.to_owned(),
            reason: reason.to_owned(),
            code: code.map(str::to_owned),
            fix: failure.known_fix().map(str::to_owned),
            attempts: *attempts,
            own_rejections: *own_rejections,
            first_at: *first_at,
            last_at: *last_at,
            letter: letter.clone(),
        });

        // When the event first becomes a pending dead letter, it gets the dead-letter destination
        // and loses its ordering key, so that the key's later events do not wait for it.
        //
        // Either of two signs shows that this has yet to be done. One is that the record still has
        // its key. The other also works for an event without a key: `attempts` restarts at 0 when
        // an event becomes a dead letter.
        let is_new_dead_letter = self.key.is_some() || *attempts == 0;
        if is_new_dead_letter && let Some(letter) = letter {
            self.key = None;
            self.destination = letter.destination.clone();
        }
    }

    /// Restores the history of the event's failed deliveries, if it has any.
    pub fn refusal(&self) -> Option<Refusal> {
        let StoredRefusal {
            class,
            reason,
            code,
            fix,
            attempts,
            own_rejections,
            first_at,
            last_at,
            letter,
        } = self.refusal.clone()?;
        let class = CLASS_NAMES
            .iter()
            .find(|(_, name)| *name == class)
            .map_or(FailureClass::Fixable, |(class, _)| *class);

        let mut failure = Failure::new(class, reason);
        if let Some(code) = code {
            failure = failure.code(code);
        }
        if let Some(fix) = fix {
            failure = failure.fix(fix);
        }
        Some(Refusal {
            failure,
            attempts,
            own_rejections,
            first_failed_at: first_at,
            last_failed_at: last_at,
            letter,
        })
    }

    /// The last rejection's message, without its code.
    pub fn reason(&self) -> Option<&str> {
        self.refusal.as_ref().map(|refusal| refusal.reason.as_str())
    }

    /// Decodes the parts of the ordering key.
    pub fn key(&self) -> Option<Vec<Option<Bytes>>> {
        let decode = |part: &Option<String>| Some(STANDARD.decode(part.as_ref()?).ok()?.into());
        Some(self.key.as_ref()?.iter().map(decode).collect())
    }

    /// The parts of the ordering key, joined with `/`.
    pub fn key_text(&self) -> Option<String> {
        let text =
            |part: Option<Bytes>| String::from_utf8_lossy(&part.unwrap_or_default()).into_owned();
        Some(self.key()?.into_iter().map(text).collect::<Vec<_>>().join("/"))
    }

    /// Returns the topic and the ID of the event's row in the outbox table.
    pub fn origin(&self) -> Option<(String, RowId)> {
        self.origin.clone().map(|(topic, partition, offset)| (topic, RowId { offset, partition }))
    }

    /// Returns whether the event still awaits delivery. A pending dead letter does, because it
    /// keeps its state until it reaches its dead-letter destination.
    pub fn is_waiting(&self) -> bool {
        matches!(self.state, ParkedState::Parked | ParkedState::Halted)
    }

    /// Returns a value that is equal for the events of one queue, which share a sink and an
    /// ordering key. An event without a key is a queue of its own, identified by its `place`.
    pub(super) fn queue_id(&self, place: Place) -> impl Eq + std::hash::Hash + use<'_> {
        let key_or_place = self.key.as_ref().ok_or(place);
        (&self.sink, key_or_place)
    }

    /// Returns whether the filter selects this event. The caller must check the filter's table.
    /// The filter's `to` names a sink or destination, and its `cause` is an error code.
    pub(super) fn is_selected(&self, filter: &ParkedFilter) -> bool {
        // The filter's `held` concerns only events in the relay's memory, so it does not affect a
        // stored record.
        let ParkedFilter { ids, key, to, cause, table, all, revives_skipped: _, held: _ } = filter;
        let code = self.refusal.as_ref().and_then(|refusal| refusal.code.as_ref());
        let matches_key = |key: &String| {
            self.aggregate_id.as_ref() == Some(key) || self.key_text().as_ref() == Some(key)
        };
        // The name can be that of a sink or a destination. It can also be the exchange or the
        // routing key of a RabbitMQ destination, which is stored as "exchange X, routing
        // key Y".
        let matches_destination = |name: &String| {
            self.sink.as_ref() == Some(name)
                || self.destination == *name
                || self.destination.starts_with(&format!("exchange {name}, routing key "))
                || self.destination.ends_with(&format!(", routing key {name}"))
        };

        // A filter without conditions selects nothing, unless it has `all`.
        let has_condition =
            !ids.is_empty() || [key, to, cause, table].iter().any(|it| it.is_some());
        (*all || has_condition)
            && (ids.is_empty() || ids.iter().any(|id| id.eq_ignore_ascii_case(&self.id)))
            && key.as_ref().is_none_or(matches_key)
            && to.as_ref().is_none_or(matches_destination)
            && cause
                .as_ref()
                .is_none_or(|cause| code.is_some_and(|code| code.eq_ignore_ascii_case(cause)))
    }
}

/// Encodes a place as a row name of 16 + 8 hexadecimal digits, so that names sort as places do.
pub(super) fn row_name(place: Place) -> String {
    format!("{:016x}{:08x}", place.commit_lsn.as_u64(), place.ordinal)
}

/// Decodes the result of [`row_name`]. With Cassandra, a place's commit LSN is the number of a page
/// of rows.
pub(super) fn parse_row_name(name: &str) -> Option<Place> {
    let (page, ordinal) = name.split_at_checked(16)?;
    let commit_lsn = Lsn::new(u64::from_str_radix(page, 16).ok()?);
    Some(Place { commit_lsn, ordinal: u32::from_str_radix(ordinal, 16).ok()? })
}
