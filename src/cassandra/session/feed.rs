//! Hands pages to the relay, and their progress to the ledger.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::ledger::{Entry, SharedLedger};
use crate::cassandra::offset::Cursor;
use crate::cassandra::outbox::{Outbox, Row, RowId};
use crate::cassandra::store::parked::Abandoned;
use crate::cassandra::store::progress::{Progress, TopicProgress};
use crate::cassandra::store::sent::SentRows;
use crate::outbox::{Position, Transaction};
use crate::primitives::lsn::Lsn;
use crate::primitives::window::Window;
use crate::relay::source::{Batch, Change, ReadFrom};

pub(super) struct Feed {
    pub(super) outbox: Arc<Outbox>,
    pub(super) window: Window,
    pub(super) batches: mpsc::Sender<Batch>,
    pub(super) ledger: SharedLedger,
    /// What holds once everything dispatched is settled.
    pub(super) progress: Progress,
    pub(super) abandoned: Abandoned,
}

impl Feed {
    /// Sends rows, each with its added headers. Omits skipped events and dead letters, and returns the number of the others.
    pub(super) async fn send(&mut self, topic: &str, mut rows: Vec<(&Row, Option<&[u8]>)>) -> u64 {
        rows.retain(|(row, _)| !self.is_abandoned(topic, row));
        let mut rest = &rows[..];
        while !rest.is_empty() {
            rest = rest.get(self.send_page(topic, rest).await..).unwrap_or_default();
        }
        rows.len() as u64
    }

    pub(super) fn is_abandoned(&self, topic: &str, row: &Row) -> bool {
        self.abandoned
            .has(topic, RowId { offset: self.outbox.order.convert(row.id.offset), ..row.id })
    }

    /// Sends the first rows, up to a quarter of the window, and returns their number.
    async fn send_page(&mut self, topic: &str, rows: &[(&Row, Option<&[u8]>)]) -> usize {
        let commit_lsn = Lsn::new(self.progress.position);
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
        let count = changes.len() / 2;
        self.progress.position += 1;
        changes.push(Change::Commit(Position::new(self.progress.position, 0)));
        let share = loop {
            match self.window.try_take(bytes) {
                Some(share) => break share,
                None => self.window.has_room(bytes).await,
            }
        };
        // If the relay is ending the session, this page is never confirmed.
        if self.batches.send(Batch { changes, share }).await.is_err() {
            std::future::pending::<()>().await;
        }
        count
    }

    /// Stores the current progress, and `sent`, once all pages so far are settled.
    pub(super) fn record(&self, sent: SentRows, has_late: bool) {
        self.ledger.lock().push(Entry { progress: self.progress.clone(), sent, has_late });
    }

    /// How far live rows have been dispatched.
    pub(super) fn cursor(&self, topic: &str) -> Cursor {
        self.progress.topics.get(topic).map(|topic| topic.cursor).unwrap_or_default()
    }

    pub(super) fn edit(&mut self, topic: &str, change: impl FnOnce(&mut TopicProgress)) {
        if let Some(topic) = self.progress.topics.get_mut(topic) {
            change(topic);
        }
    }
}
