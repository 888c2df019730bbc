//! Holds each change of the stored state back until the events that were sent before it are
//! settled, and then writes it.
//!
//! The poller reads ahead of the broker's acknowledgements, and queues its pages and state changes
//! here in order. The stored state therefore never counts an unsettled row as processed. Every
//! write also renews the lease.
//!
//! The *overlap* consists of the events that were read from a table, and that a slot may stream
//! again. The ledger collects their digests, so that the next streaming session can suppress the
//! duplicates.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use pgoutbox_outbox::Position;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_store::StateOwner;
use pgoutbox_postgres_store::lease::LEASE_DURATION;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::failure::Failure;
use tokio::time::{Duration, Instant};

use super::marks::{MarkQueue, RowsToMark};

/// The time between two writes while events flow.
const WRITE_INTERVAL: Duration = Duration::from_millis(250);
/// How many digests of the overlap are kept. Older events of the overlap are delivered twice.
const MAX_OVERLAP_DIGESTS: usize = 200_000;

type Change = Box<dyn Fn(&mut State) + Send + Sync>;

/// An entry in the ledger's queue.
enum Step {
    Change(Change),
    /// The progress of a poll that found no rows. It causes no write of its own, and is stored with
    /// the next one, such as a lease renewal. Of several consecutive `Idle` steps, only the
    /// latest is kept.
    Idle(Change),
    /// A page that was sent to the relay.
    Page {
        /// This is `None` if the table is not read by its status column, or once the rows are
        /// queued for marking.
        rows_to_mark: Option<RowsToMark>,
        digests: Vec<u64>,
    },
}

pub(super) struct Ledger {
    pub(super) owner: StateOwner,
    /// The state with all queued changes applied. It may be stored only once every dispatched
    /// event is settled.
    pub(super) state: State,
    /// The position at the end of the last dispatched page.
    pub(super) position: Position,
    /// The settled rows whose status column is still to be set.
    pub(super) mark_queue: MarkQueue,
    /// The unwritten steps. Each may be written once the relay has confirmed its position.
    steps: VecDeque<(Position, Step)>,
    confirmed: Position,
    /// The digests of the settled overlap, oldest first. It is `None` if no slot will stream these
    /// events.
    overlap: Option<Arc<Mutex<VecDeque<u64>>>>,
    written_at: Instant,
    /// How many times rows were left unmarked so that they are read again. The poller watches this
    /// count, because it would otherwise not read the tables until another transaction commits.
    pub(super) reread_count: u64,
}

impl Ledger {
    pub(super) fn new(
        owner: StateOwner,
        start: Position,
        overlap: Option<Arc<Mutex<VecDeque<u64>>>>,
    ) -> Self {
        let state = owner.state().clone();
        let marks = MarkQueue::default();
        let steps = VecDeque::new();
        Self {
            owner,
            state,
            position: start,
            mark_queue: marks,
            steps,
            confirmed: start,
            overlap,
            written_at: Instant::now(),
            reread_count: 0,
        }
    }

    /// Applies `change` to `state` now, and to the stored state once all events dispatched so far
    /// are settled.
    pub(super) fn record(&mut self, change: impl Fn(&mut State) + Send + Sync + 'static) {
        change(&mut self.state);
        self.steps.push_back((self.position, Step::Change(Box::new(change))));
    }

    /// Records a change like [`Self::record`], but as a [`Step::Idle`], which causes no write of
    /// its own.
    pub(super) fn record_idle(&mut self, change: impl Fn(&mut State) + Send + Sync + 'static) {
        change(&mut self.state);
        if matches!(self.steps.back(), Some((_, Step::Idle(_)))) {
            self.steps.pop_back();
        }
        self.steps.push_back((self.position, Step::Idle(Box::new(change))));
    }

    pub(super) fn wants_digests(&self) -> bool {
        self.overlap.is_some()
    }

    /// Records that a page that ends at `position` was sent to the relay.
    pub(super) fn record_page(
        &mut self,
        position: Position,
        rows_to_mark: Option<RowsToMark>,
        digests: Vec<u64>,
    ) {
        self.position = position;
        self.steps.push_back((position, Step::Page { rows_to_mark, digests }));
        self.record(move |state| {
            state.checkpoint.position = state.checkpoint.position.max(position.lsn());
        });
    }

    /// Lists the rows of the table `oid` that were read but are not marked yet, so that the next
    /// read can omit them. Each row is given by its identity.
    pub(super) fn in_flight(&self, oid: u32) -> Vec<&str> {
        let unsettled = self.steps.iter().filter_map(|(_, step)| match step {
            Step::Page { rows_to_mark, .. } => rows_to_mark.as_ref(),
            Step::Change(_) | Step::Idle(_) => None,
        });
        let all =
            unsettled.chain(self.mark_queue.waiting()).filter(|unmarked| unmarked.table.oid == oid);
        all.flat_map(|unmarked| &unmarked.rows).map(|row| &*row.identity).collect()
    }

    /// Whether the latest complete round has read all rows of the table `oid`.
    pub(super) fn was_read_to_end(&self, oid: u32) -> bool {
        // A round skips the rest of a table if too many of its rows wait to be marked. It may also
        // leave rows unread in a pinned table.
        let awaits_marks = self.mark_queue.waiting().any(|rows| rows.table.oid == oid);
        self.state.pin_of(oid).is_none() && !awaits_marks
    }

    /// Lets the rows that were read before their columns were renamed be marked under the new
    /// names, so that they are not sent again.
    pub(super) fn follow_renamed_columns(&mut self, catalog: &Catalog) {
        let unsettled = self.steps.iter_mut().filter_map(|(_, step)| match step {
            Step::Page { rows_to_mark, .. } => rows_to_mark.as_mut(),
            Step::Change(_) | Step::Idle(_) => None,
        });
        for rows in unsettled.chain(self.mark_queue.waiting_mut()) {
            if let Some(current) = catalog.tables.get(&rows.table.oid)
                && let Some(status_column) = rows.status_column.after_renames(&rows.table, current)
            {
                rows.status_column = status_column;
                rows.table = Arc::clone(current);
            }
        }
    }

    /// Whether every dispatched event is settled.
    pub(super) fn is_settled(&self) -> bool {
        self.position <= self.confirmed
    }

    /// Whether the lease has expired, so that another instance may have taken over.
    pub(super) fn has_lease_expired(&self) -> bool {
        self.written_at.elapsed() >= LEASE_DURATION
    }

    /// Returns when the next write is due. Without settled progress, the lease is renewed after a
    /// third of its duration.
    pub(super) fn next_write_at(&self) -> Instant {
        let has_progress = self.settled_steps().any(|step| !matches!(step, Step::Idle(_)));
        self.written_at + if has_progress { WRITE_INTERVAL } else { LEASE_DURATION / 3 }
    }

    pub(super) fn confirm(&mut self, confirmed: Position) {
        self.confirmed = confirmed;
    }

    /// Writes the state if that is due, and otherwise only retries the status column updates that
    /// are due.
    pub(super) async fn write_if_due(&mut self, session: &SqlSession) -> Result<(), Failure> {
        if Instant::now() >= self.next_write_at() {
            self.write(session).await
        } else {
            self.write_marks(session).await
        }
    }

    /// Writes everything that is settled. Safe to cancel.
    pub(super) async fn write(&mut self, session: &SqlSession) -> Result<(), Failure> {
        // `write_marks` normally ends with this call, but an earlier write may have been canceled
        // before reaching it.
        self.leave_repeated_keys_unmarked();
        let now = Instant::now();
        let settled_count = self.settled_steps().count();

        for (_, step) in self.steps.iter_mut().take(settled_count) {
            let Step::Page { rows_to_mark, digests } = step else { continue };
            if let Some(rows) = rows_to_mark.take() {
                self.mark_queue.add(rows);
            }
            if let Some(mut overlap) = self.overlap.as_ref().map(|it| it.lock()) {
                overlap.extend(digests.drain(..));
                let excess = overlap.len().saturating_sub(MAX_OVERLAP_DIGESTS);
                overlap.drain(..excess);
            }
        }
        self.write_marks(session).await?;

        let apply = |state: &mut State| {
            for (_, step) in self.steps.iter().take(settled_count) {
                if let Step::Change(change) | Step::Idle(change) = step {
                    change(state);
                }
            }
        };
        self.owner.update(session, apply).await?;
        self.steps.drain(..settled_count);
        self.written_at = now;
        Ok(())
    }

    async fn write_marks(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let written = self.mark_queue.write(session, &self.owner.claim).await;
        self.leave_repeated_keys_unmarked();
        written
    }

    /// Leaves a key's later rows unmarked if one of its rows will be read again, so that the key
    /// still ends on its newest event.
    ///
    /// If another client updates a row before it is marked, [`MarkQueue`] may have to leave it
    /// unmarked, so that the poller reads it again. The row's key is then *repeated*: its later
    /// rows must be read again too. This method removes those rows from the queued
    /// pages, so that they are not marked.
    ///
    /// It must run before more rows are added to `mark_queue`, which would mark them.
    fn leave_repeated_keys_unmarked(&mut self) {
        let keys = self.mark_queue.take_repeated_keys();
        if keys.is_empty() {
            return;
        }
        for (_, step) in &mut self.steps {
            if let Step::Page { rows_to_mark: Some(rows), .. } = step {
                rows.forget_keys(&keys);
            }
        }
        self.reread_count += 1;
    }

    fn settled_steps(&self) -> impl Iterator<Item = &Step> {
        self.steps
            .iter()
            .take_while(|(position, _)| *position <= self.confirmed)
            .map(|(_, step)| step)
    }
}
