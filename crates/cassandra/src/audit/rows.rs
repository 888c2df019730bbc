//! Determines, for the audit, which rows of a stray bucket the relays have not read and never will.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use pgoutbox_config::Buckets;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;

use super::AuditMode;
use crate::client::{Query, identifier};
use crate::merge::{BucketRange, MergeReader};
use crate::offset::{Offset, OffsetOrder, minute_of};
use crate::outbox::{Outbox, Projection, Row, RowId};
use crate::preflight::{GroupConnection, is_in_expected_bucket};
use crate::store::progress::{Progress, TopicProgress};
use crate::store::registry::TopicStart;
use crate::store::sent::{SentLog, SentRows};
use crate::store::unread::StrayBucket;

/// The undelivered rows of one bucket.
#[derive(Clone, Debug, Default)]
pub struct UnreadRows {
    /// The offsets of the rows, in ascending order.
    pub offsets: Vec<Offset>,
    /// Whether the bucket also has rows whose UUID is not time-based. Those cannot be delivered.
    pub has_invalid_offsets: bool,
}

/// The stored state that shows which rows a group has read, or is yet to read.
pub(super) struct GroupRecords<'a> {
    outbox: &'a Arc<Outbox>,
    /// Where the group began to read, by topic.
    starts: BTreeMap<String, TopicStart>,
    /// The sent log and the progress of each relay, by shard index.
    shards: Vec<(SentLog, Progress)>,
    /// The log of the stray rows that an operator has resent or accepted as undelivered.
    resolved_strays: SentLog,
}

/// The log of the rows that an operator has resent or accepted as undelivered after an audit.
pub struct ResolvedStrays(SentLog);

impl ResolvedStrays {
    pub fn new(connected: &GroupConnection) -> Self {
        Self(resolved_log(connected))
    }

    /// Returns the IDs of those of the topic's `rows` that are in this log.
    pub async fn among(&self, topic: &str, rows: &[Row]) -> Result<HashSet<RowId>, Failure> {
        let mut ids_by_minute = BTreeMap::<i64, HashSet<RowId>>::new();
        for row in rows {
            ids_by_minute.entry(minute_of(row.id.offset.time())).or_default().insert(row.id);
        }

        let log_topic = resolved_topic(topic);
        let mut resolved = HashSet::new();
        for (minute, ids) in ids_by_minute {
            let unresolved = self.0.unrecorded(&log_topic, minute, ids.clone()).await?;
            resolved.extend(ids.difference(&unresolved).copied());
        }
        Ok(resolved)
    }
}

impl UnreadRows {
    pub fn is_empty(&self) -> bool {
        self.offsets.is_empty() && !self.has_invalid_offsets
    }
}

/// Records that an operator has resent these stray rows or accepted them as undelivered, so that
/// the audit and the sweeps ignore them.
#[boxed]
pub async fn resolve_strays(
    connected: &GroupConnection,
    bucket: &StrayBucket,
    offsets: &[Offset],
) -> Result<(), Failure> {
    let topic = resolved_topic(&bucket.topic).into();
    let mut rows = SentRows::default();
    for offset in offsets {
        rows.add(&topic, minute_of(offset.time()), [RowId::new(*offset, bucket.partition)]);
    }
    resolved_log(connected).write(&mut rows).await
}

impl<'a> GroupRecords<'a> {
    pub(super) async fn read(connected: &'a GroupConnection) -> Result<Self, Failure> {
        let GroupConnection { outbox, registry, group } = connected;
        let mut shards = Vec::new();
        for relay in registry.relay_states(group) {
            shards.push((
                SentLog::new(&relay, &outbox.config),
                connected.read_lease(&relay).await?.progress,
            ));
        }
        Ok(Self {
            outbox,
            starts: registry.require_group(&outbox.config).await?.topics,
            shards,
            resolved_strays: resolved_log(connected),
        })
    }

    /// Returns the bucket's unread rows. To limit the load on the cluster, a background audit stops
    /// after the first page that has any.
    pub(super) async fn find_unread(
        &self,
        bucket: &StrayBucket,
        mode: AuditMode,
    ) -> Result<UnreadRows, Failure> {
        let has_invalid_offsets = self.has_invalid_offsets(bucket).await?;
        let mut offsets = Vec::new();
        let mut reader = MergeReader::new(self.outbox, &bucket.topic, Projection::Offsets);
        let whole_bucket =
            BucketRange { bucket: bucket.to_bucket(), after: Offset::MIN, until: Offset::MAX };
        // The name of a stray bucket does not tell when its rows were written.
        let likely_minute = None;
        reader.open([whole_bucket], likely_minute);

        loop {
            // `complete_to` is `None` at the end of the bucket.
            let (rows, complete_to) = reader.next().await?;
            let mut ids_by_minute = BTreeMap::<_, HashSet<_>>::new();
            for row in rows.iter().filter(|row| !self.needs_no_log_entry(bucket, row.id.offset)) {
                ids_by_minute.entry(minute_of(row.id.offset.time())).or_default().insert(row.id);
            }
            for (minute, ids) in ids_by_minute {
                let unrecorded = self.unrecorded(bucket, minute, ids).await?;
                offsets.extend(unrecorded.iter().map(|id| id.offset));
            }

            let is_last_page = complete_to.is_none();
            if is_last_page || (mode == AuditMode::Background && !offsets.is_empty()) {
                offsets.sort_unstable();
                return Ok(UnreadRows { offsets, has_invalid_offsets });
            }
        }
    }

    /// Returns whether a row needs no entry in a sent log, because it was consumed before the group
    /// began or is yet to be read.
    fn needs_no_log_entry(&self, bucket: &StrayBucket, offset: Offset) -> bool {
        let config = &self.outbox.config;
        let Some(partition) =
            u32::try_from(bucket.partition).ok().filter(|it| *it < config.partitions)
        else {
            return false;
        };

        let start = self.starts.get(&bucket.topic).filter(|start| offset > start.floor(partition));
        let Some((start, minute)) = start.zip(self.minute_of_bucket(bucket)) else {
            // The group has not begun to read the topic, the row is at or below the floor, or its
            // bucket is not named after a minute. The relay's progress then says nothing about the
            // row. If the row is in the right bucket for its offset, assume that the topic's
            // consumer finds it. No consumer looks in any other bucket, so a row there counts as
            // unread unless it is logged.
            return is_in_expected_bucket(&config.buckets, &bucket.bucket, offset);
        };

        // The relay reads a minute's bucket completely, including misplaced rows. So it will still
        // read this row, unless it has finished sweeping the bucket's minute. A bucket
        // beyond the next minute is too far in the future to wait for.
        let progress =
            self.shard(bucket).and_then(|(_, progress)| progress.topics.get(&bucket.topic));
        let first_unswept_minute = progress.map_or(start.cursor, TopicProgress::swept_up_to).minute;
        let next_minute = minute_of(Timestamp::now()) + 1;
        (first_unswept_minute..=next_minute).contains(&minute)
    }

    /// Returns those of `ids` that no log records as settled or resolved. All their offsets must be
    /// in `minute`.
    async fn unrecorded(
        &self,
        bucket: &StrayBucket,
        minute: i64,
        ids: HashSet<RowId>,
    ) -> Result<HashSet<RowId>, Failure> {
        let log_topic = resolved_topic(&bucket.topic);
        let mut ids = self.resolved_strays.unrecorded(&log_topic, minute, ids).await?;
        let Some((sent, _)) = self.shard(bucket) else { return Ok(ids) };
        // The relay may have read the bucket under an earlier configuration. The sent log is looked
        // up by minute, so try each minute under which the relay could have logged the
        // rows: the one in the bucket's name, that of the rows' offsets, and its two neighbors.
        for minute in
            self.minute_of_bucket(bucket).into_iter().chain([minute, minute - 1, minute + 1])
        {
            ids = sent.unrecorded(&bucket.topic, minute, ids).await?;
        }
        Ok(ids)
    }

    /// Returns whether the bucket has a row whose UUID is not time-based. Only a `uuid` column
    /// allows that. It sorts by version first, so those rows are below the lowest offset or
    /// above the highest.
    async fn has_invalid_offsets(&self, bucket: &StrayBucket) -> Result<bool, Failure> {
        let Outbox {
            client,
            config,
            name,
            bucket_condition: in_bucket,
            offset_order: order,
            consistency,
            ..
        } = &**self.outbox;
        if *order == OffsetOrder::TimeUuid {
            return Ok(false);
        }
        let offset = identifier(&config.columns.offset);
        let queries = [('<', Offset::MIN), ('>', Offset::MAX)].map(|(operator, bound)| {
            let text = format!(
                "SELECT {offset} FROM {} WHERE {in_bucket} AND {offset} {operator} ? LIMIT 1",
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

    /// Returns the minute that the bucket's name denotes, or `None` if it denotes none under the
    /// configuration.
    fn minute_of_bucket(&self, bucket: &StrayBucket) -> Option<i64> {
        match &self.outbox.config.buckets {
            Buckets::Minutes(format) => format.minute_of(&bucket.bucket),
            Buckets::Pool(_) => None,
        }
    }

    /// Returns the sent log and the progress of the shard that owns the bucket's partition, or
    /// `None` for a negative partition number.
    fn shard(&self, bucket: &StrayBucket) -> Option<&(SentLog, Progress)> {
        let partition = usize::try_from(bucket.partition).ok()?;
        let shard_index = partition.checked_rem(self.shards.len())?;
        self.shards.get(shard_index)
    }
}

/// Returns the sent log of shard 0, which holds the resolved stray rows of the whole group.
fn resolved_log(GroupConnection { outbox, registry, group }: &GroupConnection) -> SentLog {
    SentLog::new(&registry.relay_state(group, 0), &outbox.config)
}

/// Returns the pseudo-topic under which resolved stray rows are logged. Under their real topic,
/// retention would delete the log entries but leave the rows, which would then look unread again.
fn resolved_topic(topic: &str) -> String {
    format!("/stray/{topic}")
}
