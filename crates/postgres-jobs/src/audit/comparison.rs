//! Scans a table for unaccounted rows.
//!
//! The scan proceeds in steps of bounded time and memory. It collects a batch of rows, and then
//! looks up their receipts together.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use pgoutbox_outbox::time_micros;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_store::receipts::{AuditStore, MAX_UNACCOUNTED, UnaccountedRow};
use pgoutbox_postgres_table::scan::{BlockScan, ScanLimits, TableFile};
use pgoutbox_postgres_table::sql::{Condition, Expression};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::ReceiptKey;
use tokio_postgres::SimpleQueryRow;

use super::Expectation;
use super::search::{ReceiptSearch, WantedKeys};

const SCAN_LIMITS: ScanLimits = ScanLimits {
    lock_timeout: Duration::from_millis(200),
    statement_timeout: Duration::from_secs(30),
    max_blocks: 1024,
};
/// How many rows to collect before their receipts are looked up.
const LOOKUP_BATCH_ROWS: usize = 50_000;

/// A scan in progress, and its results so far.
#[derive(Debug)]
pub struct Comparison {
    pub(super) expected: Expectation,
    pub(super) scan: BlockScan,
    /// The scan selects the ID, the creation time and, only for an unprocessed row, the OID of its
    /// partition.
    columns: [Expression; 3],
    /// The IDs of `batch`, concatenated.
    ids: String,
    /// The rows that await the lookup, each with its receipt key, its creation time and the range
    /// of its ID in `ids`.
    batch: Vec<(ReceiptKey, Option<Timestamp>, Range<usize>)>,
    pub(super) search: ReceiptSearch,
    /// The rows that are already listed, and are therefore not reported again.
    listed: Vec<ReceiptKey>,
    /// How many rows have been compared with the receipts.
    pub compared: u64,
    /// The newly found unaccounted rows. The scan ends early at `MAX_UNACCOUNTED` of them.
    pub unaccounted: Vec<UnaccountedRow>,
    /// The creation time of the oldest unprocessed row, by the OID of its partition. Such rows
    /// cannot be compared yet.
    pub(super) oldest_unprocessed: BTreeMap<u32, Timestamp>,
}

impl Comparison {
    /// Prepares a scan of `files`, which are the table's partitions or the table itself. `select`
    /// returns the condition for the rows to compare in a file, or `None` to skip that file.
    /// `listed` has the rows that are already in `pgoutbox.unaccounted`.
    pub async fn begin(
        session: &SqlSession,
        expected: Expectation,
        files: &[TableFile],
        select: impl Fn(&TableFile) -> Option<Condition>,
        listed: &[UnaccountedRow],
    ) -> Result<Self, Failure> {
        let table = &expected.table;
        let scan = BlockScan::by_partition(
            session,
            table,
            files,
            select,
            &expected.candidate_rows(),
            SCAN_LIMITS,
        )
        .await?;
        let columns = [
            Expression::column(&table.id_column),
            Expression::from_sql(table.creation_time().map_or("NULL".to_owned(), |it| it.sql)),
            // The scan reads only *candidate* rows, which need a receipt now or will need one once
            // they are processed. A candidate that needs none now is therefore
            // unprocessed.
            Expression::from_sql(format!(
                "CASE WHEN NOT {} THEN tableoid END",
                expected.rows_needing_receipt()
            )),
        ];
        let listed = listed.iter().filter(|row| row.may_be_in(table, &expected.known));
        Ok(Self {
            listed: listed.map(|row| row.key).collect(),
            expected,
            scan,
            columns,
            ids: String::new(),
            batch: Vec::new(),
            search: ReceiptSearch::default(),
            compared: 0,
            unaccounted: Vec::new(),
            oldest_unprocessed: BTreeMap::new(),
        })
    }

    /// Returns the name of the audited relay, which its shards share.
    pub fn relay(&self) -> &str {
        &self.expected.relay
    }

    /// Reads the next blocks, and looks up the batch if it is complete. Returns whether more steps
    /// remain.
    ///
    /// The step fails if the table was rewritten during the scan. After any other failure, it can
    /// be retried.
    #[boxed]
    pub async fn step(&mut self, session: &SqlSession) -> Result<bool, Failure> {
        if !self.scan.is_done() && self.batch.len() < LOOKUP_BATCH_ROWS {
            self.read_blocks(session).await?;
        }
        if self.scan.is_done() || self.batch.len() >= LOOKUP_BATCH_ROWS {
            self.compare_batch(session).await?;
        }
        Ok(!self.scan.is_done() && self.unaccounted.len() < MAX_UNACCOUNTED)
    }

    /// Stores the unaccounted rows that were found. A row may have become exempt during the scan,
    /// because its receipt has expired or could not be stored. The state of each shard is
    /// therefore read again, and such rows are left out.
    pub async fn store_unaccounted(&self, session: &SqlSession) -> Result<(), Failure> {
        if self.unaccounted.is_empty() {
            return Ok(());
        }
        let relays = StoredState::all(session).await?;
        let mut rows = self.unaccounted.clone();
        let shards = relays.iter().filter(|stored| stored.set_name() == self.relay());
        for state in shards.filter_map(StoredState::current_state) {
            rows.retain(|row| {
                !row.created_at
                    .is_some_and(|created| self.expected.has_become_exempt(state, created))
            });
        }
        AuditStore { session, relay: self.relay() }.add_unaccounted(&rows).await
    }

    /// Reads the next range of blocks. Processed rows are added to `batch`, and unprocessed ones
    /// only update `oldest_unprocessed`.
    async fn read_blocks(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let Self { scan, columns, ids, batch, oldest_unprocessed, .. } = self;
        let on_row = |row: &SimpleQueryRow| {
            let id = row.get(0).unwrap_or_default();
            let start = ids.len();
            let created =
                row.get(1).and_then(|it| time_micros(it.as_bytes())).map(Timestamp::from_micros);
            let unprocessed_partition = row.get(2).and_then(|oid| oid.parse().ok());
            if let Some(partition) = unprocessed_partition {
                // A row without a creation time counts as the newest, so that it does not lower the
                // minimum.
                let created = created.unwrap_or(Timestamp::from_micros(i64::MAX));
                let oldest = oldest_unprocessed.entry(partition).or_insert(created);
                *oldest = created.min(*oldest);
            } else {
                ids.push_str(id);
                batch.push((ReceiptKey::new(id.as_bytes(), created), created, start..ids.len()));
            }
            Ok(())
        };
        scan.read(session, columns, on_row).await?;
        scan.advance(session).await
    }

    /// Compares the rows that were read so far, and frees their memory.
    pub(super) async fn compare_batch(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let mut wanted = WantedKeys::default();
        for (key, created, _) in &self.batch {
            wanted.insert(*key, *created);
        }
        // Rows that are already listed need no lookup.
        for key in &self.listed {
            wanted.remove_matches(*key);
        }
        // The search leaves in `wanted` only the rows that have no receipt and are not parked.
        self.search.run(session, &self.expected, &mut wanted).await?;
        self.compared += self.batch.len() as u64;

        let table = &self.expected.table;
        let found_at = Timestamp::now();
        let missing = self.batch.drain(..).filter(|(key, ..)| wanted.contains(*key));
        let room = MAX_UNACCOUNTED.saturating_sub(self.unaccounted.len());
        self.unaccounted.extend(missing.take(room).map(|(key, created_at, id_range)| {
            UnaccountedRow {
                table_oid: table.oid,
                table: table.name.to_string(),
                id: self.ids.get(id_range).unwrap_or_default().to_owned(),
                // The signature lets a reader notice that a migration of the ID column has outdated
                // `id`.
                id_column: table.id_signature(),
                created_at,
                found_at,
                key,
            }
        }));

        self.ids = String::new();
        self.batch = Vec::new();
        Ok(())
    }
}
