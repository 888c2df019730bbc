//! The stored form of a parked event: a JSON document, and the row's values as the body.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::cassandra::offset::Offset;
use crate::cassandra::outbox::{self, RowId};
use crate::config::TableConfig;
use crate::outbox::{Column, OutboxEvent, Place, Role, Shape, Transaction, Tuple};
use crate::primitives::failure::{CLASSES, Class, Failure};
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::relay::parked::{Assignment, Fate, ParkedEvent, ParkedFilter, PendingLetter, Refusal};

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Record {
    pub id: String,
    pub fate: Fate,
    pub sink: Option<String>,
    pub destination: String,
    /// The parts of the ordering key, in Base64.
    key: Option<Vec<Option<String>>>,
    aggregate_id: Option<String>,
    /// Topic, partition and offset.
    origin: Option<(String, u32, Offset)>,
    xid: u32,
    pub written_at: Timestamp,
    pub parked_at: Timestamp,
    refusal: Option<StoredRefusal>,
    pub skip: Option<Skip>,
    pub bytes: u64,
    /// Names and types.
    columns: Vec<(String, u32)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Skip {
    pub at: Timestamp,
    pub by: String,
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct StoredRefusal {
    class: String,
    reason: String,
    code: Option<String>,
    fix: Option<String>,
    attempts: u32,
    first_at: Timestamp,
    last_at: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    letter: Option<Box<PendingLetter>>,
}

impl Record {
    /// With its body.
    pub(super) fn of(parked: &ParkedEvent) -> (Self, Bytes) {
        let ParkedEvent { event, transaction, .. } = parked;
        let mut body = BytesMut::with_capacity(event.tuple.size());
        event.tuple.values().for_each(|value| value.put(&mut body));
        let mut record = Self {
            id: parked.id.clone(),
            fate: parked.fate,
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
        parked.refusal.iter().for_each(|refusal| record.refuse(refusal));
        (record, body.freeze())
    }

    /// `shape` is that of the previous event, which the router has a plan for.
    pub(super) fn event(
        &self,
        table: &TableConfig,
        place: Place,
        body: &[u8],
        shape: &mut Option<Arc<Shape>>,
    ) -> Option<ParkedEvent> {
        let columns: Vec<_> = self
            .columns
            .iter()
            .map(|(name, type_oid)| Column { name: name.clone(), type_oid: *type_oid })
            .collect();
        let tuple = Tuple::parse(Bytes::copy_from_slice(body), columns.len()).ok()?;
        shape.take_if(|shape| shape.columns != columns);
        let shape = Arc::clone(shape.get_or_insert_with(|| Arc::new(Shape::of(table, columns))));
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
            fate: self.fate,
        })
    }

    pub(super) fn assign(&mut self, Assignment { sink, destination, key }: Assignment) {
        let encode = |parts: Vec<Option<Bytes>>| {
            parts.into_iter().map(|it| it.map(|it| STANDARD.encode(it))).collect()
        };
        self.sink = sink;
        self.destination = destination;
        self.key = key.map(encode);
    }

    pub(super) fn refuse(
        &mut self,
        Refusal { failure, attempts, first_at, last_at, letter }: &Refusal,
    ) {
        let text = failure.to_string();
        let code = failure.peer_code();
        let reason =
            code.and_then(|code| text.strip_suffix(&format!(" ({code})"))).unwrap_or(&text);
        let class = CLASSES
            .iter()
            .find(|(class, _)| *class == failure.class())
            .map_or("", |(_, name)| name);
        self.refusal = Some(StoredRefusal {
            class: class.to_owned(),
            reason: reason.to_owned(),
            code: code.map(str::to_owned),
            fix: failure.known_fix().map(str::to_owned),
            attempts: *attempts,
            first_at: *first_at,
            last_at: *last_at,
            letter: letter.clone(),
        });
        if let Some(letter) = letter.as_ref().filter(|_| self.key.is_some() || *attempts == 0) {
            self.key = None;
            self.destination = letter.destination.clone();
        }
    }

    pub fn refusal(&self) -> Option<Refusal> {
        let StoredRefusal { class, reason, code, fix, attempts, first_at, last_at, letter } =
            self.refusal.clone()?;
        let class = CLASSES
            .iter()
            .find(|(_, name)| *name == class)
            .map_or(Class::Fixable, |(class, _)| *class);
        let failure = code.into_iter().fold(Failure::new(class, reason), Failure::code);
        Some(Refusal {
            failure: fix.into_iter().fold(failure, Failure::fix),
            attempts,
            first_at,
            last_at,
            letter,
        })
    }

    /// The last rejection's message, without its code.
    pub fn reason(&self) -> Option<&str> {
        self.refusal.as_ref().map(|refusal| refusal.reason.as_str())
    }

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

    pub(super) fn origin(&self) -> Option<(String, RowId)> {
        self.origin.clone().map(|(topic, partition, offset)| (topic, RowId { offset, partition }))
    }

    pub fn is_waiting(&self) -> bool {
        matches!(self.fate, Fate::Parked | Fate::Halted)
    }

    /// Equal for the events of one queue. Each event without a key has its own queue.
    pub(super) fn queue(&self, place: Place) -> impl Eq + std::hash::Hash + use<'_> {
        (&self.sink, self.key.as_ref().ok_or(place))
    }

    /// Whether the filter selects it, apart from the table.
    pub(super) fn is_selected(&self, filter: &ParkedFilter) -> bool {
        let ParkedFilter { ids, key, to, cause, table, all, held: _ } = filter;
        let code = self.refusal.as_ref().and_then(|refusal| refusal.code.as_ref());
        let is_key = |key: &String| {
            self.aggregate_id.as_ref() == Some(key) || self.key_text().as_ref() == Some(key)
        };
        let is_to = |name: &String| {
            self.sink.as_ref() == Some(name)
                || self.destination == *name
                || self.destination.starts_with(&format!("exchange {name}, routing key "))
                || self.destination.ends_with(&format!(", routing key {name}"))
        };
        (*all || !ids.is_empty() || [key, to, cause, table].iter().any(|it| it.is_some()))
            && (ids.is_empty() || ids.iter().any(|id| id.eq_ignore_ascii_case(&self.id)))
            && key.as_ref().is_none_or(is_key)
            && to.as_ref().is_none_or(is_to)
            && cause
                .as_ref()
                .is_none_or(|cause| code.is_some_and(|code| code.eq_ignore_ascii_case(cause)))
    }
}

/// A row's name, which sorts as its place does.
pub(super) fn name(place: Place) -> String {
    format!("{:016x}{:08x}", place.commit_lsn.as_u64(), place.ordinal)
}

pub(super) fn place(name: &str) -> Option<Place> {
    let (page, ordinal) = name.split_at_checked(16)?;
    let commit_lsn = Lsn::new(u64::from_str_radix(page, 16).ok()?);
    Some(Place { commit_lsn, ordinal: u32::from_str_radix(ordinal, 16).ok()? })
}
