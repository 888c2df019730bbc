//! Compares the rows of a stray bucket with the group's sent records.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use super::AuditMode;
use crate::cassandra::client::{Query, identifier};
use crate::cassandra::merge::{BucketRange, MergeReader};
use crate::cassandra::offset::{Offset, OffsetOrder, minute_of};
use crate::cassandra::outbox::{Outbox, Projection, RowId};
use crate::cassandra::preflight::{Connected, is_in_place};
use crate::cassandra::store::progress::{Progress, TopicProgress};
use crate::cassandra::store::registry::Start;
use crate::cassandra::store::sent::{SentLog, SentRows};
use crate::cassandra::store::unread::StrayBucket;
use crate::config::Buckets;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

/// The undelivered rows of one bucket.
#[derive(Clone, Debug, Default)]
pub struct UnreadRows {
    /// Ascending.
    pub offsets: Vec<Offset>,
    /// Others have a UUID that is not time-based, and cannot be delivered.
    pub has_invalid_offsets: bool,
}

pub(super) struct GroupRecords<'a> {
    outbox: &'a Arc<Outbox>,
    starts: BTreeMap<String, Start>,
    shards: Vec<(SentLog, Progress)>,
    settled: SentLog,
}

impl UnreadRows {
    pub fn is_empty(&self) -> bool {
        self.offsets.is_empty() && !self.has_invalid_offsets
    }
}

/// Records stray rows as resent or accepted.
pub async fn settle(
    connected: &Connected,
    bucket: &StrayBucket,
    offsets: &[Offset],
) -> Result<(), Failure> {
    let topic = settled_topic(bucket).into();
    let mut rows = SentRows::default();
    for offset in offsets {
        rows.add(&topic, minute_of(offset.time()), [RowId::new(*offset, bucket.partition)]);
    }
    settled_log(connected).write(&mut rows).await
}

impl<'a> GroupRecords<'a> {
    pub(super) async fn read(connected: &'a Connected) -> Result<Self, Failure> {
        let Connected { outbox, registry, group } = connected;
        let mut shards = Vec::new();
        for relay in registry.relays(group) {
            shards.push((
                SentLog::new(&relay, &outbox.config),
                connected.lease(&relay).await?.progress,
            ));
        }
        Ok(Self {
            outbox,
            starts: registry.require(&outbox.config).await?.topics,
            shards,
            settled: settled_log(connected),
        })
    }

    pub(super) async fn unread(
        &self,
        bucket: &StrayBucket,
        mode: AuditMode,
    ) -> Result<UnreadRows, Failure> {
        let has_invalid_offsets = self.has_invalid_offsets(bucket).await?;
        let mut offsets = Vec::new();
        let mut reader = MergeReader::new(self.outbox, &bucket.topic, Projection::Offsets);
        reader.open(
            [BucketRange { bucket: bucket.to_bucket(), after: Offset::MIN, until: Offset::MAX }],
            None,
        );
        loop {
            let (rows, complete_to) = reader.next().await?;
            let mut minutes = BTreeMap::<_, HashSet<_>>::new();
            for row in rows.iter().filter(|row| !self.is_covered(bucket, row.id.offset)) {
                minutes.entry(minute_of(row.id.offset.time())).or_default().insert(row.id);
            }
            for (minute, ids) in minutes {
                offsets
                    .extend(self.unrecorded(bucket, minute, ids).await?.iter().map(|id| id.offset));
            }
            if complete_to.is_none() || mode == AuditMode::Background && !offsets.is_empty() {
                offsets.sort_unstable();
                return Ok(UnreadRows { offsets, has_invalid_offsets });
            }
        }
    }

    /// Whether a row was consumed before the group began, or is yet to be read. An earlier consumer's offset proves nothing
    /// about a row that is out of place.
    fn is_covered(&self, bucket: &StrayBucket, offset: Offset) -> bool {
        let config = &self.outbox.config;
        let Some(partition) =
            u32::try_from(bucket.partition).ok().filter(|it| *it < config.partitions)
        else {
            return false;
        };
        let start = self.starts.get(&bucket.topic).filter(|it| offset > it.floor(partition));
        let Some((start, minute)) = start.zip(self.named_minute(bucket)) else {
            return is_in_place(&config.buckets, &bucket.bucket, offset);
        };
        let progress =
            self.shard(bucket).and_then(|(_, progress)| progress.topics.get(&bucket.topic));
        (progress.map_or(start.cursor, TopicProgress::swept).minute
            ..=minute_of(Timestamp::now()) + 1)
            .contains(&minute)
    }

    /// `minute` is that of the offsets.
    async fn unrecorded(
        &self,
        bucket: &StrayBucket,
        minute: i64,
        ids: HashSet<RowId>,
    ) -> Result<HashSet<RowId>, Failure> {
        let mut ids = self.settled.unrecorded(&settled_topic(bucket), minute, ids).await?;
        let Some((sent, _)) = self.shard(bucket) else { return Ok(ids) };
        // The relay may have read the bucket under an earlier configuration.
        for minute in self.named_minute(bucket).into_iter().chain([minute, minute - 1, minute + 1])
        {
            ids = sent.unrecorded(&bucket.topic, minute, ids).await?;
        }
        Ok(ids)
    }

    /// A `uuid` column sorts by version first.
    async fn has_invalid_offsets(&self, bucket: &StrayBucket) -> Result<bool, Failure> {
        let Outbox { client, config, name, in_bucket, order, consistency, .. } = &**self.outbox;
        if *order == OffsetOrder::TimeUuid {
            return Ok(false);
        }
        let offset = identifier(&config.columns.offset);
        let queries = [('<', Offset::MIN), ('>', Offset::MAX)].map(|(sign, bound)| {
            let text = format!(
                "SELECT {offset} FROM {} WHERE {in_bucket} AND {offset} {sign} ? LIMIT 1",
                name.cql()
            );
            Query::new(
                text,
                [
                    (*bucket.topic).into(),
                    bucket.partition.into(),
                    (*bucket.bucket).into(),
                    order.convert(bound).into(),
                ],
            )
        });
        Ok(client.run_all(name, &queries, *consistency).await?.iter().any(|it| !it.rows.is_empty()))
    }

    fn named_minute(&self, bucket: &StrayBucket) -> Option<i64> {
        match &self.outbox.config.buckets {
            Buckets::Minutes(format) => format.minute(&bucket.bucket),
            Buckets::Pool(_) => None,
        }
    }

    fn shard(&self, bucket: &StrayBucket) -> Option<&(SentLog, Progress)> {
        self.shards.get(usize::try_from(bucket.partition).ok()?.checked_rem(self.shards.len())?)
    }
}

fn settled_log(Connected { outbox, registry, group }: &Connected) -> SentLog {
    SentLog::new(&registry.relay(group, 0), &outbox.config)
}

/// Retention deletes the records of the topic itself, but leaves stray rows.
fn settled_topic(bucket: &StrayBucket) -> String {
    format!("/stray/{}", bucket.topic)
}
