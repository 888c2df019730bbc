//! Deletes old rows from the Cassandra outbox, for `pgoutbox clean` and in the relay's background.
//! It works minute by minute, oldest first, and stops at the first minute with a row that some
//! consumer still needs.
//!
//! Deleting row by row would leave a tombstone for each, and Cassandra aborts a read that meets too
//! many. So this module deletes only whole buckets or ranges of offsets, which every consumer has
//! already passed.
//!
//! The submodule `consumers` determines which rows each consumer of a topic still needs.

mod consumers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{Buckets, CassandraConfig};
use pgoutbox_primitives::advice::AUDIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, info, warn};
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::consumers::Consumers;
pub use self::consumers::KeptMinute;
use super::audit;
use super::client::{Consistency, Param, Query, identifier};
use super::latest_lease::LatestLease;
use super::offset::{Cursor, Offset, OffsetOrder, ago, minute_of, minute_start};
use super::outbox::{Outbox, Projection, Row};
use super::preflight::{GroupConnection, is_in_expected_bucket};
use super::scan::{Scan, first_minute_with_rows, whole_partitions};
use super::store::unread::StrayBucket;

/// The background task runs this many times per retention period, and at least every
/// `MAX_CLEANING_INTERVAL`.
const CLEANINGS_PER_PERIOD: u32 = 10;
const MAX_CLEANING_INTERVAL: Duration = Duration::from_secs(600);

/// The result of cleaning one topic.
#[derive(Debug, Default)]
pub struct CleanedTopic {
    pub topic: String,
    /// The number of rows that were deleted, or that a dry run would delete.
    pub rows: u64,
    /// Why the oldest remaining minute was kept, if it is old enough to be deleted.
    pub kept: Option<KeptMinute>,
}

/// Deletes the consumed rows of the configured topics that are older than `keep`. A dry run only
/// counts them.
///
/// The background task passes its `lease`, and the cleaning then ends once that is not current.
#[boxed]
pub async fn clean(
    connected: &GroupConnection,
    keep: Duration,
    is_dry_run: bool,
    lease: Option<&LatestLease>,
) -> Result<Vec<CleanedTopic>, Failure> {
    let outbox = &connected.outbox;
    let began = Timestamp::now();
    let end_minute = minute_of(ago(keep));
    let partitions = whole_partitions(0..outbox.config.partitions);
    let mut reports = Vec::new();
    for topic in &outbox.config.topics {
        let mut report = CleanedTopic { topic: topic.clone(), ..CleanedTopic::default() };
        let mut next_minute = 0;
        while let Some(minute) =
            first_minute_with_rows(outbox, topic, partitions.clone(), next_minute..end_minute)
                .await?
        {
            let mut consumers = Consumers::read(connected, topic).await?;
            let (rows, strays) = scan_minute(outbox, topic, minute, &mut consumers).await?;
            if let Some(lease) = lease
                && !lease.is_current(connected).await?
            {
                reports.push(report);
                return Ok(reports);
            }

            // Keep the minute if a consumer still needs some of its rows, or if it has stray rows
            // that were never delivered.
            report.kept = consumers.reason_to_keep();
            if report.kept.is_none() && !strays.is_empty() {
                let rows = audit::count_unread(connected, strays).await?;
                // This phrase completes the message "old rows are held back by".
                let by = "the audit, because their bucket does not match their offset".to_owned();
                report.kept =
                    (rows > 0).then(|| KeptMinute { by, rows, fix: format!("`{AUDIT}`") });
            }

            if report.kept.is_some() {
                if !is_dry_run {
                    // Ask each relay that has missed rows of this minute to sweep it and the later
                    // minutes that are old enough to delete, so that a later cleaning can continue.
                    consumers
                        .request_sweeps(Cursor::start(minute), Cursor::start(end_minute))
                        .await?;
                }
                break;
            }

            if !is_dry_run {
                // Record how far the topic is cleaned before deleting anything, so that a resend
                // knows which rows may be gone even if this cleaning is interrupted.
                connected
                    .registry
                    .advance_cleaned_before(topic, Cursor::start(minute + 1).time())
                    .await?;
                delete_minute(outbox, topic, minute, began).await?;
                // Delete the log of sent rows last. Otherwise a sweep would take the remaining rows
                // for unsent ones.
                consumers.delete_sent_logs(minute).await?;
            }
            report.rows += rows;
            next_minute = minute + 1;
        }
        reports.push(report);
    }
    Ok(reports)
}

/// Reads every row of the minute, and lets `consumers` count those that they still need. Returns
/// the total number of rows, and the buckets with stray rows. It reads from all replicas, so that a
/// row that only one of them has counts too.
async fn scan_minute(
    outbox: &Arc<Outbox>,
    topic: &str,
    minute: i64,
    consumers: &mut Consumers,
) -> Result<(u64, BTreeSet<StrayBucket>), Failure> {
    let mut scan = Scan::new(
        outbox,
        topic,
        whole_partitions(0..outbox.config.partitions),
        Projection::Offsets,
        Cursor::start(minute),
    );
    scan.reader.consistency = Consistency::All;

    let mut rows = 0;
    let mut strays = BTreeSet::new();
    while scan.cursor().minute == minute {
        let chunk = scan.next(Cursor::start(minute + 1)).await?;
        consumers.count_needed_rows(&chunk).await?;
        rows += chunk.rows.len() as u64;
        for Row { id, bucket, .. } in &chunk.rows {
            // An offset from another minute is not enough to make a row stray.
            // `is_in_expected_bucket` tolerates a difference of a few minutes, and
            // accepts every bucket of a pool.
            if minute_of(id.offset.time()) != minute
                && !is_in_expected_bucket(&outbox.config.buckets, &bucket.name, id.offset)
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

/// Deletes one minute of a topic in all partitions. The deletion has the timestamp `began`, so it
/// spares rows that were written after the cleaning began.
async fn delete_minute(
    outbox: &Outbox,
    topic: &str,
    minute: i64,
    began: Timestamp,
) -> Result<(), Failure> {
    let Outbox { client, config, name, bucket_condition: in_bucket, .. } = outbox;
    // `until` is the last offset to delete, or `None` to delete whole buckets.
    let until = match config.buckets {
        // A pool's buckets also hold later minutes, so delete only up to the end of this one. The
        // deleted range always starts at the lowest offset, so that its tombstone replaces
        // those of the earlier minutes.
        Buckets::Pool(_) => Some(minute_start(minute + 1)),
        // A `uuid` column can hold UUIDs that are not time-based. Those rows were never read and
        // must stay, so delete only the range of time-based UUIDs.
        Buckets::Minutes(_) if outbox.offset_order == OffsetOrder::Uuid => Some(Offset::MAX),
        Buckets::Minutes(_) => None,
    };
    let mut bounds = Vec::new();
    let mut range = String::new();
    if let Some(until) = until {
        bounds.push(Param::from(outbox.offset_order.convert(Offset::MIN)));
        bounds.push(Param::from(outbox.offset_order.convert(until)));
        range = format!(" AND {0} > ? AND {0} <= ?", identifier(&config.columns.offset));
    }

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

/// Starts a task that cleans periodically, until the returned `JoinSet` is dropped. Only the
/// process that ran the first shard's latest session cleans, and only if retention is configured.
pub fn start(
    cassandra: &CassandraConfig,
    metrics: Arc<Metrics>,
    lease: LatestLease,
) -> JoinSet<()> {
    let cassandra = cassandra.clone();
    let mut task = JoinSet::new();
    let Some(keep) = cassandra.keep else { return task };
    if cassandra.shard().index != 0 {
        return task;
    }

    let interval = (keep / CLEANINGS_PER_PERIOD).min(MAX_CLEANING_INTERVAL);
    task.spawn(async move {
        loop {
            // Tests can shorten the interval through `sabotage::max_wait`.
            sleep(interval.min(sabotage::max_wait())).await;
            match clean_in_background(&cassandra, keep, &lease).await {
                Ok(reports) => log_and_update_metrics(&reports, &metrics),
                Err(failure) => {
                    warn!(%failure, fix = failure.known_fix(), "cannot delete old rows");
                }
            }
        }
    });
    task
}

/// Cleans once. Returns no reports if that is left to another process.
async fn clean_in_background(
    cassandra: &CassandraConfig,
    keep: Duration,
    lease: &LatestLease,
) -> Result<Vec<CleanedTopic>, Failure> {
    if lease.has_had_session() {
        let connected = GroupConnection::open(cassandra).await?;
        if lease.is_current(&connected).await? {
            let is_dry_run = false;
            return clean(&connected, keep, is_dry_run, Some(lease)).await;
        }
    }
    debug!("leaving retention to the process that ran the latest session");
    Ok(Vec::new())
}

fn log_and_update_metrics(reports: &[CleanedTopic], metrics: &Metrics) {
    let mut overdue = 0;
    for CleanedTopic { topic, rows, kept } in reports {
        if *rows > 0 {
            info!(topic, rows, "deleted old rows");
            metrics.cleaning.rows_deleted.inc_by(*rows);
        }
        if let Some(KeptMinute { by, rows, fix }) = kept {
            warn!(topic, rows, fix, "old rows are held back by {by}");
            overdue += rows.cast_signed();
        }
    }
    metrics.cleaning.overdue_rows.set(overdue);
}
