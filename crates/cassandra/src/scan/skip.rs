//! Moves a scan of the Cassandra outbox past the minutes that have no rows.
//!
//! There are two ways to find the next minute with rows:
//!
//! - A *peek* asks one bucket for a single row. Peeking costs a read per minute and partition.
//! - A listing finds all buckets, and gives an *inventory* of the minutes with rows. It costs a
//!   read per existing bucket.
//!
//! Either can be far cheaper, so over a long period the listing runs in the background while
//! peeking continues. A *step* is one call of [`Skipper::step`], which peeks at several minutes.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::Buckets;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::debug;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::bucket_ranges;
use crate::client::ReadSplitter;
use crate::inventory::Inventory;
use crate::listing;
use crate::merge::MergeReader;
use crate::offset::{Offset, minute_of};
use crate::outbox::Projection;

/// The maximum number of peeks in one step, unless a single minute needs more.
const MAX_PEEKS_PER_STEP: usize = 512;
/// A listing is started if the period would need more peeks than this.
const PEEKS_TO_START_LISTING: u64 = 10_000;
/// If the period would need more peeks than this, peeking pauses until the listing is complete.
const MAX_PEEKS_WITHOUT_LISTING: u64 = 1_000_000;
/// How long one step waits for the listing. It is short, because other topics are read between the
/// steps.
const LISTING_WAIT_PER_STEP: Duration = Duration::from_millis(20);
/// [`Skipper::stride`] is divided by this when a peek times out, or a replica aborts it.
const STRIDE_SHRINK_FACTOR: usize = 8;

/// One scan's search for its next minute with rows.
#[derive(Debug, Default)]
pub(super) struct Skipper {
    /// How many minutes the next step peeks at. It doubles while they are empty. At zero, the scan
    /// reads instead of skipping.
    pub(super) stride: usize,
    /// A cached inventory is used only if its listing began at this time or later. `None` accepts
    /// any.
    pub(super) listed_since: Option<Instant>,
    inventory: Option<Arc<Inventory>>,
    listing: JoinSet<Result<Arc<Inventory>, Failure>>,
    /// Decides whether a failed peek is worth repeating with fewer minutes, or indicates an
    /// outage.
    splitter: ReadSplitter,
}

impl Skipper {
    /// Peeks at the first minutes of `period`, which must not be an empty range, and returns the
    /// minute at which the scan continues. No earlier minute of the period has rows.
    ///
    /// `partitions` pairs each partition number with its floor. `reader` is the scan's reader,
    /// which supplies the table, the topic and the consistency level.
    pub(super) async fn step(
        &mut self,
        reader: &MergeReader,
        partitions: &[(u32, Offset)],
        period: Range<i64>,
    ) -> Result<i64, Failure> {
        let is_pool = matches!(reader.outbox.config.buckets, Buckets::Pool(_));
        let (minutes, end) = if is_pool {
            // One peek at a pool's bucket covers any period.
            let stride_end = period.start.saturating_add_unsigned(self.stride as u64);
            (vec![period.start], period.end.min(stride_end))
        } else {
            self.candidates(reader, partitions.len().max(1), period.clone()).await?
        };

        let outbox = &reader.outbox;
        let mut peeked_minutes = Vec::new();
        let mut queries = Vec::new();
        let row_limit = 1;
        for minute in minutes {
            // There is one range of offsets for each bucket that can hold rows of the minute. In a
            // pool, it extends to `end`.
            for range in bucket_ranges(outbox, partitions, minute, end) {
                queries.push(outbox.select(
                    Projection::Offsets,
                    &reader.topic,
                    &range.bucket,
                    (range.after, range.until),
                    row_limit,
                ));
                peeked_minutes.push(minute);
            }
        }
        let results = match outbox.client.run_all(&outbox.name, &queries, reader.consistency).await
        {
            // Retry with fewer minutes. Once the stride is zero, the scan stops skipping and reads
            // the minute itself, in smaller ranges of offsets if necessary.
            Err(failure) if self.splitter.may_split(&failure) => {
                self.stride /= STRIDE_SHRINK_FACTOR;
                return Ok(peeked_minutes.first().copied().unwrap_or(period.start));
            }
            results => results?,
        };

        let minutes_with_rows =
            peeked_minutes.into_iter().zip(results).filter_map(|(minute, result)| {
                let row = result.rows.first()?;
                // The offset is the first column that `Projection::Offsets` selects.
                // A peek at a pool spans several minutes, so take the minute from the row's
                // time-based UUID.
                if is_pool && let Some(offset) = row.offset(0) {
                    return Some(minute_of(offset.time()));
                }
                Some(minute)
            });
        let first_with_rows = minutes_with_rows.min();
        self.stride = if first_with_rows.is_some() { 0 } else { self.stride.saturating_mul(2) };
        // Success resets the count of timeouts.
        self.splitter = ReadSplitter::default();
        Ok(first_with_rows.unwrap_or(end))
    }

    /// Returns the minutes to peek at next, and the minute at which to continue if they are all
    /// empty.
    async fn candidates(
        &mut self,
        reader: &MergeReader,
        partition_count: usize,
        period: Range<i64>,
    ) -> Result<(Vec<i64>, i64), Failure> {
        let max_stride = (MAX_PEEKS_PER_STEP / partition_count).max(1);
        let end = period.end;
        let peeks = end.abs_diff(period.start).saturating_mul(partition_count as u64);
        self.stride = self.stride.min(max_stride);

        // Adopt the inventory that all scans share, unless it is too old or a listing holds its
        // lock.
        if self.inventory.is_none()
            && let Ok(cache) = reader.outbox.inventory.try_lock()
            && let Some(cached) = cache.as_ref()
            && self.listed_since.is_none_or(|since| cached.listed_at >= since)
        {
            self.inventory = Some(Arc::clone(cached));
        }
        // A listing is worthwhile only if the period is long, and so many minutes were empty that
        // the stride has reached its maximum.
        if self.inventory.is_none() && peeks > PEEKS_TO_START_LISTING && self.stride == max_stride {
            match self.poll_listing(reader).await {
                // The listing is still running, and the period is too long to search without it.
                Ok(None) if peeks > MAX_PEEKS_WITHOUT_LISTING => {
                    return Ok((Vec::new(), period.start));
                }
                // The listing has failed, but the period is short enough to search without it.
                Err(failure) if peeks <= MAX_PEEKS_WITHOUT_LISTING => {
                    debug!(%failure, "cannot list the buckets");
                }
                listed => self.inventory = listed?,
            }
        }

        // Take one minute more than the step peeks at, to learn where to continue.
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

    /// Starts a listing unless one is running, and waits briefly for it. Returns `None` if it has
    /// not finished.
    async fn poll_listing(
        &mut self,
        reader: &MergeReader,
    ) -> Result<Option<Arc<Inventory>>, Failure> {
        if self.listing.is_empty() {
            self.listing.spawn(listing::inventory(Arc::clone(&reader.outbox), self.listed_since));
        }
        let Ok(Some(joined)) = timeout(LISTING_WAIT_PER_STEP, self.listing.join_next()).await
        else {
            return Ok(None);
        };
        let listed = joined
            .map_err(|error| Failure::transient("listing the buckets failed").cause(error))?;
        listed.map(Some)
    }
}
