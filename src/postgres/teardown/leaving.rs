//! The relay that goes, as its database shows it.

use serde::Deserialize;

use crate::config::{Origin, SourceConfig, TableConfig};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::literal;
use crate::postgres::replication::slot::{self, PLUGIN, SlotInfo};
use crate::postgres::store::marker::{self, StateFormat, TableState};
use crate::primitives::failure::Failure;

/// What another relay read. A place is `pg_class.oid`, then the publication's, then more.
const READ_BY: &str = "\
SELECT schema.nspname AS schema, class.relname AS table, publication.pubname AS publication
FROM pgoutbox.relay
CROSS JOIN LATERAL json_each_text(published_of::json) AS place
JOIN pg_publication AS publication ON publication.oid::text = split_part(place.value, '/', 2)
JOIN pg_class AS class ON class.oid::text = split_part(place.value, '/', 1)
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE slot = $1";

const DATABASE: &str = "SELECT current_database()::text";

#[derive(Debug)]
pub struct Leaving {
    /// What the relay reads, with its slot, if it has one of its own. Of another relay than the configured one only
    /// tables and publication are known; `None` if not even those are.
    pub source: Option<SourceConfig>,
    /// The name of the slot.
    pub name: Option<String>,
    pub slot: Option<SlotInfo>,
    pub has_marker: bool,
    /// Whether the slot goes, if there is one.
    pub drops_slot: bool,
    /// The tables of `pgoutbox` that there are.
    pub tables: Vec<&'static str>,
}

#[derive(Deserialize)]
struct ReadBy {
    schema: String,
    table: String,
    publication: String,
}

impl Leaving {
    /// The configured relay, or the one whose slot is `named`.
    pub async fn find(
        session: &SqlSession,
        configured: &SourceConfig,
        named: Option<&str>,
    ) -> Result<Self, Failure> {
        StateFormat::require_none_newer(session).await?;
        let states = marker::table_states(session).await?;
        if let Some((table, _)) =
            states.iter().find(|(_, state)| matches!(state, TableState::Lacks(_)))
        {
            let message = format!("table `pgoutbox.{table}` was created by an earlier release");
            return Err(
                Failure::fixable(message).fix("upgrade it first: `pgoutbox init --url ADMIN`")
            );
        }
        let there = states.iter().filter(|(_, state)| *state == TableState::Ready);
        let mut leaving = Self {
            source: Some(configured.clone()),
            name: named.map(str::to_owned).or_else(|| configured.slot.clone()),
            slot: None,
            has_marker: false,
            drops_slot: false,
            tables: there.map(|(table, _)| *table).collect(),
        };
        let Some(name) = leaving.name.clone() else { return Ok(leaving) };
        leaving.slot = slot::describe(session, &name).await?;
        let marker = marker::read(session, &name).await?;
        leaving.has_marker = marker.is_some();
        let is_configured = configured.slot.as_ref() == Some(&name);
        if !is_configured {
            leaving.source = read_by(session, configured, &name, leaving.has_marker).await?;
        }
        let Some(slot) = &leaving.slot else { return Ok(leaving) };
        let database: String =
            session.query_one("reading the database name", DATABASE, &[]).await?.get(0);
        let is_readable =
            slot.plugin.as_deref() == Some(PLUGIN) && slot.database.as_ref() == Some(&database);
        // Whoever names a slot means it; but a mistake must not cost a standby or another client its slot.
        if named.is_some() && !(is_readable && (leaving.has_marker || is_configured)) {
            return Err(Failure::definite(format!(
                "slot `{name}` does not belong to a relay: it has no relay state in this database"
            ))
            .fix(format!(
                "if it is no longer needed: `SELECT pg_drop_replication_slot({})`",
                literal(&name)
            )));
        }
        let is_made = marker.is_some_and(|marker| marker.created_at.is_some());
        leaving.drops_slot = is_readable && (is_made || named.is_some());
        Ok(leaving)
    }
}

/// What the relay with the slot `name` reads, as its marker says.
async fn read_by(
    session: &SqlSession,
    configured: &SourceConfig,
    name: &str,
    has_marker: bool,
) -> Result<Option<SourceConfig>, Failure> {
    if !has_marker {
        return Ok(None);
    }
    let doing = format!("looking up the sources of the relay with slot `{name}`");
    let read: Vec<ReadBy> = session.read(&doing, READ_BY, &[&name]).await?;
    let Some(publication) = read.first().map(|read| read.publication.clone()) else {
        return Ok(None);
    };
    let table =
        |ReadBy { schema, table, .. }| TableConfig { schema, table, ..TableConfig::default() };
    Ok(Some(SourceConfig {
        slot: Some(name.to_owned()),
        publication,
        origin: Origin::Any,
        tables: read.into_iter().map(table).collect(),
        patterns: Vec::new(),
        messages: Vec::new(),
        ..configured.clone()
    }))
}
