//! Finds the latest receipts of a few events in one pass, newest first. The pass ends once each event has one.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use tokio_postgres::SimpleQueryRow;

use super::read::{DOING, ReceiptFilter, ReceiptSource, ScanPosition, micros};
use super::write::time_literal;
use crate::postgres::client::{Limits, SqlSession, Switch};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::receipt::{Receipt, ReceiptBatch, ReceiptKey};

#[derive(Clone, Copy, Debug)]
pub struct WantedReceipt {
    pub key: ReceiptKey,
    pub created: Option<Timestamp>,
    /// A record without a creation time counts only if it was written after this transaction. An older one belongs to an
    /// earlier row with the same ID.
    pub not_before: Option<u32>,
}

/// One row of `pgoutbox.receipts`.
struct StoredBatch {
    position: ScanPosition,
    xmin: u32,
    batch: ReceiptBatch,
}

impl WantedReceipt {
    /// Whether a receipt or parked event with this key, written by the transaction `xmin`, is that of the wanted event.
    pub fn matches(&self, key: ReceiptKey, xmin: u32) -> bool {
        let is_exact = self.created.is_some() && key == self.key;
        let is_later = |first: u32| xmin.wrapping_sub(first).cast_signed() > 0;
        is_exact || key.matches(self.key) && self.not_before.is_none_or(is_later)
    }

    /// An SQL condition for the stored rows that can have it. The test of the times spares reading `keys`.
    fn candidates(&self) -> String {
        format!(
            "CASE WHEN {} NOT BETWEEN oldest_created AND newest_created THEN false ELSE position(decode('{:016x}', 'hex') IN keys) > 0 END",
            time_literal(self.created),
            self.key.id
        )
    }
}

/// The latest receipt among `sources` for each of `wanted`.
pub async fn latest_receipts(
    session: &SqlSession,
    sources: &[ReceiptSource],
    wanted: &[WantedReceipt],
) -> Result<Vec<Option<Receipt>>, Failure> {
    let mut latest: Vec<Option<(ScanPosition, Receipt)>> = vec![None; wanted.len()];
    for source in sources {
        let mut before = None;
        loop {
            // The events whose latest receipt can be in the rest of this source.
            let found_at = latest.iter().map(|it| it.as_ref().map(|(position, _)| *position));
            let (open, found_at): (Vec<WantedReceipt>, Vec<_>) = wanted
                .iter()
                .copied()
                .zip(found_at)
                .filter(|(_, at)| before.is_none() || *at < before)
                .unzip();
            let Some(oldest) = found_at.into_iter().min() else { break };
            let from = oldest.map(|(time, _)| time);
            let Some(StoredBatch { position, xmin, batch }) =
                next_candidate(session, source, &open, from, before).await?
            else {
                break;
            };
            for receipt in batch.receipts() {
                for (wanted, latest) in wanted.iter().zip(&mut latest) {
                    if wanted.matches(receipt.key, xmin)
                        && latest.as_ref().is_none_or(|(at, _)| *at <= position)
                    {
                        *latest = Some((position, receipt.clone()));
                    }
                }
            }
            before = Some(position);
        }
    }
    Ok(latest.into_iter().map(|it| it.map(|(_, receipt)| receipt)).collect())
}

async fn next_candidate(
    session: &SqlSession,
    source: &ReceiptSource,
    wanted: &[WantedReceipt],
    from: Option<Timestamp>,
    before: Option<ScanPosition>,
) -> Result<Option<StoredBatch>, Failure> {
    let mut times: Vec<_> = wanted.iter().map(|it| it.created).collect();
    times.sort_unstable();
    let created = times.first().copied().flatten().zip(times.last().copied().flatten());
    // Two binary searches rule out most stored rows, however many events are wanted.
    let spans_a_time = created.map_or("true".to_owned(), |_| {
        let bucket = |column: &str, shift: i64| {
            let bounds: Vec<_> =
                times.iter().flatten().map(|it| it.plus_micros(shift).to_string()).collect();
            format!("width_bucket({column}, '{{{}}}'::timestamptz[])", bounds.join(","))
        };
        format!("({} > {}) IS NOT FALSE", bucket("newest_created", 0), bucket("oldest_created", 1))
    });
    let is_earlier = before.map_or("true".to_owned(), |(time, number)| {
        format!("(written_at, number) < ({}, {number})", time_literal(Some(time)))
    });
    // A plan that sorts could not stop at the first match.
    let limits = Limits::INHERITED
        .with(Switch::NoSort)
        .with(Switch::NoParallelWorkers)
        .with_statement(Duration::from_secs(10 * 60));
    let sql = format!(
        "SELECT {}, number, {}, xmin, encode(outcomes, 'base64'), encode(details, 'base64'), encode(keys, 'base64')
         FROM pgoutbox.receipts WHERE {} AND {is_earlier} AND {spans_a_time} AND ({})
         ORDER BY written_at DESC, number DESC LIMIT 1",
        micros("written_at"),
        micros("settled_from"),
        source.condition(ReceiptFilter { written: (from, before.map(|(time, _)| time.plus_micros(1))), created }),
        wanted.iter().map(WantedReceipt::candidates).collect::<Vec<_>>().join(" OR ")
    );
    let rows = session.texts(DOING, limits, &sql).await?;
    let invalid = || Failure::definite(format!("{DOING}: a stored row is invalid"));
    rows.first().map(|row| parse(row).ok_or_else(invalid)).transpose()
}

fn parse(row: &SimpleQueryRow) -> Option<StoredBatch> {
    let number = |column: usize| row.get(column)?.parse::<i64>().ok();
    let bytes = |column: usize| BASE64_STANDARD.decode(row.get(column)?.replace('\n', "")).ok();
    Some(StoredBatch {
        position: (Timestamp::from_micros(number(0)?), number(1)?),
        xmin: number(3)?.try_into().ok()?,
        batch: ReceiptBatch {
            settled_from: Timestamp::from_micros(number(2)?),
            dispositions: serde_json::from_slice(&bytes(4)?).ok()?,
            details: bytes(5)?,
            keys: bytes(6)?,
            ..ReceiptBatch::default()
        },
    })
}
