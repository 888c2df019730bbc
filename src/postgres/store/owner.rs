//! The session that holds the epoch, and its fenced writes.

use std::time::Duration;

use tokio::sync::watch;

use super::lease::LeaseRenewal;
use super::parked::{OTHER_HOLDER, ParkingHolder};
use super::receipts::{DiscardedReceipts, current_horizon};
use super::state::State;
use super::write::{Save, WRITING};
use super::{Edit, OwnTransactions, Stored};
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::table::{Catalog, RESTARTED};
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage::{self, Fault};

#[derive(Debug)]
pub struct Owner {
    pub holder: ParkingHolder,
    /// How long each write holds the lease; zero while the slot keeps other processes out.
    pub lease: Duration,
    /// Every write exempts their rows.
    pub discarded: DiscardedReceipts,
    state: State,
    /// The transaction that wrote `state`.
    writer: i64,
    transactions: OwnTransactions,
    renewal: Option<LeaseRenewal>,
}

impl Owner {
    /// Raises the epoch and commits `state`, which was read under `edit`.
    pub async fn take(
        mut edit: Edit<'_>,
        mut state: State,
        catalog: &Catalog,
        lease: Duration,
        discarded: DiscardedReceipts,
    ) -> Result<Self, Failure> {
        let holder = edit.take(&mut state, catalog).await?;
        let writer = edit.commit_with_lease(&state, Some(lease)).await?;
        let mut transactions = OwnTransactions::default();
        transactions.remember(writer.unsigned_abs());
        Ok(Self { holder, lease, discarded, state, writer, transactions, renewal: None })
    }

    /// Keeps the lease from expiring between writes, for as long as the owner exists.
    pub fn renew_in_background(
        &mut self,
        settings: &Settings,
        application_name: String,
        leased_at: Now,
    ) {
        self.renewal =
            Some(LeaseRenewal::start(settings.clone(), application_name, &self.holder, leased_at));
    }

    /// Follows the time up to which the lease allows sending.
    pub fn owned_until(&self) -> Option<watch::Receiver<Now>> {
        self.renewal.as_ref().map(|it| it.owned_until.subscribe())
    }

    /// Stops all sending, so that the lease can be released.
    pub fn end_renewal(&mut self) {
        self.renewal = None;
    }

    /// The state as it was last written.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Applies `change` and writes the result. If `init` or an interrupted call has written meanwhile, `change` is
    /// applied to that state instead, so it must be idempotent. Safe to cancel.
    pub async fn update(
        &mut self,
        session: &SqlSession,
        change: impl Fn(&mut State),
    ) -> Result<(), Failure> {
        loop {
            let mut state = self.state.clone();
            change(&mut state);
            let exemptions = self.discarded.pending();
            if exemptions.affects(&state) {
                exemptions.apply(&self.state, &mut state, current_horizon(session).await?);
            }
            let ParkingHolder { slot, epoch, incarnation, .. } = &self.holder;
            let has_new_registry = state.registry != self.state.registry;
            let save = Save {
                slot,
                epoch: *epoch,
                incarnation,
                writer: Some(self.writer),
                has_new_registry,
                has_epoch: true,
                lease: Some(self.lease),
            };
            let began = Now::read();
            match save.run(session, &state).await? {
                Some(writer) => {
                    self.renewal.iter().for_each(|renewal| renewal.renewed(began));
                    self.state = state;
                    self.writer = writer;
                    self.discarded.remove(&exemptions);
                    self.transactions.remember(writer.unsigned_abs());
                    return Ok(());
                }
                None => self.reload(session).await?,
            }
        }
    }

    /// Commits a fenced transaction, which flushes the WAL: otherwise a crash could undo an asynchronous commit whose
    /// event was published. Unlike the WAL functions, this works on every server.
    pub async fn flush(&mut self, session: &SqlSession) -> Result<(), Failure> {
        if sabotage::active(Fault::SkipFlush) {
            return Ok(());
        }
        let sql = format!(
            "SELECT pg_current_xact_id()::text::bigint, set_config('synchronous_commit', 'local', true) WHERE {}",
            self.holder.locks_epoch()
        );
        let Some(row) = session.query_opt(WRITING, &sql, &[]).await? else {
            return Err(self.fenced(session).await);
        };
        self.transactions.remember(row.get::<_, i64>(0).unsigned_abs());
        Ok(())
    }

    pub fn transactions(&self) -> &OwnTransactions {
        &self.transactions
    }

    /// Whether `failure` means that the session has lost its epoch or its server.
    pub fn is_fenced(failure: &Failure) -> bool {
        matches!(failure.peer_code(), Some(OTHER_HOLDER | RESTARTED))
    }

    /// Explains why a fenced statement found no row.
    pub async fn fenced(&self, session: &SqlSession) -> Failure {
        self.holder.incarnation.verify(session).await.err().unwrap_or_else(|| {
            let message =
                format!("another process has taken over or changed relay `{}`", self.holder.slot);
            Failure::transient(message).code(OTHER_HOLDER)
        })
    }

    async fn reload(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let stored = Stored::read(session, &self.holder.slot).await?;
        self.holder.incarnation.verify(session).await?;
        let stored = stored.filter(|it| {
            it.is_trusted && it.row.epoch == self.holder.epoch && it.writer != Some(self.writer)
        });
        let Some(current) = stored.and_then(|it| it.current().cloned().zip(it.writer)) else {
            return Err(self.fenced(session).await);
        };
        (self.state, self.writer) = current;
        Ok(())
    }
}
