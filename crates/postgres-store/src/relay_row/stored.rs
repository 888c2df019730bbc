//! Reads a relay's two rows in `pgoutbox.relay`, and decides how much of the state in them can be
//! relied on.
//!
//! The relay row holds the epoch. In format 1 it also holds the progress, which is read only while
//! there is no [current state](StoredState::current_state).
//!
//! The state row holds the current format 2. It reuses the columns, so that an upgrade needs no
//! DDL: `polled` is the checkpoint, `resend` is the registry, and
//! `epoch` is the ID of the transaction that wrote the row.

use std::sync::Arc;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_state::{Repair, Source, State, TableEntry};
use pgoutbox_postgres_table::{Catalog, PgSnapshot, precedes_rewrite};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::import::RelayRow;
use crate::format::require_supported;
use crate::schema::{TableState, table_state};

const ERROR_CONTEXT: &str = "reading `pgoutbox.relay`";

/// Selects the [`JoinedRows`] of the relay `$1`, or of all relays if that is NULL. The rows are
/// converted to JSON, because older formats lack some columns. `$is_original$` is replaced with
/// [`is_original_sql`].
///
/// `first` is the relay row and `second` the state row. The query extends `first` with what a
/// [`RelayRow`] needs beyond the columns: the row's `xmin`, the current snapshot and the slot's
/// position.
const READ_RELAYS_SQL: &str = "\
SELECT first || jsonb_build_object(
           'created_at', relay.created_at::text, 'published_at', (first ->> 'published_at')::timestamptz::text,
           'row_version', relay.xmin::text::bigint, 'now', pg_current_snapshot()::text,
           'confirmed', (SELECT confirmed_flush_lsn FROM pg_replication_slots
                         WHERE slot_name::text = relay.slot AND database = current_database())) AS row,
       coalesce(first -> 'format', '1') AS format,
       coalesce((first ->> 'home')::oid = relay.tableoid, true) AS is_home,
       (SELECT system_identifier::text FROM pg_control_system()) AS system,
       second ->> 'polled' AS checkpoint, second -> 'resend' AS registry, second -> 'epoch' AS writer,
       state.xmin::text::bigint AS state_xmin, $is_original$ IS TRUE AS is_original
FROM pgoutbox.relay
LEFT JOIN pgoutbox.relay AS state ON state.slot = relay.slot || '/state',
LATERAL to_jsonb(relay) AS first, LATERAL to_jsonb(state) AS second
WHERE relay.slot = coalesce($1, relay.slot) AND relay.slot NOT LIKE '%/state'
ORDER BY relay.slot";

fn read_relays_sql() -> String {
    READ_RELAYS_SQL
        .replace("$is_original$", &is_original_sql("state", "(second ->> 'epoch')::bigint"))
}

fn invalid_state(error: serde_json::Error) -> Failure {
    Failure::definite(format!("{ERROR_CONTEXT}: the stored state is invalid")).cause(error)
}

/// Returns an SQL condition that the state row with the alias `row` was written in this database,
/// by the transaction `writer`.
///
/// Normally, the row's `xmin` must equal the lower 32 bits of `writer`. `xmin` survives freezing,
/// VACUUM FULL and `pg_upgrade`, but not a dump and restore. An online rewrite, as by `pg_repack`,
/// changes it too, so the row is also accepted if all of these hold:
///
/// - `writer` is not in this server's future;
/// - the row's `xmin` is no later than the table's last rewrite;
/// - the relay row (`head`) has this server's identifier and, in `home`, the current OID of
///   `pgoutbox.relay`.
pub(super) fn is_original_sql(row: &str, writer: &str) -> String {
    format!(
        "({row}.xmin::text::bigint = {writer} & 4294967295
          OR {writer} < pg_snapshot_xmax(pg_current_snapshot())::text::bigint AND {}
             AND EXISTS (SELECT FROM pgoutbox.relay AS head, pg_control_system() AS server
                         WHERE head.slot || '/state' = {row}.slot AND head.system_identifier = server.system_identifier::text
                           AND to_jsonb(head) ->> 'home' = head.tableoid::text))",
        precedes_rewrite(&format!("{row}.xmin"), "ARRAY['pgoutbox.relay'::regclass::oid]")
    )
}

/// The content of one relay's rows.
#[derive(Clone, Debug)]
pub struct StoredState {
    /// The relay row.
    pub row: RelayRow,
    /// Whether the state was written in this database. If it came from a dump, its OIDs, snapshots
    /// and positions mean nothing.
    pub is_trusted: bool,
    /// The system identifier of the connected server.
    pub server_identifier: String,
    /// The content of the state row, if there is one. It is outdated if a format 1 release has run
    /// since.
    pub saved_state: Option<State>,
    /// The ID of the transaction that wrote the state row, if there is one.
    pub(crate) writer_xid: Option<i64>,
    /// The `xmin` of the state row, if there is one. It differs from `writer_xid` if the row was
    /// copied or edited.
    state_xmin: Option<u32>,
}

/// A relay's rows as JSON, which is parsed only after the format is known to be supported.
#[derive(Deserialize)]
struct JoinedRows {
    /// The relay row.
    row: Box<RawValue>,
    format: u32,
    /// Whether `pgoutbox.relay` still has the OID that the relay row recorded, if it recorded one.
    is_home: bool,
    system: String,
    checkpoint: Option<String>,
    registry: Option<Box<RawValue>>,
    /// The ID of the transaction that wrote the state row.
    writer: Option<i64>,
    state_xmin: Option<u32>,
    /// The result of [`is_original_sql`].
    is_original: bool,
}

/// The fields that can be read in any format: the relay row's `slot`, and the checkpoint's format
/// `version`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Header {
    slot: String,
    version: u32,
}

impl StoredState {
    #[boxed]
    pub async fn read(session: &SqlSession, slot: &str) -> Result<Option<Self>, Failure> {
        Ok(Self::select(session, Some(slot)).await?.pop())
    }

    /// Reads every relay of the database. Fails if one has a newer format, because its progress is
    /// then unknown.
    #[boxed]
    pub async fn all(session: &SqlSession) -> Result<Vec<Self>, Failure> {
        Self::select(session, /* slot */ None).await
    }

    async fn select(session: &SqlSession, slot: Option<&str>) -> Result<Vec<Self>, Failure> {
        if table_state(session, "relay", /* required_columns */ &[]).await? == TableState::Missing {
            return Ok(Vec::new());
        }
        session
            .read(ERROR_CONTEXT, &read_relays_sql(), &[&slot])
            .await?
            .into_iter()
            .map(JoinedRows::parse)
            .collect()
    }

    /// Returns an SQL expression for the text that [`Self::from_json`] reads. It is NULL if the
    /// relay `slot` has no row.
    pub(crate) fn json_sql(slot: &str) -> String {
        let select = read_relays_sql().replace("$1", &literal(slot));
        format!("(SELECT to_json(joined)::text FROM ({select}) AS joined)")
    }

    pub(crate) fn from_json(json: &str) -> Result<Self, Failure> {
        serde_json::from_str::<JoinedRows>(json).map_err(invalid_state)?.parse()
    }

    /// Whether pgoutbox created the relay's slot, as opposed to adopting another client's.
    pub fn has_created_slot(&self) -> bool {
        self.row.created_at.is_some()
    }

    /// Returns the content of the state row, unless a format 1 release has run since it was
    /// written. Such a release raises the relay row's epoch, but not the copy of the epoch in
    /// the checkpoint.
    pub fn current_state(&self) -> Option<&State> {
        self.saved_state.as_ref().filter(|state| state.checkpoint.epoch == Some(self.row.epoch))
    }

    /// Returns the state to use for the tables of `catalog`, whichever format was written last.
    /// Untrusted state loses its progress. `config` is the relay's configuration, if it is
    /// known.
    pub fn effective_state(&self, catalog: &Catalog, config: Option<&PostgresConfig>) -> State {
        let state = self.state_assuming_trusted(catalog, config);
        let mut state = if self.is_trusted { state } else { state.for_logical_copy(catalog) };

        // Follow a rename of the status column (`mark`), because that column still says which rows
        // are processed.
        for table in catalog.tables.values() {
            if let Some(stored) = state.entry(table.oid).and_then(|entry| entry.mark.as_ref())
                && !table.has_column(&stored.column)
            {
                let renamed = stored.with_current_name(table);
                state.edit_entry(table.oid, |entry| entry.mark = Some(renamed));
            }
        }
        state
    }

    /// Like [`Self::effective_state`], but keeps the progress even if the state is not trusted.
    pub fn state_assuming_trusted(
        &self,
        catalog: &Catalog,
        config: Option<&PostgresConfig>,
    ) -> State {
        if let Some(state) = self.current_state() {
            return state.clone();
        }
        let mut state = self.row.import(catalog, config);
        let Some(before_downgrade) = &self.saved_state else { return state };

        // A format 1 release has run after a downgrade. It forgets the tables that it does not
        // read, so the result starts from the registry before the downgrade, with every
        // table pinned.
        let imported =
            std::mem::replace(&mut state.registry, Arc::clone(&before_downgrade.registry));
        let mut all_pinned = before_downgrade.clone();
        all_pinned.pin_all(Repair::Backfill, "an earlier release ran without reading it");
        all_pinned.remove_gap_guards();
        let tables = &mut state.registry_mut().tables;
        tables.clone_from(&all_pinned.registry.tables);

        // The tables that the earlier release did read get their imported entries instead. A table
        // that was pinned before the downgrade stays pinned, because format 1 does not
        // record whether its missed rows were sent.
        for (oid, entry) in &imported.tables {
            if before_downgrade.pin_of(*oid).is_some() {
                continue;
            }
            // `filter` is the SQL condition for the rows that are this relay's events. The import
            // takes it from the catalog, which shows none once the table has left the publication.
            // The stored filter is then kept, so that the rows it excluded do not become events.
            //
            // `name` is the table name under which its events are parked, so the stored one is
            // kept even if the table has been renamed since.
            let stored_entry = before_downgrade.entry(*oid).unwrap_or(entry);
            let with_filter = if entry.filter.is_some() { entry } else { stored_entry };
            let filter = with_filter.filter.clone();
            let filter_columns = with_filter.filter_columns.clone();
            let name = stored_entry.name.clone();

            // A table that was configured (`matches`) but had no entry before the downgrade was
            // still waiting for its first backfill, which the earlier release did not run. Give
            // it no entry now either, so that it still counts as new and gets that backfill.
            if before_downgrade.entry(*oid).is_none() && before_downgrade.registry.matches(&name) {
                continue;
            }

            // Format 1 has only the oldest progress of all tables, so use the table's progress
            // from before the downgrade if that is later. The exception is an
            // unfinished read of the earlier release, which the import marks as
            // `Repair::Requested`. An operator may have asked that read to send older
            // rows again, so its progress must not move forward.
            let has_unfinished_read =
                entry.pin.as_ref().is_some_and(|pin| pin.repair == Repair::Requested);
            let progress = if has_unfinished_read {
                entry.progress.clone()
            } else {
                entry.progress.max(&before_downgrade.progress(*oid))
            };
            tables.insert(
                *oid,
                TableEntry { filter, filter_columns, name, progress, ..entry.clone() },
            );
        }

        // The earlier release stored no receipts.
        state.expect_no_receipts();
        state
    }

    /// Returns the OIDs of the tables in the state row, and of those in the relay row if a format 1
    /// release wrote last.
    pub fn table_oids(&self) -> Vec<u32> {
        let mut oids = self.saved_state.as_ref().map_or_default(State::table_oids);
        if self.current_state().is_none() {
            oids.extend(self.row.streamed_tables().map(|(_, oid)| oid));
        }
        oids
    }

    /// Returns whether the relay currently reads the slot or the tables.
    pub fn source(&self) -> Source {
        let in_format_1 = if self.row.polls() { Source::Tables } else { Source::Slot };
        self.current_state().map_or(in_format_1, |state| state.checkpoint.source)
    }

    /// Whether the server has another system identifier than the stored one, after `pg_upgrade` or
    /// in a logical copy.
    pub fn has_new_system_identifier(&self) -> bool {
        self.row.system_identifier != self.server_identifier
    }

    /// Whether the stored progress provably comes from another server, and covers transaction IDs
    /// that this one assigns to new events. Trusting it would skip those events. The result is
    /// `false` after `pg_upgrade`, which preserves transaction IDs.
    pub fn has_foreign_progress(&self, catalog: &Catalog, config: &PostgresConfig) -> bool {
        if self.is_trusted {
            return false;
        }
        let state = self.state_assuming_trusted(catalog, Some(config));
        progress_snapshots(&state).into_iter().any(|snapshot| self.is_foreign_snapshot(snapshot))
    }

    /// Whether the stored `snapshot` must come from another server, because it covers transaction
    /// IDs that this server had not reached when the state row was written here.
    fn is_foreign_snapshot(&self, snapshot: &PgSnapshot) -> bool {
        let now = &self.row.now;
        if snapshot.xmax > now.xmax {
            return true;
        }

        // This server's transaction IDs may have caught up with the snapshot by now. But the relay
        // writes the state row with an `xmin` equal to `writer_xid`, so a lower `xmin` indicates
        // that the row was copied to a server whose IDs were behind.
        //
        // A manual edit also leaves a lower `xmin` if its transaction got its ID before the relay's
        // last write. But such an edit commits after that write, so `snapshot` does not see its
        // transaction. That tells an edit apart from a copy.
        let Some((xmin, writer_xid)) = self.state_xmin.zip(self.writer_xid) else { return false };
        let local_xid = now.widen_xid(xmin);
        local_xid.cast_signed() < writer_xid && snapshot.sees(local_xid)
    }
}

impl JoinedRows {
    fn parse(self) -> Result<StoredState, Failure> {
        let header = |text: &str| serde_json::from_str::<Header>(text).unwrap_or_default();
        let version = self.checkpoint.as_deref().map_or(0, |it| header(it).version);
        require_supported(&header(self.row.get()).slot, version.max(self.format))?;

        let row: RelayRow = serde_json::from_str(self.row.get()).map_err(invalid_state)?;
        let mut saved_state = None;
        if let Some((checkpoint, registry)) = self.checkpoint.zip(self.registry) {
            let checkpoint = serde_json::from_str(&checkpoint).map_err(invalid_state)?;
            saved_state = Some(State {
                checkpoint,
                registry: Arc::new(serde_json::from_str(registry.get()).map_err(invalid_state)?),
            });
        }
        // If the epoch has gone back to 0, the relay row was deleted and created again. The state
        // row is then a previous relay's.
        saved_state.take_if(|state| {
            row.epoch == 0 && state.checkpoint.epoch.is_some_and(|epoch| epoch > 0)
        });

        // Without a state row, there is no writer to verify, so only the system identifier is
        // compared.
        let is_original = match saved_state {
            Some(_) => self.is_original,
            None => row.system_identifier == self.system,
        };
        // `State::is_trusted` only passes its argument through. It exists so that a sabotage can
        // make the relay trust a restored copy.
        let is_trusted = State::is_trusted(is_original && self.is_home);
        Ok(StoredState {
            row,
            is_trusted,
            server_identifier: self.system,
            saved_state,
            writer_xid: self.writer,
            state_xmin: self.state_xmin,
        })
    }
}

/// Returns the snapshots that define the processed rows, now or when an unfinished poll or backfill
/// ends.
fn progress_snapshots(state: &State) -> Vec<&PgSnapshot> {
    let mut snapshots = vec![&state.checkpoint.progress.snapshot];
    if let Some(round) = &state.checkpoint.round {
        snapshots.push(&round.to);
    }
    for (oid, entry) in &state.registry.tables {
        snapshots.push(&entry.progress.snapshot);
        snapshots.extend(state.backfill_extent(*oid).map(|extent| &extent.progress.snapshot));
    }
    snapshots
}
