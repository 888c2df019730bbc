//! Implements `pgoutbox audit` for Cassandra: lists the rows that the relay will not read, and
//! resends or accepts them.
//!
//! A row stays *unread* if it is in a *stray bucket*, whose name or partition number does not
//! follow the configuration. It is listed until a resend has delivered it, or an operator accepts
//! that it is not sent. `audit::resolve_strays` then takes it off the list.

use std::collections::BTreeMap;

use pgoutbox_cassandra::audit::{self, AuditMode, UnreadRows};
use pgoutbox_cassandra::offset::{Cursor, Offset, minute_of};
use pgoutbox_cassandra::store::requests::{ResendExtension, ResendRequest, StrayRange};
use pgoutbox_cassandra::store::unread::StrayBucket;
use pgoutbox_config::{CassandraConfig, Config};
use pgoutbox_primitives::advice::AUDIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use serde::Serialize;

use super::GroupResends;
use crate::resend::ResendPlan;

/// The number of offset ranges at which a resend request is full. It can be exceeded, because a
/// minute is never split.
const MAX_RANGES_PER_REQUEST: usize = 5000;

/// The result of an audit of a group.
pub struct GroupAudit {
    /// The handle for resending the unread rows. The audit also uses its connection.
    pub resends: GroupResends,
    unread_rows: BTreeMap<StrayBucket, UnreadRows>,
}

/// One line of the command's output, which summarizes the unread rows of a bucket.
#[derive(Serialize)]
pub struct UnreadLine<'a> {
    #[serde(flatten)]
    pub bucket: &'a StrayBucket,
    pub rows: u64,
    /// The time in the offset of the oldest unread row, or `None` if no row has a valid offset.
    pub oldest: Option<Timestamp>,
    /// Whether the bucket also has rows whose UUID is not time-based. They are not counted, and
    /// cannot be delivered.
    pub has_invalid_offsets: bool,
}

impl GroupAudit {
    /// Connects, and finds every unread row.
    #[boxed]
    pub async fn run(config: &Config, cassandra: &CassandraConfig) -> Result<Self, Failure> {
        let resends = GroupResends::open(config, cassandra).await?;
        Ok(Self {
            unread_rows: audit::run(&resends.connected, AuditMode::Complete).await?,
            resends,
        })
    }

    pub fn unread_buckets(&self) -> Vec<UnreadLine<'_>> {
        let lines = self.unread_rows.iter().map(|(bucket, rows)| UnreadLine {
            bucket,
            rows: rows.offsets.len() as u64,
            oldest: rows.offsets.first().map(|it| it.time()),
            has_invalid_offsets: rows.has_invalid_offsets,
        });
        lines.collect()
    }

    /// Plans a resend of the oldest unread rows. A resend ends at the shard's cursor, so the plan
    /// includes only rows that are behind the cursors of all shards. Returns `None` if there are
    /// none. `only` is the option `--only`, which omits the later events of the rows' keys.
    #[boxed]
    pub async fn plan(&self, only: bool) -> Result<Option<ResendPlan<ResendRequest>>, Failure> {
        let shards = self.resends.read_shards().await?;

        let mut ranges_by_minute = BTreeMap::<_, Vec<_>>::new();
        for (bucket, rows) in &self.unread_rows {
            let cursors: Option<Vec<Offset>> = shards
                .iter()
                .map(|(_state_partition, progress, _last_request)| {
                    Some(progress.topics.get(&bucket.topic)?.cursor.offset())
                })
                .collect();
            // A shard without a cursor for the topic has passed none of its rows.
            let Some(cursors) = cursors else { continue };
            let Some(slowest_cursor) = cursors.into_iter().min() else { continue };
            let passed_count = rows.offsets.partition_point(|offset| *offset <= slowest_cursor);
            let (passed, _) = rows.offsets.split_at(passed_count);
            for offsets in passed.chunk_by(|a, b| minute_of(a.time()) == minute_of(b.time())) {
                let Some((first, last)) = offsets.first().zip(offsets.last()) else { continue };
                let range = StrayRange {
                    bucket: bucket.clone(),
                    after: Offset::before(first.time()),
                    until: *last,
                };
                ranges_by_minute.entry(minute_of(last.time())).or_default().push(range);
            }
        }

        // The resend starts to read each topic at the earliest minute in which that topic has a
        // range.
        let extension = ResendExtension { only, ..ResendExtension::default() };
        let mut request =
            ResendRequest { asked_at: Timestamp::now(), extension, ..ResendRequest::default() };
        while request.extension.strays.len() < MAX_RANGES_PER_REQUEST
            && let Some((minute, ranges)) = ranges_by_minute.pop_first()
        {
            for range in &ranges {
                request.from.entry(range.bucket.topic.clone()).or_insert(Cursor::start(minute));
            }
            // The request selects only rows before `until`. This minute ends at `minute + 1`, and
            // one more minute is added as a margin.
            request.until = Some(Cursor::start(minute + 2).time());
            request.extension.strays.extend(ranges);
        }
        if request.from.is_empty() {
            return Ok(None);
        }
        let notes = Vec::new();
        self.resends.plan_request(request, notes).await.map(Some)
    }

    /// Takes the rows of a resend off the list. Fails unless every shard has finished `request`.
    /// The rows existed before the request, so a finished resend has read them.
    #[boxed]
    pub async fn resolve_resent_rows(&mut self, request: &ResendRequest) -> Result<(), Failure> {
        for (_state_partition, progress, _last_request) in self.resends.read_shards().await? {
            // The shard's last resend must be this request, which `asked_at` identifies, and must
            // have finished every topic without being canceled.
            let is_complete = progress.resend.is_some_and(|state| {
                state.asked_at == request.asked_at
                    && state.canceled_at.is_none()
                    && request.from.keys().all(|topic| state.done.contains(topic))
            });
            if !is_complete {
                return Err(Failure::definite("the resend is incomplete, so its rows stay listed")
                    .fix(format!("`{AUDIT} --resend`")));
            }
        }

        for StrayRange { bucket, until, .. } in &request.extension.strays {
            let Some(UnreadRows { offsets, .. }) = self.unread_rows.get_mut(bucket) else {
                continue;
            };
            let sent_count = offsets.partition_point(|offset| offset <= until);
            let sent: Vec<_> = offsets.drain(..sent_count).collect();
            audit::resolve_strays(&self.resends.connected, bucket, &sent).await?;
        }
        self.refresh().await
    }

    /// Takes all rows off the list without sending them, and returns their number.
    #[boxed]
    pub async fn accept(&mut self) -> Result<u64, Failure> {
        let mut count = 0;
        for (bucket, rows) in &mut self.unread_rows {
            count += rows.offsets.len() as u64;
            audit::resolve_strays(
                &self.resends.connected,
                bucket,
                &std::mem::take(&mut rows.offsets),
            )
            .await?;
        }
        self.refresh().await?;
        Ok(count)
    }

    /// Forgets the buckets that have no unread rows left, and audits again to update the result
    /// that is stored in Cassandra. The cheaper background mode, which stops at each bucket's
    /// first unread rows, is enough for that.
    async fn refresh(&mut self) -> Result<(), Failure> {
        self.unread_rows.retain(|_, rows| !rows.is_empty());
        audit::run(&self.resends.connected, AuditMode::Background).await.map(drop)
    }
}
