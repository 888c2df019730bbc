//! Selects the rows of a resend, for the command that counts them and for the relay that sends them.

use super::followers::Followers;
use super::offset::{Cursor, minute_of};
use super::outbox::{Outbox, Projection, Row};
use super::preflight::Connected;
use super::scan::{Scan, whole};
use super::store::requests::ResendRequest;
use crate::primitives::failure::Failure;

/// Must see one topic's rows in order, from the request's start.
#[derive(Debug, Default)]
pub struct Selection {
    followers: Followers,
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
        let (key, time) = (outbox.key(row), row.id.offset.time());
        let is_selected = may_start
            && (request.ids.is_empty() || request.ids.contains(&row.id.offset))
            && request.key.as_ref().is_none_or(|wanted| key.as_deref() == Some(wanted.as_bytes()))
            && request.since.is_none_or(|since| since <= time)
            && request.until.is_none_or(|until| time < until);
        if is_selected {
            self.followers.insert(key.as_deref());
        }
        is_selected || self.followers.contains(key.as_deref())
    }

    /// Whether no row after `cursor` can be taken.
    pub fn is_exhausted(&self, request: &ResendRequest, cursor: Cursor, may_start: bool) -> bool {
        let is_past = request.until.is_some_and(|until| cursor.minute > minute_of(until) + 1);
        self.followers.is_empty() && (is_past || !may_start)
    }
}

/// The events and keys that the group's relays would resend now.
pub async fn count(connected: &Connected, request: &ResendRequest) -> Result<(u64, u64), Failure> {
    let (outbox, mut events, mut keys) = (&connected.outbox, 0, 0);
    for (shard, relay) in (0..).zip(connected.registry.relays(&connected.group)) {
        let progress = connected.lease(&relay).await?.progress;
        let partitions =
            whole((0..outbox.config.partitions).filter(|it| it % connected.group.shards == shard));
        for (topic, from) in &request.from {
            let end = progress.topics.get(topic).map(|it| it.cursor).unwrap_or_default();
            let mut scan = Scan::new(outbox, topic, partitions.clone(), Projection::Rows, *from);
            let mut selection = Selection::default();
            while scan.cursor() < end && !selection.is_exhausted(request, scan.cursor(), true) {
                let rows = scan.next(end).await?.rows;
                events +=
                    rows.iter().filter(|row| selection.takes(request, outbox, row, true)).count()
                        as u64;
            }
            keys += selection.followers.count() as u64;
        }
    }
    Ok((events, keys))
}
