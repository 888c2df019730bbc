//! Reads a relay's two rows in `pgoutbox.relay`.
//!
//! The first row holds the epoch, the lease and a format 1 mirror of the progress. The second, `<slot>/state`, holds the
//! checkpoint in `polled`, the registry in `resend`, and its writer's transaction in `epoch`. So format 2 needs no DDL.

use std::sync::Arc;

use serde::Deserialize;
use serde_json::value::RawValue;

use super::format::require_supported;
use super::import::RelayRow;
use super::state::{Entry, Repair, Source, State};
use crate::config::PostgresConfig;
use crate::postgres::client::SqlSession;
use crate::postgres::store::schema::{TableState, table_state};
use crate::postgres::table::{Catalog, precedes_rewrite};
use crate::primitives::failure::Failure;

const DOING: &str = "reading `pgoutbox.relay`";

// By way of JSON, because the columns depend on the format.
const READ: &str = "\
SELECT first || jsonb_build_object(
           'created_at', relay.created_at::text, 'published_at', (first ->> 'published_at')::timestamptz::text,
           'row_version', relay.xmin::text::bigint, 'now', pg_current_snapshot()::text,
           'confirmed', (SELECT confirmed_flush_lsn FROM pg_replication_slots
                         WHERE slot_name::text = relay.slot AND database = current_database())) AS row,
       coalesce(first -> 'format', '1') AS format,
       coalesce((first ->> 'home')::oid = relay.tableoid, true) AS is_home,
       (SELECT system_identifier::text FROM pg_control_system()) AS system,
       second ->> 'polled' AS checkpoint, second -> 'resend' AS registry, second -> 'epoch' AS writer,
       $is_original$ IS TRUE AS is_original
FROM pgoutbox.relay
LEFT JOIN pgoutbox.relay AS state ON state.slot = relay.slot || '/state',
LATERAL to_jsonb(relay) AS first, LATERAL to_jsonb(state) AS second
WHERE relay.slot = coalesce($1, relay.slot) AND relay.slot NOT LIKE '%/state'
ORDER BY relay.slot";

/// An SQL condition that the state row `row` was written in this database, by the transaction `writer`.
///
/// Its `xmin` survives freezing, VACUUM FULL and `pg_upgrade`, but not a dump and restore. An online repack changes it too,
/// which is accepted on the server that the relay's first row names.
pub(super) fn is_original(row: &str, writer: &str) -> String {
    format!(
        "({row}.xmin::text::bigint = {writer} & 4294967295
          OR {writer} < pg_snapshot_xmax(pg_current_snapshot())::text::bigint AND {}
             AND EXISTS (SELECT FROM pgoutbox.relay AS head, pg_control_system() AS server
                         WHERE head.slot || '/state' = {row}.slot AND head.system_identifier = server.system_identifier::text
                           AND to_jsonb(head) ->> 'home' = head.tableoid::text))",
        precedes_rewrite(&format!("{row}.xmin"), "ARRAY['pgoutbox.relay'::regclass::oid]")
    )
}

#[derive(Clone, Debug)]
pub struct Stored {
    pub row: RelayRow,
    /// The state was written in this database, not brought by a dump.
    pub is_trusted: bool,
    /// The identifier of the connected server.
    pub system: String,
    /// Format 2, which may be outdated after a rollback.
    pub(super) documents: Option<State>,
    pub(super) writer: Option<i64>,
}

#[derive(Deserialize)]
struct JoinedRows {
    row: Box<RawValue>,
    format: u32,
    is_home: bool,
    system: String,
    checkpoint: Option<String>,
    registry: Option<Box<RawValue>>,
    writer: Option<i64>,
    is_original: bool,
}

/// The fields that every format keeps, in the first row and in the checkpoint.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Header {
    slot: String,
    version: u32,
}

impl Stored {
    pub async fn read(session: &SqlSession, slot: &str) -> Result<Option<Self>, Failure> {
        Ok(Self::select(session, Some(slot)).await?.pop())
    }

    /// Every relay of the database. Fails if one has a newer format, so that its progress is unknown.
    pub async fn all(session: &SqlSession) -> Result<Vec<Self>, Failure> {
        Self::select(session, None).await
    }

    async fn select(session: &SqlSession, slot: Option<&str>) -> Result<Vec<Self>, Failure> {
        if table_state(session, "relay", &[]).await? == TableState::Missing {
            return Ok(Vec::new());
        }
        let sql =
            READ.replace("$is_original$", &is_original("state", "(second ->> 'epoch')::bigint"));
        session.read(DOING, &sql, &[&slot]).await?.into_iter().map(JoinedRows::parse).collect()
    }

    /// The format 2 state, unless a format 1 binary has run since it was written.
    pub fn current(&self) -> Option<&State> {
        self.documents.as_ref().filter(|state| state.checkpoint.epoch == Some(self.row.epoch))
    }

    /// What is known about the tables of `catalog`. `own` is the relay's configuration, if it is known.
    pub fn state(&self, catalog: &Catalog, own: Option<&PostgresConfig>) -> State {
        let state = self.unverified(catalog, own);
        if self.is_trusted { state } else { state.in_copy(catalog) }
    }

    /// The same without the test for a copy.
    pub fn unverified(&self, catalog: &Catalog, own: Option<&PostgresConfig>) -> State {
        if let Some(state) = self.current() {
            return state.clone();
        }
        let mut state = self.row.import(catalog, own);
        let Some(earlier) = &self.documents else { return state };
        // A format 1 binary proves nothing about pinned tables, and forgets those that it does not read.
        let imported = std::mem::replace(&mut state.registry, Arc::clone(&earlier.registry));
        let mut kept = earlier.clone();
        kept.pin_all(Repair::Backfill, "an earlier release ran without reading it");
        let tables = &mut state.registry_mut().tables;
        tables.clone_from(&kept.registry.tables);
        for (oid, entry) in
            imported.tables.iter().filter(|(oid, _)| earlier.pin_of(**oid).is_none())
        {
            let filter = entry.filter.clone().or_else(|| earlier.entry(*oid)?.filter.clone());
            let name = earlier.entry(*oid).unwrap_or(entry).name.clone();
            // A table that was owed before the rollback may have rows that the old binary passed over.
            if earlier.entry(*oid).is_some() || !earlier.registry.matches(&name) {
                // The mirror has only the oldest progress of all tables.
                let is_rewound =
                    entry.pin.as_ref().is_some_and(|pin| pin.repair == Repair::Requested);
                let progress = if is_rewound {
                    entry.progress.clone()
                } else {
                    entry.progress.max(&earlier.progress(*oid))
                };
                tables.insert(*oid, Entry { filter, name, progress, ..entry.clone() });
            }
        }
        state.expect_no_receipts();
        state
    }

    /// The tables that the state refers to.
    pub fn oids(&self) -> Vec<u32> {
        let streamed = self.row.streamed().map(|(_, oid)| oid).filter(|_| self.current().is_none());
        self.documents.iter().flat_map(State::oids).chain(streamed).collect()
    }

    pub fn source(&self) -> Source {
        let mirrored = if self.row.polls() { Source::Tables } else { Source::Slot };
        self.current().map_or(mirrored, |state| state.checkpoint.source)
    }

    /// The server has a new system identifier: it was upgraded, or this is a copy.
    pub fn has_moved(&self) -> bool {
        self.row.system_identifier != self.system
    }
}

impl JoinedRows {
    fn parse(self) -> Result<Stored, Failure> {
        let invalid =
            |error| Failure::definite(format!("{DOING}: the stored state is invalid")).cause(error);
        let header = |text: &str| serde_json::from_str::<Header>(text).unwrap_or_default();
        let version = self.checkpoint.as_deref().map_or(0, |it| header(it).version);
        require_supported(&header(self.row.get()).slot, version.max(self.format))?;
        let row: RelayRow = serde_json::from_str(self.row.get()).map_err(invalid)?;
        let mut documents = None;
        if let Some((checkpoint, registry)) = self.checkpoint.zip(self.registry) {
            let checkpoint = serde_json::from_str(&checkpoint).map_err(invalid)?;
            documents = Some(State {
                checkpoint,
                registry: Arc::new(serde_json::from_str(registry.get()).map_err(invalid)?),
            });
        }
        // The first row was deleted and created anew, which starts the relay afresh.
        documents.take_if(|state| row.epoch == 0 && state.checkpoint.epoch > Some(0));
        let is_original = match documents {
            Some(_) => self.is_original,
            None => row.system_identifier == self.system,
        };
        let is_trusted = State::is_trusted(is_original && self.is_home);
        Ok(Stored { row, is_trusted, system: self.system, documents, writer: self.writer })
    }
}
