//! Finds out which other relay does a table's *upkeep*: its retention, its marking or its schedule.
//!
//! Several relays may read one table, and one of them is enough for each of these jobs. The stored
//! state says which relays read a table, but only their files say what else they do. Those are
//! known for the relays of the same directory.

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_config::{Config, FleetDirectory, PostgresConfig, TableConfig};
use pgoutbox_postgres_client::Settings;
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;

/// A job that a relay does for a table besides delivering its events.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Upkeep {
    Retention,
    /// Sets this status column.
    Marking(String),
    /// Moves the due events from this schedule table.
    Schedule(String),
}

impl Upkeep {
    /// Returns the jobs that the relay with `state` does for `table`. `config` has its settings for
    /// that table, if they are known.
    pub(super) fn all(
        state: &StoredState,
        table: &Table,
        config: Option<&TableConfig>,
    ) -> Vec<Self> {
        // A polling relay may use a status column that its file does not name.
        let polled_column = state.entry(table).and_then(|entry| entry.mark.as_ref());
        let configured_column = config.and_then(|it| it.mark.as_ref()).map(|it| &it.column);
        let status_column = configured_column.or(polled_column.map(|it| &it.column));
        let schedule = config.and_then(|it| it.schedule.as_ref());

        let jobs = [
            config.is_some_and(|it| it.retention.is_some()).then_some(Self::Retention),
            status_column.cloned().map(Self::Marking),
            schedule.map(|it| Self::Schedule(it.table.clone())),
        ];
        jobs.into_iter().flatten().collect()
    }
}

/// Says whether another relay does a job.
#[derive(Debug)]
pub(super) enum UpkeepByOthers {
    /// The relay with this slot does it.
    DoneBy(String),
    /// These relays read the table, and their files are not known.
    Unknown(BTreeSet<String>),
    /// No other relay does it. These read the table, if any do.
    NotDone(BTreeSet<String>),
}

/// The relays of a database, except for one and its shards.
pub(super) struct OtherRelays<'a> {
    states: Vec<&'a StoredState>,
    /// The settings of those that have a valid file in the same directory, by their slot.
    sources: BTreeMap<String, PostgresConfig>,
}

impl<'a> OtherRelays<'a> {
    /// Selects from `relays` those that `config` does not describe, and reads their files.
    pub(super) fn of(
        config: &Config<PostgresConfig>,
        relays: &'a [StoredState],
    ) -> Result<Self, Failure> {
        let own_set = config.source.sharding.set_name.as_deref();
        // A state that was copied from another database belongs to no relay that runs here.
        let is_other = |relay: &&StoredState| relay.is_trusted && Some(relay.set_name()) != own_set;
        let states: Vec<_> = relays.iter().filter(is_other).collect();
        let sources = if states.is_empty() { BTreeMap::new() } else { read_sources(config)? };
        Ok(Self { states, sources })
    }

    pub(super) fn find(&self, job: &Upkeep, table: &Table) -> UpkeepByOthers {
        let mut known = BTreeSet::new();
        let mut unknown = BTreeSet::new();
        for state in self.states.iter().filter(|state| state.entry(table).is_some()) {
            let slot = state.set_name().to_owned();
            let source = self.sources.get(&slot);
            let config = source.and_then(|it| it.table(&table.name.schema, &table.name.table));
            if Upkeep::all(state, table, config.as_ref()).contains(job) {
                return UpkeepByOthers::DoneBy(slot);
            }
            if source.is_some() {
                known.insert(slot);
            } else {
                unknown.insert(slot);
            }
        }
        if unknown.is_empty() {
            UpkeepByOthers::NotDone(known)
        } else {
            UpkeepByOthers::Unknown(unknown)
        }
    }
}

/// Names relays for a message, as in "relay `a` or `b`".
pub(super) fn any_relay(slots: &BTreeSet<String>) -> String {
    let quoted: Vec<_> = slots.iter().map(|slot| format!("`{slot}`")).collect();
    format!("relay {}", quoted.join(" or "))
}

/// Returns the sources in the directory of `config` that name its database, by their slot.
fn read_sources(
    config: &Config<PostgresConfig>,
) -> Result<BTreeMap<String, PostgresConfig>, Failure> {
    let mut sources = BTreeMap::new();
    let Some(member) = &config.member else { return Ok(sources) };
    let own = Settings::from_config(config)?;
    let is_same_database =
        |it: Settings| it.host == own.host && it.port == own.port && it.dbname == own.dbname;

    for entry in FleetDirectory::read(&member.directory)?.entries {
        if let Ok(relay) = &entry.loaded
            && let Some(source) = relay.config.source.postgres()
            && let Some(slot) = &source.slot
            && Settings::from_source(source).is_ok_and(is_same_database)
        {
            sources.insert(slot.clone(), source.clone());
        }
    }
    Ok(sources)
}
