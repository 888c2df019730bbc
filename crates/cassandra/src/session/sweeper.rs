//! Finds and sends the late rows of a Cassandra topic.
//!
//! A sweep searches a period, from its `done` cursor to its `end`, for rows that are missing
//! from the sent log. Each topic has one sweep per configured age, and an extra, unscheduled one,
//! which retention and the audit can request.
//!
//! A *pass* is one run of a sweep. The session's reader drives one pass at a time, in steps that
//! each read one chunk of rows:
//!
//! 1. The pass reads only the rows' offsets, which identify them, and compares those with the sent
//!    log.
//! 2. From the first chunk with a late row on, it reads whole rows. It sends the late rows, and
//!    repeats the later rows of their keys up to the live cursor, so that each key ends on its
//!    newest event.
//! 3. Only then does it add the late rows to the sent log. If the relay crashes before this step,
//!    the next pass finds them again and repeats step 2.
//!
//! A pass never sends a row that an operator has resolved after an audit. It still adds that row to
//! the sent log, because retention would otherwise wait for it forever.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use pgoutbox_outbox::pairs;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_primitives::timestamp::Timestamp;

use super::feed::Feed;
use crate::audit::ResolvedStrays;
use crate::followers::Followers;
use crate::offset::{Cursor, in_future};
use crate::outbox::{Projection, RowId};
use crate::scan::{Chunk, Scan};
use crate::store::registry::TopicStart;
use crate::store::sent::{SentLog, SentRows};

const LATE_HEADER: &str = "pgoutbox-late";
/// This header carries the time of the sweep. It changes the ID by which a receiver detects
/// duplicates, so that the receiver does not discard an event that is repeated on purpose.
const SWEEP_HEADER: &str = "pgoutbox-sweep";
/// After this many late rows, a pass stops searching and leaves the rest of its period to the next
/// pass.
const MAX_LATE_ROWS_PER_PASS: usize = 200_000;

pub(super) struct Sweeper {
    sent_log: SentLog,
    resolved_strays: ResolvedStrays,
    /// Where the consumer group began to read each topic, by topic name.
    starts: BTreeMap<String, TopicStart>,
    metrics: Arc<Metrics>,
    pass: Option<Pass>,
}

struct Pass {
    /// The index of the sweep among the topic's scheduled sweeps. The index after those means the
    /// extra sweep.
    sweep_index: usize,
    /// Where the search for late rows ends.
    end: Cursor,
    scan: Scan,
    /// The keys of the late rows so far, whose later rows must be repeated.
    affected_keys: Followers,
    /// The late rows so far, to be recorded when the pass ends.
    late: SentRows,
    /// How many of the `late` rows were sent. An operator has resolved the others.
    sent_count: usize,
}

impl Sweeper {
    pub(super) fn new(
        sent_log: SentLog,
        resolved_strays: ResolvedStrays,
        starts: BTreeMap<String, TopicStart>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self { sent_log, resolved_strays, starts, metrics, pass: None }
    }

    /// Handles the next chunk of the current pass, or of a new one. Returns `false` if no pass can
    /// run now.
    pub(super) async fn step(&mut self, feed: &mut Feed) -> Result<bool, Failure> {
        self.schedule(feed);
        if self.pass.is_none() {
            self.pass = self.start_due_pass(feed);
        }
        let Some(pass) = &mut self.pass else { return Ok(false) };

        let topic = Arc::clone(pass.scan.topic());
        let chunk_start = pass.scan.cursor();
        let projection = pass.scan.reader.projection;
        // Beyond `end`, the pass only repeats the rows of affected keys, and no row counts as
        // late.
        let is_searching = chunk_start < pass.end;
        let scan_end = if is_searching { pass.end } else { feed.cursor(&topic) };
        let chunk = pass.scan.next(scan_end).await?;
        let should_check_row = |_| is_searching;
        let late = self.sent_log.unrecorded_in_chunk(&topic, &chunk, should_check_row).await;
        // After a failure, rewind so that the retry reads the same chunk.
        let late = late.inspect_err(|_| pass.scan.seek(chunk_start, projection))?;

        match projection {
            Projection::Offsets if late.is_empty() => {
                feed.update_topic_progress(&topic, |progress| {
                    progress.sweep_mut(pass.sweep_index).done = pass.scan.cursor();
                });
                let has_late_rows = false;
                feed.queue_progress(SentRows::default(), has_late_rows);
            }
            // The chunk has a late row, so read it again with all columns.
            Projection::Offsets => pass.scan.seek(chunk_start, Projection::Rows),
            Projection::Rows => {
                let resolved = self.resolved_strays.among(&topic, &chunk.rows).await;
                let resolved = resolved.inspect_err(|_| pass.scan.seek(chunk_start, projection))?;
                pass.send(feed, &chunk, &late, &resolved).await;
                let sent_count = late.difference(&resolved).count();
                pass.sent_count += sent_count;
                self.metrics.late_events.inc_by(sent_count as u64);
            }
        }

        // The pass stops at `end`, unless it must repeat the later rows of some keys up to the
        // live cursor.
        let pass_end = if pass.affected_keys.is_empty() { pass.end } else { feed.cursor(&topic) };
        if let Some(Pass { sweep_index, end, late, sent_count, .. }) =
            self.pass.take_if(|pass| pass.scan.cursor() >= pass_end)
        {
            if sent_count > 0 {
                warn!(%topic, rows = sent_count, fix = "raise `source.cassandra.delay`, or check the writers' clocks", "sent late rows out of order");
            }
            feed.update_topic_progress(&topic, |progress| {
                progress.sweep_mut(sweep_index).done = end;
            });
            let has_late_rows = late.count() > 0;
            feed.queue_progress(late, has_late_rows);
        }
        Ok(true)
    }

    /// Returns whether a pass over the topic is running. A sweep's period must not be extended
    /// meanwhile, because the end of the pass would overwrite that change.
    pub(super) fn is_busy_with(&self, topic: &str) -> bool {
        self.pass.as_ref().is_some_and(|pass| **pass.scan.topic() == *topic)
    }

    /// Gives each finished sweep its next period, which ends at the live cursor as it was last
    /// stored, and is due after the sweep's age.
    ///
    /// The age counts from now rather than from the rows' own times. After an outage, the period is
    /// already old when it is read, but the application may still be retrying its inserts,
    /// which an immediate sweep would miss.
    fn schedule(&self, feed: &mut Feed) {
        let ledger = feed.ledger.lock();
        for (name, topic) in &mut feed.progress.topics {
            let stored_cursor =
                ledger.stored_progress.topics.get(name).map_or_default(|it| it.cursor);
            for (sweep, age) in topic.sweeps.iter_mut().zip(&feed.outbox.config.sweeps) {
                if !sweep.is_unfinished() && sweep.done < stored_cursor {
                    sweep.end = stored_cursor;
                    sweep.due = in_future(*age);
                }
            }
        }
    }

    /// Starts a pass for the most overdue sweep, if any is due. No pass starts until the late rows
    /// of the previous one are in the sent log, because it would find them again. With the
    /// sabotage `SkipSweep`, no pass ever starts, so late rows are lost.
    fn start_due_pass(&self, feed: &Feed) -> Option<Pass> {
        if feed.ledger.lock().has_unrecorded_late_rows || sabotage::active(Fault::SkipSweep) {
            return None;
        }

        let mut due_sweeps = Vec::new();
        for (topic, start) in &self.starts {
            let Some(progress) = feed.progress.topics.get(topic) else { continue };
            let sweeps = progress.sweeps.iter().chain([&progress.extra]);
            for (sweep_index, sweep) in sweeps.enumerate() {
                if sweep.is_unfinished() && sweep.due <= Timestamp::now() {
                    due_sweeps.push((topic, start, sweep_index, sweep));
                }
            }
        }
        let (topic, start, sweep_index, sweep) =
            due_sweeps.into_iter().min_by_key(|(.., sweep)| sweep.due)?;

        let partitions = start.partition_floors(feed.outbox.own_partitions());
        // A late row may have arrived in a minute that the cached listing shows as empty.
        let scan = Scan::new(&feed.outbox, topic, partitions, Projection::Offsets, sweep.done)
            .with_late_rows();
        Some(Pass {
            sweep_index,
            end: sweep.end,
            scan,
            affected_keys: Followers::default(),
            late: SentRows::default(),
            sent_count: 0,
        })
    }
}

impl Pass {
    /// Sends the chunk's `late` rows, and repeats its rows that follow a late row of the same key.
    /// It leaves out the `resolved` rows.
    async fn send(
        &mut self,
        feed: &mut Feed,
        chunk: &Chunk,
        late: &HashSet<RowId>,
        resolved: &HashSet<RowId>,
    ) {
        let now = Timestamp::now().to_string();
        let late_header = (LATE_HEADER, Some(&b"true"[..]));
        // The sweep header is only needed if a receiver would otherwise discard the events as
        // duplicates.
        let sweep_header =
            feed.outbox.config.adds_sweep_header.then_some((SWEEP_HEADER, Some(now.as_bytes())));
        let late_row_headers = pairs::encode(&[&[late_header], sweep_header.as_slice()].concat());
        let repeated_row_headers = sweep_header.map(|header| pairs::encode(&[header]));

        let mut rows = Vec::new();
        for row in &chunk.rows {
            if resolved.contains(&row.id) {
                continue;
            }
            let key = feed.outbox.key(row);
            if late.contains(&row.id) {
                self.affected_keys.insert(key.as_deref());
                rows.push((row, Some(&*late_row_headers)));
            } else if self.affected_keys.contains(key.as_deref()) {
                rows.push((row, repeated_row_headers.as_deref()));
            }
        }
        feed.send(self.scan.topic(), rows).await;

        self.late.add(self.scan.topic(), chunk.minute, late.iter().copied());
        if self.late.count() >= MAX_LATE_ROWS_PER_PASS {
            self.end = self.end.min(self.scan.cursor());
        }
    }
}
