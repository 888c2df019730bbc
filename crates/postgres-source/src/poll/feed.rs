//! Sends the pages of rows that the poller has read to the relay, and records them in the ledger.
//!
//! The poller also does its waiting here, so that the ledger keeps storing settled progress and
//! renewing the lease.

use std::hash::BuildHasher as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::FixedState;
use parking_lot::Mutex;
use pgoutbox_outbox::{Place, Position, Role, Transaction};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_state::Source;
use pgoutbox_postgres_store::parked::CopyFilter;
use pgoutbox_postgres_table::page::PolledRow;
use pgoutbox_postgres_table::{Table, digest};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::window::{Window, WindowReservation};
use pgoutbox_relay::source::{Batch, Change, Health, ReadFrom};
use pgoutbox_routing::Router;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::ledger::Ledger;
use super::marks::{RowsToMark, SettledRow};

/// While the poller waits, the ledger gets a chance to write at least this often.
const LEDGER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The poller's channels to and from the relay, with the ledger of the pages that it has sent.
pub(super) struct Feed {
    pub(super) ledger: Ledger,
    pub(super) window: Window,
    pub(super) router: Router,
    pub(super) batches: mpsc::Sender<Batch>,
    /// The position up to which the relay has settled all events.
    pub(super) confirmed: watch::Receiver<Position>,
    /// The source's position and problems, which the relay reads for its status.
    pub(super) health: Arc<Mutex<Health>>,
}

impl Feed {
    /// Passes the latest confirmed position to the ledger, and lets it write whatever is due.
    pub(super) async fn write_ledger_if_due(
        &mut self,
        session: &SqlSession,
    ) -> Result<(), Failure> {
        self.ledger.confirm(*self.confirmed.borrow_and_update());
        self.ledger.write_if_due(session).await
    }

    /// Waits for `ready`. Meanwhile, it performs the ledger's writes, which renew the lease.
    pub(super) async fn wait_renewing_lease<T>(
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
                () = sleep_until(self.ledger.next_write_at().min(Instant::now() + LEDGER_CHECK_INTERVAL)) => {}
            }
            self.write_ledger_if_due(session).await?;
        }
    }

    /// Waits for room and sends the rows to the relay, except those that have a copy in
    /// `stored_copies`. A failed or canceled call sends and records nothing.
    pub(super) async fn dispatch(
        &mut self,
        session: &SqlSession,
        table: &Arc<Table>,
        mut rows: Vec<PolledRow>,
        mut stored_copies: Option<&mut CopyFilter>,
    ) -> Result<(), Failure> {
        if rows.is_empty() {
            return Ok(());
        }
        if let Some(stored_copies) = &mut stored_copies {
            let slot = &self.ledger.owner.claim.slot;
            stored_copies.refuse_ambiguous_rows(session, slot, table, &rows).await?;
        }

        let window = self.window.clone();
        let batches = self.batches.clone();
        let bytes = rows.iter().map(|row| row.event.tuple.size()).sum();
        let reservation = loop {
            match window.try_reserve(bytes) {
                Some(reservation) => break reservation,
                None => self.wait_renewing_lease(session, window.wait_for_room(bytes)).await?,
            }
        };
        let Ok(channel_slot) = self.wait_renewing_lease(session, batches.reserve_owned()).await?
        else {
            // The relay is about to end the session.
            return std::future::pending().await;
        };

        // With `synchronous_commit = off`, a row is visible before its commit is durable. Flush the
        // server's WAL, so that a crash cannot undo a row whose event was delivered.
        self.ledger.owner.flush_wal(session).await?;
        // Collect the rows to mark first, so that those with a copy are marked too.
        let rows_to_mark = self.rows_to_mark(table, &mut rows);
        if let Some(stored_copies) = stored_copies {
            let ordering = table.ordering();
            rows.retain(|row| !stored_copies.is_erased(row));
            rows.retain(|row| stored_copies.should_send(&row.event, &ordering));
        }
        // If a slot may stream these events again, their digests let the next session suppress the
        // duplicates.
        let digests = if self.ledger.wants_digests() {
            rows.iter().map(|row| digest(&row.event)).collect()
        } else {
            Vec::new()
        };

        let (changes, end) = changes_of_page(rows, self.next_place());
        // The batch's `share` of the window stays reserved until all its events are settled.
        channel_slot.send(Batch { changes, share: reservation });
        self.health.lock().server_position = end;
        self.ledger.record_page(end, rows_to_mark, digests);
        Ok(())
    }

    /// Tells the relay that reading works, which clears an earlier session's failure.
    pub(super) fn report_position(&self) {
        // If the channel is full, the pages in it already show that reading works.
        drop(self.batches.try_send(Batch {
            changes: vec![Change::Progress(self.ledger.position)],
            share: WindowReservation::default(),
        }));
    }

    /// Returns the place of the next page's first event. Rows that are read from a table have no
    /// commit LSN, so one is made up:
    ///
    /// - If the relay has a slot, the backfilled events must sort before the slot's next commit.
    ///   All pages therefore share one LSN, and only the ordinal grows.
    /// - Otherwise each page adds 1 to the LSN. This count stays behind the real end of the WAL,
    ///   because every page also causes a commit, which advances the WAL by more than one byte. The
    ///   events of a slot that is created later therefore sort after the polled ones.
    fn next_place(&self) -> Place {
        match self.ledger.state.checkpoint.source {
            Source::Slot => self.ledger.position.next_row_place(),
            Source::Tables => Place { commit_lsn: self.ledger.position.lsn().plus(1), ordinal: 0 },
        }
    }

    /// Collects what is needed to mark `rows` once they are settled, and takes their identities out
    /// of them. Returns `None` if the table is not read by its status column.
    fn rows_to_mark(&mut self, table: &Arc<Table>, rows: &mut [PolledRow]) -> Option<RowsToMark> {
        let mark = self.ledger.state.polled_status_column(table)?.clone();
        let ordering = table.ordering();
        let to_settled_row = |row: &mut PolledRow| {
            Some(SettledRow {
                id: row.event.text(Role::Id).map(|id| String::from_utf8_lossy(id).into_owned()),
                identity: row.identity.take()?,
                ordering_key: ordering.event_key_hash(&row.event),
                destination: FixedState::default().hash_one(self.router.destination(&row.event)),
                // The rows of a key are marked in order, unless
                // `MarkQueue::supersede_older_rows` later sets this flag.
                is_superseded: false,
            })
        };
        Some(RowsToMark {
            table: Arc::clone(table),
            status_column: mark,
            rows: rows.iter_mut().map(to_settled_row).collect::<Option<_>>()?,
        })
    }
}

/// Converts a page of rows into changes for the relay, numbered from the given place. Also returns
/// their end position.
pub fn changes_of_page(
    rows: Vec<PolledRow>,
    Place { commit_lsn, mut ordinal }: Place,
) -> (Vec<Change>, Position) {
    // Leave room for a `Begin` and the `Commit`.
    let mut changes = Vec::with_capacity(rows.len() + 2);
    let mut current_transaction = None;
    let now = Timestamp::now().as_micros();
    for row in rows {
        // The commit time is unknown. The creation time stands in for it, so that a duplicate gets
        // the same timestamp.
        let commit_time_micros = row.event.created_at_micros().unwrap_or(now);
        let transaction = Transaction { xid: row.xid, commit_lsn, commit_time_micros };
        if current_transaction != Some(transaction) {
            current_transaction = Some(transaction);
            // `Begin` sets the transaction of the following events, and the ordinal of the next
            // one. The whole page has only one `Commit`.
            changes.push(Change::Begin(transaction, ordinal, ReadFrom::Table));
        }
        changes.push(Change::Event(row.event));
        ordinal += 1;
    }
    let end = Position::new(commit_lsn.as_u64(), ordinal.into());
    changes.push(Change::Commit(end));
    (changes, end)
}
