//! Looks up the relay that `pgoutbox drop` is to remove, and decides whether its slot may be
//! dropped.
//!
//! A slot is dropped only if the relay created it, or if the operator named it and it belongs to a
//! relay.

use pgoutbox_config::{Origin, PostgresConfig, Shard, TableConfig};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_postgres_replication::slot::{self, PLUGIN, SlotInfo};
use pgoutbox_postgres_state::Membership;
use pgoutbox_postgres_store as store;
use pgoutbox_postgres_store::relay_row::{created_slot, relays};
use pgoutbox_postgres_store::{StoredState, TableState};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

const CURRENT_DATABASE_SQL: &str = "SELECT current_database()::text";

/// A relay or shard that is to be dropped, as the database describes it.
#[derive(Debug)]
pub struct RelayToDrop {
    /// The relay's source configuration. For a relay other than the configured one, its tables and
    /// publication come from the stored state, and this is `None` if the state does not have
    /// them.
    pub source: Option<PostgresConfig>,
    /// The name of the slot, which also identifies the stored state. `None` for a relay with a
    /// temporary slot.
    pub name: Option<String>,
    /// The slot of that name, if it exists.
    pub slot: Option<SlotInfo>,
    pub has_stored_state: bool,
    /// All relays of the database.
    pub relays: Vec<StoredState>,
    /// Whether the slot exists and is to be dropped.
    pub drops_slot: bool,
    /// The names of the state tables that exist in the schema `pgoutbox`.
    pub state_tables: Vec<&'static str>,
    /// Whether the slot and the publication are dropped only if a trial created them.
    pub(super) is_trial: bool,
}

impl RelayToDrop {
    /// Looks up the relay with the slot `requested_slot`, or the configured relay if that is
    /// `None`.
    #[boxed]
    pub async fn find(
        session: &SqlSession,
        configured: &PostgresConfig,
        requested_slot: Option<&str>,
    ) -> Result<Self, Failure> {
        let relays = StoredState::all(session).await?;
        let states = store::table_states(session).await?;
        if let Some((table, _)) =
            states.iter().find(|(_, state)| matches!(state, TableState::LacksColumns(_)))
        {
            let message = format!("table `pgoutbox.{table}` was created by an earlier release");
            return Err(
                Failure::fixable(message).fix(format!("upgrade it first: `{INIT} --url ADMIN`"))
            );
        }

        let existing_tables = states.iter().filter(|(_, state)| *state == TableState::Ready);
        let mut relay = Self {
            source: Some(configured.clone()),
            name: requested_slot.map(str::to_owned).or_else(|| configured.slot.clone()),
            slot: None,
            has_stored_state: false,
            relays,
            drops_slot: false,
            is_trial: false,
            state_tables: existing_tables.map(|(table, _)| *table).collect(),
        };

        let Some(name) = relay.name.clone() else { return Ok(relay) };
        relay.slot = slot::describe(session, &name).await?;
        let stored = relay.relays.iter().find(|it| it.row.slot == name);
        relay.has_stored_state = stored.is_some();
        let is_configured = configured.slot.as_ref() == Some(&name);
        if !is_configured {
            relay.source = source_from_stored_state(session, configured, stored).await?;
        }

        let Some(slot) = &relay.slot else { return Ok(relay) };
        let database: String =
            session.query_one("reading the database name", CURRENT_DATABASE_SQL, &[]).await?.get(0);
        let is_local_pgoutput =
            slot.plugin.as_deref() == Some(PLUGIN) && slot.database.as_ref() == Some(&database);
        // Naming a slot normally authorizes dropping it, but a typo must not drop a standby's or
        // another client's slot.
        if requested_slot.is_some() && !relay.has_stored_state && !is_configured {
            let failure = Failure::definite(format!(
                "slot `{name}` does not belong to a relay: it has no relay state in this database"
            ));
            return Err(failure.fix(match &slot.database {
                Some(other) if *other != database => format!("it belongs to database `{other}`"),
                _ => format!(
                    "if it is no longer needed: `SELECT pg_drop_replication_slot({})`",
                    literal(&name)
                ),
            }));
        }

        // An interrupted `init` may have created the slot without storing the relay's state.
        let is_left_by_init = !relay.has_stored_state
            && relay.state_tables.contains(&"relay")
            && created_slot::is_recorded(session, &name, Some(slot)).await?;
        let is_own_slot = relay.has_created_slot() || is_left_by_init;
        relay.drops_slot = is_local_pgoutput && (is_own_slot || requested_slot.is_some());
        Ok(relay)
    }

    /// Limits the removal to a slot and a publication that `run --url` created. A polling trial may
    /// merely share its name with another client's slot.
    pub fn limit_to_trial_objects(&mut self) {
        self.is_trial = true;
        self.drops_slot = self.drops_slot && self.has_created_slot();
    }

    /// Whether the relay created its slot. The stored state has no `created_at` if the relay took
    /// over a slot that another client had created. `may_own_slot` is false for a polling
    /// relay, whose name may merely coincide with that of another client's slot.
    fn has_created_slot(&self) -> bool {
        let stored = self.relays.iter().find(|it| Some(&it.row.slot) == self.name.as_ref());
        stored.is_some_and(|stored| stored.row.created_at.is_some() && stored.may_own_slot())
    }

    /// Returns the relay's membership in a set of shards, if its stored state has one.
    pub fn membership(&self) -> Option<&Membership> {
        self.relays.iter().find(|it| Some(&it.row.slot) == self.name.as_ref())?.membership()
    }

    pub fn is_shard(&self) -> bool {
        let Some(membership) = self.membership() else { return false };
        let shard_count = membership.of;
        shard_count > 1
    }
}

/// Reconstructs another relay's source configuration from its stored state. Returns `None` if the
/// state is missing, is untrusted because it was restored from a dump, or names no publication.
async fn source_from_stored_state(
    session: &SqlSession,
    configured: &PostgresConfig,
    stored: Option<&StoredState>,
) -> Result<Option<PostgresConfig>, Failure> {
    let Some(stored) = stored.filter(|it| it.is_trusted) else { return Ok(None) };
    let Some(publication) = stored.publication(session).await? else { return Ok(None) };
    let table_names = relays::tables_of(session, stored).await?;
    let to_config =
        |TableName { schema, table }| TableConfig { schema, table, ..TableConfig::default() };
    Ok(Some(PostgresConfig {
        slot: Some(stored.row.slot.clone()),
        publication,
        origin: Origin::Any,
        tables: table_names.into_iter().map(to_config).collect(),
        patterns: Vec::new(),
        messages: Vec::new(),
        // The remaining settings, such as the URL, are those of the configured relay without its
        // sharding.
        ..configured.for_shard(Shard::UNSHARDED)
    }))
}
