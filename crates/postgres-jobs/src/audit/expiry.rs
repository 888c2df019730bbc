//! Deletes old receipts, as part of each audit run.
//!
//! The run plans the expiry, audits the affected tables, and then applies the plan. Applying it
//! first advances the tables' receipt horizons, and then deletes only receipts that precede them,
//! so no row loses a receipt that it still needs.
//!
//! The *owners* of a receipt source are the relay's current tables to which its receipts may
//! belong. A *retired* table is one that was dropped or removed, but that the stored state still
//! remembers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_store::amend_state;
use pgoutbox_postgres_store::latest_session::LatestSession;
use pgoutbox_postgres_store::receipts::{self, AuditProgress, ReceiptSource, UnaccountedRow};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use tokio::time::{Instant, sleep};

use super::Audit;
use super::scope::AuditScope;

/// Receipts outlive a table's retention period by this much. Retention needs a row's receipt when
/// it deletes the row, and a daily partition is dropped up to 24 hours after its oldest row is due.
/// The rest of the margin is slack.
const RETENTION_MARGIN: Duration = Duration::from_secs(26 * 3600);
/// The cutoff advances in only this many steps per retention period. Each step costs a full scan,
/// because the affected tables are audited before their receipts are deleted.
const CUTOFF_STEPS_PER_PERIOD: i64 = 4;

/// The plan of which receipts to expire in one run.
pub(super) struct Expiry {
    /// Receipts from before this time have been kept for long enough.
    cutoff: Timestamp,
    /// The sources that have receipts before the cutoff, each with the OIDs of its owners.
    expired: Vec<(ReceiptSource, Vec<u32>)>,
    /// The OIDs of the tables whose receipt horizons should advance to the cutoff.
    due: BTreeSet<u32>,
    /// The OIDs of the retired tables that can be forgotten, because no receipt or unaccounted row
    /// refers to them.
    unreferenced: Vec<u32>,
}

impl Expiry {
    pub(super) async fn plan(
        session: &SqlSession,
        config: &PostgresConfig,
        scope: &AuditScope,
        now: Timestamp,
        unaccounted: &[UnaccountedRow],
    ) -> Result<Self, Failure> {
        let cutoff = cutoff(config, now);
        let sources = ReceiptSource::all(session, &scope.relay).await?;

        let references = sources
            .iter()
            .map(|it| (it.oid, &it.name))
            .chain(unaccounted.iter().map(|it| (it.table_oid, &it.table)));
        let (oids, names): (BTreeSet<_>, BTreeSet<_>) = references.unzip();
        let owners = ReceiptOwners::new(scope);
        let is_referenced = |oid: &u32, name: &String| {
            // If a current table has taken over the name, a reference by that name does not keep
            // the retired table.
            oids.contains(oid) || (names.contains(name) && !owners.by_name.contains_key(name))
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

        // A table's horizon should advance if it has expired receipts, or an exemption before the
        // cutoff. An exemption can be removed once the horizon has passed its rows.
        let mut due: BTreeSet<u32> =
            expired.iter().flat_map(|(_, owners)| owners).copied().collect();
        for (oid, entry) in scope.states().flat_map(|state| &state.registry.tables) {
            if entry.exemptions.iter().any(|exemption| exemption.precedes(cutoff)) {
                due.insert(*oid);
            }
        }
        Ok(Self { cutoff, expired, due, unreferenced })
    }

    /// Returns the time to which each receipt horizon should advance, by table OID.
    pub(super) fn due_horizons(&self) -> BTreeMap<u32, Timestamp> {
        self.due.iter().map(|oid| (*oid, self.cutoff)).collect()
    }

    /// Advances the tables' receipt horizons in every shard, to the times that `horizons` gives by
    /// table OID. Then deletes the receipts that no row needs.
    ///
    /// Fails if another process has taken over, because its configuration may keep receipts longer.
    pub(super) async fn apply(
        &self,
        audit: &mut Audit,
        horizons: &BTreeMap<u32, Timestamp>,
        latest_session: &LatestSession,
    ) -> Result<(), Failure> {
        if self.expired.is_empty() && horizons.is_empty() {
            return Ok(());
        }
        let scope = audit.scope().await?;
        // This follows the read of `scope`, whose epochs fence the writes of the horizons.
        require_current(latest_session, audit.session.get().await?).await?;
        let mut states = Vec::new();
        // A state that was copied from another database does not show which receipts its shard
        // needs, so none are deleted until `pgoutbox recover` has run.
        if scope.has_untrusted_shard() {
            return Ok(());
        }

        let change = |state: &mut State| {
            for (oid, time) in horizons {
                state.expire_receipts(*oid, *time);
            }
            state.registry_mut().retired.retain(|oid, _| !self.unreferenced.contains(oid));
        };
        for (stored, state) in scope.shards() {
            let mut changed = state.clone();
            change(&mut changed);
            if changed != *state {
                // This write does not end the shard's running session. It fails if a takeover has
                // happened since `scope` was read.
                amend_state(audit.session.get().await?, &stored.row.slot, stored.row.epoch, change)
                    .await?;
            }
            states.push(changed);
        }

        // A later audit must not take the deleted receipts for missing ones. The advanced horizons
        // normally prevent that, but a table that cannot be audited has no horizon. If no table has
        // one, store the cutoff with the audit's results instead.
        let has_horizons =
            states.iter().flat_map(|it| it.registry.tables.values()).any(|it| it.horizon.is_some());
        if !has_horizons {
            let progress =
                AuditProgress { expired_before: Some(self.cutoff), ..AuditProgress::default() };
            audit.findings().await?.store_progress(&progress).await?;
        }

        for (source, owners) in &self.expired {
            // An owner's horizon can still be before the cutoff, for example while its scan is
            // unfinished. Receipts after it must stay.
            let before =
                earliest_horizon(&states, owners).map_or(self.cutoff, |it| it.min(self.cutoff));
            // Receipts are deleted in batches. Sleeping as long as each batch took halves the load
            // on the server.
            loop {
                let began = Instant::now();
                let session = audit.session.get().await?;
                require_current(latest_session, session).await?;
                let has_more = receipts::expire(session, source, before).await?;
                if !has_more {
                    break;
                }
                sleep(began.elapsed()).await;
            }
        }
        Ok(())
    }
}

/// Finds the owners of a receipt source: the tables that match its OID or its name.
/// [`receipts::SourceIndex`] answers the reverse question, for one table.
struct ReceiptOwners<'a> {
    scope: &'a AuditScope,
    /// The owners' OIDs by a source's OID, which can also be that of a partition, or of a detached
    /// table's former parent.
    by_oid: HashMap<u32, BTreeSet<u32>>,
    /// The owners' OIDs by a source's table name.
    by_name: HashMap<String, BTreeSet<u32>>,
}

impl<'a> ReceiptOwners<'a> {
    fn new(scope: &'a AuditScope) -> Self {
        let mut owners = Self { scope, by_oid: HashMap::new(), by_name: HashMap::new() };
        for (oid, entry) in scope.states().flat_map(|it| &it.registry.tables) {
            let members = scope.catalog.tables.get(oid).into_iter().flat_map(|it| &it.member_oids);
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
        let by_oid = self.by_oid.get(oid).into_iter().flatten();
        let by_name = self.by_name.get(name).into_iter().flatten();
        let known: Vec<_> = by_oid.chain(by_name).copied().collect();
        if !known.is_empty() {
            return known;
        }
        // The receipts of a retired table or of logical messages have no owner.
        if self.scope.known.iter().all(|known| known.is_retired_or_message(*oid, name)) {
            return Vec::new();
        }
        // A restore and a rename can change both the OID and the name, so an unknown source may be
        // any table.
        self.scope.states().flat_map(State::table_oids).collect()
    }
}

/// Fails unless this process ran the relay's latest session.
async fn require_current(
    latest_session: &LatestSession,
    session: &SqlSession,
) -> Result<(), Failure> {
    if latest_session.is_current(session).await? {
        return Ok(());
    }
    Err(Failure::transient("another session has taken over during the audit"))
}

/// Returns the earliest receipt horizon of these tables in any shard.
fn earliest_horizon(states: &[State], oids: &[u32]) -> Option<Timestamp> {
    let entries = states.iter().flat_map(|state| oids.iter().filter_map(|oid| state.entry(*oid)));
    let stored_horizons = entries.filter_map(|entry| entry.horizon.as_ref());
    stored_horizons.map(|stored| stored.horizon.time).min()
}

/// Returns the time before which receipts may expire. They are kept for `receipt_retention`, or
/// longer if a table's retention needs them. The time is rounded down, so that it advances in
/// steps.
fn cutoff(config: &PostgresConfig, now: Timestamp) -> Timestamp {
    let periods = config
        .table_configs()
        .filter_map(|it| Some(it.retention.as_ref()?.keep + RETENTION_MARGIN));
    let keep = periods.fold(config.receipt_retention, Duration::max);
    let keep_micros = i64::try_from(keep.as_micros()).unwrap_or(i64::MAX);
    let exact_cutoff = now.as_micros().saturating_sub(keep_micros).max(0);
    let step_micros = (keep_micros / CUTOFF_STEPS_PER_PERIOD).max(1);
    Timestamp::from_micros(exact_cutoff - exact_cutoff % step_micros)
}
