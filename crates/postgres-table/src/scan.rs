//! Reads a table by ranges of blocks, for retention, the audit and `verify`.
//!
//! This needs no index, and each statement is short, so no snapshot holds VACUUM back. A *step* is
//! all the work on one range, including the caller's. Fast steps lengthen the range, and slow ones
//! shorten it. A table rewrite moves rows between blocks, so it fails the scan.
//!
//! A *file* is the heap of a plain table, a partition or an inheritance child
//! ([`TableFile`]).

mod files;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_postgres_client::{Limits, QuerySetting, SqlSession};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;
use tokio_postgres::SimpleQueryRow;

pub use self::files::{FileVersion, REWRITTEN, TableFile};
use super::sql::{Condition, Expression};
use crate::Table;

const MIN_RANGE_BLOCKS: u64 = 8;
const INITIAL_RANGE_BLOCKS: u64 = 64;
/// The range doubles after a step that took less than this.
const FAST_STEP_TIME: Duration = Duration::from_millis(50);
/// The range is halved after a step that took longer than this.
const SLOW_STEP_TIME: Duration = Duration::from_millis(200);

/// The settings that force a TID range scan, the only plan that reads just the requested blocks.
/// They also make a statement fail if row security would hide rows from it.
const TID_SCAN_SETTINGS: Limits = Limits::INHERITED
    .with(QuerySetting::NoRowSecurity)
    .with(QuerySetting::TidScan)
    .with(QuerySetting::PartitionPruning)
    .with(QuerySetting::NoSeqScan)
    .with(QuerySetting::NoIndexScan)
    .with(QuerySetting::NoBitmapScan);

#[derive(Clone, Copy, Debug)]
pub struct ScanLimits {
    pub lock_timeout: Duration,
    pub statement_timeout: Duration,
    /// The most blocks that one statement reads, summed over all partitions.
    pub max_blocks: u64,
}

/// A scan in progress. Call [`BlockScan::read`] and [`BlockScan::advance`] in turn until
/// [`BlockScan::is_done`].
#[derive(Debug)]
pub struct BlockScan {
    table: Arc<Table>,
    limits: ScanLimits,
    /// The segments that remain to be read. The first one is in progress.
    segments: VecDeque<ScanSegment>,
    /// The first block of the current range.
    range_start: u64,
    range_blocks: u64,
    /// When the current range was first read. It is `None` until then.
    step_began: Option<Instant>,
    total_bytes: u64,
}

/// Files that are read together, because each statement covers the same blocks of all of them.
#[derive(Debug)]
struct ScanSegment {
    files: Vec<TableFile>,
    /// Selects the rows to return from these files.
    rows: Condition,
}

impl BlockScan {
    /// Scans the `rows` of `table`, which must all be in `files`.
    pub fn new(
        table: &Arc<Table>,
        files: Vec<TableFile>,
        rows: Condition,
        limits: ScanLimits,
    ) -> Self {
        Self::from_segments(table, vec![ScanSegment { files, rows }], limits)
    }

    /// Scans one partition after the other. `select` returns the condition for the wanted rows of a
    /// file, or `None` to skip the file. The rows of every file must also meet `filter`.
    ///
    /// The database role may have privileges only on the root table. So each statement queries the
    /// root, and includes one partition's constraint, by which the planner prunes the others.
    /// Hash partitions and inheritance children have no constraint that the planner could use,
    /// so they are all read together.
    pub async fn by_partition(
        session: &SqlSession,
        table: &Arc<Table>,
        files: &[TableFile],
        select: impl Fn(&TableFile) -> Option<Condition>,
        filter: &Condition,
        limits: ScanLimits,
    ) -> Result<Self, Failure> {
        let mut selected = Vec::new();
        for file in files {
            if file.bytes > 0
                && let Some(rows) = select(file)
            {
                selected.push((file, Condition::in_table(file.oid).and(&rows)));
            }
        }

        let oids: Vec<_> = selected.iter().map(|(file, _)| file.oid).collect();
        let segments = match files::partition_constraints(session, table, &oids).await? {
            Some(constraints) => selected
                .into_iter()
                .zip(constraints)
                .map(|((file, rows), constraint)| ScanSegment {
                    files: vec![file.clone()],
                    rows: constraint.and(&rows).and(filter),
                })
                .collect(),
            None => {
                let rows = Condition::any(selected.into_iter().map(|(_, rows)| rows)).and(filter);
                vec![ScanSegment { files: files.to_vec(), rows }]
            }
        };
        Ok(Self::from_segments(table, segments, limits))
    }

    fn from_segments(table: &Arc<Table>, segments: Vec<ScanSegment>, limits: ScanLimits) -> Self {
        let total_bytes = segments.iter().flat_map(|it| &it.files).map(|it| it.bytes).sum();
        let table = Arc::clone(table);
        let segments = segments.into();
        let mut scan = Self {
            table,
            limits,
            segments,
            range_start: 0,
            range_blocks: 0,
            step_began: None,
            total_bytes,
        };
        scan.resize_range(INITIAL_RANGE_BLOCKS);
        scan
    }

    pub fn is_done(&self) -> bool {
        self.segments.is_empty()
    }

    pub fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    pub fn remaining_bytes(&self) -> u64 {
        let mut bytes = 0;
        for (index, segment) in self.segments.iter().enumerate() {
            let next_block = if index == 0 { self.range_start } else { 0 };
            for file in &segment.files {
                bytes += file.bytes_from(next_block);
            }
        }
        bytes
    }

    /// Returns the fraction of the bytes that have been scanned, from 0 to 1.
    pub fn fraction_done(&self) -> f64 {
        1.0 - self.remaining_bytes() as f64 / self.total_bytes.max(1) as f64
    }

    /// Returns the timeouts and planner settings for a statement that uses
    /// [`BlockScan::current_rows`].
    pub fn statement_limits(&self) -> Limits {
        let ScanLimits { lock_timeout, statement_timeout, .. } = self.limits;
        TID_SCAN_SETTINGS.with_lock(lock_timeout).with_statement(statement_timeout)
    }

    /// Returns the condition for the selected rows of the current range. It is false once the scan
    /// is done.
    pub fn current_rows(&self) -> Condition {
        let start = self.range_start;
        let end = self.range_start + self.range_blocks;
        let range = Condition::from_sql(format!("ctid >= '({start},0)' AND ctid < '({end},0)'"));
        let rows_in_range = self.segments.front().map(|segment| range.and(&segment.rows));
        // `any` turns `None` into a false condition.
        Condition::any(rows_in_range)
    }

    /// Selects `columns` from the rows of the current range, and passes each result row to
    /// `on_row`.
    pub async fn read(
        &mut self,
        session: &SqlSession,
        columns: &[Expression],
        on_row: impl FnMut(&SimpleQueryRow) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.step_began.get_or_insert_with(Instant::now);
        let name = &self.table.name;
        let columns = Expression::list(columns);
        let sql = format!("SELECT {columns} FROM {} WHERE {}", name.sql(), self.current_rows());
        session
            .for_each_text_row(&format!("reading `{name}`"), self.statement_limits(), &sql, on_row)
            .await
    }

    /// Divides the length of the current range by `factor`, but at least by 2. Returns false if
    /// the range already had the minimum length.
    pub fn shrink(&mut self, factor: u64) -> bool {
        let before = self.range_blocks;
        self.resize_range(before / factor.max(2));
        self.range_blocks < before
    }

    /// Moves to the next range. At the end of a segment, it fails with the code [`REWRITTEN`] if
    /// one of the files was rewritten meanwhile, because the scan may then have missed rows.
    #[boxed]
    pub async fn advance(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let Some(ScanSegment { files, .. }) = self.segments.front() else { return Ok(()) };
        let took = self.step_began.take().map_or_default(|it| it.elapsed());
        self.range_start += self.range_blocks;
        let is_segment_done = files.iter().all(|file| file.bytes_from(self.range_start) == 0);
        if is_segment_done {
            files::check_not_rewritten(session, &self.table, files).await?;
            self.segments.pop_front();
            self.range_start = 0;
        } else if took < FAST_STEP_TIME {
            self.resize_range(self.range_blocks * 2);
        } else if took > SLOW_STEP_TIME {
            self.resize_range(self.range_blocks / 2);
        }
        Ok(())
    }

    /// Sets the length of the range to `blocks`, within the limits, and resets the timing of the
    /// step.
    fn resize_range(&mut self, blocks: u64) {
        let file_count = self.segments.front().map_or(0, |it| it.files.len() as u64).max(1);
        self.range_blocks = blocks.min(self.limits.max_blocks / file_count).max(MIN_RANGE_BLOCKS);
        self.step_began = None;
    }
}
