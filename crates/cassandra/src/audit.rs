//! Finds the rows that the relay will not read, because their partition or bucket does not follow
//! the configuration. The audit runs in the relay's background, for `pgoutbox audit`, and before
//! retention deletes rows.
//!
//! The audit lists the table, and examines every bucket whose head is a stray row. The buckets that
//! have unread rows are recorded in shard 0's state.
//!
//! [`rows`] finds the unread rows of one bucket. Its [`resolve_strays`] records that an operator
//! has resent such rows or accepted their loss, so that later audits ignore them.
//!
//! Once a day, the relay also searches for the [`late`] rows that every sweep has missed.

mod late;
mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use pgoutbox_config::CassandraConfig;
use pgoutbox_primitives::advice::AUDIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use tokio::time::{Instant, sleep};

use self::rows::GroupRecords;
pub use self::rows::{ResolvedStrays, UnreadRows, resolve_strays};
use super::listing::{BucketHead, Listing};
use super::offset::{Offset, OffsetOrder, ago};
use super::preflight::{GroupConnection, is_in_expected_bucket};
use super::store::unread::StrayBucket;

const MIN_AUDIT_INTERVAL: Duration = Duration::from_secs(60);
const MAX_AUDIT_INTERVAL: Duration = Duration::from_secs(1800);
/// The wait after a background audit is its duration times this factor, clamped to the two
/// intervals above.
const INTERVAL_PER_AUDIT_TIME: u32 = 10;
/// How often a background audit also lists old rows. That is expensive, because it reads across all
/// tombstones.
const FULL_LISTING_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The listing of recent rows starts this long before the previous audit began, so that it also
/// covers late inserts.
const OVERLAP_MICROS: i64 = 300_000_000;
/// The maximum number of buckets that an audit stores. A background audit stops once it has found
/// as many.
const MAX_STORED_BUCKETS: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditMode {
    /// Finds every unread row.
    Complete,
    /// Limits the load on the cluster: it stops at a bucket's first unread rows, and after each
    /// page of a listing it sleeps for as long as that page took.
    Background,
}

struct Audit<'a> {
    connected: &'a GroupConnection,
    mode: AuditMode,
    /// The stored state that shows which rows the group has read.
    records: GroupRecords<'a>,
    /// The examined buckets that have unread rows.
    found: BTreeMap<StrayBucket, UnreadRows>,
}

/// Runs the background audits and the daily search for late rows. On any shard but the first, it
/// does nothing.
pub async fn run_periodically(connected: &GroupConnection) -> Infallible {
    if connected.outbox.config.shard().index != 0 {
        std::future::pending::<()>().await;
    }
    // The search reads every offset, so it can take too long for the audits to wait for it.
    tokio::select! {
        never = Box::pin(watch_for_unread_rows(connected)) => never,
        never = Box::pin(late::search_daily(connected)) => never,
    }
}

/// Runs background audits periodically, and warns when unread rows appear.
async fn watch_for_unread_rows(connected: &GroupConnection) -> Infallible {
    let mut interval = MIN_AUDIT_INTERVAL;
    let mut had_unread = false;
    loop {
        sleep(interval.min(sabotage::max_wait())).await;
        let began = Instant::now();
        match run(connected, AuditMode::Background).await {
            Ok(found) => {
                if !had_unread && let Some(bucket) = found.keys().next() {
                    warn!(buckets = found.len(), example = %bucket, fix = format!("`{AUDIT}`"), "the table has rows that the relay does not read");
                }
                had_unread = !found.is_empty();
            }
            Err(failure) => {
                warn!(%failure, fix = failure.known_fix(), "cannot check for unread rows");
            }
        }
        interval = (began.elapsed() * INTERVAL_PER_AUDIT_TIME)
            .clamp(MIN_AUDIT_INTERVAL, MAX_AUDIT_INTERVAL);
    }
}

/// Runs one audit, and returns the unread rows by bucket. It also stores the buckets, for the
/// monitors and the next audit.
#[boxed]
pub async fn run(
    connected: &GroupConnection,
    mode: AuditMode,
) -> Result<BTreeMap<StrayBucket, UnreadRows>, Failure> {
    let config = &connected.outbox.config;
    let began = Timestamp::now();

    // In the stored result, `checked_at` is when the last finished audit began, and `listed_at` is
    // when the last full listing began. The settings in `scope` decide which rows are stray, so a
    // change requires a new full listing.
    let previous = connected.last_audit_result().await?;
    let scope = format!("{}, topics {}", config.layout(), config.topics.join(" "));
    let mut updated = previous.clone().unwrap_or_default();
    if updated.scope != scope {
        updated.scope = scope;
        updated.listed_at = None;
    }

    // Examine the buckets of the previous audit again.
    let mut audit = Audit::new(connected, mode).await?;
    for bucket in updated.buckets.iter().filter(|it| config.topics.contains(&it.topic)) {
        audit.examine(bucket.clone()).await?;
    }

    // List the recent offsets separately. A *full* listing, which covers all offsets, returns only
    // each bucket's oldest row, so it would miss a new row that was wrongly written to an old
    // bucket.
    let recent =
        Timestamp::from_micros(updated.checked_at.unwrap_or(began).as_micros() - OVERLAP_MICROS);
    audit.list_after(Offset::before(recent)).await?;
    if connected.outbox.offset_order == OffsetOrder::Uuid {
        // A `uuid` column can also hold UUIDs that are not time-based, which the relay never reads.
        // Those of higher versions sort after `Offset::MAX`, the highest time-based UUID.
        audit.list_after(Offset::MAX).await?;
    }
    let is_full = mode == AuditMode::Complete
        || updated.listed_at.is_none_or(|listed_at| listed_at < ago(FULL_LISTING_INTERVAL));
    if is_full {
        audit.list_after(Offset::MIN).await?;
    }

    if audit.found.len() < MAX_STORED_BUCKETS {
        updated.checked_at = Some(began);
        if is_full {
            updated.listed_at = Some(began);
        }
    } else {
        // The stored buckets may be incomplete, so the next audit must list everything.
        updated.listed_at = None;
    }
    updated.buckets = audit.found.keys().take(MAX_STORED_BUCKETS).cloned().collect();

    // The write takes effect only if the stored result is still `previous`.
    let first_shard = 0;
    updated
        .store(&connected.registry.relay_state(&connected.group, first_shard), previous.as_ref())
        .await?;
    Ok(audit.found)
}

/// Counts the unread rows of buckets that retention is about to delete. It also stores the buckets
/// that have some, because a later audit would miss those whose head is not stray.
pub async fn count_unread(
    connected: &GroupConnection,
    buckets: BTreeSet<StrayBucket>,
) -> Result<u64, Failure> {
    let mut audit = Audit::new(connected, AuditMode::Complete).await?;
    for bucket in buckets {
        audit.examine(bucket).await?;
    }

    let previous = connected.last_audit_result().await?;
    let mut updated = previous.clone().unwrap_or_default();
    updated.buckets.extend(audit.found.keys().cloned());
    let first_shard = 0;
    updated
        .store(&connected.registry.relay_state(&connected.group, first_shard), previous.as_ref())
        .await?;
    Ok(audit.found.values().map(|rows| rows.offsets.len() as u64).sum())
}

impl<'a> Audit<'a> {
    async fn new(connected: &'a GroupConnection, mode: AuditMode) -> Result<Self, Failure> {
        Ok(Self {
            connected,
            mode,
            records: GroupRecords::read(connected).await?,
            found: BTreeMap::new(),
        })
    }

    /// Lists the buckets that have a row after this offset, and examines each one whose head is
    /// stray.
    async fn list_after(&mut self, after: Offset) -> Result<(), Failure> {
        let outbox = &self.connected.outbox;
        let is_background = self.mode == AuditMode::Background;
        // As the end of a listing's range, `Offset::MAX` means that there is no upper bound.
        let mut listing = Listing::new(outbox, (after, Offset::MAX), outbox.consistency);
        loop {
            let began = Instant::now();
            if is_background && self.found.len() >= MAX_STORED_BUCKETS {
                break;
            }
            let Some(heads) = listing.next().await? else { break };
            for head in heads {
                if is_stray(&outbox.config, &head) {
                    self.examine(StrayBucket {
                        topic: head.topic,
                        partition: head.partition,
                        bucket: head.bucket,
                    })
                    .await?;
                }
            }
            if is_background {
                sleep(began.elapsed()).await;
            }
        }
        Ok(())
    }

    /// Reads the bucket, unless it is already in `found`, and adds it there if it has unread rows.
    async fn examine(&mut self, bucket: StrayBucket) -> Result<(), Failure> {
        if !self.found.contains_key(&bucket) {
            let rows = self.records.find_unread(&bucket, self.mode).await?;
            if !rows.is_empty() {
                self.found.insert(bucket, rows);
            }
        }
        Ok(())
    }
}

/// Returns whether the row `head` is stray. Only the configured topics have stray rows.
fn is_stray(config: &CassandraConfig, head: &BucketHead) -> bool {
    if !config.topics.contains(&head.topic) {
        return false;
    }
    let is_where_expected = config.has_partition(head.partition)
        && head
            .offset
            .is_some_and(|offset| is_in_expected_bucket(&config.buckets, &head.bucket, offset));
    !is_where_expected
}
