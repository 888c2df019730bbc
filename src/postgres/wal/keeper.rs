//! Keeps the stored state of a streaming session (docs/state.md).
//!
//! Progress is a snapshot taken together with the end of the WAL: once the stream is settled up to there, every row that
//! the snapshot sees is published, in each table whose fingerprint has not changed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;

use super::Subscription;
use super::repairs::Repairs;
use super::watermarks::Watermarks;
use crate::postgres::client::{SqlSession, functions};
use crate::postgres::store::Owner;
use crate::postgres::store::state::State;
use crate::postgres::table::{Catalog, PgSnapshot, Progress};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// Between two snapshots.
const PACE: Duration = Duration::from_secs(1);
/// Between two reads of the tables' statistics.
const STATISTICS: Duration = Duration::from_secs(5);
/// A relay without events advances after this many transactions in any case.
const TRANSACTIONS: u64 = 100_000;

// Filtered rows and updates produce no event, but stay unpublished until the snapshot advances.
const WRITES: &str = "\
SELECT coalesce(sum(pg_stat_get_tuples_inserted(it) + pg_stat_get_tuples_updated(it)), 0)::bigint
FROM unnest($1::bigint[]::oid[]) AS it";

/// `progress` holds once everything before `end` is settled.
#[derive(Clone, Debug, Deserialize)]
pub struct Moment {
    pub progress: Progress,
    pub end: Lsn,
    at: Option<String>,
    is_ours: bool,
    /// Commits may wait for this relay, which must then confirm exact positions.
    is_synchronous: bool,
}

#[derive(Debug)]
pub(super) struct Keeper {
    subscription: Arc<Subscription>,
    marks: Arc<Watermarks>,
    owner: Owner,
    catalog: Catalog,
    /// The catalog is current as of this snapshot.
    checked: PgSnapshot,
    /// The stored state does not reflect the catalog yet.
    has_new_catalog: bool,
    repairs: Repairs,
    pending: Option<Moment>,
    taken_at: Option<Instant>,
    /// Transactions with events as of the last snapshot.
    transactions: u64,
    /// Until the horizon gets here, rows without an `xid` may count as unpublished.
    wanted_horizon: u64,
    statistics: Option<(i64, Instant)>,
    /// The statistics have shown a write since the last snapshot was considered.
    has_writes: bool,
    /// The end of the WAL after the last write.
    written_to: Lsn,
}

impl Moment {
    /// The snapshot is the statement's own, and so older than the end of the WAL.
    pub async fn read(session: &SqlSession, is_ours: &str) -> Result<Self, Failure> {
        let doing = "reading the server's position";
        let sql = format!(
            "SELECT {} AS progress, pg_current_wal_insert_lsn() AS end, now()::text AS at, {is_ours} AS is_ours,
                    current_setting('synchronous_standby_names') ~* '[*]|pgoutbox' AS is_synchronous",
            Progress::NOW
        );
        session.read(doing, &sql, &[]).await?.pop().ok_or_else(|| Failure::transient(doing))
    }
}

impl Keeper {
    pub(super) fn new(
        subscription: Arc<Subscription>,
        marks: Arc<Watermarks>,
        owner: Owner,
        catalog: Catalog,
    ) -> Self {
        marks.stored.set(owner.state().checkpoint.position);
        Self {
            repairs: Repairs::new(&subscription, &marks, &owner.holder.incarnation),
            pending: subscription.drain.clone(),
            subscription,
            marks,
            owner,
            catalog,
            checked: PgSnapshot::default(),
            has_new_catalog: false,
            taken_at: None,
            transactions: 0,
            wanted_horizon: 0,
            statistics: None,
            has_writes: false,
            written_to: Lsn::ZERO,
        }
    }

    /// Changes with the catalog.
    pub(super) fn signature(&self) -> &str {
        &self.catalog.signature
    }

    /// The time between routine catalog checks that keeps their cost independent of the number of tables.
    pub(super) fn check_interval(&self) -> Duration {
        Duration::from_millis(self.catalog.tables.len() as u64)
    }

    /// Whether there will be something to write soon.
    pub(super) fn is_busy(&self) -> bool {
        self.pending.is_some()
            || self.repairs.is_busy()
            || self.marks.transactions.load(Ordering::Acquire) != self.transactions
    }

    /// Takes a snapshot, then checks the catalog, and tells the reader which tables it may stream.
    pub(super) async fn check(&mut self, session: &SqlSession) -> Result<Moment, Failure> {
        // First, so that the snapshot sees every write that the statistics count: no later read would report it again.
        self.read_statistics(session).await?;
        let (source, began) = (&self.subscription.source, Instant::now());
        let now = Moment::read(session, &self.owner.holder.has_epoch()).await?;
        if !now.is_ours {
            return Err(self.owner.fenced(session).await);
        }
        if self.owner.sees_activity(&self.checked, &now.progress.snapshot)
            && self.catalog.is_stale(session, source).await?
        {
            let catalog = Catalog::read(session, source, self.owner.state().oids()).await?;
            // A rewrite gives every row a new `xmin`, which the statistics do not count.
            self.has_writes |= catalog.signature != self.catalog.signature;
            (self.catalog, self.has_new_catalog) = (catalog, true);
        }
        self.checked = now.progress.snapshot.clone();
        let mut state = self.owner.state().clone();
        if self.has_new_catalog {
            state.observe(source, &self.catalog);
        }
        self.repairs.plan(&state, &self.catalog);
        self.marks.gate.send_modify(|gate| gate.checked = Some((self.checked.clone(), began)));
        Ok(now)
    }

    /// Writes what there is to write. `settled` was read before [`Keeper::check`]; it is `None` during a coverage gap.
    pub(super) async fn keep(
        &mut self,
        session: &SqlSession,
        now: Moment,
        settled: Option<Lsn>,
        is_last: bool,
    ) -> Result<(), Failure> {
        if self.written_to == Lsn::ZERO {
            self.written_to = now.end;
        }
        // The session's first write, or an interrupted one, precedes this moment.
        self.lower_barrier(now.end);
        let stored = self.marks.stored.get();
        let is_waited_for = |settled: Lsn| {
            settled < self.marks.barrier.get() || now.is_synchronous && settled > self.written_to
        };
        let must_store = settled.is_some_and(|settled| stored < settled && is_waited_for(settled));
        let mut proof = self.pending.clone().filter(|it| Some(it.end) <= settled);
        if self.subscription.drain.is_none() && (proof.is_some() || self.pending.is_none()) {
            // The next snapshot may replace the proof at once, and must then report its events.
            let at = proof.as_ref().and_then(|it| it.at.clone());
            let next = self.next_snapshot(now, is_last).map(|it| Moment { at: it.at.or(at), ..it });
            self.pending = next.or(proof.clone());
            proof = self.pending.clone().filter(|it| Some(it.end) <= settled).or(proof);
        }
        self.write(session, proof, settled, must_store).await?;
        self.pending.take_if(|it| settled.is_none_or(|settled| it.end <= settled));
        self.repairs.plan(self.owner.state(), &self.catalog);
        let is_drained = self.subscription.drain.is_some() && self.pending.is_none();
        if is_drained
            || settled.is_some_and(|settled| {
                self.repairs.wants_session(
                    self.owner.state(),
                    &self.catalog,
                    settled,
                    self.written_to,
                )
            })
        {
            self.marks.needs_reopen.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn write(
        &mut self,
        session: &SqlSession,
        proof: Option<Moment>,
        settled: Option<Lsn>,
        must_store: bool,
    ) -> Result<(), Failure> {
        let Self { subscription, marks, owner, catalog, repairs, has_new_catalog, .. } = self;
        let change = |state: &mut State| {
            // First, so that the proof passes no table whose fingerprint has changed.
            if *has_new_catalog {
                state.observe(&subscription.source, catalog);
            }
            settled.into_iter().for_each(|settled| repairs.apply(state, settled));
            if let Some(Moment { progress, at, .. }) = &proof {
                state.advance(progress);
                state.checkpoint.at = at.clone().or(state.checkpoint.at.take());
                if subscription.drain.is_some() {
                    state.detach_slot();
                }
            }
        };
        let mut changed = owner.state().clone();
        change(&mut changed);
        if must_store || changed != *owner.state() {
            if changed.registry != owner.state().registry {
                marks.barrier.set(Lsn::new(u64::MAX));
            }
            let update = owner.update(session, |state| {
                change(state);
                state.checkpoint.position =
                    state.checkpoint.position.max(settled.unwrap_or_default());
            });
            update.await?;
            marks.stored.set(owner.state().checkpoint.position);
            marks.published.notify_one();
            self.written_to = functions::wal_end(session).await?;
            self.lower_barrier(self.written_to);
        }
        self.has_new_catalog = false;
        Ok(())
    }

    /// A drain stops reading, so its parking writes cannot wait for a later position. It confirms only stored ones.
    fn lower_barrier(&self, position: Lsn) {
        if self.subscription.drain.is_none() {
            self.marks.barrier.lower(position);
        }
    }

    /// `now`, if storing it would publish more rows. The writes of relays alone never cause another write.
    fn next_snapshot(&mut self, now: Moment, is_last: bool) -> Option<Moment> {
        if !is_last && self.taken_at.is_some_and(|at| at.elapsed() < PACE) {
            return None;
        }
        let has_writes = std::mem::take(&mut self.has_writes);
        let last = self
            .pending
            .as_ref()
            .map_or(&self.owner.state().checkpoint.progress, |it| &it.progress);
        let (transactions, Progress { snapshot, horizon, .. }) =
            (self.marks.transactions.load(Ordering::Acquire), &now.progress);
        let has_events = transactions != self.transactions;
        if has_events || has_writes && self.owner.sees_activity(&last.snapshot, snapshot) {
            self.wanted_horizon = snapshot.xmax;
        } else if !(last.horizon < self.wanted_horizon.min(*horizon)
            || last.snapshot.xmax + TRANSACTIONS < snapshot.xmax)
        {
            return None;
        }
        (self.transactions, self.taken_at) = (transactions, Some(Instant::now()));
        Some(Moment { at: now.at.filter(|_| has_events), ..now })
    }

    async fn read_statistics(&mut self, session: &SqlSession) -> Result<(), Failure> {
        if self.statistics.is_some_and(|(_, at)| at.elapsed() < STATISTICS) {
            return Ok(());
        }
        let oids: Vec<i64> = self
            .catalog
            .tables
            .values()
            .flat_map(|table| &table.members)
            .copied()
            .map(i64::from)
            .collect();
        let writes = session.query_one("reading table statistics", WRITES, &[&oids]).await?.get(0);
        let before = self.statistics.replace((writes, Instant::now()));
        self.has_writes |= before.is_none_or(|(before, _)| before != writes);
        Ok(())
    }
}
