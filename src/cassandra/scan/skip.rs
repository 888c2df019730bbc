//! Moves a scan over empty minutes.
//!
//! Probing costs a read per minute and partition, and a listing one per bucket in the table. Either can be far cheaper, so
//! over a long period they race.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tracing::debug;

use super::ranges;
use crate::cassandra::client::ReadSplitter;
use crate::cassandra::inventory::Inventory;
use crate::cassandra::listing;
use crate::cassandra::merge::MergeReader;
use crate::cassandra::offset::{Offset, minute_of};
use crate::cassandra::outbox::Projection;
use crate::config::Buckets;
use crate::primitives::failure::Failure;

/// The most probes of one step.
const STEP_PROBES: usize = 512;
/// A period that needs more probes starts a listing.
const MANY_PROBES: u64 = 10_000;
/// A period that needs more is not probed without a listing.
const MAX_PROBES: u64 = 1_000_000;
/// How long one step waits for the listing. Other topics have their turn in between.
const WAIT: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Skipper {
    /// How many minutes the next step probes; zero unless the last ones were empty.
    pub(super) stride: usize,
    /// An earlier listing is not used.
    pub(super) listed_since: Option<Instant>,
    inventory: Option<Arc<Inventory>>,
    listing: JoinSet<Result<Arc<Inventory>, Failure>>,
    splitter: ReadSplitter,
}

impl Skipper {
    /// Returns a minute before which the non-empty `period` has no rows.
    pub(super) async fn step(
        &mut self,
        reader: &MergeReader,
        partitions: &[(u32, Offset)],
        period: Range<i64>,
    ) -> Result<i64, Failure> {
        let is_pool = matches!(reader.outbox.config.buckets, Buckets::Pool(_));
        let (minutes, end) = if is_pool {
            // One probe of a pool's bucket covers any period.
            (
                vec![period.start],
                period.end.min(period.start.saturating_add_unsigned(self.stride as u64)),
            )
        } else {
            self.candidates(reader, partitions.len().max(1), period.clone()).await?
        };
        let outbox = &reader.outbox;
        let mut probed = Vec::new();
        let mut queries = Vec::new();
        for minute in minutes {
            for it in ranges(outbox, partitions, minute, end) {
                queries.push(outbox.select(
                    Projection::Offsets,
                    &reader.topic,
                    &it.bucket,
                    (it.after, it.until),
                    1,
                ));
                probed.push(minute);
            }
        }
        let results = match outbox.client.run_all(&outbox.name, &queries, reader.consistency).await
        {
            // At a stride of zero, the reader takes over and splits the minute.
            Err(failure) if self.splitter.may_split(&failure) => {
                self.stride /= 8;
                return Ok(probed.first().copied().unwrap_or(period.start));
            }
            results => results?,
        };
        let found = probed.into_iter().zip(results).filter_map(|(minute, result)| {
            let offset = result.rows.first()?.offset(0).filter(|_| is_pool);
            Some(offset.map_or(minute, |offset| minute_of(offset.time())))
        });
        let found = found.min();
        self.stride = if found.is_some() { 0 } else { self.stride.saturating_mul(2) };
        self.splitter = ReadSplitter::default();
        Ok(found.unwrap_or(end))
    }

    /// The minute buckets to probe next, and the minute to continue at if they are empty.
    async fn candidates(
        &mut self,
        reader: &MergeReader,
        partitions: usize,
        period: Range<i64>,
    ) -> Result<(Vec<i64>, i64), Failure> {
        let longest = (STEP_PROBES / partitions).max(1);
        let end = period.end;
        let probes = end.abs_diff(period.start).saturating_mul(partitions as u64);
        self.stride = self.stride.min(longest);
        let shared = || {
            reader
                .outbox
                .inventory
                .try_lock()
                .ok()?
                .clone()
                .filter(|it| Some(it.listed_at) >= self.listed_since)
        };
        self.inventory = self.inventory.take().or_else(shared);
        if self.inventory.is_none() && probes > MANY_PROBES && self.stride == longest {
            match self.poll_listing(reader).await {
                Ok(None) if probes > MAX_PROBES => return Ok((Vec::new(), period.start)),
                Err(failure) if probes <= MAX_PROBES => debug!(%failure, "cannot list the buckets"),
                listed => self.inventory = listed?,
            }
        }
        let mut minutes: Vec<_> = match &self.inventory {
            Some(inventory) => {
                inventory.candidates(&reader.topic, period).take(self.stride + 1).collect()
            }
            None => period.take(self.stride + 1).collect(),
        };
        let next = minutes.get(self.stride).copied().unwrap_or(end);
        minutes.truncate(self.stride);
        Ok((minutes, next))
    }

    async fn poll_listing(
        &mut self,
        reader: &MergeReader,
    ) -> Result<Option<Arc<Inventory>>, Failure> {
        if self.listing.is_empty() {
            self.listing.spawn(listing::inventory(Arc::clone(&reader.outbox), self.listed_since));
        }
        let Ok(Some(joined)) = timeout(WAIT, self.listing.join_next()).await else {
            return Ok(None);
        };
        joined
            .map_err(|error| Failure::transient("listing the buckets failed").cause(error))?
            .map(Some)
    }
}
