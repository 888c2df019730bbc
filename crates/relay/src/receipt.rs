//! Packs receipts, the final outcomes of events, into the batches in which they are stored
//! (docs/receipts.md).
//!
//! The core collects them in [`Receipts`], the store writes each [`ReceiptBatch`] as one row, and
//! the audit reads them back. To keep receipts small, an event is identified by digests, and a
//! batch stores each distinct outcome only once.

use std::collections::HashMap;
use std::iter;
use std::sync::Arc;

use pgoutbox_outbox::{OutboxEvent, Role, Shape};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_sink::{ClusterIdentity, RecordOffset};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

/// The most events in one batch, which bounds the size of a stored row.
const MAX_BATCH_EVENTS: usize = 4096;
/// The multiplier of Fibonacci hashing, 2^64 divided by the golden ratio. It mixes a number into
/// the top bits.
const FIBONACCI_MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;
/// The digest of an unknown creation time. No known time has this digest.
const UNKNOWN_TIME_DIGEST: u16 = 0;

/// Identifies an event within its table. The digests are stored, so their computation must never
/// change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReceiptKey {
    /// A digest of the event's ID.
    pub id: u64,
    /// A digest of the creation time, which tells reused IDs apart.
    time_digest: u16,
}

/// The parts of an event that its receipt needs.
#[derive(Clone, Copy, Debug)]
pub struct EventIdentity<'a> {
    /// The row's layout, of which only the schema and table names are needed.
    pub shape: &'a Arc<Shape>,
    pub id: &'a [u8],
    /// The row's creation time, if it is known. It tells rows with the same ID apart.
    pub created: Option<Timestamp>,
}

/// What has become of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FinalOutcome {
    Delivered,
    DeadLettered,
    /// The configuration has discarded the event.
    Dropped,
    /// An operator has chosen not to send the event.
    Skipped,
    /// The audit found a processed row without a receipt, and an operator has accepted that it is
    /// not sent.
    Accepted,
}

/// How an event came to be at its destination, if the relay has not simply sent it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Via {
    /// A resend has sent it to the destination of its route.
    Resend,
    /// A resend has sent it to another destination, so its consumers did not get it that way.
    Redirect,
    /// An earlier session had sent it, and this one found it in Kafka. The receipt has the time of
    /// that lookup.
    Lookup,
}

impl Via {
    pub const fn is_resend(self) -> bool {
        matches!(self, Self::Resend | Self::Redirect)
    }
}

/// An outcome with the details that many events share.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize, Serialize)]
pub struct Disposition {
    pub outcome: FinalOutcome,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sink: Option<String>,
    /// A topic or an exchange.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// The Kafka cluster that acknowledged the event. Other sinks have none, and releases before
    /// 0.7.0 did not store it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterIdentity>,
    /// Releases before 0.10.0 neither store nor read this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<Via>,
    /// The route, setting or operator that decided not to deliver the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The explanation that was given for that decision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub key: ReceiptKey,
    pub disposition: Disposition,
    /// When the event was settled, accurate to 1 ms.
    pub at: Timestamp,
    /// Where Kafka stored the event, if that is known.
    pub record: Option<RecordOffset>,
}

/// Receipts of one table.
#[derive(Clone, Debug, Default)]
pub struct ReceiptBatch {
    /// The table's schema. It is empty for events from `pg_logical_emit_message`, whose `table` is
    /// the message prefix.
    pub schema: String,
    pub table: String,
    /// The oldest and the newest creation time; `None` unless every event has one.
    pub created: Option<(Timestamp, Timestamp)>,
    /// The start of the period that the batch covers, which is no later than its first event. The
    /// times in `details` are relative to this.
    pub settled_from: Timestamp,
    /// The distinct dispositions of the batch's events.
    pub dispositions: Vec<Disposition>,
    /// The concatenated [`ReceiptKey::to_bytes`] of the events. The key of a [`Via::Redirect`] is
    /// [inverted](ReceiptKey::inverted).
    pub keys: Vec<u8>,
    /// The rest of each receipt, in the order of `keys`. An event has three or four unsigned
    /// LEB128 numbers:
    ///
    /// 1. The index of its disposition.
    /// 2. The milliseconds since `settled_from`.
    /// 3. Its Kafka partition plus 1, or 0 if it has no record offset.
    /// 4. Its offset, unless the previous number is 0.
    pub details: Vec<u8>,
}

/// Collects receipts into batches.
#[derive(Debug, Default)]
pub struct Receipts {
    batches: Vec<ReceiptBatch>,
    /// By schema and table name, the index of the batch that takes the table's next receipt.
    open: HashMap<(String, String), usize>,
    /// The shape and batch index of the latest event. The next one usually has that shape, which
    /// saves a lookup in `open`.
    latest: Option<(Arc<Shape>, usize)>,
    /// For each batch, a map from a disposition to its index in [`ReceiptBatch::dispositions`].
    indexes: Vec<foldhash::HashMap<Disposition, usize>>,
    /// The number of receipts in all batches.
    count: usize,
}

impl<'a> EventIdentity<'a> {
    pub fn of(event: &'a OutboxEvent) -> Self {
        // `receipt_time` is the row's creation time, from the column that was chosen for receipts.
        let created = event.receipt_time();
        Self { shape: &event.shape, id: event.text(Role::Id).unwrap_or_default(), created }
    }
}

impl ReceiptKey {
    /// The length of the stored form.
    pub const BYTES: usize = 10;

    /// `id` is the text of the row's ID column. Trailing spaces do not count, because `char(n)`
    /// adds them.
    pub fn new(id: &[u8], created: Option<Timestamp>) -> Self {
        let length = id.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1);
        let time_digest = |created: Timestamp| {
            let mixed = created.as_micros().cast_unsigned().wrapping_mul(FIBONACCI_MULTIPLIER);
            let top_16_bits = u16::try_from(mixed >> 48).unwrap_or_default();
            top_16_bits.max(UNKNOWN_TIME_DIGEST + 1)
        };
        Self {
            id: SipHasher13::new().hash(id.get(..length).unwrap_or(id)),
            time_digest: created.map_or(UNKNOWN_TIME_DIGEST, time_digest),
        }
    }

    /// Returns a key that matches every event whose ID has the digest `id`.
    pub fn with_any_time(id: u64) -> Self {
        Self { id, time_digest: UNKNOWN_TIME_DIGEST }
    }

    /// Whether the key has a creation time, and so tells the rows with one ID apart.
    pub fn has_time(self) -> bool {
        self.time_digest != UNKNOWN_TIME_DIGEST
    }

    /// Whether both keys can belong to the same event. An unknown creation time matches any time,
    /// because one key may come from the stream and the other from a query of the table, and
    /// either can lack that column.
    pub fn matches(self, other: Self) -> bool {
        let is_time_unknown = !self.has_time() || !other.has_time();
        self.id == other.id && (self.time_digest == other.time_digest || is_time_unknown)
    }

    /// Returns the key under which the receipt of a [`Via::Redirect`] is stored. The audit of every
    /// release takes a row's own key as proof of its outcome, which a copy elsewhere is not.
    /// Inverting the result restores the key.
    #[must_use]
    pub const fn inverted(self) -> Self {
        Self { id: !self.id, ..self }
    }

    /// Returns the stored form: the ID's digest and then the time's, both big-endian.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let [a, b, c, d, e, f, g, h] = self.id.to_be_bytes();
        let [i, j] = self.time_digest.to_be_bytes();
        [a, b, c, d, e, f, g, h, i, j]
    }

    /// The keys in a concatenation of [`ReceiptKey::to_bytes`].
    pub fn unpack(bytes: &[u8]) -> impl Iterator<Item = Self> {
        let (keys, _remainder) = bytes.as_chunks();
        keys.iter().map(|&[id @ .., high, low]: &[u8; Self::BYTES]| Self {
            id: u64::from_be_bytes(id),
            time_digest: u16::from_be_bytes([high, low]),
        })
    }
}

impl Disposition {
    /// Creates a disposition that names no sink, destination or cluster.
    pub fn new(outcome: FinalOutcome, by: Option<String>, reason: Option<String>) -> Self {
        Self { outcome, sink: None, destination: None, cluster: None, via: None, by, reason }
    }

    pub fn is_redirect(&self) -> bool {
        self.via == Some(Via::Redirect)
    }
}

impl ReceiptBatch {
    /// Decodes the batch's receipts. The iterator ends early if the batch is malformed.
    pub fn receipts(&self) -> impl Iterator<Item = Receipt> {
        let entries = ReceiptKey::unpack(&self.keys).zip(self.decode_details());
        entries.map_while(|(key, (index, at, record))| {
            let disposition = self.dispositions.get(index)?.clone();
            let key = if disposition.is_redirect() { key.inverted() } else { key };
            Some(Receipt { key, disposition, at, record })
        })
    }

    /// Returns the last Kafka record of each disposition and partition, with the time at which its
    /// event was settled. It does not need `keys`.
    pub fn last_records(&self) -> impl Iterator<Item = (&Disposition, Timestamp, RecordOffset)> {
        let mut last = foldhash::HashMap::default();
        for (index, at, record) in self.decode_details() {
            if let Some(record) = record {
                last.insert((index, record.partition), (at, record));
            }
        }
        last.into_iter().filter_map(|((index, _), (at, record))| {
            Some((self.dispositions.get(index)?, at, record))
        })
    }

    /// Moves [`Self::settled_from`] back to `start`, to within 1 ms. The receipts keep their times.
    pub fn extend_back_to(&mut self, start: Timestamp) {
        let entries: Vec<_> = self.decode_details().collect();
        let millis = self.settled_from.as_micros().saturating_sub(start.as_micros()).max(0) / 1000;
        self.settled_from = self.settled_from.plus_micros(-millis * 1000);
        self.details.clear();
        for (index, settled_at, record) in entries {
            self.encode_details(index, settled_at, record);
        }
    }

    /// Appends the details of one event. `index` is that of its disposition.
    fn encode_details(
        &mut self,
        index: usize,
        settled_at: Timestamp,
        record: Option<RecordOffset>,
    ) {
        let micros = settled_at.as_micros().saturating_sub(self.settled_from.as_micros());
        write_leb128(&mut self.details, index as u64);
        write_leb128(&mut self.details, u64::try_from(micros / 1000).unwrap_or(0));
        write_leb128(&mut self.details, record.map_or(0, |it| u64::from(it.partition) + 1));
        if let Some(record) = record {
            write_leb128(&mut self.details, record.offset);
        }
    }

    /// Decodes each event's disposition index, time and record, up to the first malformed entry.
    fn decode_details(&self) -> impl Iterator<Item = (usize, Timestamp, Option<RecordOffset>)> {
        let mut details = self.details.iter().copied();
        iter::from_fn(move || {
            let index = usize::try_from(read_leb128(&mut details)?).ok()?;
            let millis = i64::try_from(read_leb128(&mut details)?).ok()?;
            let micros = millis.checked_mul(1000)?;
            let partition_plus_one = read_leb128(&mut details)?;
            let record = match partition_plus_one.checked_sub(1) {
                None => None,
                Some(partition) => Some(RecordOffset {
                    partition: partition.try_into().ok()?,
                    offset: read_leb128(&mut details)?,
                }),
            };
            let at = Timestamp::from_micros(self.settled_from.as_micros().checked_add(micros)?);
            Some((index, at, record))
        })
    }

    fn is_full(&self) -> bool {
        self.keys.len() >= MAX_BATCH_EVENTS * ReceiptKey::BYTES
    }
}

impl Receipts {
    pub fn count(&self) -> usize {
        self.count
    }

    /// Adds an event's receipt. `record` is where Kafka stored the event, if that is known.
    pub fn add_event(
        &mut self,
        EventIdentity { shape, id, created }: EventIdentity<'_>,
        disposition: &Disposition,
        settled_at: Timestamp,
        record: Option<RecordOffset>,
    ) {
        let batch = match &self.latest {
            Some((latest, batch)) if Arc::ptr_eq(latest, shape) && self.has_room(*batch) => *batch,
            _ => {
                let batch = self.open_batch(&shape.schema, &shape.table, settled_at);
                self.latest = Some((Arc::clone(shape), batch));
                batch
            }
        };
        self.push(batch, ReceiptKey::new(id, created), created, disposition, settled_at, record);
    }

    /// Adds a receipt for an event of which only the [`ReceiptKey`] and the creation time are
    /// known, and so no Kafka offset.
    pub fn add_key(
        &mut self,
        (schema, table): (&str, &str),
        key: ReceiptKey,
        created: Option<Timestamp>,
        disposition: &Disposition,
        settled_at: Timestamp,
    ) {
        let batch = self.open_batch(schema, table, settled_at);
        self.push(batch, key, created, disposition, settled_at, /* record */ None);
    }

    pub fn batches(&self) -> &[ReceiptBatch] {
        &self.batches
    }

    pub fn into_batches(self) -> Vec<ReceiptBatch> {
        self.batches
    }

    fn has_room(&self, batch: usize) -> bool {
        self.batches.get(batch).is_some_and(|it| !it.is_full())
    }

    /// Returns the index of a batch of this table that has room, and starts a new batch if
    /// necessary.
    fn open_batch(&mut self, schema: &str, table: &str, settled_from: Timestamp) -> usize {
        let name = (schema.to_owned(), table.to_owned());
        if let Some(batch) = self.open.get(&name).filter(|batch| self.has_room(**batch)) {
            return *batch;
        }
        let (schema, table) = name.clone();
        let batch = self.batches.len();
        self.batches.push(ReceiptBatch { schema, table, settled_from, ..ReceiptBatch::default() });
        self.indexes.push(foldhash::HashMap::default());
        self.open.insert(name, batch);
        batch
    }

    /// Encodes a receipt, and appends it to the batch with this index.
    fn push(
        &mut self,
        batch: usize,
        key: ReceiptKey,
        created: Option<Timestamp>,
        disposition: &Disposition,
        settled_at: Timestamp,
        record: Option<RecordOffset>,
    ) {
        let Some((batch, indexes)) = self.batches.get_mut(batch).zip(self.indexes.get_mut(batch))
        else {
            return;
        };

        // Most batches have only one disposition, so comparing with the first usually saves the
        // hash lookup.
        let index = if batch.dispositions.first() == Some(disposition) {
            0
        } else if let Some(index) = indexes.get(disposition) {
            *index
        } else {
            indexes.insert(disposition.clone(), batch.dispositions.len());
            batch.dispositions.push(disposition.clone());
            batch.dispositions.len() - 1
        };

        batch.created = match (batch.created, created) {
            (_, Some(time)) if batch.keys.is_empty() => Some((time, time)),
            (Some((oldest, newest)), Some(time)) => Some((oldest.min(time), newest.max(time))),
            // This event or an earlier one has no creation time.
            _ => None,
        };

        let key = if disposition.is_redirect() { key.inverted() } else { key };
        batch.keys.extend_from_slice(&key.to_bytes());
        batch.encode_details(index, settled_at, record);
        self.count += 1;
    }
}

/// Appends a number with 7 bits per byte, lowest first. The top bit of a byte is set if another
/// byte follows.
fn write_leb128(bytes: &mut Vec<u8>, mut number: u64) {
    loop {
        let [low, ..] = number.to_le_bytes();
        number >>= 7;
        if number == 0 {
            bytes.push(low);
            return;
        }
        bytes.push(low | 0x80);
    }
}

/// Reads one number, or returns `None` if it is truncated or too long.
fn read_leb128(bytes: &mut impl Iterator<Item = u8>) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = bytes.next()?;
        number |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests;
