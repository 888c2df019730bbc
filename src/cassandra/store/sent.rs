//! `pgoutbox_sent`: the rows that a relay has settled. A row that is missing here counts as unsent.
//!
//! A record has the rows of one second, each as a 16-byte offset and a 4-byte partition. Records are only ever added, under
//! random page numbers, so they need no fencing.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use super::table::StatePartition;
use crate::cassandra::client::{Client, Consistency, Param, Query, TableName, batches};
use crate::cassandra::offset::Offset;
use crate::cassandra::outbox::RowId;
use crate::cassandra::scan::Chunk;
use crate::cassandra::schema;
use crate::config::CassandraConfig;
use crate::primitives::failure::Failure;

const ENTRY: usize = 20;
/// Most bytes of one record.
const RECORD: usize = 10_000 * ENTRY;

#[derive(Clone, Debug)]
pub struct SentLog {
    client: Client,
    table: TableName,
    relay: String,
}

/// Rows to record, by topic, minute and second.
#[derive(Debug, Default)]
pub struct SentRows(BTreeMap<(Arc<str>, i64), BTreeMap<i64, Vec<u8>>>);

impl SentRows {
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
        for (minute, seconds) in other.0 {
            let own = self.0.entry(minute).or_default();
            seconds
                .into_iter()
                .for_each(|(second, record)| own.entry(second).or_default().extend(record));
        }
    }

    pub fn count(&self) -> usize {
        self.0.values().flat_map(BTreeMap::values).map(Vec::len).sum::<usize>() / ENTRY
    }
}

impl SentLog {
    pub fn new(relay: &StatePartition, config: &CassandraConfig) -> Self {
        Self {
            client: relay.client.clone(),
            table: schema::sent(config).name,
            relay: relay.key.clone(),
        }
    }

    /// Removes from `rows` what it has written.
    pub async fn write(&self, rows: &mut SentRows) -> Result<(), Failure> {
        let text: Arc<str> = format!(
            "INSERT INTO {} (relay, topic, minute, second, page, offsets) VALUES (?, ?, ?, ?, ?, ?)",
            self.table.cql()
        )
        .into();
        while let Some(entry) = rows.0.first_entry() {
            let (topic, minute) = entry.key();
            let mut inserts = Vec::new();
            for (second, records) in entry.get() {
                inserts.extend(records.chunks(RECORD).map(|record| {
                    let numbers = [*minute, *second, rand::random()].map(Param::Int);
                    let values =
                        [(*self.relay).into(), (**topic).into()].into_iter().chain(numbers);
                    Query::new(
                        Arc::clone(&text),
                        values.chain([Param::Bytes(record.to_vec().into())]).collect::<Vec<_>>(),
                    )
                }));
            }
            for batch in batches(inserts) {
                self.client.batch(&self.table, &batch).await?;
            }
            entry.remove();
        }
        Ok(())
    }

    /// The rows of the chunk that are `wanted` but not recorded.
    pub async fn missing(
        &self,
        topic: &str,
        chunk: &Chunk,
        wanted: impl Fn(RowId) -> bool,
    ) -> Result<HashSet<RowId>, Failure> {
        let ids = chunk.rows.iter().map(|row| row.id).filter(|id| wanted(*id)).collect();
        self.unrecorded(topic, chunk.minute, ids).await
    }

    /// Those of the rows that are not recorded under `minute`.
    pub async fn unrecorded(
        &self,
        topic: &str,
        minute: i64,
        mut missing: HashSet<RowId>,
    ) -> Result<HashSet<RowId>, Failure> {
        let (Some(first), Some(last)) = (missing.iter().min(), missing.iter().max()) else {
            return Ok(missing);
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
                records.iter().filter_map(|row| row.bytes(0)).flat_map(|it| it.chunks(ENTRY));
            for id in entries.filter_map(entry) {
                missing.remove(&id);
            }
        }
        Ok(missing)
    }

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
                if let (true, Some(topic), Some(minute)) =
                    (row.text(0) == Some(&self.relay), row.text(1), row.int(2))
                {
                    self.delete(topic, minute).await?;
                }
            }
        }
        Ok(())
    }
}

fn entry(bytes: &[u8]) -> Option<RowId> {
    let (offset, partition) = bytes.split_last_chunk()?;
    Some(RowId { offset: Offset::from_bytes(offset)?, partition: u32::from_be_bytes(*partition) })
}
