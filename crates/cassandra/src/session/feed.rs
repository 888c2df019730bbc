//! Turns the rows from the live scan, sweeps and resends into the relay's single stream of batches.
//!
//! The progress that results from a page waits in the ledger, and is stored only after the page is
//! settled.

use std::sync::Arc;

use pgoutbox_outbox::{Position, Transaction};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::window::Window;
use pgoutbox_relay::source::{Batch, Change, ReadFrom};
use tokio::sync::mpsc;

use super::ledger::{LedgerEntry, SharedLedger};
use crate::offset::Cursor;
use crate::outbox::{Outbox, Row, RowId};
use crate::store::parked::AbandonedRows;
use crate::store::progress::{Progress, TopicProgress};
use crate::store::sent::SentRows;

/// The sending end of a session's stream, with the progress of the pages that it has sent.
pub(super) struct Feed {
    pub(super) outbox: Arc<Outbox>,
    pub(super) window: Window,
    pub(super) batches: mpsc::Sender<Batch>,
    pub(super) ledger: SharedLedger,
    /// The progress to store once every page sent so far is settled. Its `position` is the next
    /// page number.
    pub(super) progress: Progress,
    /// The rows of skipped events and dead letters.
    pub(super) abandoned: AbandonedRows,
}

impl Feed {
    /// Sends rows to the relay, and returns how many it sent. Each row comes with the encoded
    /// headers to add to its event, if any. Skipped events and dead letters are omitted.
    pub(super) async fn send(&mut self, topic: &str, mut rows: Vec<(&Row, Option<&[u8]>)>) -> u64 {
        rows.retain(|(row, _)| !self.is_abandoned(topic, row));
        let mut rest = &rows[..];
        while !rest.is_empty() {
            let sent_count = self.send_page(topic, rest).await;
            rest = rest.get(sent_count..).unwrap_or_default();
        }
        rows.len() as u64
    }

    /// Returns whether the row's event was skipped or is a dead letter.
    pub(super) fn is_abandoned(&self, topic: &str, row: &Row) -> bool {
        // `abandoned` holds the UUIDs as the column stores them.
        let offset = self.outbox.offset_order.convert(row.id.offset);
        self.abandoned.contains(topic, RowId { offset, ..row.id })
    }

    /// Sends a page of the leading `rows`, until they fill a quarter of the window. Returns how
    /// many rows it sent.
    async fn send_page(&mut self, topic: &str, rows: &[(&Row, Option<&[u8]>)]) -> usize {
        let commit_lsn = Lsn::new(self.progress.position);
        // The core takes an event's time from the preceding `Begin`, and each row has its own time.
        // So each row becomes two changes, a `Begin` and an `Event`, and one `Commit` ends
        // the page. Cassandra has no transaction IDs, so `xid` is 0.
        let mut changes = Vec::with_capacity(2 * rows.len() + 1);
        let mut bytes = 0;
        for (ordinal, (row, headers)) in (0..).zip(rows) {
            let event = self.outbox.event(topic, row, *headers);
            let commit_time_micros = row.id.offset.time().as_micros();
            bytes += event.tuple.size();
            changes.push(Change::Begin(
                Transaction { xid: 0, commit_lsn, commit_time_micros },
                ordinal,
                ReadFrom::Table,
            ));
            changes.push(Change::Event(event));
            if bytes >= self.outbox.config.limits.window_bytes / 4 {
                break;
            }
        }
        let changes_per_row = 2;
        let count = changes.len() / changes_per_row;

        // The commit's position is the start of the next page.
        self.progress.position += 1;
        let index_in_page = 0;
        changes.push(Change::Commit(Position::new(self.progress.position, index_in_page)));

        let reservation = loop {
            match self.window.try_reserve(bytes) {
                Some(reservation) => break reservation,
                None => self.window.wait_for_room(bytes).await,
            }
        };
        // A closed channel means that the session is ending, and will cancel this task. Wait for
        // that instead of returning, because the caller would take the rows as sent.
        if self.batches.send(Batch { changes, share: reservation }).await.is_err() {
            std::future::pending::<()>().await;
        }
        count
    }

    /// Queues the current progress, and the rows in `sent` for the sent log, to be stored once all
    /// pages so far are settled. `has_late` says whether `sent` includes rows that a sweep has
    /// found behind the cursor.
    pub(super) fn queue_progress(&self, sent: SentRows, has_late: bool) {
        self.ledger.lock().push(LedgerEntry {
            progress: self.progress.clone(),
            sent,
            has_late_rows: has_late,
        });
    }

    /// Returns how far the live scan has sent the topic's rows to the relay.
    pub(super) fn cursor(&self, topic: &str) -> Cursor {
        self.progress.topics.get(topic).map_or_default(|topic| topic.cursor)
    }

    /// Changes a topic's progress in memory. An unknown topic is ignored.
    pub(super) fn update_topic_progress(
        &mut self,
        topic: &str,
        change: impl FnOnce(&mut TopicProgress),
    ) {
        if let Some(topic) = self.progress.topics.get_mut(topic) {
            change(topic);
        }
    }
}
