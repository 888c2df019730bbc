//! Stores the audit's progress in `pgoutbox.audit`, and lists the unaccounted rows in
//! `pgoutbox.unaccounted`. Retention keeps the listed rows, because they may never have been
//! delivered.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::ReceiptKey;
use serde::{Deserialize, Serialize};

use super::write::{LOCAL_COMMIT, WRITE_LIMITS, time_literal};
use super::{KnownTables, ReceiptStatus};

/// How many unaccounted rows a relay may list. Retention can protect only listed rows, so it stops
/// once the list is full. If a table has unaccounted rows that do not fit, its receipts no longer
/// expire.
pub const MAX_UNACCOUNTED: usize = 10_000;

const READ_ERROR_CONTEXT: &str = "reading the audit results";
const WRITE_ERROR_CONTEXT: &str = "writing the audit results";

/// Selects the progress of the relay `$1`, the number of its unaccounted rows, and the oldest three
/// as examples. The outer join yields one row even if no audit has run yet.
const STATUS_SQL: &str = "\
SELECT accounted_until, expired_before, (SELECT count(*) FROM pgoutbox.unaccounted WHERE relay = $1) AS unaccounted_rows,
       ARRAY(SELECT json_build_array(table_name, left(id, 100)) FROM pgoutbox.unaccounted WHERE relay = $1 ORDER BY created_at, id LIMIT 3) AS examples
FROM (SELECT) AS always LEFT JOIN pgoutbox.audit ON relay = $1";

const LIST_UNACCOUNTED_SQL: &str = "\
SELECT table_oid, table_name AS table, id, id_column, created_at::text, found_at, encode(key, 'hex') AS key
FROM pgoutbox.unaccounted WHERE relay = $1 ORDER BY table_name, unaccounted.created_at, id";

/// A relay's row in `pgoutbox.audit`. Each field is `None` until it is first stored.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct AuditProgress {
    /// The audit has compared the rows committed before this time with the receipts.
    pub accounted_until: Option<Timestamp>,
    /// Rows created before this time need no receipt, because theirs may have expired.
    pub expired_before: Option<Timestamp>,
    /// Where the next audit of each table starts, as JSON.
    pub cursors: Option<String>,
}

/// An outbox row that counts as processed, but has no receipt.
#[derive(Clone, Debug, Serialize)]
pub struct UnaccountedRow {
    #[serde(skip)]
    pub table_oid: u32,
    pub table: String,
    pub id: String,
    /// The *signature* of the table's ID column when the row was found, which is a description of
    /// the column rather than its name. It changes with any migration after which IDs may be
    /// printed differently, so that `id` may no longer find the row.
    #[serde(skip)]
    pub id_column: String,
    pub created_at: Option<Timestamp>,
    pub found_at: Timestamp,
    /// The key by which a receipt would identify the row.
    #[serde(skip)]
    pub key: ReceiptKey,
}

/// An [`UnaccountedRow`] as the query returns it, with `created_at` as text and `key` in
/// hexadecimal.
#[derive(Deserialize)]
struct ListedRow {
    table_oid: u32,
    table: String,
    id: String,
    id_column: String,
    created_at: Option<String>,
    found_at: Timestamp,
    key: String,
}

/// Reads and writes the audit results of one relay.
#[derive(Clone, Copy)]
pub struct AuditStore<'a> {
    pub session: &'a SqlSession,
    /// The configured slot name, which all shards share.
    pub relay: &'a str,
}

impl UnaccountedRow {
    /// Whether this row was found in `table`, and the table's ID column has since been converted or
    /// replaced.
    pub fn has_other_id_column(&self, table: &Table) -> bool {
        (table.member_oids.contains(&self.table_oid) || self.table == table.name.to_string())
            && !table.has_id_signature(&self.id_column)
    }

    /// Whether this row may belong to `table`, allowing for a rename or a restore since it was
    /// found.
    pub fn may_be_in(&self, table: &Table, known: &KnownTables) -> bool {
        known.may_be_table(self.table_oid, &self.table, table)
    }
}

impl AuditStore<'_> {
    /// Reads the summary that `pgoutbox status` shows. `state` can be that of any of the relay's
    /// shards.
    pub async fn status(self, state: &State) -> Result<ReceiptStatus, Failure> {
        let status: ReceiptStatus = self
            .session
            .read(READ_ERROR_CONTEXT, STATUS_SQL, &[&self.relay])
            .await?
            .pop()
            .unwrap_or_default();
        Ok(status.with_state(state))
    }

    pub async fn progress(self) -> Result<AuditProgress, Failure> {
        let sql =
            "SELECT accounted_until, expired_before, cursors FROM pgoutbox.audit WHERE relay = $1";
        Ok(self
            .session
            .read(READ_ERROR_CONTEXT, sql, &[&self.relay])
            .await?
            .pop()
            .unwrap_or_default())
    }

    /// Stores the fields of `progress` that are `Some`. A stored time never moves backward.
    pub async fn store_progress(self, progress: &AuditProgress) -> Result<(), Failure> {
        let sql = format!(
            "{LOCAL_COMMIT}
             INSERT INTO pgoutbox.audit AS stored (relay, accounted_until, expired_before, cursors) VALUES ({}, {}, {}, {})
             ON CONFLICT (relay) DO UPDATE
             SET accounted_until = greatest(stored.accounted_until, excluded.accounted_until),
                 expired_before = greatest(stored.expired_before, excluded.expired_before),
                 cursors = coalesce(excluded.cursors, stored.cursors)",
            literal(self.relay),
            time_literal(progress.accounted_until),
            time_literal(progress.expired_before),
            progress.cursors.as_deref().map_or("NULL".to_owned(), literal)
        );
        self.session.execute(WRITE_ERROR_CONTEXT, WRITE_LIMITS, &sql).await
    }

    pub async fn list_unaccounted(self) -> Result<Vec<UnaccountedRow>, Failure> {
        let parse_row =
            |ListedRow { table_oid, table, id, id_column, created_at, found_at, key }| {
                // A key is shorter than a `u128`, so it occupies the last bytes of the parsed
                // number.
                let padded = u128::from_str_radix(&key, 16).ok()?.to_be_bytes();
                let key_bytes = padded.last_chunk::<{ ReceiptKey::BYTES }>()?;
                // `unpack` iterates over concatenated keys, and these bytes hold exactly one.
                let key = ReceiptKey::unpack(key_bytes).next()?;
                let created_at =
                    created_at.and_then(|it| pgoutbox_outbox::time_micros(it.as_bytes()));
                Some(UnaccountedRow {
                    table_oid,
                    table,
                    id,
                    id_column,
                    created_at: created_at.map(Timestamp::from_micros),
                    found_at,
                    key,
                })
            };

        let rows =
            self.session.read(READ_ERROR_CONTEXT, LIST_UNACCOUNTED_SQL, &[&self.relay]).await?;
        rows.into_iter()
            .map(parse_row)
            .collect::<Option<_>>()
            .ok_or_else(|| Failure::definite(format!("{READ_ERROR_CONTEXT}: invalid key")))
    }

    /// Adds rows while the list has room. A row created before `expired_before` is ignored, because
    /// its receipt may have expired while the audit ran.
    pub async fn add_unaccounted(self, rows: &[UnaccountedRow]) -> Result<(), Failure> {
        if rows.is_empty() {
            return Ok(());
        }
        let row_sql = |row: &UnaccountedRow| {
            format!(
                "({}, {}, {}, {}, {}, {}::timestamptz)",
                row.table_oid,
                literal(&row.table),
                key_literal(row.key),
                literal(&row.id),
                literal(&row.id_column),
                time_literal(row.created_at)
            )
        };
        let relay = literal(self.relay);
        let values: Vec<_> = rows.iter().map(row_sql).collect();
        let sql = format!(
            "{LOCAL_COMMIT}
             INSERT INTO pgoutbox.unaccounted (relay, table_oid, table_name, key, id, id_column, created_at)
             SELECT {relay}, * FROM (VALUES {}) AS found (table_oid, table_name, key, id, id_column, created_at)
             WHERE (created_at < (SELECT expired_before FROM pgoutbox.audit WHERE relay = {relay})) IS NOT TRUE
             LIMIT (SELECT greatest({MAX_UNACCOUNTED} - count(*), 0) FROM pgoutbox.unaccounted WHERE relay = {relay})
             ON CONFLICT DO NOTHING",
            values.join(", ")
        );
        self.session.execute(WRITE_ERROR_CONTEXT, WRITE_LIMITS, &sql).await
    }

    pub async fn remove_unaccounted(self, rows: &[UnaccountedRow]) -> Result<(), Failure> {
        if rows.is_empty() {
            return Ok(());
        }
        let keys: Vec<_> = rows
            .iter()
            .map(|row| format!("({}, {})", row.table_oid, key_literal(row.key)))
            .collect();
        let sql = format!(
            "{LOCAL_COMMIT} DELETE FROM pgoutbox.unaccounted WHERE relay = {} AND (table_oid, key) IN (VALUES {})",
            literal(self.relay),
            keys.join(", ")
        );
        self.session.execute(WRITE_ERROR_CONTEXT, WRITE_LIMITS, &sql).await
    }
}

fn key_literal(key: ReceiptKey) -> String {
    format!("decode('{}', 'hex')", hex::encode(key.to_bytes()))
}
