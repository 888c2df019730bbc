//! Selects the rows of a resend, for the command that counts them and for the relay that sends them.

use std::sync::Arc;

use super::followers::Followers;
use super::merge::BucketRange;
use super::offset::{Cursor, minute_of};
use super::outbox::{Outbox, Projection, Row};
use super::preflight::Connected;
use super::scan::{Scan, whole};
use super::store::requests::{ResendRequest, StrayRange};
use crate::config::Shard;
use crate::primitives::failure::Failure;

/// Must see one topic's rows in order, from the request's start.
#[derive(Debug, Default)]
pub struct Selection {
    keys: Followers,
    /// Rows that were taken only because they follow a selected one.
    followers: u64,
}

#[derive(Debug, Default)]
pub struct ResendCount {
    pub events: u64,
    /// Those of the events that follow a selected one.
    pub followers: u64,
    pub keys: u64,
}

impl Selection {
    /// Whether the row is selected or follows a selected one. `may_start` is false once the request is canceled.
    pub fn takes(
        &mut self,
        request: &ResendRequest,
        outbox: &Outbox,
        row: &Row,
        may_start: bool,
    ) -> bool {
        let key = outbox.key(row);
        let time = row.id.offset.time();
        let is_selected = may_start
            && (request.extension.strays.is_empty() || row.bucket.is_stray)
            && (request.ids.is_empty()
                || request.ids.contains(&outbox.order.convert(row.id.offset)))
            && request.key.as_ref().is_none_or(|wanted| key.as_deref() == Some(wanted.as_bytes()))
            && request.since.is_none_or(|since| since <= time)
            && request.until.is_none_or(|until| time < until);
        if is_selected {
            self.keys.insert(key.as_deref());
            return true;
        }
        let follows = !request.extension.only && self.keys.contains(key.as_deref());
        self.followers += u64::from(follows);
        follows
    }

    /// Whether no row after `cursor` can be taken.
    pub fn is_exhausted(&self, request: &ResendRequest, cursor: Cursor, may_start: bool) -> bool {
        let is_past = request.until.is_some_and(|until| cursor.minute > minute_of(until) + 1);
        (request.extension.only || self.keys.is_empty()) && (is_past || !may_start)
    }
}

/// One shard's scan of a topic of the request. A stray partition goes with its non-negative remainder, where a corrected writer
/// puts the same keys.
pub fn scan(outbox: &Arc<Outbox>, request: &ResendRequest, topic: &str, shard: Shard) -> Scan {
    let count = outbox.config.partitions;
    let from = request.from.get(topic).copied().unwrap_or_default();
    let mut scan = Scan::new(
        outbox,
        topic,
        whole((0..count).filter(|it| shard.has(*it))),
        Projection::Rows,
        from,
    );
    for StrayRange { bucket, after, until } in &request.extension.strays {
        if bucket.topic == topic
            && u32::try_from(bucket.partition.rem_euclid(count.into()))
                .is_ok_and(|it| shard.has(it))
        {
            let range = BucketRange { bucket: bucket.to_bucket(), after: *after, until: *until };
            scan.strays.entry(minute_of(until.time())).or_default().push(range);
        }
    }
    scan
}

/// What the group's relays would resend now. `visit` sees each row with its topic.
pub async fn count(
    connected: &Connected,
    request: &ResendRequest,
    mut visit: impl FnMut(&str, &Row),
) -> Result<ResendCount, Failure> {
    let Connected { outbox, registry, group } = connected;
    let mut count = ResendCount::default();
    for (shard, relay) in Shard::all(group.shards).zip(registry.relays(group)) {
        let progress = connected.lease(&relay).await?.progress;
        for topic in request.from.keys() {
            let end = progress.topics.get(topic).map(|it| it.cursor).unwrap_or_default();
            let mut scan = scan(outbox, request, topic, shard);
            let mut selection = Selection::default();
            while scan.cursor() < end && !selection.is_exhausted(request, scan.cursor(), true) {
                for row in scan
                    .next(end)
                    .await?
                    .rows
                    .iter()
                    .filter(|row| selection.takes(request, outbox, row, true))
                {
                    count.events += 1;
                    visit(topic, row);
                }
            }
            count.keys += selection.keys.count() as u64;
            count.followers += selection.followers;
        }
    }
    Ok(count)
}
