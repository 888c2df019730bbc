//! Lets the running relay session own its stored state and write it.
//!
//! A session takes ownership by raising the epoch, and all its writes are fenced. A session that
//! reads tables also holds a lease, which keeps other instances from taking over until it expires.
//! Every write renews the lease.

use std::time::Duration;

use pgoutbox_postgres_client::{Limits, Recurring, Settings, SqlSession};
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::{Catalog, RESTARTED};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::sabotage::{self, Fault};
use tokio::sync::watch;

use super::own_transactions::OwnTransactions;
use crate::lease::LeaseRenewal;
use crate::parked::{EPOCH_LOST, EpochClaim};
use crate::receipts::{DiscardedReceipts, current_receipt_horizon};
use crate::relay_row::stored::StoredState;
use crate::relay_row::write::{StateTransaction, StateWrite, WRITING};

/// A session's handle for writing the stored state, with a copy of that state as last written.
#[derive(Debug)]
pub struct StateOwner {
    pub claim: EpochClaim,
    /// How long each write extends the lease. It is zero while streaming, because the slot then
    /// keeps other processes out.
    pub lease: Duration,
    /// Receipts that could not be stored. The next write of the state exempts their rows from the
    /// audit.
    pub discarded_receipts: DiscardedReceipts,
    state: State,
    /// The ID of the transaction that wrote `state`. If another transaction wrote the stored
    /// state, `state` is outdated.
    writer_xid: i64,
    /// The IDs of the latest transactions that this owner has committed.
    transactions: OwnTransactions,
    renewal: Option<LeaseRenewal>,
}

impl StateOwner {
    /// Takes ownership by raising the epoch, and commits `state`, which must have been read in
    /// `transaction`.
    pub async fn take(
        mut transaction: StateTransaction<'_>,
        mut state: State,
        catalog: &Catalog,
        lease: Duration,
        discarded: DiscardedReceipts,
    ) -> Result<Self, Failure> {
        let claim = transaction.take_ownership(&mut state, catalog).await?;
        let writer_xid = transaction.commit_with_lease(&state, Some(lease)).await?;
        let mut transactions = OwnTransactions::default();
        transactions.remember(writer_xid.unsigned_abs());
        Ok(Self {
            claim,
            lease,
            discarded_receipts: discarded,
            state,
            writer_xid,
            transactions,
            renewal: None,
        })
    }

    /// Keeps the lease from expiring between writes, for as long as the owner exists. `leased_at`
    /// is when it was acquired.
    pub fn renew_in_background(
        &mut self,
        settings: &Settings,
        application_name: String,
        leased_at: Now,
    ) {
        self.renewal =
            Some(LeaseRenewal::start(settings.clone(), application_name, &self.claim, leased_at));
    }

    /// Subscribes to the deadline up to which the lease allows sending. Returns `None` unless the
    /// lease is being renewed.
    pub fn owned_until(&self) -> Option<watch::Receiver<Now>> {
        self.renewal.as_ref().map(|it| it.owned_until.subscribe())
    }

    /// Stops renewing the lease and expires the sending deadline, so that the lease can be
    /// released.
    pub fn end_renewal(&mut self) {
        self.renewal = None;
    }

    /// Returns the state as it was last written.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Applies `change` to the state, and writes the result. Safe to cancel.
    ///
    /// The stored state can be newer than this owner's copy, if `pgoutbox init` or a canceled call
    /// of this method has written it. The state is then reloaded, and `change` is applied
    /// again. It may already contain that change, so `change` must be idempotent.
    pub async fn update(
        &mut self,
        session: &SqlSession,
        change: impl Fn(&mut State),
    ) -> Result<(), Failure> {
        loop {
            let mut state = self.state.clone();
            change(&mut state);
            let exemptions = self.discarded_receipts.pending();
            // The audit would report a processed row whose receipt was discarded. This write may
            // record such rows as processed, so it must also exempt them. The exemption
            // covers the rows from the stored progress up to the server's current transaction ID
            // and time, which `current_receipt_horizon` reads.
            if exemptions.affects(&state) {
                exemptions.apply(&self.state, &mut state, current_receipt_horizon(session).await?);
            }

            let EpochClaim { slot, epoch, server_run, .. } = &self.claim;
            let has_new_registry = state.registry != self.state.registry;
            let save = StateWrite {
                slot,
                epoch: *epoch,
                server_run,
                last_writer_xid: Some(self.writer_xid),
                has_new_registry,
                // Only the owner's writes also update the lease.
                owns_epoch: true,
                lease: Some(self.lease),
            };

            let began = Now::read();
            match save.run(session, &state).await? {
                Some(writer_xid) => {
                    if let Some(renewal) = &self.renewal {
                        renewal.record_renewal(began);
                    }
                    self.state = state;
                    self.writer_xid = writer_xid;
                    self.discarded_receipts.clear_stored(&exemptions);
                    self.transactions.remember(writer_xid.unsigned_abs());
                    return Ok(());
                }
                // Nothing was written, because `self.state` is outdated or this session is fenced.
                None => self.reload(session).await?,
            }
        }
    }

    /// Flushes the server's WAL by committing a fenced transaction. Call this before sending rows
    /// that were read from a table.
    ///
    /// A row that was committed with `synchronous_commit = off` is visible before it is on disk, so
    /// a crash could otherwise undo it after its event was delivered. Unlike WAL functions such
    /// as `pg_current_wal_flush_lsn`, a commit works on every server.
    #[boxed]
    pub async fn flush_wal(&mut self, session: &SqlSession) -> Result<(), Failure> {
        if sabotage::active(Fault::SkipFlush) {
            return Ok(());
        }
        // Assigning a transaction ID makes the transaction write a commit record, and `local` waits
        // for the flush but not for standbys. The `WHERE` condition fails if this session is
        // fenced.
        let sql = format!(
            "SELECT pg_current_xact_id()::text::bigint, set_config('synchronous_commit', 'local', true) WHERE {}",
            self.claim.lock_epoch_sql()
        );
        let statement = Recurring::new(session, "flush");
        let tables = ["pgoutbox.relay".to_owned()];
        let sql = statement.into_sql(session, WRITING, Limits::INHERITED, &tables, sql).await?;
        let rows = session.query_text_rows(WRITING, Limits::INHERITED, &sql).await?;
        let Some(xid) = rows.first().and_then(|row| row.get(0)?.parse().ok()) else {
            return Err(self.fencing_failure(session).await);
        };
        self.transactions.remember(xid);
        Ok(())
    }

    pub fn transactions(&self) -> &OwnTransactions {
        &self.transactions
    }

    /// Whether `failure` means that another session has raised the epoch, or that the server has
    /// restarted or failed over.
    pub fn is_fenced(failure: &Failure) -> bool {
        matches!(failure.error_code(), Some(EPOCH_LOST | RESTARTED))
    }

    /// Returns the failure that explains why a fenced statement found no row: a server restart, or
    /// else a takeover.
    #[boxed]
    pub async fn fencing_failure(&self, session: &SqlSession) -> Failure {
        self.claim.server_run.verify(session).await.err().unwrap_or_else(|| {
            let message =
                format!("another process has taken over or changed relay `{}`", self.claim.slot);
            Failure::transient(message).code(EPOCH_LOST)
        })
    }

    /// Adopts the state that another transaction has written under this epoch. Fails if this
    /// session is fenced.
    async fn reload(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let stored = StoredState::read(session, &self.claim.slot).await?;
        // This fails if the server has restarted or failed over since the session took ownership.
        self.claim.server_run.verify(session).await?;

        let newer = stored.filter(|stored| {
            stored.is_trusted
                && stored.row.epoch == self.claim.epoch
                && stored.writer_xid != Some(self.writer_xid)
        });
        let Some((state, writer_xid)) =
            newer.and_then(|stored| stored.current_state().cloned().zip(stored.writer_xid))
        else {
            return Err(self.fencing_failure(session).await);
        };
        self.state = state;
        self.writer_xid = writer_xid;
        Ok(())
    }
}
