//! Reads a topic minute by minute, merging all its partitions and buckets by offset.

mod skip;

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use self::skip::Skipper;
use super::merge::{BucketRange, MergeReader};
use super::offset::{Cursor, Offset, minute_start};
use super::outbox::{Bucket, Outbox, Projection, Row};
use crate::config::Buckets;
use crate::primitives::failure::Failure;

#[derive(Debug)]
pub struct Scan {
    pub reader: MergeReader,
    /// Further rows to merge, by the minute of their offsets.
    pub strays: BTreeMap<i64, Vec<BucketRange>>,
    /// Each partition with the offset up to which its rows are ignored.
    partitions: Vec<(u32, Offset)>,
    cursor: Cursor,
    /// The end of what the reader has open.
    open_to: Option<Cursor>,
    skipper: Skipper,
}

/// Rows of one minute, in offset order.
#[derive(Debug, Default)]
pub struct Chunk {
    pub minute: i64,
    pub rows: Vec<Row>,
}

impl Scan {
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

    /// Does not rely on an earlier listing of the buckets, which may lack late rows.
    #[must_use]
    pub fn with_late_rows(mut self) -> Self {
        self.skipper.listed_since = Some(Instant::now());
        self
    }

    pub fn topic(&self) -> &Arc<str> {
        &self.reader.topic
    }

    /// Everything up to here has been returned.
    pub fn cursor(&self) -> Cursor {
        self.cursor
    }

    pub fn seek(&mut self, cursor: Cursor, projection: Projection) {
        self.reader = MergeReader::new(&self.reader.outbox, self.topic(), projection);
        self.cursor = cursor;
        self.open_to = None;
        self.skipper.stride = 0;
    }

    /// Advances towards `to`, possibly without finding a row. After a failure, the call can be repeated.
    pub async fn next(&mut self, to: Cursor) -> Result<Chunk, Failure> {
        let Cursor { minute, after } = self.cursor;
        let skip_to =
            self.strays.range(minute..).next().map_or(to.minute, |(next, _)| to.minute.min(*next));
        let end = match self.open_to {
            Some(end) => end,
            None if self.cursor >= to => return Ok(Chunk::default()),
            None if self.skipper.stride > 0 && after == Offset::MIN && minute < skip_to => {
                self.cursor = Cursor::start(
                    self.skipper.step(&self.reader, &self.partitions, minute..skip_to).await?,
                );
                return Ok(Chunk::default());
            }
            None => self.open(to),
        };
        let (rows, complete_to) = self.reader.next().await?;
        self.skipper.stride = usize::from(rows.is_empty());
        self.cursor = complete_to.map_or(end, |after| Cursor { minute, after });
        self.open_to = complete_to.and(Some(end));
        Ok(Chunk { minute, rows })
    }

    fn open(&mut self, to: Cursor) -> Cursor {
        let Cursor { minute, after } = self.cursor;
        let end = to.min(Cursor::start(minute + 1));
        let until = if end.minute > minute { Offset::MAX } else { end.after };
        let strays = self.strays.get(&minute).into_iter().flatten().cloned();
        let whole = ranges(&self.reader.outbox, &self.partitions, minute, minute + 1)
            .into_iter()
            .chain(strays);
        let unread = |it: BucketRange| BucketRange {
            after: it.after.max(after),
            until: it.until.min(until),
            ..it
        };
        self.reader.open(whole.map(unread), Some(minute));
        *self.open_to.insert(end)
    }
}

/// The first minute of the period that has a row after its partition's offset.
pub async fn first_minute(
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

/// The partitions, with all their rows.
pub fn whole(partitions: impl IntoIterator<Item = u32>) -> Vec<(u32, Offset)> {
    partitions.into_iter().map(|partition| (partition, Offset::MIN)).collect()
}

/// Where the rows of `minute` are. With a pool, the ranges extend to the minute `end`.
fn ranges(
    outbox: &Outbox,
    partitions: &[(u32, Offset)],
    minute: i64,
    end: i64,
) -> Vec<BucketRange> {
    let (start, until) = match outbox.config.buckets {
        Buckets::Pool(_) => (minute_start(minute), minute_start(end)),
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
