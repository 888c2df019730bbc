//! Reads a topic of the Cassandra outbox minute by minute, and merges each minute's rows in offset
//! order. The relay's source, resends and retention all read through a [`Scan`].
//!
//! The rows up to a partition's floor are ignored.

mod skip;

use std::collections::BTreeMap;
use std::sync::Arc;

use pgoutbox_config::Buckets;
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use self::skip::Skipper;
use super::merge::{BucketRange, MergeReader};
use super::offset::{Cursor, Offset, minute_start};
use super::outbox::{Bucket, Outbox, Projection, Row};

#[derive(Debug)]
pub struct Scan {
    pub reader: MergeReader,
    /// The ranges of stray rows that the scan must read in addition to the regular buckets. The
    /// key is the minute of the rows' offsets.
    pub strays: BTreeMap<i64, Vec<BucketRange>>,
    /// The partitions to read, each with its floor.
    partitions: Vec<(u32, Offset)>,
    cursor: Cursor,
    /// The end of the ranges that `reader` is working through, or `None` if it has none open.
    open_to: Option<Cursor>,
    /// Jumps over empty minutes, while its `stride` is above zero.
    skipper: Skipper,
}

/// Rows of one minute, in offset order.
#[derive(Debug, Default)]
pub struct Chunk {
    pub minute: i64,
    pub rows: Vec<Row>,
}

impl Scan {
    /// Creates a scan of the columns in `projection` that starts after `cursor`. Each of the
    /// `partitions` is given with its floor.
    pub fn new(
        outbox: &Arc<Outbox>,
        topic: &str,
        partitions: Vec<(u32, Offset)>,
        projection: Projection,
        cursor: Cursor,
    ) -> Self {
        Self {
            reader: MergeReader::new(outbox, topic, projection),
            strays: BTreeMap::new(),
            partitions,
            cursor,
            open_to: None,
            skipper: Skipper::default(),
        }
    }

    /// Makes the scan find rows that were inserted late, into past minutes. A scan may skip the
    /// minutes that a cached listing of the table's buckets shows as empty, but an old listing
    /// misses such rows. The scan therefore uses only a listing that was started after this call.
    #[must_use]
    pub fn with_late_rows(mut self) -> Self {
        self.skipper.listed_since = Some(Instant::now());
        self
    }

    pub fn topic(&self) -> &Arc<str> {
        &self.reader.topic
    }

    /// Returns the position up to which all rows have been returned.
    pub fn cursor(&self) -> Cursor {
        self.cursor
    }

    /// Restarts the scan after `cursor`, with another selection of columns.
    pub fn seek(&mut self, cursor: Cursor, projection: Projection) {
        self.reader = MergeReader::new(&self.reader.outbox, self.topic(), projection);
        self.cursor = cursor;
        self.open_to = None;
        self.skipper.stride = 0;
    }

    /// Advances towards `to`, possibly without finding a row. After a failure, the call can be
    /// repeated.
    pub async fn next(&mut self, to: Cursor) -> Result<Chunk, Failure> {
        let Cursor { minute, after } = self.cursor;
        // Skipping must stop at the next minute with stray rows, because the skipper does not see
        // them.
        let skip_to =
            self.strays.range(minute..).next().map_or(to.minute, |(next, _)| to.minute.min(*next));
        // Skipping is possible only at the start of a minute, after an empty read.
        let may_skip = self.skipper.stride > 0 && after == Offset::MIN && minute < skip_to;
        let end = match self.open_to {
            Some(end) => end,
            None if self.cursor >= to => return Ok(Chunk::default()),
            None if may_skip => {
                let next_minute =
                    self.skipper.step(&self.reader, &self.partitions, minute..skip_to).await?;
                self.cursor = Cursor::start(next_minute);
                return Ok(Chunk::default());
            }
            None => self.open_minute(to),
        };

        // All rows up to the offset `complete_to` have now been returned.
        let (rows, complete_to) = self.reader.next().await?;
        // After an empty read, let the skipper search for the next minute with rows, one minute at
        // first. A stride of 0 turns it off.
        self.skipper.stride = if rows.is_empty() { 1 } else { 0 };
        if let Some(after) = complete_to {
            self.cursor = Cursor { minute, after };
            self.open_to = Some(end);
        } else {
            // The reader has exhausted its ranges.
            self.cursor = end;
            self.open_to = None;
        }
        Ok(Chunk { minute, rows })
    }

    /// Opens the reader on the rest of the cursor's minute, but not beyond `to`. Returns where
    /// those ranges end.
    fn open_minute(&mut self, to: Cursor) -> Cursor {
        let Cursor { minute, after } = self.cursor;
        let end = to.min(Cursor::start(minute + 1));
        let until = if end.minute > minute { Offset::MAX } else { end.after };
        let strays = self.strays.get(&minute).into_iter().flatten().cloned();
        let minute_ranges =
            bucket_ranges(&self.reader.outbox, &self.partitions, minute, minute + 1)
                .into_iter()
                .chain(strays);
        let unread_part = |range: BucketRange| BucketRange {
            after: range.after.max(after),
            until: range.until.min(until),
            ..range
        };
        // If a range is too expensive for one query, the reader splits it by offset. A range can
        // span all possible offsets, so an even split would leave all its rows in one part. This
        // hint makes the reader split within the minute where the rows should be.
        let likely_minute_of_offsets = Some(minute);
        self.reader.open(minute_ranges.map(unread_part), likely_minute_of_offsets);
        self.open_to = Some(end);
        end
    }
}

/// Returns the first minute of `period` in which one of the `partitions` has a row above its floor.
pub async fn first_minute_with_rows(
    outbox: &Arc<Outbox>,
    topic: &str,
    partitions: Vec<(u32, Offset)>,
    period: std::ops::Range<i64>,
) -> Result<Option<i64>, Failure> {
    let mut scan =
        Scan::new(outbox, topic, partitions, Projection::Offsets, Cursor::start(period.start));
    while scan.cursor().minute < period.end {
        let chunk = scan.next(Cursor::start(period.end)).await?;
        if !chunk.rows.is_empty() {
            return Ok(Some(chunk.minute));
        }
    }
    Ok(None)
}

/// Pairs each partition with the lowest floor, so that a scan reads all its rows.
pub fn whole_partitions(partitions: impl IntoIterator<Item = u32>) -> Vec<(u32, Offset)> {
    partitions.into_iter().map(|partition| (partition, Offset::MIN)).collect()
}

/// Returns the bucket ranges that hold the rows of `minute`, above each partition's floor.
///
/// A pool's buckets hold all minutes, so their ranges can span several: they stop at the start of
/// `end_minute`. A bucket that is named after its minute is covered whole.
fn bucket_ranges(
    outbox: &Outbox,
    partitions: &[(u32, Offset)],
    minute: i64,
    end_minute: i64,
) -> Vec<BucketRange> {
    let (start, until) = match outbox.config.buckets {
        Buckets::Pool(_) => (minute_start(minute), minute_start(end_minute)),
        Buckets::Minutes(_) => (Offset::MIN, Offset::MAX),
    };
    let names = outbox.config.buckets.names(minute);
    let mut ranges = Vec::new();
    for &(partition, floor) in partitions.iter().filter(|(_, floor)| *floor < until) {
        ranges.extend(names.iter().map(|name| BucketRange {
            bucket: Arc::new(Bucket {
                partition: partition.into(),
                name: name.clone(),
                is_stray: false,
            }),
            after: start.max(floor),
            until,
        }));
    }
    ranges
}
