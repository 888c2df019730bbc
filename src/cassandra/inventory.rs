//! Finds out which buckets exist, without assuming that they follow the configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::client::{Cells, Consistency, Query, identifier};
use super::offset::{Cursor, Offset, minute_of};
use super::outbox::{self, Outbox, Projection};
use super::scan::{Scan, whole};
use crate::config::Buckets;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

/// One row of a bucket.
#[derive(Clone, Debug)]
pub struct Head {
    pub topic: String,
    pub partition: i64,
    pub bucket: String,
    pub offset: Offset,
}

/// The minutes in which the configured topics and partitions have rows.
#[derive(Debug)]
pub struct Inventory {
    outbox: Arc<Outbox>,
    /// By topic. `None` for a pool, whose buckets can be searched directly.
    minutes: Option<BTreeMap<String, BTreeSet<i64>>>,
}

/// Up to `limit` buckets, in token order.
pub async fn sample(outbox: &Outbox, limit: usize) -> Result<Vec<Head>, Failure> {
    let query = heads(outbox, &format!(" LIMIT {limit}"));
    let rows = outbox.client.pages(&outbox.name, query, Consistency::LocalOne).all().await?;
    Ok(rows.iter().filter_map(|row| head(outbox, row)).collect())
}

impl Inventory {
    /// With minute buckets, this reads one row of every bucket in the table.
    pub async fn read(outbox: &Arc<Outbox>) -> Result<Self, Failure> {
        let (config, outbox) = (&outbox.config, Arc::clone(outbox));
        let Buckets::Minutes(format) = &config.buckets else {
            return Ok(Self { outbox, minutes: None });
        };
        let mut minutes = BTreeMap::<_, BTreeSet<_>>::new();
        let mut pages = outbox.client.pages(&outbox.name, heads(&outbox, ""), outbox.consistency);
        while let Some(rows) = pages.next().await? {
            for Head { topic, partition, bucket, .. } in
                rows.iter().filter_map(|row| head(&outbox, row))
            {
                if config.topics.contains(&topic)
                    && (0..config.partitions.into()).contains(&partition)
                {
                    minutes.entry(topic).or_default().extend(format.minute(&bucket));
                }
            }
        }
        Ok(Self { outbox, minutes: Some(minutes) })
    }

    /// The first minute from `from` on that has rows.
    pub async fn first(&self, topic: &str, from: i64) -> Result<Option<i64>, Failure> {
        if let Some(minutes) = &self.minutes {
            return Ok(minutes
                .get(topic)
                .and_then(|minutes| minutes.range(from..).next().copied()));
        }
        let (partitions, end) =
            (whole(0..self.outbox.config.partitions), minute_of(Timestamp::now()) + 1);
        let mut scan =
            Scan::new(&self.outbox, topic, partitions, Projection::Offsets, Cursor::start(from));
        while scan.cursor().minute < end {
            let chunk = scan.next(Cursor::start(end)).await?;
            if !chunk.rows.is_empty() {
                return Ok(Some(chunk.minute));
            }
        }
        Ok(None)
    }
}

fn heads(outbox: &Outbox, limit: &str) -> Query {
    let names = &outbox.config.columns;
    let columns =
        [&names.topic, &names.partition, &names.bucket, &names.offset].map(|it| identifier(it));
    Query::new(
        format!(
            "SELECT {} FROM {} PER PARTITION LIMIT 1{limit}",
            columns.join(", "),
            outbox.name.cql()
        ),
        [],
    )
}

fn head(outbox: &Outbox, row: &Cells) -> Option<Head> {
    let bucket = String::from_utf8_lossy(&outbox::text(row, 2, outbox.bucket_kind)?).into_owned();
    Some(Head {
        topic: row.text(0)?.to_owned(),
        partition: row.int(1)?,
        bucket,
        offset: row.offset(3)?,
    })
}
