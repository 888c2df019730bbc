//! `pgoutbox audit`: lists the rows that the relay does not read, and resends or accepts them.

use std::collections::BTreeMap;

use serde::Serialize;

use super::GroupResends;
use crate::admin::resend::ResendPlan;
use crate::cassandra::audit::{self, AuditMode, UnreadRows};
use crate::cassandra::offset::{Cursor, Offset, minute_of};
use crate::cassandra::store::requests::{ResendExtension, ResendRequest, StrayRange};
use crate::cassandra::store::unread::StrayBucket;
use crate::config::{CassandraConfig, Config};
use crate::primitives::advice::AUDIT;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

/// Bounds the size of one request. Whole minutes are included.
const MAX_RANGES: usize = 5000;

pub struct GroupAudit {
    pub resends: GroupResends,
    found: BTreeMap<StrayBucket, UnreadRows>,
}

#[derive(Serialize)]
pub struct UnreadLine<'a> {
    #[serde(flatten)]
    pub bucket: &'a StrayBucket,
    pub rows: u64,
    pub oldest: Option<Timestamp>,
    /// Further rows have a UUID that is not time-based.
    pub has_invalid_offsets: bool,
}

impl GroupAudit {
    pub async fn run(config: &Config, cassandra: &CassandraConfig) -> Result<Self, Failure> {
        let resends = GroupResends::open(config, cassandra).await?;
        Ok(Self { found: audit::run(&resends.connected, AuditMode::Complete).await?, resends })
    }

    pub fn lines(&self) -> Vec<UnreadLine<'_>> {
        let lines = self.found.iter().map(|(bucket, rows)| UnreadLine {
            bucket,
            rows: rows.offsets.len() as u64,
            oldest: rows.offsets.first().map(|it| it.time()),
            has_invalid_offsets: rows.has_invalid_offsets,
        });
        lines.collect()
    }

    /// A resend of the oldest rows. `None` unless the relays have passed the offset of one.
    pub async fn plan(&self, only: bool) -> Result<Option<ResendPlan<ResendRequest>>, Failure> {
        let shards = self.resends.shards().await?;
        let mut minutes = BTreeMap::<_, Vec<_>>::new();
        for (bucket, rows) in &self.found {
            let cursors = shards
                .iter()
                .map(|(_, progress, _)| Some(progress.topics.get(&bucket.topic)?.cursor.offset()));
            let end = cursors.min().flatten();
            let (passed, _) =
                rows.offsets.split_at(rows.offsets.partition_point(|it| Some(*it) <= end));
            for offsets in passed.chunk_by(|a, b| minute_of(a.time()) == minute_of(b.time())) {
                let Some((first, last)) = offsets.first().zip(offsets.last()) else { continue };
                let range = StrayRange {
                    bucket: bucket.clone(),
                    after: Offset::before(first.time()),
                    until: *last,
                };
                minutes.entry(minute_of(last.time())).or_default().push(range);
            }
        }
        let extension = ResendExtension { only, ..ResendExtension::default() };
        let mut request =
            ResendRequest { asked_at: Timestamp::now(), extension, ..ResendRequest::default() };
        while request.extension.strays.len() < MAX_RANGES
            && let Some((minute, ranges)) = minutes.pop_first()
        {
            for range in &ranges {
                request.from.entry(range.bucket.topic.clone()).or_insert(Cursor::start(minute));
            }
            request.until = Some(Cursor::start(minute + 2).time());
            request.extension.strays.extend(ranges);
        }
        if request.from.is_empty() {
            return Ok(None);
        }
        self.resends.measure(request, Vec::new()).await.map(Some)
    }

    /// Takes the rows of a finished resend off the list. They existed before the request, so the relays have read them.
    pub async fn confirm(&mut self, request: &ResendRequest) -> Result<(), Failure> {
        for (_, progress, _) in self.resends.shards().await? {
            let state = progress.resend.filter(|it| {
                it.asked_at == request.asked_at && it.is_extended && it.canceled_at.is_none()
            });
            if !state.is_some_and(|it| request.from.keys().all(|topic| it.done.contains(topic))) {
                return Err(Failure::definite("the resend is incomplete, so its rows stay listed")
                    .fix(format!("`{AUDIT} --resend`")));
            }
        }
        for StrayRange { bucket, until, .. } in &request.extension.strays {
            let Some(UnreadRows { offsets, .. }) = self.found.get_mut(bucket) else { continue };
            let sent: Vec<_> = offsets.drain(..offsets.partition_point(|it| it <= until)).collect();
            audit::settle(&self.resends.connected, bucket, &sent).await?;
        }
        self.refresh().await
    }

    /// Takes all rows off the list without sending them, and returns their number.
    pub async fn accept(&mut self) -> Result<u64, Failure> {
        let mut count = 0;
        for (bucket, rows) in &mut self.found {
            count += rows.offsets.len() as u64;
            audit::settle(&self.resends.connected, bucket, &std::mem::take(&mut rows.offsets))
                .await?;
        }
        self.refresh().await.map(|()| count)
    }

    async fn refresh(&mut self) -> Result<(), Failure> {
        self.found.retain(|_, rows| !rows.is_empty());
        audit::run(&self.resends.connected, AuditMode::Background).await.map(drop)
    }
}
