//! Reads and writes the sent log, which lists the outbox rows that a relay has settled.
//!
//! A row that is missing from the log is unprocessed, so a sweep sends it, and retention keeps it.
//!
//! An *entry* identifies an outbox row by its offset and its partition number. A *record* is a row
//! of the log. Its column `offsets` concatenates entries whose offsets fall within the same second.
//!
//! The log's primary key ends with `page`, which is a random number, so no write replaces another.
//! Even a write from an instance that has lost its lease is therefore harmless.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use pgoutbox_config::CassandraConfig;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

use super::table::StatePartition;
use crate::client::{Client, Consistency, Param, Query, TableName, split_into_batches};
use crate::offset::Offset;
use crate::outbox::RowId;
use crate::scan::Chunk;
use crate::schema;

/// An entry has a 16-byte offset and a 4-byte partition number.
const ENTRY_BYTES: usize = 20;
const MAX_RECORD_BYTES: usize = 10_000 * ENTRY_BYTES;

#[derive(Clone, Debug)]
pub struct SentLog {
    client: Client,
    table: TableName,
    /// The key that identifies the relay, both here and in the state table.
    relay: String,
}

/// The rows that are yet to be recorded. It maps a topic and minute, and then a second, to the
/// concatenated entries.
#[derive(Debug, Default)]
pub struct SentRows(BTreeMap<(Arc<str>, i64), BTreeMap<i64, Vec<u8>>>);

impl SentRows {
    /// Adds rows that the scan of `minute` has read.
    pub fn add(&mut self, topic: &Arc<str>, minute: i64, ids: impl IntoIterator<Item = RowId>) {
        let mut ids = ids.into_iter().peekable();
        if ids.peek().is_none() {
            return;
        }
        let seconds = self.0.entry((Arc::clone(topic), minute)).or_default();
        for RowId { offset, partition } in ids {
            let record = seconds.entry(offset.second()).or_default();
            record.extend(offset.to_bytes());
            record.extend(partition.to_be_bytes());
        }
    }

    pub fn append(&mut self, other: Self) {
        for (topic_and_minute, seconds) in other.0 {
            let own_seconds = self.0.entry(topic_and_minute).or_default();
            for (second, entries) in seconds {
                own_seconds.entry(second).or_default().extend(entries);
            }
        }
    }

    /// Returns the number of rows.
    pub fn count(&self) -> usize {
        self.0.values().flat_map(BTreeMap::values).map(Vec::len).sum::<usize>() / ENTRY_BYTES
    }
}

impl SentLog {
    /// Creates the log of the relay that keeps its state in `relay`, a partition of the state
    /// table.
    pub fn new(relay: &StatePartition, config: &CassandraConfig) -> Self {
        Self {
            client: relay.client.clone(),
            table: schema::sent(config).name,
            relay: relay.key.clone(),
        }
    }

    /// Records `rows`, and removes each minute from them once it is written. After a failure,
    /// `rows` has the unwritten minutes.
    #[boxed]
    pub async fn write(&self, rows: &mut SentRows) -> Result<(), Failure> {
        let text: Arc<str> = format!(
            "INSERT INTO {} (relay, topic, minute, second, page, offsets) VALUES (?, ?, ?, ?, ?, ?)",
            self.table.cql()
        )
        .into();

        while let Some(minute_rows) = rows.0.first_entry() {
            let (topic, minute) = minute_rows.key();
            let mut inserts = Vec::new();
            for (second, entries) in minute_rows.get() {
                for record in entries.chunks(MAX_RECORD_BYTES) {
                    let page = rand::random();
                    let values = [
                        (*self.relay).into(),
                        (**topic).into(),
                        Param::Int(*minute),
                        Param::Int(*second),
                        Param::Int(page),
                        Param::Bytes(record.to_vec().into()),
                    ];
                    inserts.push(Query::new(Arc::clone(&text), values));
                }
            }
            for batch in split_into_batches(inserts) {
                self.client.batch(&self.table, &batch).await?;
            }
            minute_rows.remove();
        }
        Ok(())
    }

    /// Returns the IDs of the scanned rows in `chunk` that pass the filter `should_check`, and are
    /// not in the log.
    pub async fn unrecorded_in_chunk(
        &self,
        topic: &str,
        chunk: &Chunk,
        should_check: impl Fn(RowId) -> bool,
    ) -> Result<HashSet<RowId>, Failure> {
        let ids = chunk.rows.iter().map(|row| row.id).filter(|id| should_check(*id)).collect();
        self.unrecorded(topic, chunk.minute, ids).await
    }

    /// Returns those of `ids` that the log does not have under `minute`.
    pub async fn unrecorded(
        &self,
        topic: &str,
        minute: i64,
        mut ids: HashSet<RowId>,
    ) -> Result<HashSet<RowId>, Failure> {
        let (Some(first), Some(last)) = (ids.iter().min(), ids.iter().max()) else {
            return Ok(ids);
        };
        let text = format!(
            "SELECT offsets FROM {} WHERE relay = ? AND topic = ? AND minute = ? AND second >= ? AND second <= ?",
            self.table.cql()
        );
        let [minute, first, last] =
            [minute, first.offset.second(), last.offset.second()].map(Param::Int);
        let query = Query::new(text, [(*self.relay).into(), topic.into(), minute, first, last]);

        let mut pages = self.client.pages(&self.table, query, Consistency::Quorum);
        while let Some(records) = pages.next().await? {
            let entries =
                records.iter().filter_map(|row| row.bytes(0)).flat_map(|it| it.chunks(ENTRY_BYTES));
            for id in entries.filter_map(decode_entry) {
                ids.remove(&id);
            }
        }
        Ok(ids)
    }

    /// Deletes the records of one topic and minute.
    pub async fn delete(&self, topic: &str, minute: i64) -> Result<(), Failure> {
        let text = format!(
            "DELETE FROM {} WHERE relay = ? AND topic = ? AND minute = ?",
            self.table.cql()
        );
        let query = Query::new(text, [(*self.relay).into(), topic.into(), minute.into()]);
        self.client.run(&self.table, &query, Consistency::Quorum).await.map(drop)
    }

    /// Deletes all records of the relay, with a scan of the table.
    pub async fn delete_all(&self) -> Result<(), Failure> {
        let query = Query::new(
            format!("SELECT DISTINCT relay, topic, minute FROM {}", self.table.cql()),
            [],
        );
        let mut pages = self.client.pages(&self.table, query, Consistency::Quorum);
        while let Some(rows) = pages.next().await? {
            for row in &rows {
                let is_own = row.text(0) == Some(&self.relay);
                if is_own
                    && let Some(topic) = row.text(1)
                    && let Some(minute) = row.int(2)
                {
                    self.delete(topic, minute).await?;
                }
            }
        }
        Ok(())
    }
}

fn decode_entry(bytes: &[u8]) -> Option<RowId> {
    let (offset, partition) = bytes.split_last_chunk()?;
    Some(RowId { offset: Offset::from_bytes(offset)?, partition: u32::from_be_bytes(*partition) })
}
