//! Converts state of format 0 or 1 into the current [`State`], without I/O. The first releases
//! stored those formats, and the script of `init --print` creates a relay in format 1.
//!
//! Those formats have one row per relay in `pgoutbox.relay`, and one snapshot for all tables, which
//! sees the processed rows. Every table for which the old state leaves a doubt is pinned, so that
//! no row is skipped.
//!
//! If a table's [fingerprint](Table::fingerprint) has changed, the slot may have omitted rows.
//! Format 1 stored the fingerprint as `<table OID>/<publication OID>/…`, with a final `?` if rows
//! may have been omitted.

use std::collections::BTreeMap;

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_state::{Checkpoint, Pin, Repair, Selection, Source, State, TableEntry};
use pgoutbox_postgres_table::{Catalog, PgSnapshot, Progress, Table};
use pgoutbox_primitives::lsn::Lsn;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};

/// A running format 1 relay keeps [`RelayRow::slot_limit`] at least this far ahead of the slot's
/// position. A clean stop sets the limit to the exact position.
const MIN_SLOT_LIMIT_LEAD_BYTES: u64 = 512 << 10;

/// The row of `pgoutbox.relay` that is named after a relay's slot. Format 0 has only the first five
/// columns.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct RelayRow {
    pub slot: String,
    pub system_identifier: String,
    pub timeline: u32,
    /// The position at which the slot started.
    pub created_lsn: Lsn,
    /// When the relay created its slot, or `None` if it adopted a slot that another client
    /// created.
    pub created_at: Option<String>,
    /// The relay's [epoch](crate).
    pub epoch: i64,
    /// The rows that this snapshot sees predate the relay.
    pub published_from: Option<PgSnapshot>,
    /// The rows that this snapshot sees are processed.
    published_to: Option<PgSnapshot>,
    /// A time before which every committed row is visible in `published_to`.
    published_at: Option<String>,
    /// The fingerprint of each streamed table, by `schema.table`.
    #[serde(deserialize_with = "json_text")]
    published_of: Option<BTreeMap<String, String>>,
    /// The state of polling, or `None` if the relay streams.
    #[serde(deserialize_with = "json_text")]
    polled: Option<LegacyPollingState>,
    /// The position up to which a format 1 relay may have confirmed. A slot beyond it was moved by
    /// another client.
    slot_limit: Option<Lsn>,
    /// The `xmin` of this row. It and the following fields are not columns, but are added by the
    /// query.
    row_version: u32,
    /// The slot's `confirmed_flush_lsn`, or `None` if there is no slot.
    confirmed: Option<Lsn>,
    /// The snapshot of the query that read this row.
    pub(super) now: PgSnapshot,
}

/// The state of a polling relay in format 1. It identifies tables by their quoted SQL names.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct LegacyPollingState {
    /// The last position of polling. Polled events have no real LSN, so the relay assigned them
    /// increasing positions itself.
    lsn: Lsn,
    round: Option<PolledRound>,
    /// This is set if the relay owns a slot although it polls. The content is ignored.
    slot: Option<serde_json::Value>,
    once: Option<LegacyBackfill>,
    /// The tables that are behind the others, each with the snapshot up to which it is processed.
    held: BTreeMap<String, PgSnapshot>,
    /// The polled tables, or `None` if the relay selects tables by patterns.
    tables: Option<Vec<String>>,
}

/// The cursor of an unfinished round.
#[derive(Clone, Debug, Deserialize)]
struct PolledRound {
    /// The snapshot up to which the round reads.
    to: PgSnapshot,
    /// The table that the round has reached.
    table: String,
    /// The last settled value of that table's order column, or `None` if the table is complete.
    after: Option<i64>,
}

/// A backfill, which format 1 ran as a single round.
#[derive(Clone, Debug, Deserialize)]
struct LegacyBackfill {
    /// The snapshot at which that round starts.
    from: PgSnapshot,
    /// The SQL condition for the rows to send, by table. It applies only to that round.
    only: BTreeMap<String, String>,
}

impl RelayRow {
    /// Builds the state for the tables of `catalog`. `config` is the relay's configuration, if it
    /// is known.
    pub(super) fn import(&self, catalog: &Catalog, config: Option<&PostgresConfig>) -> State {
        let mut state = State { checkpoint: self.checkpoint(), ..State::default() };
        let registry = state.registry_mut();
        if let Some(source) = config {
            registry.add_patterns(source);
        }

        // A partition or child of a configured table needs no entry of its own.
        let is_child = |table: &Table| {
            catalog.tables.values().any(|root| root.member_oids.contains(&table.oid))
        };
        let unconfigured_tables = catalog.unconfigured.values().filter(|table| !is_child(table));
        for table in catalog.tables.values().chain(unconfigured_tables) {
            let entry = match &self.polled {
                Some(polled) => self.polled_entry(polled, table, config),
                None => self.streamed_entry(table),
            };
            if let Some(entry) = entry {
                registry.tables.insert(table.oid, entry);
            }
        }
        state
    }

    /// Whether `slot_limit` is far ahead of the slot, as it is after a crash. A recreated slot
    /// could then start below the limit, and would be mistaken for the original. The result is
    /// meaningful only while no format 1 relay is running.
    pub(super) fn may_hide_recreated_slot(&self) -> bool {
        let positions = self.slot_limit.zip(self.confirmed);
        self.polled.is_none()
            && positions.is_some_and(|(limit, confirmed)| {
                limit.bytes_since(confirmed) >= MIN_SLOT_LIMIT_LEAD_BYTES
            })
    }

    /// Returns the stored name and the OID of each streamed table.
    pub(super) fn streamed_tables(&self) -> impl Iterator<Item = (&str, u32)> {
        self.published_of.iter().flatten().filter_map(|(name, fingerprint)| {
            let table_oid = fingerprint.split('/').next()?.parse().ok()?;
            Some((&**name, table_oid))
        })
    }

    /// Returns the OID of the publication, which is the second part of any stored fingerprint.
    pub(super) fn publication_oid(&self) -> Option<u32> {
        let fingerprint = self.published_of.as_ref()?.values().next()?;
        fingerprint.split('/').nth(1)?.parse().ok()
    }

    pub fn has_slot(&self) -> bool {
        self.confirmed.is_some()
    }

    pub(super) fn polls(&self) -> bool {
        self.polled.is_some()
    }

    /// Converts the part of the state that all tables share.
    fn checkpoint(&self) -> Checkpoint {
        let committed_before = self.published_at.clone();
        let progress = self.progress(self.published_to.clone().unwrap_or_default());
        let Some(polled) = &self.polled else {
            let confirmed = self.confirmed.unwrap_or_default();
            // The relay cannot have confirmed more than `slot_limit`. Capping the position reveals
            // a slot that another client has moved.
            let position = self.slot_limit.map_or(confirmed, |limit| limit.min(confirmed));
            return Checkpoint {
                position,
                progress,
                at: committed_before,
                ..Checkpoint::default()
            };
        };
        Checkpoint {
            source: Source::Tables,
            position: polled.lsn,
            owns_slot: polled.slot.is_some(),
            // If a WAL record from before the end of polling cannot be decoded, the relay may
            // replace its slot.
            replace_before: polled.lsn,
            progress,
            at: committed_before,
            ..Checkpoint::default()
        }
    }

    /// Converts a stored snapshot to a [`Progress`]. Polling did not read rows with a NULL `xid`,
    /// so for a polling relay, the progress horizon is lowered to where polling began. Such rows
    /// would otherwise count as processed because of their `xmin`.
    fn progress(&self, snapshot: PgSnapshot) -> Progress {
        let progress = Progress::from_snapshot(snapshot);
        let Some(polled) = &self.polled else { return progress };
        let start_snapshot =
            polled.once.as_ref().map(|backfill| &backfill.from).or(self.published_from.as_ref());
        let start_xid =
            start_snapshot.filter(|it| !it.is_empty()).map_or(progress.horizon, PgSnapshot::xmin);
        Progress { horizon: progress.horizon.min(start_xid), ..progress }
    }

    /// Returns a snapshot that sees all transactions up to the one that last wrote this row.
    fn snapshot_at_last_write(&self) -> PgSnapshot {
        // `widen_xid` extends the row's 32-bit `xmin` to 64 bits. Adding 1 makes the snapshot see
        // that transaction too.
        PgSnapshot::before(self.now.widen_xid(self.row_version) + 1)
    }

    /// Builds a table's entry for a streaming relay, and pins it unless the publication has covered
    /// it without interruption. Returns `None` if the relay is known not to have streamed the
    /// table.
    fn streamed_entry(&self, table: &Table) -> Option<TableEntry> {
        let mut entry = TableEntry::new(table, self.checkpoint().progress, /* pin */ None);

        // The publication must have covered the table since the stored snapshot. Without a
        // snapshot, the relay's last write takes its place. If the table joined the publication
        // after that write, the old relay's configuration may have lacked it. That relay discarded
        // the streamed rows of unconfigured tables.
        let snapshot = self.published_to.clone().unwrap_or_else(|| self.snapshot_at_last_write());
        // These transactions wrote the catalog rows that publish the table, so they have committed.
        // If even the current snapshot does not see one of them, its ID only looks new
        // because of a wraparound, and it counts as old.
        let mut coverage_xids = table.coverage_xids.iter().map(|xid| self.now.widen_xid(*xid));
        let coverage_predates_snapshot =
            coverage_xids.all(|xid| snapshot.sees(xid) || !self.now.sees(xid));
        let mut was_always_covered = coverage_predates_snapshot;

        if let Some(fingerprints) = &self.published_of {
            // A renamed table keeps its old name in the entry, because its events are parked under
            // that name.
            let (stored_name, _) = self.streamed_tables().find(|(_, oid)| *oid == table.oid)?;
            if let Some((schema, old_name)) = stored_name.split_once('.')
                && stored_name != table.name.to_string()
            {
                entry.name = TableName { schema: schema.to_owned(), table: old_name.to_owned() };
            }

            // A table's members are the table itself and its partitions or children.
            let mut members =
                self.streamed_tables().filter(|(_, oid)| table.member_oids.contains(oid));
            let is_doubtful = members.any(|(name, _)| {
                fingerprints.get(name).is_some_and(|fingerprint| fingerprint.ends_with('?'))
            });
            // A current fingerprint can have a suffix after `#`, which format 1 did not store. The
            // prefix is compared with the stored value. A suffix cannot be compared, so
            // it counts as unchanged only if the catalog rows predate the snapshot.
            let (prefix, suffix) = match table.fingerprint.as_deref() {
                Some(fingerprint) => fingerprint.split_once('#').unwrap_or((fingerprint, "")),
                None => ("", ""),
            };
            was_always_covered = !is_doubtful
                && fingerprints.get(stored_name).is_some_and(|stored| stored == prefix)
                && (suffix.is_empty() || coverage_predates_snapshot);
        }

        if !was_always_covered {
            // The earlier release may have streamed past the gap.
            let pin = Pin::new(Repair::Backfill, "its publication changed");
            entry.pin = Some(Pin { guard: None, ..pin });
        }
        Some(entry)
    }

    /// Builds a table's entry for a polling relay, and pins it if a read was unfinished. Returns
    /// `None` if the relay did not poll the table.
    fn polled_entry(
        &self,
        polled: &LegacyPollingState,
        table: &Table,
        config: Option<&PostgresConfig>,
    ) -> Option<TableEntry> {
        let name = table.name.sql();
        if polled.tables.as_ref().is_some_and(|tables| !tables.contains(&name)) {
            return None;
        }

        // If the table was polled by its status column, that column defines the processed rows, and
        // the entry needs no snapshot. The backfill of a relay in WAL mode did not use
        // status columns.
        let may_use_status_column =
            config.is_some_and(|source| polled.once.is_none() || source.mode == SourceMode::Table);
        if may_use_status_column && let Ok(Some(status_column)) = table.polling_status_column() {
            return Some(TableEntry {
                mark: Some(status_column),
                ..TableEntry::new(table, Progress::default(), /* pin */ None)
            });
        }

        let table_snapshot = polled.held.get(&name);
        let snapshot = table_snapshot.or(self.published_to.as_ref()).cloned().unwrap_or_default();
        // The table's backfill is unfinished if the table is still at the snapshot from which the
        // backfill started.
        let backfill = polled.once.as_ref().filter(|backfill| backfill.from == snapshot);
        // A selection limits the backfill to the rows that meet its condition. The condition
        // applies only to the rows that the snapshot `scope` sees, so all later rows are
        // sent.
        let requested_rows =
            backfill.and_then(|backfill| backfill.only.get(&name)).map(|condition| {
                // The condition must not exclude rows that were written after the format 1 relay
                // stopped.
                let scope = polled
                    .round
                    .as_ref()
                    .map_or_else(|| self.snapshot_at_last_write(), |round| round.to.clone());
                Selection::new(table, condition.clone(), Some(Progress::from_snapshot(scope)))
            });
        let unread_rows = match &polled.round {
            // The round's cursor does not apply to a table that is behind the others, and so has a
            // snapshot of its own.
            Some(round) if table_snapshot.is_none() => round.unread_rows(table),
            _ => None,
        };
        let selections: Vec<_> = requested_rows.into_iter().chain(unread_rows).collect();

        let is_behind = table_snapshot.is_some() || backfill.is_some() || !selections.is_empty();
        // With `Repair::Requested`, the backfill starts even if it cannot preserve the order of
        // events.
        let pin = Pin {
            selections,
            ..Pin::new(Repair::Requested, "an earlier release had not finished reading it")
        };
        Some(TableEntry::new(table, self.progress(snapshot), is_behind.then_some(pin)))
    }
}

impl PolledRound {
    /// Selects the rows of `table` that the round has not settled. The round read the tables in the
    /// order of their names, and missed rows with a NULL order value or `xid`. Returns `None`
    /// if the round had not reached the table, or if the table has no order column.
    fn unread_rows(&self, table: &Table) -> Option<Selection> {
        let name = table.name.sql();
        let order = table.order_sql()?;
        let mut condition = match self.after {
            _ if name > self.table => return None,
            Some(after) if name == self.table => format!("{order} IS NULL OR {order} > {after}"),
            _ => format!("{order} IS NULL"),
        };
        if let Some((xid, _)) = table.xid_and_order_sql() {
            condition += &format!(" OR pg_visible_in_snapshot({xid}, '{}') IS NOT TRUE", self.to);
        }
        Some(Selection::new(table, condition, Some(Progress::from_snapshot(self.to.clone()))))
    }
}

fn json_text<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    text.map(|text| serde_json::from_str(&text)).transpose().map_err(D::Error::custom)
}
