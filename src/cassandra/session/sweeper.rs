//! Finds and sends late rows: those that appeared behind the cursor.
//!
//! A pass compares a period's offsets with the sent records. From the first late row on, it reads whole rows and continues
//! to the live cursor, so that the later rows of each affected key follow again. Only then is anything recorded.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use tracing::warn;

use super::feed::Feed;
use crate::cassandra::followers::Followers;
use crate::cassandra::offset::{Cursor, in_future};
use crate::cassandra::outbox::{Projection, RowId};
use crate::cassandra::scan::{Chunk, Scan};
use crate::cassandra::store::registry::Start;
use crate::cassandra::store::sent::{SentLog, SentRows};
use crate::outbox::pairs;
use crate::primitives::failure::Failure;
use crate::primitives::metrics::Metrics;
use crate::primitives::sabotage::{self, Fault};
use crate::primitives::timestamp::Timestamp;

const LATE: &str = "pgoutbox-late";
/// The time of the sweep, which gives a repeated event a new deduplication ID.
const SWEEP: &str = "pgoutbox-sweep";
/// A pass leaves further late rows to the next one.
const MOST_LATE: usize = 200_000;

pub(super) struct Sweeper {
    sent: SentLog,
    starts: BTreeMap<String, Start>,
    metrics: Arc<Metrics>,
    pass: Option<Pass>,
}

struct Pass {
    level: usize,
    target: Cursor,
    scan: Scan,
    followers: Followers,
    late: SentRows,
}

impl Sweeper {
    pub(super) fn new(
        sent: SentLog,
        starts: BTreeMap<String, Start>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self { sent, starts, metrics, pass: None }
    }

    /// Reads one chunk. Returns whether there was anything to do.
    pub(super) async fn step(&mut self, feed: &mut Feed) -> Result<bool, Failure> {
        self.schedule(feed);
        self.pass = self.pass.take().or_else(|| self.begin(feed));
        let Some(pass) = &mut self.pass else { return Ok(false) };
        let topic = Arc::clone(pass.scan.topic());
        let from = pass.scan.cursor();
        let projection = pass.scan.reader.projection;
        let is_searching = from < pass.target;
        let chunk =
            pass.scan.next(if is_searching { pass.target } else { feed.cursor(&topic) }).await?;
        let late = self.sent.missing(&topic, &chunk, |_| is_searching).await;
        let late = late.inspect_err(|_| pass.scan.seek(from, projection))?;
        match projection {
            Projection::Offsets if late.is_empty() => {
                feed.edit(&topic, |it| it.sweep_mut(pass.level).done = pass.scan.cursor());
                feed.record(SentRows::default(), false);
            }
            Projection::Offsets => pass.scan.seek(from, Projection::Rows),
            Projection::Rows => {
                pass.send(feed, &chunk, &late).await;
                self.metrics.late_events.inc_by(late.len() as u64);
            }
        }
        let end = if pass.followers.is_empty() { pass.target } else { feed.cursor(&topic) };
        if let Some(Pass { level, target, late, .. }) =
            self.pass.take_if(|pass| pass.scan.cursor() >= end)
        {
            let rows = late.count();
            if rows > 0 {
                warn!(%topic, rows, fix = "raise `source.cassandra.delay`, or check the writers' clocks", "sent late rows out of order");
            }
            feed.edit(&topic, |it| it.sweep_mut(level).done = target);
            feed.record(late, rows > 0);
        }
        Ok(true)
    }

    /// Whether a pass over the topic is under way. Its end would overwrite a widened period.
    pub(super) fn is_busy_with(&self, topic: &str) -> bool {
        self.pass.as_ref().is_some_and(|pass| **pass.scan.topic() == *topic)
    }

    /// Each sweep covers what was recorded by the end of its previous run, one age later. Counting from the read rather than
    /// from the offset also covers writers that retry after an outage.
    fn schedule(&self, feed: &mut Feed) {
        let ledger = feed.ledger.lock();
        for (name, topic) in &mut feed.progress.topics {
            let recorded = ledger.stored.topics.get(name).map(|it| it.cursor).unwrap_or_default();
            for (sweep, age) in topic.sweeps.iter_mut().zip(&feed.outbox.config.sweeps) {
                if !sweep.is_open() && sweep.done < recorded {
                    sweep.target = recorded;
                    sweep.due = in_future(*age);
                }
            }
        }
    }

    /// The sweep that is due longest. None starts until the last one's rows are recorded, or it would find them again.
    fn begin(&self, feed: &Feed) -> Option<Pass> {
        if feed.ledger.lock().has_late || sabotage::active(Fault::SkipSweep) {
            return None;
        }
        let sweeps = self
            .starts
            .iter()
            .filter_map(|(name, start)| Some((name, start, feed.progress.topics.get(name)?)));
        let sweeps = sweeps.flat_map(|(name, start, topic)| {
            topic
                .sweeps
                .iter()
                .chain([&topic.extra])
                .enumerate()
                .map(move |(level, sweep)| (name, start, level, sweep))
        });
        let due = sweeps.filter(|(.., sweep)| sweep.is_open() && sweep.due <= Timestamp::now());
        let (topic, start, level, sweep) = due.min_by_key(|(.., sweep)| sweep.due)?;
        let partitions = start.of(feed.outbox.own_partitions());
        let scan = Scan::new(&feed.outbox, topic, partitions, Projection::Offsets, sweep.done)
            .with_late_rows();
        Some(Pass {
            level,
            target: sweep.target,
            scan,
            followers: Followers::default(),
            late: SentRows::default(),
        })
    }
}

impl Pass {
    async fn send(&mut self, feed: &mut Feed, chunk: &Chunk, late: &HashSet<RowId>) {
        let now = Timestamp::now().to_string();
        let sweep = feed.outbox.config.marks_repeats.then_some((SWEEP, Some(now.as_bytes())));
        let header = pairs::encode(&[&[(LATE, Some(&b"true"[..]))], sweep.as_slice()].concat());
        let repeat = sweep.map(|it| pairs::encode(&[it]));
        let mut rows = Vec::new();
        for row in &chunk.rows {
            let key = feed.outbox.key(row);
            if late.contains(&row.id) {
                self.followers.insert(key.as_deref());
                rows.push((row, Some(&*header)));
            } else if self.followers.contains(key.as_deref()) {
                rows.push((row, repeat.as_deref()));
            }
        }
        feed.send(self.scan.topic(), rows).await;
        self.late.add(self.scan.topic(), chunk.minute, late.iter().copied());
        if self.late.count() >= MOST_LATE {
            self.target = self.target.min(self.scan.cursor());
        }
    }
}
