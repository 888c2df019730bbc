//! Reads a topic minute by minute, merging all its partitions and buckets by offset.

use std::collections::VecDeque;
use std::sync::Arc;

use super::client::{Cells, Consistency};
use super::offset::{Cursor, Offset, minute_of, minute_start};
use super::outbox::{Bucket, Outbox, Projection, Row, RowId};
use crate::config::Buckets;
use crate::primitives::failure::Failure;

/// Most probes of one step over empty minutes.
const PROBES: usize = 512;
/// The first read of a bucket, before the size of its rows is known.
const FIRST_ROWS: usize = 8;
const PAGE_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub struct Scan {
    pub outbox: Arc<Outbox>,
    pub topic: Arc<str>,
    pub consistency: Consistency,
    /// The limits of a chunk; a bucket contributes at least one row.
    pub max_rows: usize,
    pub max_bytes: usize,
    /// Each partition with the offset up to which its rows are ignored.
    partitions: Vec<(u32, Offset)>,
    projection: Projection,
    cursor: Cursor,
    slice: Option<Slice>,
    /// Rows per statement, which follows their size.
    limit: usize,
    /// How many minutes the next step probes; zero unless the last ones were empty.
    stride: usize,
}

/// Rows of one minute, in offset order.
#[derive(Debug, Default)]
pub struct Chunk {
    pub minute: i64,
    pub rows: Vec<Row>,
}

/// The part of a minute that is being read.
#[derive(Debug)]
struct Slice {
    until: Offset,
    end: Cursor,
    lanes: Vec<Lane>,
}

#[derive(Debug)]
struct Lane {
    bucket: Bucket,
    rows: VecDeque<Row>,
    /// `None` once the bucket is read to the end of the slice.
    read_to: Option<Offset>,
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
            outbox: Arc::clone(outbox),
            topic: topic.into(),
            consistency: outbox.consistency,
            max_rows: outbox.config.page_size,
            max_bytes: PAGE_BYTES,
            partitions,
            projection,
            cursor,
            slice: None,
            limit: FIRST_ROWS,
            stride: 0,
        }
    }

    /// Everything up to here has been returned.
    pub fn cursor(&self) -> Cursor {
        self.cursor
    }

    pub fn projection(&self) -> Projection {
        self.projection
    }

    pub fn seek(&mut self, cursor: Cursor, projection: Projection) {
        (self.cursor, self.projection, self.slice) = (cursor, projection, None);
        (self.limit, self.stride) = (FIRST_ROWS, 0);
    }

    /// Advances towards `to`, possibly without finding a row. After a failure, the call can be repeated.
    pub async fn next(&mut self, to: Cursor) -> Result<Chunk, Failure> {
        let Cursor { minute, after } = self.cursor;
        if self.slice.is_none() && self.cursor >= to {
            return Ok(Chunk::default());
        }
        if self.stride > 0 && self.slice.is_none() && after == Offset::MIN && minute < to.minute {
            self.skip_empty(to.minute).await?;
            return Ok(Chunk::default());
        }
        let mut slice = self.slice.take().unwrap_or_else(|| self.open(to));
        self.refill(&mut slice).await?;
        // An incomplete bucket may have more rows from here on.
        let complete_to = slice.lanes.iter().filter_map(|lane| lane.read_to).min();
        let mut rows = Vec::new();
        for lane in &mut slice.lanes {
            let ready =
                lane.rows.partition_point(|row| complete_to.is_none_or(|to| row.id.offset <= to));
            rows.extend(lane.rows.drain(..ready));
        }
        rows.sort_by_key(|row| row.id);
        self.stride = usize::from(rows.is_empty());
        self.cursor = complete_to.map_or(slice.end, |after| Cursor { minute, after });
        self.slice = complete_to.map(|_| slice);
        Ok(Chunk { minute, rows })
    }

    fn open(&self, to: Cursor) -> Slice {
        let Cursor { minute, mut after } = self.cursor;
        let end = to.min(Cursor::start(minute + 1));
        let mut until = if end.minute > minute { Offset::MAX } else { end.after };
        if matches!(self.outbox.config.buckets, Buckets::Pool(_)) {
            (after, until) = (after.max(minute_start(minute)), until.min(minute_start(minute + 1)));
        }
        let lanes = self.buckets(minute).map(|(bucket, floor)| Lane {
            bucket,
            rows: VecDeque::new(),
            read_to: Some(after.max(floor)).filter(|after| *after < until),
        });
        Slice { until, end, lanes: lanes.collect() }
    }

    async fn refill(&mut self, slice: &mut Slice) -> Result<(), Failure> {
        let (outbox, limit) =
            (&self.outbox, self.limit.min(self.max_rows / slice.lanes.len().max(1)).max(1));
        let active = slice.lanes.iter().filter(|lane| lane.read_to.is_some()).count().max(1);
        let (mut lanes, mut queries) = (Vec::new(), Vec::new());
        for lane in &mut slice.lanes {
            if let Some(after) = lane.read_to.filter(|_| lane.rows.len() <= limit / 2) {
                queries.push(outbox.select(
                    self.projection,
                    &self.topic,
                    &lane.bucket,
                    (after, slice.until),
                    limit,
                ));
                lanes.push(lane);
            }
        }
        let results = outbox.client.run_all(&outbox.name, &queries, self.consistency).await?;
        let mut largest = None;
        for (lane, result) in lanes.into_iter().zip(results) {
            let is_complete = result.rows.len() < limit;
            let bytes: usize = result.rows.iter().map(Cells::size).sum();
            largest = largest.max(bytes.checked_div(result.rows.len()));
            for cells in result.rows {
                let offset = cells.offset(0).ok_or_else(|| invalid_offset(outbox))?;
                let id = RowId { offset, partition: lane.bucket.partition };
                lane.rows.push_back(Row { id, bucket: Arc::clone(&lane.bucket.name), cells });
                lane.read_to = Some(offset);
            }
            lane.read_to.take_if(|_| is_complete);
        }
        // Cassandra limits a result only by rows.
        if let Some(size) = largest {
            self.limit = (self.max_bytes / active / size.max(1)).min(4 * limit);
        }
        Ok(())
    }

    /// Moves over empty minutes before `end`.
    async fn skip_empty(&mut self, end: i64) -> Result<(), Failure> {
        let (outbox, first) = (&self.outbox, self.cursor.minute);
        let is_pool = matches!(outbox.config.buckets, Buckets::Pool(_));
        // One probe of a pool's bucket covers any period.
        let minutes: Vec<i64> = (first..end).take(if is_pool { 1 } else { self.stride }).collect();
        let (after, until) = match is_pool {
            true => (minute_start(first), minute_start(end)),
            false => (Offset::MIN, Offset::MAX),
        };
        let (mut probed, mut queries) = (Vec::new(), Vec::new());
        for minute in &minutes {
            for (bucket, _) in self.buckets(*minute) {
                queries.push(outbox.select(
                    Projection::Offsets,
                    &self.topic,
                    &bucket,
                    (after, until),
                    1,
                ));
                probed.push(*minute);
            }
        }
        let results = outbox.client.run_all(&outbox.name, &queries, self.consistency).await?;
        let found = probed.into_iter().zip(results).filter_map(|(minute, result)| {
            let offset = result.rows.first()?.offset(0).filter(|_| is_pool);
            Some(offset.map_or(minute, |offset| minute_of(offset.time())))
        });
        let passed = minutes.last().filter(|_| !is_pool).map_or(end, |last| last + 1);
        let found = found.min();
        self.cursor = Cursor::start(found.unwrap_or(passed));
        let longest = (PROBES / self.partitions.len().max(1)).max(1);
        self.stride = if found.is_some() { 0 } else { (2 * self.stride).min(longest) };
        Ok(())
    }

    fn buckets(&self, minute: i64) -> impl Iterator<Item = (Bucket, Offset)> + use<> {
        let names: Vec<Arc<str>> =
            self.outbox.config.buckets.names(minute).into_iter().map(Into::into).collect();
        let mut buckets = Vec::new();
        for &(partition, floor) in &self.partitions {
            buckets.extend(
                names.iter().map(|name| (Bucket { partition, name: Arc::clone(name) }, floor)),
            );
        }
        buckets.into_iter()
    }
}

/// The partitions, with all their rows.
pub fn whole(partitions: impl IntoIterator<Item = u32>) -> Vec<(u32, Offset)> {
    partitions.into_iter().map(|partition| (partition, Offset::MIN)).collect()
}

fn invalid_offset(outbox: &Outbox) -> Failure {
    Failure::fixable(format!("table `{}` returned a row without a valid offset", outbox.name))
        .fix("`pgoutbox check`")
}
