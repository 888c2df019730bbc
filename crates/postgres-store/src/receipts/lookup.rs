//! Finds the receipts of a few events, in one backward scan.
//!
//! A scan of all receipts can take minutes, so it ends early. For each event, it continues until it
//! has found an outcome that is not a resend, and then back to the event's creation. If that time
//! is unknown, the write of that outcome stands in for it.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use pgoutbox_postgres_client::{Limits, QuerySetting, SqlSession};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::{Receipt, ReceiptBatch, ReceiptKey, Via};
use tokio_postgres::SimpleQueryRow;

use super::read::{ERROR_CONTEXT, ReceiptFilter, ReceiptSource, ScanPosition, epoch_micros_sql};
use super::write::time_literal;

/// How far the scan continues beyond an event's creation time, because the application's clock may
/// be ahead of the server's.
const LOOKBACK_MICROS: i64 = 10 * 60 * 1_000_000;

/// An event whose receipt is being searched for.
#[derive(Clone, Copy, Debug)]
pub struct WantedReceipt {
    pub key: ReceiptKey,
    /// The creation time of the event's row, if it is known.
    pub created: Option<Timestamp>,
    /// A transaction ID that rules out the receipts of an earlier row with the same event ID: a
    /// receipt counts only if a later transaction wrote it. This test is skipped if the
    /// creation times are known to match, or if this is `None`.
    pub not_before: Option<u32>,
    /// The time from which receipts matter, if the caller can do without older ones. The scan then
    /// ends soon after it, even if it has found nothing.
    pub since: Option<Timestamp>,
}

/// One row of `pgoutbox.receipts`.
struct StoredBatch {
    position: ScanPosition,
    xmin: u32,
    oldest_created: Option<Timestamp>,
    batch: ReceiptBatch,
}

/// The progress of the scan for one event.
struct Search {
    wanted: WantedReceipt,
    found: Vec<(ScanPosition, Receipt)>,
    /// The batches that were written before this time need not be read. It is `None` while any
    /// batch may matter.
    written_from: Option<Timestamp>,
}

impl WantedReceipt {
    /// Whether a receipt or parked event with this key, written by the transaction `xmin`, is that
    /// of the wanted event.
    pub fn matches(&self, key: ReceiptKey, xmin: u32) -> bool {
        let is_exact = self.created.is_some() && key == self.key;
        // Transaction IDs wrap around, so they are compared modulo 2^32.
        let is_written_after = |xid: u32| xmin.wrapping_sub(xid).cast_signed() > 0;
        // Unlike `==`, `ReceiptKey::matches` accepts an unknown creation time on either side.
        is_exact || (key.matches(self.key) && self.not_before.is_none_or(is_written_after))
    }

    /// Returns an SQL condition for the batches that may have this receipt. It tests the times
    /// first, to avoid reading `keys`.
    fn candidate_batches_sql(&self) -> String {
        format!(
            // The server searches the bytes of `keys` for the 64-bit digest of the event's ID, and
            // for the inverted one of a redirected resend.
            "CASE WHEN {} NOT BETWEEN oldest_created AND newest_created THEN false ELSE position(decode('{:016x}', 'hex') IN keys) > 0 OR position(decode('{:016x}', 'hex') IN keys) > 0 END",
            time_literal(self.created),
            self.key.id,
            self.key.inverted().id
        )
    }
}

impl Search {
    fn new(wanted: WantedReceipt) -> Self {
        let written_from = wanted.since.map(|since| since.plus_micros(-LOOKBACK_MICROS));
        Self { wanted, found: Vec::new(), written_from }
    }

    /// Whether a batch before `cursor` may matter.
    fn continues_before(&self, cursor: Option<ScanPosition>) -> bool {
        match (self.written_from, cursor) {
            (Some(written_from), Some((written_at, _))) => written_from <= written_at,
            _ => true,
        }
    }

    /// Keeps `receipt`, which is one of `stored`, if it belongs to the event.
    fn consider(&mut self, receipt: &Receipt, stored: &StoredBatch) {
        if !self.wanted.matches(receipt.key, stored.xmin) {
            return;
        }
        self.found.push((stored.position, receipt.clone()));

        if self.written_from.is_none() && !receipt.disposition.via.is_some_and(Via::is_resend) {
            let (written_at, _) = stored.position;
            let created = self.wanted.created.or(stored.oldest_created).unwrap_or(written_at);
            self.written_from = Some(created.min(written_at).plus_micros(-LOOKBACK_MICROS));
        }
    }

    fn into_receipts(mut self) -> Vec<Receipt> {
        // The sort is stable, so the receipts of one batch keep their order.
        self.found.sort_by_key(|(position, _)| *position);
        self.found.into_iter().map(|(_, receipt)| receipt).collect()
    }
}

/// Returns the receipts among `sources` for each of `wanted`, in the same order. Those of one event
/// are ordered by their writes, oldest first.
#[boxed]
pub async fn find_receipts(
    session: &SqlSession,
    sources: &[ReceiptSource],
    wanted: &[WantedReceipt],
) -> Result<Vec<Vec<Receipt>>, Failure> {
    let mut searches = Vec::new();
    for &wanted in wanted {
        searches.push(Search::new(wanted));
    }

    for source in sources {
        // The position of the last batch that was read. The unread batches are older.
        let mut cursor: Option<ScanPosition> = None;
        loop {
            let (unfinished, bounds): (Vec<WantedReceipt>, Vec<Option<Timestamp>>) = searches
                .iter()
                .filter(|search| search.continues_before(cursor))
                .map(|search| (search.wanted, search.written_from))
                .unzip();
            // The source is finished once every search is. If one has no bound yet, neither has the
            // scan, because `None` sorts first.
            let Some(written_from) = bounds.into_iter().min() else { break };
            let Some(stored) =
                next_candidate(session, source, &unfinished, written_from, cursor).await?
            else {
                break;
            };

            for receipt in stored.batch.receipts() {
                for search in &mut searches {
                    search.consider(&receipt, &stored);
                }
            }
            cursor = Some(stored.position);
        }
    }
    Ok(searches.into_iter().map(Search::into_receipts).collect())
}

/// Reads the newest batch of `source` that may have one of the `wanted` receipts. If the bounds are
/// given, it was written at or after `written_from`, and precedes the position `before`.
async fn next_candidate(
    session: &SqlSession,
    source: &ReceiptSource,
    wanted: &[WantedReceipt],
    written_from: Option<Timestamp>,
    before: Option<ScanPosition>,
) -> Result<Option<StoredBatch>, Failure> {
    // `created` is the range from the oldest to the newest wanted creation time. It is `None` if
    // any of the times is unknown, because `None` sorts first.
    let mut times: Vec<_> = wanted.iter().map(|it| it.created).collect();
    times.sort_unstable();
    let created = times.first().copied().flatten().zip(times.last().copied().flatten());

    // This condition tests whether any wanted creation time lies between a batch's `oldest_created`
    // and `newest_created`.
    //
    // `width_bucket(x, times)` counts the times that are <= x, with a binary search. If all times
    // are first shifted by 1 µs, it counts those that are < x. Some time is within the batch's
    // range if more are <= `newest_created` than are < `oldest_created`. This rules out most
    // batches cheaply, however many events are wanted. `IS NOT FALSE` keeps a batch whose range is
    // unknown.
    let spans_a_time = if created.is_some() {
        let count_times_up_to = |column: &str, shift_micros: i64| {
            let bounds: Vec<_> = times
                .iter()
                .flatten()
                .map(|time| time.plus_micros(shift_micros).to_string())
                .collect();
            format!("width_bucket({column}, '{{{}}}'::timestamptz[])", bounds.join(","))
        };
        format!(
            "({} > {}) IS NOT FALSE",
            count_times_up_to("newest_created", 0),
            count_times_up_to("oldest_created", 1)
        )
    } else {
        "true".to_owned()
    };

    // The filter's upper bound is exclusive, but earlier batches can have the same time as
    // `before`.
    let written_until = before.map(|(time, _)| time.plus_micros(1));
    let is_earlier = before.map_or("true".to_owned(), |(time, number)| {
        format!("(written_at, number) < ({}, {number})", time_literal(Some(time)))
    });

    // Make the planner read the batches in index order. A plan that sorts them could not stop at
    // the first match.
    let limits = Limits::INHERITED
        .with(QuerySetting::NoSort)
        .with(QuerySetting::NoParallelWorkers)
        .with_statement(Duration::from_secs(10 * 60));
    let sql = format!(
        "SELECT {}, number, {}, xmin, encode(outcomes, 'base64'), encode(details, 'base64'), encode(keys, 'base64'), {}
         FROM pgoutbox.receipts WHERE {} AND {is_earlier} AND {spans_a_time} AND ({})
         ORDER BY written_at DESC, number DESC LIMIT 1",
        epoch_micros_sql("written_at"),
        epoch_micros_sql("settled_from"),
        epoch_micros_sql("oldest_created"),
        source.condition(ReceiptFilter { written: (written_from, written_until), created }),
        wanted.iter().map(WantedReceipt::candidate_batches_sql).collect::<Vec<_>>().join(" OR ")
    );

    let rows = session.query_text_rows(ERROR_CONTEXT, limits, &sql).await?;
    let invalid = || Failure::definite(format!("{ERROR_CONTEXT}: a stored row is invalid"));
    rows.first().map(|row| parse_batch(row).ok_or_else(invalid)).transpose()
}

/// Parses the columns `written_at`, `number`, `settled_from`, `xmin`, `outcomes`, `details`, `keys`
/// and `oldest_created`, in that order.
fn parse_batch(row: &SimpleQueryRow) -> Option<StoredBatch> {
    let number = |column: usize| row.get(column)?.parse::<i64>().ok();
    let bytes = |column: usize| BASE64_STANDARD.decode(row.get(column)?.replace('\n', "")).ok();
    Some(StoredBatch {
        position: (Timestamp::from_micros(number(0)?), number(1)?),
        xmin: number(3)?.try_into().ok()?,
        oldest_created: number(7).map(Timestamp::from_micros),
        batch: ReceiptBatch {
            settled_from: Timestamp::from_micros(number(2)?),
            // This is the column `outcomes`.
            dispositions: serde_json::from_slice(&bytes(4)?).ok()?,
            details: bytes(5)?,
            keys: bytes(6)?,
            ..ReceiptBatch::default()
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_without_a_receipt_ends_early_only_if_it_has_a_start_time() {
        let created = Some(Timestamp::from_micros(2 * LOOKBACK_MICROS));
        let key = ReceiptKey::new(b"1", created);
        let continues = |since, micros| {
            let search = Search::new(WantedReceipt { key, created, not_before: None, since });
            search.continues_before(Some((Timestamp::from_micros(micros), 0)))
        };
        assert!(continues(created, LOOKBACK_MICROS));
        assert!(!continues(created, LOOKBACK_MICROS - 1));
        assert!(continues(None, 0));
    }
}
