//! Converts a relay's row of format 0 or 1. Whatever that format leaves in doubt becomes a pin. Pure.

use std::collections::BTreeMap;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};

use super::state::{Checkpoint, Entry, Pin, Repair, Selection, Source, State};
use crate::config::{PostgresConfig, SourceMode};
use crate::postgres::replication::quote::TableName;
use crate::postgres::table::{Catalog, PgSnapshot, Progress, Table};
use crate::primitives::lsn::Lsn;

/// A running format 1 relay keeps its limit at least this many bytes ahead; a clean stop makes it exact.
const LIMIT_AHEAD: u64 = 512 << 10;

/// A relay's first row. Format 0 has only the first five columns.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct RelayRow {
    pub slot: String,
    pub system_identifier: String,
    pub timeline: u32,
    pub created_lsn: Lsn,
    /// `None` for an adopted slot.
    pub created_at: Option<String>,
    pub epoch: i64,
    /// Rows that it sees predate the relay.
    pub published_from: Option<PgSnapshot>,
    published_to: Option<PgSnapshot>,
    published_at: Option<String>,
    /// Fingerprints by `schema.table`. They start with the OIDs of table and publication, and end in `?` if doubtful.
    #[serde(deserialize_with = "json_text")]
    published_of: Option<BTreeMap<String, String>>,
    #[serde(deserialize_with = "json_text")]
    polled: Option<Polled>,
    slot_limit: Option<Lsn>,
    /// Not columns: the row's `xmin`, the slot's position, and the reader's snapshot.
    row_version: u32,
    confirmed: Option<Lsn>,
    now: PgSnapshot,
}

/// Tables are keyed by their SQL names.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Polled {
    lsn: Lsn,
    round: Option<PolledRound>,
    slot: Option<serde_json::Value>,
    once: Option<Once>,
    held: BTreeMap<String, PgSnapshot>,
    /// `None` if the relay has patterns.
    tables: Option<Vec<String>>,
}

#[derive(Clone, Debug, Deserialize)]
struct PolledRound {
    to: PgSnapshot,
    table: String,
    after: Option<i64>,
}

/// A backfill. Its conditions apply to the round that starts at `from`.
#[derive(Clone, Debug, Deserialize)]
struct Once {
    from: PgSnapshot,
    only: BTreeMap<String, String>,
}

impl RelayRow {
    /// The state for the tables of `catalog`. `own` is the relay's configuration, if it is known.
    pub(super) fn import(&self, catalog: &Catalog, own: Option<&PostgresConfig>) -> State {
        let mut state = State { checkpoint: self.checkpoint(), ..State::default() };
        let registry = state.registry_mut();
        own.inspect(|source| registry.add_patterns(source));
        let is_child =
            |table: &Table| catalog.tables.values().any(|root| root.members.contains(&table.oid));
        for table in
            catalog.tables.values().chain(catalog.others.values().filter(|it| !is_child(it)))
        {
            let entry = match &self.polled {
                Some(polled) => self.polled_entry(polled, table, own),
                None => self.streamed_entry(table),
            };
            registry.tables.extend(entry.map(|entry| (table.oid, entry)));
        }
        state
    }

    /// Whether the limit leaves open that the slot was recreated. Only meaningful while no format 1 relay is running.
    pub(super) fn doubts_slot(&self) -> bool {
        let positions = self.slot_limit.zip(self.confirmed);
        self.polled.is_none()
            && positions.is_some_and(|(limit, at)| limit.bytes_since(at) >= LIMIT_AHEAD)
    }

    /// The stored name and the OID of each streamed table.
    pub(super) fn streamed(&self) -> impl Iterator<Item = (&str, u32)> {
        self.published_of
            .iter()
            .flatten()
            .filter_map(|(name, it)| Some((&**name, it.split('/').next()?.parse().ok()?)))
    }

    /// The OID of the publication, if it is recorded.
    pub(super) fn publication(&self) -> Option<u32> {
        self.published_of.as_ref()?.values().next()?.split('/').nth(1)?.parse().ok()
    }

    pub fn has_slot(&self) -> bool {
        self.confirmed.is_some()
    }

    pub(super) fn polls(&self) -> bool {
        self.polled.is_some()
    }

    fn checkpoint(&self) -> Checkpoint {
        let at = self.published_at.clone();
        let progress = self.progress(self.published_to.clone().unwrap_or_default());
        let Some(polled) = &self.polled else {
            let confirmed = self.confirmed.unwrap_or_default();
            let position = self.slot_limit.map_or(confirmed, |limit| limit.min(confirmed));
            return Checkpoint { position, progress, at, ..Checkpoint::default() };
        };
        Checkpoint {
            source: Source::Tables,
            position: polled.lsn,
            owns_slot: polled.slot.is_some(),
            replace_before: polled.lsn,
            progress,
            at,
            ..Checkpoint::default()
        }
    }

    /// Polling did not read rows with a NULL `xid`, so its horizon is where it began.
    fn progress(&self, snapshot: PgSnapshot) -> Progress {
        let progress = Progress::of(snapshot);
        let Some(polled) = &self.polled else { return progress };
        let began = polled.once.as_ref().map(|once| &once.from).or(self.published_from.as_ref());
        let began = began.filter(|it| !it.is_empty()).map_or(progress.horizon, PgSnapshot::xmin);
        Progress { horizon: progress.horizon.min(began), ..progress }
    }

    /// Sees the transactions up to the one that last wrote the row.
    fn last_write(&self) -> PgSnapshot {
        PgSnapshot::before(self.now.whole(self.row_version) + 1)
    }

    fn streamed_entry(&self, table: &Table) -> Option<Entry> {
        let mut entry = Entry::new(table, self.checkpoint().progress, None);
        // Without a snapshot, nothing counts as published until the slot has been drained.
        // Such a relay may have discarded the rows of a table that was published after its last write.
        let snapshot = self.published_to.clone().unwrap_or_else(|| self.last_write());
        let mut writers = table.covered_by.iter().map(|xid| self.now.whole(*xid));
        let is_old = writers.all(|xid| snapshot.sees(xid) || !self.now.sees(xid));
        let mut is_continuous = is_old;
        if let Some(stored) = &self.published_of {
            let (name, _) = self.streamed().find(|(_, oid)| *oid == table.oid)?;
            if let Some((schema, old)) =
                name.split_once('.').filter(|_| name != table.name.to_string())
            {
                entry.name = TableName { schema: schema.to_owned(), table: old.to_owned() };
            }
            let mut members = self.streamed().filter(|(_, oid)| table.members.contains(oid));
            let is_doubtful =
                members.any(|(name, _)| stored.get(name).is_some_and(|it| it.ends_with('?')));
            let (now, rest) = table
                .fingerprint
                .as_deref()
                .map_or(("", ""), |it| it.split_once('#').unwrap_or((it, "")));
            is_continuous = !is_doubtful
                && stored.get(name).is_some_and(|it| it == now)
                && (rest.is_empty() || is_old);
        }
        entry.pin = (!is_continuous).then(|| Pin::new(Repair::Backfill, "its publication changed"));
        Some(entry)
    }

    fn polled_entry(
        &self,
        polled: &Polled,
        table: &Table,
        own: Option<&PostgresConfig>,
    ) -> Option<Entry> {
        let name = table.name.sql();
        if polled.tables.as_ref().is_some_and(|tables| !tables.contains(&name)) {
            return None;
        }
        if own.is_some_and(|source| polled.once.is_none() || source.mode == SourceMode::Table)
            && let Ok(mark @ Some(_)) = table.polling_mark()
        {
            return Some(Entry { mark, ..Entry::new(table, Progress::default(), None) });
        }
        let held = polled.held.get(&name);
        let snapshot = held.or(self.published_to.as_ref()).cloned().unwrap_or_default();
        let once = polled.once.as_ref().filter(|once| once.from == snapshot);
        let chosen = once.and_then(|once| once.only.get(&name)).map(|condition| {
            // The condition must not exclude rows that were written after the release stopped.
            let scope =
                polled.round.as_ref().map_or_else(|| self.last_write(), |round| round.to.clone());
            Selection { condition: condition.clone(), scope: Some(Progress::of(scope)) }
        });
        let unread =
            polled.round.as_ref().filter(|_| held.is_none()).and_then(|round| round.unread(table));
        let selections: Vec<_> = chosen.into_iter().chain(unread).collect();
        let is_behind = held.is_some() || once.is_some() || !selections.is_empty();
        let pin = Pin {
            selections,
            ..Pin::new(Repair::Requested, "an earlier release had not finished reading it")
        };
        Some(Entry::new(table, self.progress(snapshot), is_behind.then_some(pin)))
    }
}

impl PolledRound {
    /// Excludes the rows that the round has settled. It read the tables by name, and missed NULL values.
    fn unread(&self, table: &Table) -> Option<Selection> {
        let name = table.name.sql();
        let order = table.order_sql()?;
        let mut condition = match self.after {
            _ if name > self.table => return None,
            Some(after) if name == self.table => format!("{order} IS NULL OR {order} > {after}"),
            _ => format!("{order} IS NULL"),
        };
        if let Some((xid, _)) = table.transaction_columns() {
            condition += &format!(" OR pg_visible_in_snapshot({xid}, '{}') IS NOT TRUE", self.to);
        }
        Some(Selection { condition, scope: Some(Progress::of(self.to.clone())) })
    }
}

/// A JSON document in a text column.
fn json_text<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    text.map(|text| serde_json::from_str(&text)).transpose().map_err(D::Error::custom)
}
