//! Deletes old minutes, oldest first, once every group has consumed each of their rows.
//!
//! Whole buckets or ranges are deleted, behind every cursor, so no read meets a tombstone per row.

mod consumers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{info, warn};

use self::consumers::Consumers;
pub use self::consumers::Held;
use super::audit;
use super::client::{Consistency, Param, Query, identifier};
use super::offset::{Cursor, Offset, OffsetOrder, ago, minute_of, minute_start};
use super::outbox::{Outbox, Projection, Row};
use super::preflight::{Connected, is_in_place};
use super::scan::{Scan, first_minute, whole};
use super::store::unread::StrayBucket;
use crate::config::{Buckets, CassandraConfig};
use crate::primitives::advice::AUDIT;
use crate::primitives::failure::Failure;
use crate::primitives::metrics::Metrics;
use crate::primitives::timestamp::Timestamp;

/// What became of one topic.
#[derive(Debug, Default)]
pub struct Cleaned {
    pub topic: String,
    pub rows: u64,
    /// Why the oldest remaining minute stays, although it is old enough.
    pub held: Option<Held>,
}

/// Cleans the configured topics.
pub async fn clean(
    connected: &Connected,
    keep: Duration,
    is_dry: bool,
) -> Result<Vec<Cleaned>, Failure> {
    let outbox = &connected.outbox;
    let began = Timestamp::now();
    let end = minute_of(ago(keep));
    let partitions = whole(0..outbox.config.partitions);
    let mut reports = Vec::new();
    for topic in &outbox.config.topics {
        let mut report = Cleaned { topic: topic.clone(), ..Cleaned::default() };
        let mut from = 0;
        while let Some(minute) = first_minute(outbox, topic, partitions.clone(), from..end).await? {
            let mut consumers = Consumers::read(connected, topic).await?;
            let (rows, strays) = verify(outbox, topic, minute, &mut consumers).await?;
            report.held = consumers.held();
            if report.held.is_none() && !strays.is_empty() {
                let rows = audit::count_unread(connected, strays).await?;
                let by = "the audit, because their bucket does not match their offset".to_owned();
                report.held = (rows > 0).then(|| Held { by, rows, fix: format!("`{AUDIT}`") });
            }
            if report.held.is_some() {
                if !is_dry {
                    consumers.request_sweeps(Cursor::start(minute), Cursor::start(end)).await?;
                }
                break;
            }
            if !is_dry {
                connected.registry.raise_cleaned(topic, Cursor::start(minute + 1).time()).await?;
                delete(outbox, topic, minute, began).await?;
                // Afterwards, or the rows would look late.
                consumers.forget(minute).await?;
            }
            report.rows = report.rows + rows;
            from = minute + 1;
        }
        reports.push(report);
    }
    Ok(reports)
}

/// Shows every row of the minute to the consumers, and counts them. A row that only one replica has counts too.
/// Also returns the buckets with rows of another time.
async fn verify(
    outbox: &Arc<Outbox>,
    topic: &str,
    minute: i64,
    consumers: &mut Consumers,
) -> Result<(u64, BTreeSet<StrayBucket>), Failure> {
    let mut scan = Scan::new(
        outbox,
        topic,
        whole(0..outbox.config.partitions),
        Projection::Offsets,
        Cursor::start(minute),
    );
    scan.reader.consistency = Consistency::All;
    let mut rows = 0;
    let mut strays = BTreeSet::new();
    while scan.cursor().minute == minute {
        let chunk = scan.next(Cursor::start(minute + 1)).await?;
        consumers.see(&chunk).await?;
        rows += chunk.rows.len() as u64;
        for Row { id, bucket, .. } in &chunk.rows {
            if minute_of(id.offset.time()) != minute
                && !is_in_place(&outbox.config.buckets, &bucket.name, id.offset)
            {
                strays.insert(StrayBucket {
                    topic: topic.to_owned(),
                    bucket: bucket.name.clone(),
                    partition: bucket.partition,
                });
            }
        }
    }
    Ok((rows, strays))
}

/// The timestamp spares rows that were written after the cleaning began. A pool's range starts at the lowest offset, so
/// that its tombstone replaces the earlier ones. A `uuid` column can have values outside every range, which were never read.
async fn delete(
    outbox: &Outbox,
    topic: &str,
    minute: i64,
    began: Timestamp,
) -> Result<(), Failure> {
    let Outbox { client, config, name, in_bucket, .. } = outbox;
    let until = match config.buckets {
        Buckets::Pool(_) => Some(minute_start(minute + 1)),
        Buckets::Minutes(_) => (outbox.order == OffsetOrder::Uuid).then_some(Offset::MAX),
    };
    let bounds: Vec<_> = until
        .into_iter()
        .flat_map(|it| [Offset::MIN, it])
        .map(|it| Param::from(outbox.order.convert(it)))
        .collect();
    let range = until.map_or(String::new(), |_| {
        format!(" AND {0} > ? AND {0} <= ?", identifier(&config.columns.offset))
    });
    let text: Arc<str> =
        format!("DELETE FROM {} USING TIMESTAMP ? WHERE {in_bucket}{range}", name.cql()).into();
    let mut queries = Vec::new();
    for bucket in config.buckets.names(minute) {
        for partition in 0..config.partitions {
            let values =
                [began.as_micros().into(), topic.into(), partition.into(), (*bucket).into()];
            queries.push(Query::new(
                Arc::clone(&text),
                values.into_iter().chain(bounds.iter().cloned()).collect::<Vec<_>>(),
            ));
        }
    }
    client.run_all(name, &queries, Consistency::All).await.map(drop)
}

/// Cleans periodically until the set is dropped. Only the active relay of the first shard does.
pub fn start(
    cassandra: &CassandraConfig,
    metrics: Arc<Metrics>,
    stands_by: impl Fn() -> bool + Send + 'static,
) -> JoinSet<()> {
    let cassandra = cassandra.clone();
    let mut task = JoinSet::new();
    let Some(keep) = cassandra.keep.filter(|_| cassandra.shard().index == 0) else { return task };
    task.spawn(async move {
        loop {
            sleep((keep / 10).min(Duration::from_secs(600))).await;
            if stands_by() {
                continue;
            }
            match async { clean(&Connected::open(&cassandra).await?, keep, false).await }.await {
                Ok(reports) => report(&reports, &metrics),
                Err(failure) => {
                    warn!(%failure, fix = failure.known_fix(), "cannot delete old rows");
                }
            }
        }
    });
    task
}

fn report(reports: &[Cleaned], metrics: &Metrics) {
    let mut overdue = 0;
    for Cleaned { topic, rows, held } in reports {
        if *rows > 0 {
            info!(topic, rows, "deleted old rows");
            metrics.cleaning.rows.inc_by(*rows);
        }
        if let Some(Held { by, rows, fix }) = held {
            warn!(topic, rows, fix, "old rows are held back by {by}");
            overdue += rows.cast_signed();
        }
    }
    metrics.cleaning.overdue_rows.set(overdue);
}
