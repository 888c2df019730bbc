//! Expires receipts per table: its horizon moves after its audit, and a receipt is deleted once no horizon precedes it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Audit;
use super::scope::AuditScope;
use crate::config::PostgresConfig;
use crate::postgres::client::SqlSession;
use crate::postgres::store::amend;
use crate::postgres::store::receipts::{
    self, AuditProgress, ReceiptSource, UnaccountedRow, is_foreign,
};
use crate::postgres::store::state::State;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

/// Receipts outlive a table's retention by this much. A daily partition is dropped up to a day late.
const RETENTION_MARGIN: Duration = Duration::from_secs(26 * 3600);
/// The cutoff advances this many times per retention period, because each step costs a full scan.
const STEPS: i64 = 4;

/// The expiry of one round.
pub(super) struct Expiry {
    /// Older receipts have been kept for long enough.
    cutoff: Timestamp,
    /// The sources that have such receipts, each with the entries that may need them.
    expired: Vec<(ReceiptSource, Vec<u32>)>,
    /// The entries whose horizons should move to the cutoff.
    due: BTreeSet<u32>,
    /// Retired tables to which nothing refers any more.
    unreferenced: Vec<u32>,
}

impl Expiry {
    pub(super) async fn plan(
        session: &SqlSession,
        source: &PostgresConfig,
        scope: &AuditScope,
        now: Timestamp,
        listed: &[UnaccountedRow],
    ) -> Result<Self, Failure> {
        let cutoff = cutoff(source, now);
        let sources = ReceiptSource::all(session, &scope.relay).await?;
        let references = sources
            .iter()
            .map(|it| (it.oid, &it.name))
            .chain(listed.iter().map(|it| (it.table_oid, &it.table)));
        let (oids, names): (BTreeSet<_>, BTreeSet<_>) = references.unzip();
        let owners = ReceiptOwners::new(scope);
        let is_referenced = |oid: &u32, name: &String| {
            oids.contains(oid) || names.contains(name) && !owners.by_name.contains_key(name)
        };
        let retired = scope.states().flat_map(|it| &it.registry.retired);
        let unreferenced =
            retired.filter(|(oid, name)| !is_referenced(oid, name)).map(|(oid, _)| *oid).collect();
        let mut expired = Vec::new();
        for source in &sources {
            if source.has_expired(session, cutoff).await? {
                expired.push((source.clone(), owners.of(source)));
            }
        }
        let entries = scope.states().flat_map(|it| &it.registry.tables);
        let exempt =
            entries.filter(|(_, entry)| entry.exemptions.iter().any(|it| it.precedes(cutoff)));
        let due = expired
            .iter()
            .flat_map(|(_, owners)| owners)
            .chain(exempt.map(|(oid, _)| oid))
            .copied()
            .collect();
        Ok(Self { cutoff, expired, due, unreferenced })
    }

    /// The time to which each entry's horizon should move.
    pub(super) fn due(&self) -> BTreeMap<u32, Timestamp> {
        self.due.iter().map(|oid| (*oid, self.cutoff)).collect()
    }

    /// Moves these horizons in every shard, and then deletes the receipts that no row needs.
    pub(super) async fn apply(
        &self,
        audit: &mut Audit,
        horizons: &BTreeMap<u32, Timestamp>,
    ) -> Result<(), Failure> {
        if self.expired.is_empty() && horizons.is_empty() {
            return Ok(());
        }
        let scope = audit.scope().await?;
        let mut states = Vec::new();
        if scope.has_untrusted_shard() {
            return Ok(());
        }
        let change = |state: &mut State| {
            horizons.iter().for_each(|(oid, time)| state.expire_receipts(*oid, *time));
            state.registry_mut().retired.retain(|oid, _| !self.unreferenced.contains(oid));
        };
        for (stored, state) in scope.shards() {
            let mut changed = state.clone();
            change(&mut changed);
            if changed != *state {
                amend(audit.session.get().await?, &stored.row.slot, stored.row.epoch, change)
                    .await?;
            }
            states.push(changed);
        }
        // Without horizons, this is the only record of the expiry.
        let has_horizons =
            states.iter().flat_map(|it| it.registry.tables.values()).any(|it| it.horizon.is_some());
        if !has_horizons {
            let progress =
                AuditProgress { expired_before: Some(self.cutoff), ..AuditProgress::default() };
            audit.findings().await?.store(&progress).await?;
        }
        for (source, owners) in &self.expired {
            let before = needed_from(&states, owners).map_or(self.cutoff, |it| it.min(self.cutoff));
            while let began = Instant::now()
                && receipts::expire(audit.session.get().await?, source, before).await?
            {
                sleep(began.elapsed()).await;
            }
        }
        Ok(())
    }
}

/// The inverse of [`receipts::may_be_table`], indexed because a relay can have thousands of tables.
struct ReceiptOwners<'a> {
    scope: &'a AuditScope,
    /// Also by the OIDs of partitions.
    by_oid: HashMap<u32, BTreeSet<u32>>,
    by_name: HashMap<String, BTreeSet<u32>>,
}

impl<'a> ReceiptOwners<'a> {
    fn new(scope: &'a AuditScope) -> Self {
        let mut owners = Self { scope, by_oid: HashMap::new(), by_name: HashMap::new() };
        for (oid, entry) in scope.states().flat_map(|it| &it.registry.tables) {
            let members = scope.catalog.tables.get(oid).into_iter().flat_map(|it| &it.members);
            for member in members.chain([oid]) {
                owners.by_oid.entry(*member).or_default().insert(*oid);
            }
            owners.by_name.entry(entry.name.to_string()).or_default().insert(*oid);
            if let Some((root, name)) = &entry.detached_from {
                owners.by_oid.entry(*root).or_default().insert(*oid);
                owners.by_name.entry(name.to_string()).or_default().insert(*oid);
            }
        }
        owners
    }

    fn of(&self, ReceiptSource { oid, name, .. }: &ReceiptSource) -> Vec<u32> {
        let known: Vec<_> = self
            .by_oid
            .get(oid)
            .into_iter()
            .chain(self.by_name.get(name))
            .flatten()
            .copied()
            .collect();
        if !known.is_empty() || self.scope.states().all(|it| is_foreign(*oid, name, it)) {
            return known;
        }
        self.scope.states().flat_map(State::oids).collect()
    }
}

/// The earliest horizon of these entries.
fn needed_from(states: &[State], oids: &[u32]) -> Option<Timestamp> {
    let entries = states.iter().flat_map(|state| oids.iter().filter_map(|oid| state.entry(*oid)));
    entries.filter_map(|it| Some(it.horizon.as_ref()?.horizon.time)).min()
}

fn cutoff(source: &PostgresConfig, now: Timestamp) -> Timestamp {
    let periods =
        source.kinds().filter_map(|it| Some(it.retention.as_ref()?.keep + RETENTION_MARGIN));
    let keep = periods.fold(source.receipt_retention, Duration::max);
    let keep = i64::try_from(keep.as_micros()).unwrap_or(i64::MAX);
    let latest = now.as_micros().saturating_sub(keep).max(0);
    Timestamp::from_micros(latest - latest % (keep / STEPS).max(1))
}
