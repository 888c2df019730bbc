//! Selects the rows of a resend, for the command that counts them and for the relay that sends
//! them.
//!
//! A row is *selected* if it matches the request. Unless the request has `--only`, the later rows
//! of its key, its *followers*, are resent too, so that the key ends with its newest event.
//!
//! A request can also name stray rows, in `ResendRequest::extension`. A row's offset is also its
//! event ID.

use std::sync::Arc;

use pgoutbox_config::Shard;
use pgoutbox_primitives::failure::Failure;

use super::followers::Followers;
use super::merge::BucketRange;
use super::offset::{Cursor, minute_of};
use super::outbox::{Outbox, Projection, Row};
use super::preflight::GroupConnection;
use super::scan::{Scan, whole_partitions};
use super::store::requests::{ResendRequest, StrayRange};

/// Decides which rows of one topic to resend. It must be given all rows in order, from the
/// request's start.
#[derive(Debug, Default)]
pub struct Selection {
    /// The keys of the rows selected so far. A later row with one of these keys is a follower.
    keys: Followers,
    followers: u64,
}

#[derive(Debug, Default)]
pub struct ResendCount {
    pub events: u64,
    /// How many of the events are followers.
    pub followers: u64,
    pub keys: u64,
}

impl Selection {
    /// Returns whether the row is selected or is a follower, and remembers the key of a selected
    /// row. `may_select` is false once the request is canceled, after which only followers are
    /// resent.
    pub fn should_resend(
        &mut self,
        request: &ResendRequest,
        outbox: &Outbox,
        row: &Row,
        may_select: bool,
    ) -> bool {
        let key = outbox.key(row);
        let time = row.id.offset.time();
        // The row must pass every filter that the request has. A request that names stray rows
        // selects no others. `convert` restores the original UUID, which is the event ID.
        let is_selected = may_select
            && (request.extension.strays.is_empty() || row.bucket.is_stray)
            && (request.ids.is_empty()
                || request.ids.contains(&outbox.offset_order.convert(row.id.offset)))
            && request.key.as_ref().is_none_or(|wanted| key.as_deref() == Some(wanted.as_bytes()))
            && request.since.is_none_or(|since| since <= time)
            && request.until.is_none_or(|until| time < until);
        if is_selected {
            self.keys.insert(key.as_deref());
            return true;
        }

        let is_follower = !request.extension.only && self.keys.contains(key.as_deref());
        if is_follower {
            self.followers += 1;
        }
        is_follower
    }

    /// Returns whether no row after `cursor` can be selected or be a follower.
    pub fn is_exhausted(&self, request: &ResendRequest, cursor: Cursor, may_select: bool) -> bool {
        // Allow one more minute, because a row's bucket can be slightly later than its offset.
        let is_past_until = request.until.is_some_and(|until| cursor.minute > minute_of(until) + 1);
        let may_have_followers = !request.extension.only && !self.keys.is_empty();
        let may_select_more = may_select && !is_past_until;
        !may_have_followers && !may_select_more
    }
}

/// Creates the scan with which one shard reads `topic` for the request. It covers all rows of the
/// shard's partitions from the request's start, and the shard's part of the stray rows.
pub fn scan(outbox: &Arc<Outbox>, request: &ResendRequest, topic: &str, shard: Shard) -> Scan {
    let partition_count = outbox.config.partitions;
    let from = request.from.get(topic).copied().unwrap_or_default();
    let mut scan = Scan::new(
        outbox,
        topic,
        whole_partitions((0..partition_count).filter(|it| shard.owns_partition(*it))),
        Projection::Rows,
        from,
    );

    for StrayRange { bucket, after, until } in &request.extension.strays {
        // A stray row's partition number may be negative or too large. The row then belongs to the
        // shard that owns that number modulo the partition count, because the application
        // will put the same keys there once its partitioning is corrected.
        let corrected_partition = bucket.partition.rem_euclid(partition_count.into());
        let is_own = u32::try_from(corrected_partition)
            .is_ok_and(|partition| shard.owns_partition(partition));
        if bucket.topic == topic && is_own {
            let range = BucketRange { bucket: bucket.to_bucket(), after: *after, until: *until };
            // The range lies within one minute. The scan merges its rows with the regular ones when
            // it reaches that minute.
            scan.strays.entry(minute_of(until.time())).or_default().push(range);
        }
    }
    scan
}

/// Counts what the relays of all shards would resend now, and calls `visit` with the topic and each
/// such row.
pub async fn count(
    connected: &GroupConnection,
    request: &ResendRequest,
    mut visit: impl FnMut(&str, &Row),
) -> Result<ResendCount, Failure> {
    let GroupConnection { outbox, registry, group } = connected;
    let mut count = ResendCount::default();
    for (shard, relay) in Shard::all(group.shards).zip(registry.relay_states(group)) {
        let progress = connected.read_lease(&relay).await?.progress;
        for topic in request.from.keys() {
            // The resend ends at the relay's stored cursor, because later rows are still to be
            // delivered normally.
            let end = progress.topics.get(topic).map_or_default(|it| it.cursor);
            let mut scan = scan(outbox, request, topic, shard);
            let mut selection = Selection::default();
            let may_select = true;
            while scan.cursor() < end && !selection.is_exhausted(request, scan.cursor(), may_select)
            {
                let chunk = scan.next(end).await?;
                for row in &chunk.rows {
                    if selection.should_resend(request, outbox, row, may_select) {
                        count.events += 1;
                        visit(topic, row);
                    }
                }
            }
            count.keys += selection.keys.key_count() as u64;
            count.followers += selection.followers;
        }
    }
    Ok(count)
}
