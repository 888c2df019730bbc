//! Reads ranges of several buckets in offset order, with statements that adapt to row sizes and tombstones.

use std::collections::VecDeque;
use std::sync::Arc;

use super::client::{Cells, Consistency, ReadSplitter};
use super::offset::{Offset, split_points};
use super::outbox::{Bucket, Outbox, Projection, Row, RowId};
use crate::primitives::advice::CHECK;
use crate::primitives::failure::Failure;

/// The first read of a bucket, before the size of its rows is known.
const FIRST_ROWS: usize = 8;
const PAGE_BYTES: usize = 4 << 20;
/// Cassandra limits a result only by rows, so the limit grows by just this fraction of the rows that were small enough.
const GROWTH_DIVISOR: usize = 32;

/// The rows of a bucket after one offset and up to another.
#[derive(Clone, Debug)]
pub struct BucketRange {
    pub bucket: Arc<Bucket>,
    pub after: Offset,
    pub until: Offset,
}

#[derive(Debug)]
pub struct MergeReader {
    pub outbox: Arc<Outbox>,
    pub topic: Arc<str>,
    pub projection: Projection,
    pub consistency: Consistency,
    /// The limits of one step; a bucket contributes at least one row.
    pub max_rows: usize,
    pub max_bytes: usize,
    /// Rows per statement.
    limit: usize,
    splitter: ReadSplitter,
    /// Where the rows probably are.
    minute: Option<i64>,
    lanes: Vec<Lane>,
}

#[derive(Debug)]
struct Lane {
    bucket: Arc<Bucket>,
    rows: VecDeque<Row>,
    read_to: Offset,
    /// The ends of the unread parts, descending.
    ends: Vec<Offset>,
}

impl MergeReader {
    pub fn new(outbox: &Arc<Outbox>, topic: &str, projection: Projection) -> Self {
        let limits = outbox.config.limits;
        Self {
            outbox: Arc::clone(outbox),
            topic: topic.into(),
            projection,
            consistency: outbox.consistency,
            max_rows: outbox.config.page_size.min(limits.window_events),
            max_bytes: PAGE_BYTES.min(limits.window_bytes / 4),
            limit: FIRST_ROWS,
            splitter: ReadSplitter::default(),
            minute: None,
            lanes: Vec::new(),
        }
    }

    pub fn open(&mut self, ranges: impl IntoIterator<Item = BucketRange>, minute: Option<i64>) {
        let lane = |BucketRange { bucket, after, until }| Lane {
            bucket,
            rows: VecDeque::new(),
            read_to: after,
            ends: vec![until],
        };
        self.lanes = ranges.into_iter().filter(|it| it.after < it.until).map(lane).collect();
        self.minute = minute;
    }

    /// The next rows, possibly none, and the offset up to which all are returned; `None` at the end. After a failure, the
    /// call can be repeated.
    pub async fn next(&mut self) -> Result<(Vec<Row>, Option<Offset>), Failure> {
        self.refill().await?;
        let complete_to = self.lanes.iter().filter_map(Lane::range).map(|(after, _)| after).min();
        let mut rows = Vec::new();
        for lane in &mut self.lanes {
            let ready =
                lane.rows.partition_point(|row| complete_to.is_none_or(|to| row.id.offset <= to));
            rows.extend(lane.rows.drain(..ready));
        }
        rows.sort_by_key(|row| row.id);
        Ok((rows, complete_to))
    }

    async fn refill(&mut self) -> Result<(), Failure> {
        let outbox = &self.outbox;
        let count = self.lanes.len().max(1);
        let limit = self.limit.min(self.max_rows / count).max(1);
        let mut lanes = Vec::new();
        let mut queries = Vec::new();
        for lane in &mut self.lanes {
            if let Some(range) = lane.range().filter(|_| lane.rows.len() <= limit / 2) {
                queries.push(outbox.select(
                    self.projection,
                    &self.topic,
                    &lane.bucket,
                    range,
                    limit,
                ));
                lanes.push(lane);
            }
        }
        let results = outbox.client.run_each(&outbox.name, &queries, self.consistency).await;
        let mut failure = None;
        let mut failed = Vec::new();
        let mut row_size = 1;
        let mut full = 0;
        for (lane, result) in lanes.into_iter().zip(results) {
            match result.map(|it| it.rows) {
                Ok(rows) => {
                    row_size = row_size
                        .max(rows.iter().map(Cells::size).sum::<usize>() / rows.len().max(1));
                    full += usize::from(rows.len() >= limit);
                    lane.append(outbox, rows, limit)?;
                }
                Err(error) => {
                    failure = Some(error);
                    failed.push(lane);
                }
            }
        }
        if let Some(failure) = failure {
            self.limit = limit / 4;
            let is_split = self.splitter.may_split(&failure)
                && failed.into_iter().all(|lane| lane.split(self.minute));
            return is_split.then_some(()).ok_or(failure);
        }
        let grown = match self.projection {
            _ if full == 0 => limit,
            Projection::Offsets => 4 * limit,
            Projection::Rows => limit + (full * limit / GROWTH_DIVISOR).min(limit) + 1,
        };
        self.limit = grown.min(self.max_bytes / count / row_size);
        self.splitter = ReadSplitter::default();
        Ok(())
    }
}

impl Lane {
    /// The next part; `None` once the bucket is read.
    fn range(&self) -> Option<(Offset, Offset)> {
        Some((self.read_to, *self.ends.last()?))
    }

    fn append(&mut self, outbox: &Outbox, rows: Vec<Cells>, limit: usize) -> Result<(), Failure> {
        let is_complete = rows.len() < limit;
        for cells in rows {
            self.read_to = outbox.offset(&cells, 0).ok_or_else(|| invalid_offset(outbox))?;
            let id = RowId::new(self.read_to, self.bucket.partition);
            self.rows.push_back(Row { id, bucket: Arc::clone(&self.bucket), cells });
        }
        self.read_to = self.ends.pop_if(|_| is_complete).unwrap_or(self.read_to);
        Ok(())
    }

    /// Returns whether the next part has become smaller.
    fn split(&mut self, minute: Option<i64>) -> bool {
        let points = self.range().map(|range| split_points(range, minute)).unwrap_or_default();
        self.ends.extend(points.iter().rev());
        !points.is_empty()
    }
}

fn invalid_offset(outbox: &Outbox) -> Failure {
    Failure::fixable(format!("table `{}` returned a row without a valid offset", outbox.name))
        .fix(format!("`{CHECK}`"))
}
