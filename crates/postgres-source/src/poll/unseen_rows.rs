//! Notices that the rows of a polled table are all deleted before the poller can read them.
//!
//! Such rows leave a trace only in PostgreSQL's statistics. Those also count rollbacks, so the
//! poller records a [`PossibleLoss`] and keeps running, and it cannot judge a table from which it
//! reads some of the rows.
//!
//! The samples are taken between rounds, and only after another client's transaction. A relay that
//! is idle, blocked or a standby therefore takes none.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::SourceMode;
use pgoutbox_postgres_client::{SqlSession, is_persistent};
use pgoutbox_postgres_state::{PossibleLoss, PossibleLossCause};
use pgoutbox_postgres_table::{MAX_STATISTICS_DELAY_SECONDS, RowCounters, Table, TableStatistics};
use pgoutbox_primitives::log::debug;
use tokio::time::Instant;

use super::poller::Poller;

/// How many samples must show unseen rows. The first may show rows that were read before it, since
/// the statistics are late, and the last may show rows that the next round will read.
const SAMPLES_UNTIL_LOSS: u32 = 3;

/// The evidence of unseen rows that one session has collected.
#[derive(Debug, Default)]
pub(super) struct UnseenRows {
    tables: HashMap<u32, TableEvidence>,
    sampled_at: Option<Instant>,
    /// Whether the server has refused to report its statistics, as a managed service may.
    is_unsupported: bool,
}

#[derive(Debug, Default)]
struct TableEvidence {
    /// The latest counters of the table's members, by OID.
    counters: BTreeMap<u32, RowCounters>,
    /// How many samples have shown short-lived rows since the poller last read a row.
    suspicious_samples: u32,
}

impl UnseenRows {
    /// Records that the poller has read a row of the table `oid`.
    pub(super) fn on_row_read(&mut self, oid: u32) {
        if let Some(evidence) = self.tables.get_mut(&oid) {
            evidence.suspicious_samples = 0;
        }
    }

    fn is_sample_due(&self) -> bool {
        let interval = Duration::from_secs_f64(MAX_STATISTICS_DELAY_SECONDS);
        !self.is_unsupported && self.sampled_at.is_none_or(|at| at.elapsed() >= interval)
    }
}

impl TableEvidence {
    /// Compares `counters` with the previous ones, and returns whether rows are being lost.
    fn add_sample(&mut self, counters: BTreeMap<u32, RowCounters>) -> bool {
        // Each partition is compared by itself, because a row that moves between two is deleted
        // from one and inserted into the other. A table that shrinks is no evidence either, because
        // the inserts may have been rolled back while a job has deleted old rows.
        let has_short_lived_rows = counters.iter().any(|(oid, now)| {
            self.counters.get(oid).is_some_and(|before| {
                now.inserted > before.inserted
                    && now.deleted > before.deleted
                    && now.live >= before.live
            })
        });
        self.counters = counters;
        if has_short_lived_rows {
            self.suspicious_samples += 1;
        }
        has_short_lived_rows && self.suspicious_samples >= SAMPLES_UNTIL_LOSS
    }
}

impl Poller {
    /// Samples the statistics if that is due, and records a possible loss for each table whose rows
    /// the poller never sees. A failure only skips the sample, so that it cannot stop delivery.
    pub(super) async fn search_unseen_rows(&mut self, session: &SqlSession) {
        if self.polling.source.mode != SourceMode::Table || !self.unseen_rows.is_sample_due() {
            return;
        }
        self.unseen_rows.sampled_at = Some(Instant::now());

        let catalog = self.catalog.as_ref();
        let tables = catalog.tables.values().map(Arc::as_ref);
        let tables: Vec<&Table> = tables.filter(|table| self.expects_every_row(table)).collect();
        let mut earlier = std::mem::take(&mut self.unseen_rows.tables);
        if tables.is_empty() {
            return;
        }
        let statistics = match TableStatistics::read(session, &tables).await {
            Ok(statistics) => statistics,
            Err(failure) => {
                debug!(%failure, "cannot check for rows that are deleted before they are polled");
                self.unseen_rows.is_unsupported = is_persistent(&failure);
                return;
            }
        };

        for table in tables {
            let mut evidence = earlier.remove(&table.oid).unwrap_or_default();
            if evidence.add_sample(statistics.of(table)) {
                let loss = PossibleLoss {
                    cause: PossibleLossCause::DeletedBeforePoll,
                    table: Some(table.name.clone()),
                    detected_at: statistics.read_at,
                };
                self.feed.ledger.record(move |state| state.record_possible_loss(loss.clone()));
            }
            self.unseen_rows.tables.insert(table.oid, evidence);
        }
    }

    /// Whether each round reads all new rows of the table. That is not so for a pinned table, nor
    /// with a row filter, which every shard has.
    fn expects_every_row(&self, table: &Table) -> bool {
        let entry = self.feed.ledger.state.entry(table.oid);
        self.is_polled(table) && entry.is_some_and(|it| it.pin.is_none() && it.filter.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first of ten samples that reports a loss. Between two samples, the counters of
    /// each partition change by its `(inserted, deleted, live)`.
    fn first_loss(partitions: &[(i64, i64, i64)], are_rows_read: bool) -> Option<i64> {
        let oid = 1;
        let mut unseen = UnseenRows::default();
        (0..10).find(|n| {
            if are_rows_read {
                unseen.on_row_read(oid);
            }
            let counters = partitions.iter().map(|(inserted, deleted, live)| RowCounters {
                inserted: inserted * n,
                deleted: deleted * n,
                live: 100 + live * n,
            });
            unseen.tables.entry(oid).or_default().add_sample((0..).zip(counters).collect())
        })
    }

    #[test]
    fn rows_that_are_deleted_at_once_are_a_loss_unless_some_are_read() {
        assert_eq!(first_loss(&[(1, 1, 0)], /* are_rows_read */ false), Some(3));
        assert_eq!(first_loss(&[(1, 1, 0)], /* are_rows_read */ true), None);
    }

    #[test]
    fn rollbacks_cleanups_and_moved_rows_are_no_loss() {
        let rollbacks = [(1, 0, 0)];
        let cleanup = [(0, 1, -1)];
        let rollbacks_during_cleanup = [(1, 1, -1)];
        let moved_rows = [(1, 0, 1), (0, 1, -1)];
        for partitions in [&rollbacks[..], &cleanup, &rollbacks_during_cleanup, &moved_rows] {
            assert_eq!(first_loss(partitions, /* are_rows_read */ false), None, "{partitions:?}");
        }
    }
}
