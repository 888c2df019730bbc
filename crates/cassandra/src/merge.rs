//! Reads several buckets at once and merges their rows in offset order, for scans and the audit.
//!
//! The `LIMIT` of the statements adapts to the size of the rows. If a read fails, for example
//! because of too many tombstones, its range is split into smaller parts and never skipped.

use std::collections::VecDeque;
use std::sync::Arc;

use pgoutbox_primitives::advice::CHECK;
use pgoutbox_primitives::failure::Failure;

use super::client::{Cells, Consistency, ReadSplitter};
use super::offset::{Offset, split_points};
use super::outbox::{Bucket, Outbox, Projection, Row, RowId};

/// The row limit of the first statements, before the size of the rows is known.
const INITIAL_ROW_LIMIT: usize = 8;
/// The most bytes that one call of [`MergeReader::next`] aims to read by default.
const PAGE_BYTES: usize = 4 << 20;
/// Slows the growth of the row limit. A result is *full* if it has as many rows as the limit
/// allows, and each full result raises the limit by `limit / GROWTH_DIVISOR`. Caution is needed
/// because Cassandra cannot limit a result by bytes, and later rows may be larger.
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
    /// How many rows one call of `next` reads across all buckets. It may always read one row per
    /// bucket.
    pub max_rows: usize,
    /// How many bytes one call of `next` aims to stay below, judging by the sizes of the previous
    /// rows.
    pub max_bytes: usize,
    /// The `LIMIT` for the next statements.
    row_limit: usize,
    /// Decides whether a failed read is retried in smaller parts.
    splitter: ReadSplitter,
    /// The minute since the Unix epoch in which most offsets are expected, if known. It guides the
    /// splitting of a range.
    likely_minute: Option<i64>,
    buffers: Vec<BucketBuffer>,
}

/// The progress of reading one bucket.
#[derive(Debug)]
struct BucketBuffer {
    bucket: Arc<Bucket>,
    /// The rows that were read but not returned yet.
    rows: VecDeque<Row>,
    /// The offset up to which the bucket has been read.
    read_to: Offset,
    /// The end offsets of the unread parts of the range, in descending order. There are several
    /// only after a split.
    part_ends: Vec<Offset>,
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
            // One call fills at most a quarter of the window, so that the rows of several calls can
            // be in flight.
            max_bytes: PAGE_BYTES.min(limits.window_bytes / 4),
            row_limit: INITIAL_ROW_LIMIT,
            splitter: ReadSplitter::default(),
            likely_minute: None,
            buffers: Vec::new(),
        }
    }

    /// Starts to read `ranges`, and discards what is left of the previous ones.
    pub fn open(
        &mut self,
        ranges: impl IntoIterator<Item = BucketRange>,
        likely_minute: Option<i64>,
    ) {
        let buffer = |BucketRange { bucket, after, until }| BucketBuffer {
            bucket,
            rows: VecDeque::new(),
            read_to: after,
            part_ends: vec![until],
        };
        self.buffers = ranges.into_iter().filter(|it| it.after < it.until).map(buffer).collect();
        self.likely_minute = likely_minute;
    }

    /// Returns the next rows, possibly none, and the offset up to which all rows have now been
    /// returned. That offset is `None` once all ranges are exhausted. After a failure, the call
    /// can be repeated.
    pub async fn next(&mut self) -> Result<(Vec<Row>, Option<Offset>), Failure> {
        self.refill().await?;

        // A row can be returned only once every unfinished bucket has been read up to its offset.
        let complete_to =
            self.buffers.iter().filter_map(BucketBuffer::next_range).map(|(after, _)| after).min();
        let mut rows = Vec::new();
        for buffer in &mut self.buffers {
            let ready =
                buffer.rows.partition_point(|row| complete_to.is_none_or(|to| row.id.offset <= to));
            rows.extend(buffer.rows.drain(..ready));
        }
        rows.sort_by_key(|row| row.id);
        Ok((rows, complete_to))
    }

    /// Reads more rows for each unfinished bucket whose buffer is at most half full, and adapts the
    /// row limit.
    async fn refill(&mut self) -> Result<(), Failure> {
        let outbox = &self.outbox;
        let bucket_count = self.buffers.len().max(1);
        let limit = self.row_limit.min(self.max_rows / bucket_count).max(1);

        let mut queried = Vec::new();
        let mut queries = Vec::new();
        for buffer in &mut self.buffers {
            if let Some(range) = buffer.next_range()
                && buffer.rows.len() <= limit / 2
            {
                queries.push(outbox.select(
                    self.projection,
                    &self.topic,
                    &buffer.bucket,
                    range,
                    limit,
                ));
                queried.push(buffer);
            }
        }
        let results = outbox.client.run_each(&outbox.name, &queries, self.consistency).await;

        let mut failure = None;
        let mut failed = Vec::new();
        let mut largest_average_row_bytes = 1;
        let mut full_results = 0;
        for (buffer, result) in queried.into_iter().zip(results) {
            match result.map(|it| it.rows) {
                Ok(rows) => {
                    let average_row_bytes =
                        rows.iter().map(Cells::size).sum::<usize>() / rows.len().max(1);
                    largest_average_row_bytes = largest_average_row_bytes.max(average_row_bytes);
                    if rows.len() >= limit {
                        full_results += 1;
                    }
                    buffer.append(outbox, rows, limit)?;
                }
                Err(error) => {
                    failure = Some(error);
                    failed.push(buffer);
                }
            }
        }

        // After a failure, ask for fewer rows. The failure is returned unless every failed range
        // can be split.
        if let Some(failure) = failure {
            self.row_limit = limit / 4;
            let is_split = self.splitter.may_split(&failure)
                && failed.into_iter().all(|buffer| buffer.split(self.likely_minute));
            return if is_split { Ok(()) } else { Err(failure) };
        }

        // Raise the limit only if a result was full. Offsets have a fixed size, so their limit can
        // safely quadruple. For whole rows, the increase is capped at the current limit,
        // and one more row is added so that even a small limit grows.
        let grown = match self.projection {
            _ if full_results == 0 => limit,
            Projection::Offsets => 4 * limit,
            Projection::Rows => limit + (full_results * limit / GROWTH_DIVISOR).min(limit) + 1,
        };
        let max_bytes_per_bucket = self.max_bytes / bucket_count;
        self.row_limit = grown.min(max_bytes_per_bucket / largest_average_row_bytes);
        // All reads have succeeded, so the splitter's count of timeouts starts again.
        self.splitter = ReadSplitter::default();
        Ok(())
    }
}

impl BucketBuffer {
    /// Returns the exclusive start and the inclusive end of the next part to read, or `None` once
    /// the bucket is read.
    fn next_range(&self) -> Option<(Offset, Offset)> {
        Some((self.read_to, *self.part_ends.last()?))
    }

    /// Buffers the result of reading the next part. Fewer than `limit` rows mean that the part is
    /// complete.
    fn append(&mut self, outbox: &Outbox, rows: Vec<Cells>, limit: usize) -> Result<(), Failure> {
        let is_complete = rows.len() < limit;
        for cells in rows {
            // The offset is the first column of every projection.
            self.read_to = outbox.offset(&cells, 0).ok_or_else(|| invalid_offset(outbox))?;
            let id = RowId::new(self.read_to, self.bucket.partition);
            self.rows.push_back(Row { id, bucket: Arc::clone(&self.bucket), cells });
        }
        if is_complete && let Some(part_end) = self.part_ends.pop() {
            self.read_to = part_end;
        }
        Ok(())
    }

    /// Splits the next part into smaller parts. Returns `false` if it is too small to split.
    fn split(&mut self, likely_minute: Option<i64>) -> bool {
        let points = self.next_range().map_or_default(|range| split_points(range, likely_minute));
        self.part_ends.extend(points.iter().rev());
        !points.is_empty()
    }
}

fn invalid_offset(outbox: &Outbox) -> Failure {
    Failure::fixable(format!("table `{}` returned a row without a valid offset", outbox.name))
        .fix(format!("`{CHECK}`"))
}
