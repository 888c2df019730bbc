//! Reads the column histories from the relay's stored state. `store` writes that state and reads
//! everything else in it, but no table can be described without its history, so the catalog reads
//! this part itself.

use std::collections::HashMap;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::{TableName, literal, text_array};
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

use super::{ColumnHistory, CurrentColumns};

/// A condition that a state row is not a copy. The relay's main row (`head`) must have this
/// server's system identifier, and its column `home` must still equal the OID of `pgoutbox.relay`,
/// which a restore changes.
const IS_AT_HOME_SQL: &str = "\
EXISTS (SELECT FROM pgoutbox.relay AS head, pg_control_system() AS server
        WHERE head.slot || '/state' = relay.slot AND head.system_identifier = server.system_identifier::text
          AND to_jsonb(head) ->> 'home' = head.tableoid::text)";

/// The stored histories that may belong to some tables.
#[derive(Default)]
pub(crate) struct StoredHistories {
    histories: Vec<StoredHistory>,
    /// The position in `histories` of each one that was written in this database.
    by_oid: HashMap<u32, usize>,
    /// The last position in `histories` of each table name.
    by_name: HashMap<TableName, usize>,
}

#[derive(Deserialize)]
struct StoredHistory {
    oid: u32,
    name: TableName,
    /// Whether the state was written in this database. After a restore, its OIDs and column
    /// numbers are meaningless.
    is_original: bool,
    history: ColumnHistory,
}

impl StoredHistories {
    /// Reads the histories that are stored under these OIDs or table names. The role must be able
    /// to read `pgoutbox.relay`.
    pub(crate) async fn read(
        session: &SqlSession,
        source: &PostgresConfig,
        tables: &[(u32, &TableName)],
    ) -> Result<Self, Failure> {
        // A reader that does not use the configured slot, such as `pgoutbox tail`, has that slot's
        // name in `observed_slot`.
        let Some(slot) = source.slot.as_ref().or(source.observed_slot.as_ref()) else {
            return Ok(Self::default());
        };
        // The row `<slot>/state` reuses two columns: `resend` has the table entries, and `epoch`
        // the ID of the writing transaction. If its low 32 bits equal `xmin`, the row was written
        // in this database. pg_repack changes `xmin`, so `IS_AT_HOME_SQL` counts as proof too.
        // A shard that `reshard` has yet to create has no state row, so the query falls back to
        // another state row of its set.
        let sql = format!(
            "SELECT entry.key::bigint AS oid, entry.value -> 'name' AS name, entry.value -> 'columns' AS history, is_original
             FROM (SELECT resend -> 'tables' AS entries, xmin::text::bigint = epoch & 4294967295 OR {IS_AT_HOME_SQL} AS is_original
                   FROM pgoutbox.relay
                   WHERE slot IN ({own}, {set} || '/state') OR slot LIKE '%/state' AND resend -> 'shard' ->> 'set' = {set}
                   ORDER BY slot <> {own} LIMIT 1) AS state,
                  jsonb_each(CASE jsonb_typeof(entries) WHEN 'object' THEN entries END) AS entry
             WHERE entry.value -> 'columns' IS NOT NULL
               AND (entry.key = ANY ({oids}) OR concat(entry.value #>> '{{name,schema}}', '.', entry.value #>> '{{name,table}}') = ANY ({names}))",
            own = literal(&format!("{slot}/state")),
            set = literal(source.sharding.set_name.as_ref().unwrap_or(slot)),
            oids = text_array(tables.iter().map(|(oid, _)| oid.to_string())),
            names = text_array(tables.iter().map(|(_, name)| format!("{}.{}", name.schema, name.table))),
        );
        let histories = session.fetch("reading `pgoutbox.relay`", Limits::INHERITED, &sql).await?;

        let mut stored = Self { histories, ..Self::default() };
        for (position, history) in stored.histories.iter().enumerate() {
            if history.is_original {
                stored.by_oid.insert(history.oid, position);
            }
            stored.by_name.insert(history.name.clone(), position);
        }
        Ok(stored)
    }

    /// Returns the history of a table. A table that was restored, or has replaced another, has no
    /// history under its OID, and takes over the one that is stored under its name.
    pub(crate) fn find(
        &self,
        oid: u32,
        name: &TableName,
        current: &CurrentColumns,
    ) -> Option<ColumnHistory> {
        if let Some(own) = self.by_oid.get(&oid) {
            return Some(self.histories.get(*own)?.history.clone());
        }
        let predecessor = self.histories.get(*self.by_name.get(name)?)?;
        Some(
            predecessor
                .history
                .renumbered(current, /* is_restored */ !predecessor.is_original),
        )
    }
}
