//! One scan of a table for rows without a receipt, in steps of bounded time and memory.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use tokio_postgres::SimpleQueryRow;

use super::Expectation;
use super::search::{ReceiptSearch, WantedKeys};
use crate::outbox::time_micros;
use crate::postgres::client::SqlSession;
use crate::postgres::store::Stored;
use crate::postgres::store::receipts::{Findings, MAX_UNACCOUNTED, UnaccountedRow};
use crate::postgres::table::scan::{BlockScan, ScanLimits, TableFile};
use crate::postgres::table::sql::{Condition, Expression};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::receipt::ReceiptKey;

const LIMITS: ScanLimits = ScanLimits {
    lock_timeout: Duration::from_millis(200),
    statement_timeout: Duration::from_secs(30),
    max_blocks: 1024,
};
/// Rows whose receipts are searched together.
const BATCH: usize = 50_000;

#[derive(Debug)]
pub struct Comparison {
    pub(super) expected: Expectation,
    pub(super) scan: BlockScan,
    columns: [Expression; 3],
    /// The IDs of `batch`, concatenated.
    ids: String,
    batch: Vec<(ReceiptKey, Option<Timestamp>, Range<usize>)>,
    pub(super) search: ReceiptSearch,
    /// Rows that are known to be unaccounted.
    listed: Vec<ReceiptKey>,
    pub compared: u64,
    /// The other rows without a receipt. The scan ends early once these would fill the list.
    pub found: Vec<UnaccountedRow>,
    /// The partitions with rows that cannot be compared until they are published, and the oldest creation time of those.
    pub(super) unpublished: BTreeMap<u32, Timestamp>,
}

impl Comparison {
    /// Compares the expected rows that `select` chooses in each of the table's `files`, except those that are `listed`.
    pub async fn begin(
        session: &SqlSession,
        expected: Expectation,
        files: &[TableFile],
        select: impl Fn(&TableFile) -> Option<Condition>,
        listed: &[UnaccountedRow],
    ) -> Result<Self, Failure> {
        let table = &expected.table;
        let scan =
            BlockScan::by_partition(session, table, files, select, &expected.events(), LIMITS)
                .await?;
        let columns = [
            Expression::column(&table.id),
            Expression::from_sql(table.creation_time().map_or("NULL".to_owned(), |it| it.sql)),
            Expression::from_sql(format!("CASE WHEN NOT {} THEN tableoid END", expected.rows())),
        ];
        let listed = listed.iter().filter(|row| row.may_be_in(table, &expected.state));
        Ok(Self {
            listed: listed.map(|row| row.key).collect(),
            expected,
            scan,
            columns,
            ids: String::new(),
            batch: Vec::new(),
            search: ReceiptSearch::default(),
            compared: 0,
            found: Vec::new(),
            unpublished: BTreeMap::new(),
        })
    }

    pub fn relay(&self) -> &str {
        &self.expected.relay
    }

    /// Returns whether more steps remain. Fails if the table was rewritten meanwhile; after any other failure, it can be retried.
    pub async fn step(&mut self, session: &SqlSession) -> Result<bool, Failure> {
        if !self.scan.is_done() && self.batch.len() < BATCH {
            self.read_blocks(session).await?;
        }
        if self.scan.is_done() || self.batch.len() >= BATCH {
            self.look_up(session).await?;
        }
        Ok(!self.scan.is_done() && self.found.len() < MAX_UNACCOUNTED)
    }

    /// Lists the rows that were found, except those whose receipts have expired or were discarded during the scan.
    pub async fn list_found(&self, session: &SqlSession) -> Result<(), Failure> {
        if self.found.is_empty() {
            return Ok(());
        }
        let relays = Stored::all(session).await?;
        let mut rows = self.found.clone();
        for state in relays.iter().filter(|it| it.set() == self.relay()).filter_map(Stored::current)
        {
            rows.retain(|row| {
                !row.created_at.is_some_and(|it| self.expected.is_released(state, it))
            });
        }
        Findings { session, relay: self.relay() }.add(&rows).await
    }

    async fn read_blocks(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let Self { scan, columns, ids, batch, unpublished, .. } = self;
        let take = |row: &SimpleQueryRow| {
            let id = row.get(0).unwrap_or_default();
            let start = ids.len();
            let created =
                row.get(1).and_then(|it| time_micros(it.as_bytes())).map(Timestamp::from_micros);
            if let Some(partition) = row.get(2).and_then(|it| it.parse().ok()) {
                let created = created.unwrap_or(Timestamp::from_micros(i64::MAX));
                let oldest = unpublished.entry(partition).or_insert(created);
                *oldest = created.min(*oldest);
            } else {
                ids.push_str(id);
                batch.push((ReceiptKey::new(id.as_bytes(), created), created, start..ids.len()));
            }
            Ok(())
        };
        scan.read(session, columns, take).await?;
        scan.advance(session).await
    }

    /// Compares the rows that were read so far, and frees their memory.
    pub(super) async fn look_up(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let mut wanted = WantedKeys::default();
        self.batch.iter().for_each(|(key, created, _)| wanted.insert(*key, *created));
        self.listed.iter().for_each(|key| _ = wanted.remove_matches(*key));
        self.search.run(session, &self.expected, &mut wanted).await?;
        self.compared += self.batch.len() as u64;
        let table = &self.expected.table;
        let found_at = Timestamp::now();
        let missing = self.batch.drain(..).filter(|(key, ..)| wanted.contains(*key));
        let room = MAX_UNACCOUNTED.saturating_sub(self.found.len());
        self.found.extend(missing.take(room).map(|(key, created_at, id)| UnaccountedRow {
            table_oid: table.oid,
            table: table.name.to_string(),
            id: self.ids.get(id).unwrap_or_default().to_owned(),
            id_column: table.id_signature(),
            created_at,
            found_at,
            key,
        }));
        (self.ids, self.batch) = Default::default();
        Ok(())
    }
}
