//! One scan of a table for rows without a receipt, in steps of bounded time and memory.

use std::ops::Range;

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::Expectation;
use super::search::{ReceiptSearch, WantedKeys};
use crate::outbox::time_micros;
use crate::postgres::client::SqlSession;
use crate::postgres::store::receipts::{MAX_UNACCOUNTED, UnaccountedRow};
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::receipt::ReceiptKey;

/// Blocks per step, over all partitions.
const BLOCKS: usize = 1024;
/// Rows whose receipts are searched together.
const BATCH: usize = 50_000;

// Only a scan by location reads just these blocks.
const PINNED: &str = "\
SET LOCAL lock_timeout = '200ms'; SET LOCAL statement_timeout = '30s'; SET LOCAL row_security = off;
SET LOCAL enable_seqscan = off; SET LOCAL enable_indexscan = off; SET LOCAL enable_bitmapscan = off;";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableSize {
    pub bytes: u64,
    /// Of the largest partition.
    blocks: u64,
    /// Changes when a rewrite moves the rows.
    files: String,
}

#[derive(Debug)]
pub struct Comparison {
    expected: Expectation,
    /// `SELECT … WHERE …`, without the location.
    sql: String,
    size: TableSize,
    next_block: u64,
    /// The IDs of `batch`, concatenated.
    ids: String,
    batch: Vec<(ReceiptKey, Option<Timestamp>, Range<usize>)>,
    search: ReceiptSearch,
    /// Rows that are known to be unaccounted.
    listed: Vec<ReceiptKey>,
    pub compared: u64,
    /// The other rows without a receipt. The scan ends early once these would fill the list.
    pub found: Vec<UnaccountedRow>,
}

impl TableSize {
    pub async fn read(session: &SqlSession, table: &Table) -> Result<Self, Failure> {
        let sql = format!(
            "{PINNED} SELECT sum(size), max(size) / current_setting('block_size')::bigint, string_agg(pg_relation_filenode(member)::text, ',' ORDER BY member)
             FROM unnest(ARRAY{:?}::oid[]) AS member, pg_relation_size(member) AS size",
            table.members
        );
        let rows = session.texts(&format!("reading the size of `{}`", table.name), &sql).await?;
        let text = |column| rows.first().and_then(|row| row.get(column)).unwrap_or_default();
        let [bytes, blocks] = [0, 1].map(|column| text(column).parse().unwrap_or(0));
        Ok(Self { bytes, blocks, files: text(2).to_owned() })
    }
}

impl Comparison {
    /// Compares the expected rows for which the SQL `condition` holds, except those that are `listed`.
    pub fn new(
        expected: Expectation,
        condition: &str,
        size: TableSize,
        listed: &[UnaccountedRow],
    ) -> Self {
        let table = &expected.table;
        let sql = format!(
            "{PINNED} SELECT concat({}), {} FROM {} WHERE ({condition}) AND {}",
            escape_identifier(&table.id),
            table.creation_time().map_or("NULL".to_owned(), |it| it.sql),
            table.name.sql(),
            expected.rows()
        );
        let listed = listed.iter().filter(|row| row.may_be_in(table, &expected.state));
        Self {
            listed: listed.map(|row| row.key).collect(),
            expected,
            sql,
            size,
            next_block: 0,
            ids: String::new(),
            batch: Vec::new(),
            search: ReceiptSearch::default(),
            compared: 0,
            found: Vec::new(),
        }
    }

    pub fn relay(&self) -> &str {
        &self.expected.relay
    }

    /// Returns whether more steps remain. Fails if the table was rewritten meanwhile.
    pub async fn step(&mut self, session: &SqlSession) -> Result<bool, Failure> {
        self.read_blocks(session).await?;
        let is_last = self.next_block >= self.size.blocks;
        if is_last || self.batch.len() >= BATCH {
            self.look_up(session).await?;
        }
        let table = &self.expected.table;
        if is_last && TableSize::read(session, table).await?.files != self.size.files {
            return Err(Failure::transient(format!(
                "table `{}` was rewritten during its comparison with the receipts",
                table.name
            )));
        }
        Ok(!is_last && self.found.len() < MAX_UNACCOUNTED)
    }

    async fn read_blocks(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let Self { expected: Expectation { table, .. }, ids, batch, next_block, .. } = self;
        let end = *next_block + (BLOCKS / table.members.len().max(1)).max(8) as u64;
        let sql = format!("{} AND ctid >= '({next_block},0)' AND ctid < '({end},0)'", self.sql);
        let is_in_key = table.creation_time().is_some_and(|it| it.is_in_receipts);
        let take = |row: &SimpleQueryRow| {
            let (id, start) = (row.get(0).unwrap_or_default(), ids.len());
            let created =
                row.get(1).and_then(|it| time_micros(it.as_bytes())).map(Timestamp::from_micros);
            ids.push_str(id);
            batch.push((
                ReceiptKey::new(id.as_bytes(), created.filter(|_| is_in_key)),
                created,
                start..ids.len(),
            ));
            Ok(())
        };
        session
            .each_text(&format!("comparing `{}` with the receipts", table.name), &sql, take)
            .await?;
        *next_block = end;
        Ok(())
    }

    async fn look_up(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let mut wanted = WantedKeys::default();
        self.batch.iter().for_each(|(key, created, _)| wanted.insert(*key, *created));
        self.listed.iter().for_each(|key| _ = wanted.remove_matches(*key));
        self.search.run(session, &self.expected, &mut wanted).await?;
        self.compared += self.batch.len() as u64;
        let (table, found_at) = (&self.expected.table, Timestamp::now());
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
        self.ids.clear();
        Ok(())
    }
}
