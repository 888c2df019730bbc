//! Holds each change of the state back until the events before it are settled, then writes it and renews the lease.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

use super::marks::{MarkedRows, Marks};
use crate::outbox::Position;
use crate::postgres::client::SqlSession;
use crate::postgres::store::Owner;
use crate::postgres::store::lease::LEASE;
use crate::postgres::store::state::State;
use crate::primitives::failure::Failure;

/// Between two writes while events flow.
const PACE: Duration = Duration::from_millis(250);
/// How many digests suppress the overlap with the slot. Any excess is delivered twice.
const OVERLAP: usize = 200_000;

type Change = Box<dyn Fn(&mut State) + Send + Sync>;

enum Step {
    Change(Change),
    /// A change that is not worth a write, and that the next such change subsumes.
    Idle(Change),
    Page {
        marked: Option<MarkedRows>,
        digests: Vec<u64>,
    },
}

pub(super) struct Ledger {
    pub(super) owner: Owner,
    /// What holds once everything dispatched is settled.
    pub(super) state: State,
    /// The end of what was dispatched.
    pub(super) position: Position,
    pub(super) marks: Marks,
    /// Unwritten steps, each with the position that settles it.
    steps: VecDeque<(Position, Step)>,
    confirmed: Position,
    overlap: Option<Arc<Mutex<VecDeque<u64>>>>,
    written_at: Instant,
    /// How often rows were released to be read again. No transaction announces those rows to the next round.
    pub(super) repeats: u64,
}

impl Ledger {
    pub(super) fn new(
        owner: Owner,
        start: Position,
        overlap: Option<Arc<Mutex<VecDeque<u64>>>>,
    ) -> Self {
        let state = owner.state().clone();
        let marks = Marks::default();
        let steps = VecDeque::new();
        Self {
            owner,
            state,
            position: start,
            marks,
            steps,
            confirmed: start,
            overlap,
            written_at: Instant::now(),
            repeats: 0,
        }
    }

    pub(super) fn record(&mut self, change: impl Fn(&mut State) + Send + Sync + 'static) {
        change(&mut self.state);
        self.steps.push_back((self.position, Step::Change(Box::new(change))));
    }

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

    /// A page was dispatched that ends at `position`.
    pub(super) fn dispatched(
        &mut self,
        position: Position,
        marked: Option<MarkedRows>,
        digests: Vec<u64>,
    ) {
        self.position = position;
        self.steps.push_back((position, Step::Page { marked, digests }));
        self.record(move |state| {
            state.checkpoint.position = state.checkpoint.position.max(position.lsn());
        });
    }

    /// The identities of the table's rows that were read but are not marked yet.
    pub(super) fn in_flight(&self, oid: u32) -> Vec<&str> {
        let unsettled = self.steps.iter().filter_map(|(_, step)| match step {
            Step::Page { marked, .. } => marked.as_ref(),
            Step::Change(_) | Step::Idle(_) => None,
        });
        let all = unsettled.chain(self.marks.waiting()).filter(|marked| marked.table.oid == oid);
        all.flat_map(|marked| &marked.rows).map(|row| &*row.identity).collect()
    }

    pub(super) fn is_settled(&self) -> bool {
        self.position <= self.confirmed
    }

    /// Whether another process may have taken over by now.
    pub(super) fn has_lapsed(&self) -> bool {
        self.written_at.elapsed() >= LEASE
    }

    /// When the next write is due.
    pub(super) fn due(&self) -> Instant {
        let has_news = self.settled().any(|step| !matches!(step, Step::Idle(_)));
        self.written_at + if has_news { PACE } else { LEASE / 3 }
    }

    pub(super) fn confirm(&mut self, confirmed: Position) {
        self.confirmed = confirmed;
    }

    /// Writes what is due.
    pub(super) async fn tend(&mut self, session: &SqlSession) -> Result<(), Failure> {
        match Instant::now() >= self.due() {
            true => self.write(session).await,
            false => self.write_marks(session).await,
        }
    }

    /// Writes everything that is settled. Safe to cancel.
    pub(super) async fn write(&mut self, session: &SqlSession) -> Result<(), Failure> {
        self.release_repeated_keys();
        let now = Instant::now();
        let count = self.settled().count();
        for (_, step) in self.steps.iter_mut().take(count) {
            let Step::Page { marked, digests } = step else { continue };
            marked.take().into_iter().for_each(|rows| self.marks.add(rows));
            if let Some(mut overlap) = self.overlap.as_ref().map(|it| it.lock()) {
                overlap.extend(digests.drain(..));
                let excess = overlap.len().saturating_sub(OVERLAP);
                overlap.drain(..excess);
            }
        }
        self.write_marks(session).await?;
        let apply = |state: &mut State| {
            for (_, step) in self.steps.iter().take(count) {
                if let Step::Change(change) | Step::Idle(change) = step {
                    change(state);
                }
            }
        };
        self.owner.update(session, apply).await?;
        self.steps.drain(..count);
        self.written_at = now;
        Ok(())
    }

    async fn write_marks(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let written = self.marks.write(session, &self.owner.holder).await;
        self.release_repeated_keys();
        written
    }

    /// Forgets the unsettled rows of the keys that [`Marks`] has left unmarked, so that they are repeated too.
    /// This must precede handing more rows to `marks`, also after a canceled write.
    fn release_repeated_keys(&mut self) {
        let keys = self.marks.take_repeated_keys();
        if keys.is_empty() {
            return;
        }
        for (_, step) in &mut self.steps {
            if let Step::Page { marked: Some(rows), .. } = step {
                rows.forget_keys(&keys);
            }
        }
        self.repeats += 1;
    }

    fn settled(&self) -> impl Iterator<Item = &Step> {
        self.steps
            .iter()
            .take_while(|(position, _)| *position <= self.confirmed)
            .map(|(_, step)| step)
    }
}
