//! Finds the latest record of each Kafka partition in the receipts from before a session, so that
//! the sinks can tell whether their topics still have it.
//!
//! The latest record counts, and not the highest, because a topic that was recreated long ago may
//! never reach its former offsets. Only the newest receipts of each source are read, by index and
//! without their keys, so the cost does not grow with the table.

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use pgoutbox_postgres_client::{Limits, QuerySetting, RenewedSession, SqlSession};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::{Disposition, ReceiptBatch};
use pgoutbox_sink::ReceiptedRecord;
use tokio::time::Instant;
use tokio_postgres::SimpleQueryRow;

use super::read::{ERROR_CONTEXT, ReceiptFilter, ReceiptSource, ScanPosition, epoch_micros_sql};
use super::write::{current_receipt_horizon, time_literal};

/// The most batches that a scan reads. The sources have equal shares, but each at least one batch.
const MAX_BATCHES: usize = 2048;
/// A source is also finished once its batches have used up its share of this many bytes.
const MAX_BYTES: usize = 4 << 20;
const BATCHES_PER_PAGE: usize = 32;

const RETRY_DELAY: Duration = Duration::from_secs(10);
const MAX_FAILURES: u32 = 6;

/// The timeouts are short, because the store's jobs wait for a running query. A plan that sorts
/// would read all of the source's batches.
const PAGE_LIMITS: Limits = Limits::INHERITED
    .with(QuerySetting::NoSort)
    .with(QuerySetting::NoParallelWorkers)
    .with_lock(Duration::from_secs(1))
    .with_statement(Duration::from_secs(5));

/// A backward scan of the receipts, which advances by one query at a time.
#[derive(Debug)]
pub struct OffsetScan {
    relay: String,
    /// The server's time before the session has sent anything. A later receipt, even of another
    /// shard, can have a higher offset than the session's first record without any loss.
    written_before: Timestamp,
    /// The sources that are left, of which the last is being read. It is `None` until they are
    /// listed.
    sources: Option<Vec<SourceScan>>,
    /// The latest records so far, by cluster ID, topic and partition.
    latest: HashMap<(String, String, u32), ReceiptedRecord>,
    failures: u32,
    due_at: Instant,
}

#[derive(Debug)]
struct SourceScan {
    source: ReceiptSource,
    /// The position of the last batch that was read.
    cursor: Option<ScanPosition>,
    batches_left: usize,
    bytes_left: usize,
}

impl OffsetScan {
    /// Prepares a scan of the receipts that `relay` has stored until now. Call it before the
    /// session sends an event.
    #[boxed]
    pub async fn new(session: &SqlSession, relay: &str) -> Result<Self, Failure> {
        Ok(Self {
            relay: relay.to_owned(),
            written_before: current_receipt_horizon(session).await?.time,
            sources: None,
            latest: HashMap::new(),
            failures: 0,
            due_at: Instant::now(),
        })
    }

    /// When to call [`Self::advance`] next.
    pub fn due_at(&self) -> Instant {
        self.due_at
    }

    /// Runs the next query. Returns the records once the scan has ended, or has failed too often.
    #[boxed]
    pub async fn advance(&mut self, session: &mut RenewedSession) -> Option<Vec<ReceiptedRecord>> {
        let result = async { self.run_query(session.get().await?).await }.await;
        if let Err(failure) = result {
            self.failures += 1;
            self.due_at = Instant::now() + RETRY_DELAY;
            if self.failures < MAX_FAILURES {
                return None;
            }
            warn!(%failure, "cannot compare the receipts with the Kafka topics; an earlier loss of records may go unnoticed");
        } else if self.sources.as_ref().is_none_or(|sources| !sources.is_empty()) {
            return None;
        }
        Some(self.latest.drain().map(|(_, record)| record).collect())
    }

    async fn run_query(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let Some(sources) = &mut self.sources else {
            let sources = ReceiptSource::all(session, &self.relay).await?;
            let count = sources.len();
            let scans = sources.into_iter().map(|source| SourceScan {
                source,
                cursor: None,
                batches_left: MAX_BATCHES.div_ceil(count),
                bytes_left: MAX_BYTES.div_ceil(count),
            });
            self.sources = Some(scans.collect());
            return Ok(());
        };

        let Some(scan) = sources.last_mut() else { return Ok(()) };
        let batches = scan.read_page(session, self.written_before).await?;
        if scan.batches_left == 0 || scan.bytes_left == 0 {
            sources.pop();
        }
        for batch in &batches {
            self.add_batch(batch);
        }
        Ok(())
    }

    fn add_batch(&mut self, batch: &ReceiptBatch) {
        for (disposition, at, location) in batch.last_records() {
            let Disposition {
                sink: Some(sink),
                destination: Some(topic),
                cluster: Some(cluster),
                ..
            } = disposition.clone()
            else {
                continue;
            };
            let key = (cluster.id.clone(), topic.clone(), location.partition);
            let is_later =
                |known: &ReceiptedRecord| (at, location.offset) > (known.at, known.location.offset);
            if self.latest.get(&key).is_none_or(is_later) {
                self.latest.insert(key, ReceiptedRecord { sink, cluster, topic, location, at });
            }
        }
    }
}

impl SourceScan {
    /// Reads the next older batches, without their keys, and deducts them from the source's share.
    async fn read_page(
        &mut self,
        session: &SqlSession,
        written_before: Timestamp,
    ) -> Result<Vec<ReceiptBatch>, Failure> {
        // The filter's upper bound is exclusive, but unread batches can have the cursor's time.
        let until = self.cursor.map_or(written_before, |(time, _)| time.plus_micros(1));
        let is_unread = self.cursor.map_or("true".to_owned(), |(time, number)| {
            format!("(written_at, number) < ({}, {number})", time_literal(Some(time)))
        });
        let limit = self.batches_left.min(BATCHES_PER_PAGE);
        let sql = format!(
            "SELECT {}, number, {}, encode(outcomes, 'base64'), encode(details, 'base64')
             FROM pgoutbox.receipts WHERE {} AND {is_unread}
             ORDER BY written_at DESC, number DESC LIMIT {limit}",
            epoch_micros_sql("written_at"),
            epoch_micros_sql("settled_from"),
            self.source.condition(ReceiptFilter { written: (None, Some(until)), created: None })
        );
        let rows = session.query_text_rows(ERROR_CONTEXT, PAGE_LIMITS, &sql).await?;

        let is_last_page = rows.len() < limit;
        self.batches_left = if is_last_page { 0 } else { self.batches_left - limit };
        let mut batches = Vec::new();
        for row in &rows {
            let bytes = (0..row.len()).filter_map(|column| row.get(column)).map(str::len).sum();
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            let Some((position, batch)) = parse_batch(row) else { continue };
            self.cursor = Some(position);
            batches.push(batch);
        }
        Ok(batches)
    }
}

/// Parses the columns `written_at`, `number`, `settled_from`, `outcomes` and `details`, in that
/// order.
fn parse_batch(row: &SimpleQueryRow) -> Option<(ScanPosition, ReceiptBatch)> {
    let number = |column: usize| row.get(column)?.parse::<i64>().ok();
    let bytes = |column: usize| BASE64_STANDARD.decode(row.get(column)?.replace('\n', "")).ok();
    let batch = ReceiptBatch {
        settled_from: Timestamp::from_micros(number(2)?),
        dispositions: serde_json::from_slice(&bytes(3)?).ok()?,
        details: bytes(4)?,
        ..ReceiptBatch::default()
    };
    Some(((Timestamp::from_micros(number(0)?), number(1)?), batch))
}
