//! Hands pages to the relay, and keeps the ledger while it waits.

use std::hash::BuildHasher as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::FixedState;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::ledger::Ledger;
use super::marks::{MarkedRows, SettledRow};
use crate::outbox::{Place, Position, Role, Transaction};
use crate::postgres::client::SqlSession;
use crate::postgres::store::parked::CopyFilter;
use crate::postgres::store::state::Source;
use crate::postgres::table::page::PolledRow;
use crate::postgres::table::{Table, digest};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::window::{Share, Window};
use crate::relay::source::{Batch, Change, Health, ReadFrom};
use crate::routing::Router;

/// The longest time without a sign of life.
pub(super) const TURN: Duration = Duration::from_secs(1);

pub(super) struct Feed {
    pub(super) ledger: Ledger,
    pub(super) window: Window,
    pub(super) router: Router,
    pub(super) batches: mpsc::Sender<Batch>,
    pub(super) confirmed: watch::Receiver<Position>,
    pub(super) health: Arc<Mutex<Health>>,
}

impl Feed {
    pub(super) async fn tend(&mut self, session: &SqlSession) -> Result<(), Failure> {
        self.ledger.confirm(*self.confirmed.borrow_and_update());
        self.ledger.tend(session).await
    }

    /// Waits for `ready`, and keeps the lease meanwhile.
    pub(super) async fn until<T>(
        &mut self,
        session: &SqlSession,
        ready: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        let mut ready = pin!(ready);
        loop {
            tokio::select! {
                biased;
                value = &mut ready => return Ok(value),
                Ok(()) = self.confirmed.changed() => {}
                () = sleep_until(self.ledger.due().min(Instant::now() + TURN)) => {}
            }
            self.tend(session).await?;
        }
    }

    /// Sends the rows, except those that `stored` omits. Nothing has changed after a failure or a cancellation.
    pub(super) async fn dispatch(
        &mut self,
        session: &SqlSession,
        table: &Arc<Table>,
        mut rows: Vec<PolledRow>,
        stored: Option<&mut CopyFilter>,
    ) -> Result<(), Failure> {
        if rows.is_empty() {
            return Ok(());
        }
        let window = self.window.clone();
        let batches = self.batches.clone();
        let bytes = rows.iter().map(|row| row.event.tuple.size()).sum();
        let share = loop {
            match window.try_take(bytes) {
                Some(share) => break share,
                None => self.until(session, window.has_room(bytes)).await?,
            }
        };
        let Ok(permit) = self.until(session, batches.reserve_owned()).await? else {
            // The relay is about to end the session.
            return std::future::pending().await;
        };
        self.ledger.owner.flush(session).await?;
        let marked = self.marked(table, &mut rows);
        if let Some(stored) = stored {
            let ordering = table.ordering();
            rows.retain(|row| stored.should_send(&row.event, &ordering));
        }
        let digested = rows.iter().filter(|_| self.ledger.wants_digests());
        let digests = digested.map(|row| digest(&row.event)).collect();
        let (changes, end) = changes_of_page(rows, self.next_place());
        permit.send(Batch { changes, share });
        self.health.lock().heard = end;
        self.ledger.dispatched(end, marked, digests);
        Ok(())
    }

    /// Tells the relay that reading works, which clears an earlier session's failure.
    pub(super) fn report_position(&self) {
        // If the channel is full, the pages in it say the same.
        drop(self.batches.try_send(Batch {
            changes: vec![Change::Progress(self.ledger.position)],
            share: Share::default(),
        }));
    }

    /// A backfill must stay before the slot's next commit. Polling takes the next position for each page; that never
    /// overtakes the WAL, to which each page adds a commit.
    fn next_place(&self) -> Place {
        match self.ledger.state.checkpoint.source {
            Source::Slot => self.ledger.position.next_row(),
            Source::Tables => Place { commit_lsn: self.ledger.position.lsn().plus(1), ordinal: 0 },
        }
    }

    fn marked(&mut self, table: &Arc<Table>, rows: &mut [PolledRow]) -> Option<MarkedRows> {
        let mark = self.ledger.state.mark(table)?.clone();
        let ordering = table.ordering();
        let row = |row: &mut PolledRow| {
            Some(SettledRow {
                id: row.event.text(Role::Id).map(|id| String::from_utf8_lossy(id).into_owned()),
                identity: row.identity.take()?,
                ordering_key: ordering.of_event(&row.event),
                destination: FixedState::default().hash_one(self.router.destination(&row.event)),
                is_superseded: false,
            })
        };
        Some(MarkedRows {
            table: Arc::clone(table),
            mark,
            rows: rows.iter_mut().map(row).collect::<Option<_>>()?,
        })
    }
}

/// The changes that carry a page of rows to the relay, and the position at their end.
pub fn changes_of_page(
    rows: Vec<PolledRow>,
    Place { commit_lsn, mut ordinal }: Place,
) -> (Vec<Change>, Position) {
    let mut changes = Vec::with_capacity(rows.len() + 2);
    let mut open = None;
    let now = Timestamp::now().as_micros();
    for row in rows {
        // The commit time is unknown, and a duplicate must have the same timestamp.
        let commit_time_micros = row.event.created_at_micros().unwrap_or(now);
        let transaction = Transaction { xid: row.xid, commit_lsn, commit_time_micros };
        if open.replace(transaction) != Some(transaction) {
            changes.push(Change::Begin(transaction, ordinal, ReadFrom::Table));
        }
        changes.push(Change::Event(row.event));
        ordinal += 1;
    }
    let end = Position::new(commit_lsn.as_u64(), ordinal.into());
    changes.push(Change::Commit(end));
    (changes, end)
}
