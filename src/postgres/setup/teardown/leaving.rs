//! The relay that goes, as its database shows it.

use crate::config::{Origin, PostgresConfig, Shard, TableConfig};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::{TableName, literal};
use crate::postgres::replication::slot::{self, PLUGIN, SlotInfo};
use crate::postgres::store::state::Membership;
use crate::postgres::store::{self, Stored, TableState, relays};
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;

const DATABASE: &str = "SELECT current_database()::text";

#[derive(Debug)]
pub struct Leaving {
    /// What the relay reads, with its slot, if it has one of its own. Of another relay than the configured one only
    /// tables and publication are known; `None` if not even those are.
    pub source: Option<PostgresConfig>,
    /// The name of the slot.
    pub name: Option<String>,
    pub slot: Option<SlotInfo>,
    pub has_marker: bool,
    /// All relays of the database.
    pub relays: Vec<Stored>,
    /// Whether the slot goes, if there is one.
    pub drops_slot: bool,
    /// The tables of `pgoutbox` that there are.
    pub tables: Vec<&'static str>,
    /// See [`Leaving::keep_what_no_trial_created`].
    pub(super) is_trial: bool,
}

impl Leaving {
    /// The configured relay, or the one whose slot is `named`.
    pub async fn find(
        session: &SqlSession,
        configured: &PostgresConfig,
        named: Option<&str>,
    ) -> Result<Self, Failure> {
        let relays = Stored::all(session).await?;
        let states = store::table_states(session).await?;
        if let Some((table, _)) =
            states.iter().find(|(_, state)| matches!(state, TableState::Lacks(_)))
        {
            let message = format!("table `pgoutbox.{table}` was created by an earlier release");
            return Err(
                Failure::fixable(message).fix(format!("upgrade it first: `{INIT} --url ADMIN`"))
            );
        }
        let there = states.iter().filter(|(_, state)| *state == TableState::Ready);
        let mut leaving = Self {
            source: Some(configured.clone()),
            name: named.map(str::to_owned).or_else(|| configured.slot.clone()),
            slot: None,
            has_marker: false,
            relays,
            drops_slot: false,
            is_trial: false,
            tables: there.map(|(table, _)| *table).collect(),
        };
        let Some(name) = leaving.name.clone() else { return Ok(leaving) };
        leaving.slot = slot::describe(session, &name).await?;
        let marker = leaving.relays.iter().find(|it| it.row.slot == name);
        leaving.has_marker = marker.is_some();
        let is_configured = configured.slot.as_ref() == Some(&name);
        if !is_configured {
            leaving.source = read_by(session, configured, marker).await?;
        }
        let Some(slot) = &leaving.slot else { return Ok(leaving) };
        let database: String =
            session.query_one("reading the database name", DATABASE, &[]).await?.get(0);
        let is_readable =
            slot.plugin.as_deref() == Some(PLUGIN) && slot.database.as_ref() == Some(&database);
        // Whoever names a slot means it; but a mistake must not cost a standby or another client its slot.
        if named.is_some() && !leaving.has_marker && !is_configured {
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
        leaving.drops_slot = is_readable && (leaving.has_created_slot() || named.is_some());
        Ok(leaving)
    }

    /// Limits the removal to a slot and a publication that `run --url` created. A polling trial may
    /// merely share its name with another client's slot.
    pub fn keep_what_no_trial_created(&mut self) {
        self.is_trial = true;
        self.drops_slot = self.drops_slot && self.has_created_slot();
    }

    fn has_created_slot(&self) -> bool {
        let stored = self.relays.iter().find(|it| Some(&it.row.slot) == self.name.as_ref());
        stored.is_some_and(|stored| stored.row.created_at.is_some() && stored.may_own_slot())
    }

    /// Its place in a set, if it has stored one.
    pub fn membership(&self) -> Option<&Membership> {
        self.relays.iter().find(|it| Some(&it.row.slot) == self.name.as_ref())?.membership()
    }

    pub fn is_shard(&self) -> bool {
        self.membership().is_some_and(|it| it.of > 1)
    }
}

/// What another relay reads, according to its state.
async fn read_by(
    session: &SqlSession,
    configured: &PostgresConfig,
    stored: Option<&Stored>,
) -> Result<Option<PostgresConfig>, Failure> {
    let Some(stored) = stored.filter(|it| it.is_trusted) else { return Ok(None) };
    let Some(publication) = stored.publication(session).await? else { return Ok(None) };
    let read = relays::tables_of(session, stored).await?;
    let table =
        |TableName { schema, table }| TableConfig { schema, table, ..TableConfig::default() };
    Ok(Some(PostgresConfig {
        slot: Some(stored.row.slot.clone()),
        publication,
        origin: Origin::Any,
        tables: read.into_iter().map(table).collect(),
        patterns: Vec::new(),
        messages: Vec::new(),
        ..configured.for_shard(Shard::WHOLE)
    }))
}
