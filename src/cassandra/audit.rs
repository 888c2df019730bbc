//! Finds the rows that the relay will not read, because their partition or bucket does not follow the configuration.

mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;

use self::rows::GroupRecords;
pub use self::rows::{UnreadRows, settle};
use super::listing::{Head, Listing};
use super::offset::{Offset, OffsetOrder, ago};
use super::preflight::{Connected, is_in_place};
use super::store::unread::StrayBucket;
use crate::config::CassandraConfig;
use crate::primitives::advice::AUDIT;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage;
use crate::primitives::timestamp::Timestamp;

/// The least and the most time between two audits. Within these, audits take at most a tenth of the time.
const PAUSES: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(1800));
const DUTY: u32 = 10;
/// Between two audits of old rows, which cross all tombstones.
const FULL_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The other audits start this many microseconds before the previous one.
const OVERLAP: i64 = 300_000_000;
const MAX_STORED: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditMode {
    /// Finds every unread row.
    Complete,
    /// Finds some rows of some buckets, and leaves half of the time to others.
    Background,
}

struct Audit<'a> {
    connected: &'a Connected,
    mode: AuditMode,
    records: GroupRecords<'a>,
    found: BTreeMap<StrayBucket, UnreadRows>,
}

/// Audits periodically. Only the first shard does.
pub async fn watch(connected: &Connected) -> Infallible {
    let mut pause = PAUSES.0;
    let mut had_unread = false;
    while connected.outbox.config.shard().index == 0 {
        sleep(pause.min(sabotage::max_wait())).await;
        let began = Instant::now();
        match run(connected, AuditMode::Background).await {
            Ok(found) => {
                if let Some(bucket) = found.keys().next().filter(|_| !had_unread) {
                    warn!(buckets = found.len(), example = %bucket, fix = format!("`{AUDIT}`"), "the table has rows that the relay does not read");
                }
                had_unread = !found.is_empty();
            }
            Err(failure) => {
                warn!(%failure, fix = failure.known_fix(), "cannot check for unread rows");
            }
        }
        pause = (began.elapsed() * DUTY).clamp(PAUSES.0, PAUSES.1);
    }
    std::future::pending().await
}

/// Also stores the buckets, for the monitors and the next audit.
pub async fn run(
    connected: &Connected,
    mode: AuditMode,
) -> Result<BTreeMap<StrayBucket, UnreadRows>, Failure> {
    let config = &connected.outbox.config;
    let began = Timestamp::now();
    let old = connected.unread().await?;
    let scope = format!("{}, topics {}", config.layout(), config.topics.join(" "));
    let mut new = old.clone().unwrap_or_default();
    if new.scope != scope {
        new.scope = scope;
        new.listed_at = None;
    }
    let mut audit = Audit::new(connected, mode).await?;
    for bucket in new.buckets.iter().filter(|it| config.topics.contains(&it.topic)) {
        audit.examine(bucket.clone()).await?;
    }
    // Only this finds a new row in an old bucket, where it is not the first.
    let recent = Timestamp::from_micros(new.checked_at.unwrap_or(began).as_micros() - OVERLAP);
    audit.list_after(Offset::before(recent)).await?;
    if connected.outbox.order == OffsetOrder::Uuid {
        audit.list_after(Offset::MAX).await?;
    }
    let is_full = mode == AuditMode::Complete || new.listed_at < Some(ago(FULL_INTERVAL));
    if is_full {
        audit.list_after(Offset::MIN).await?;
    }
    if audit.found.len() < MAX_STORED {
        (new.checked_at, new.listed_at) = (Some(began), is_full.then_some(began).or(new.listed_at));
    } else {
        new.listed_at = None;
    }
    new.buckets = audit.found.keys().take(MAX_STORED).cloned().collect();
    new.store(&connected.registry.relay(&connected.group, 0), old.as_ref()).await?;
    Ok(audit.found)
}

/// Counts the unread rows of buckets that retention is about to delete. It lists those buckets, because a listing sees only
/// their first rows.
pub async fn count_unread(
    connected: &Connected,
    buckets: BTreeSet<StrayBucket>,
) -> Result<u64, Failure> {
    let mut audit = Audit::new(connected, AuditMode::Complete).await?;
    for bucket in buckets {
        audit.examine(bucket).await?;
    }
    let old = connected.unread().await?;
    let mut new = old.clone().unwrap_or_default();
    new.buckets.extend(audit.found.keys().cloned());
    new.store(&connected.registry.relay(&connected.group, 0), old.as_ref()).await?;
    Ok(audit.found.values().map(|rows| rows.offsets.len() as u64).sum())
}

impl<'a> Audit<'a> {
    async fn new(connected: &'a Connected, mode: AuditMode) -> Result<Self, Failure> {
        Ok(Self {
            connected,
            mode,
            records: GroupRecords::read(connected).await?,
            found: BTreeMap::new(),
        })
    }

    async fn list_after(&mut self, after: Offset) -> Result<(), Failure> {
        let outbox = &self.connected.outbox;
        let is_background = self.mode == AuditMode::Background;
        let mut listing = Listing::new(outbox, (after, Offset::MAX), outbox.consistency);
        while let began = Instant::now()
            && !(is_background && self.found.len() >= MAX_STORED)
            && let Some(heads) = listing.next().await?
        {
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

    async fn examine(&mut self, bucket: StrayBucket) -> Result<(), Failure> {
        if !self.found.contains_key(&bucket) {
            let rows = self.records.unread(&bucket, self.mode).await?;
            self.found.extend((!rows.is_empty()).then_some((bucket, rows)));
        }
        Ok(())
    }
}

fn is_stray(config: &CassandraConfig, head: &Head) -> bool {
    config.topics.contains(&head.topic)
        && !(config.has_partition(head.partition)
            && head.offset.is_some_and(|it| is_in_place(&config.buckets, &head.bucket, it)))
}
