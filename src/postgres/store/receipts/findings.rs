//! The stored results of the audit: its progress, and the bounded list of unaccounted rows.

use serde::{Deserialize, Serialize};

use super::ReceiptStatus;
use super::read::may_be_table;
use super::write::{LOCAL_COMMIT, WRITE_LIMITS, time_literal};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::literal;
use crate::postgres::store::state::State;
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::receipt::ReceiptKey;

/// With this many listed rows, a relay's retention stops, and a table with further ones keeps its receipts.
pub const MAX_UNACCOUNTED: usize = 10_000;

const READING: &str = "reading the audit results";
const WRITING: &str = "writing the audit results";

const STATUS: &str = "\
SELECT accounted_until, expired_before, (SELECT count(*) FROM pgoutbox.unaccounted WHERE relay = $1) AS unaccounted_rows,
       ARRAY(SELECT json_build_array(table_name, left(id, 100)) FROM pgoutbox.unaccounted WHERE relay = $1 ORDER BY created_at, id LIMIT 3) AS examples
FROM (SELECT) AS always LEFT JOIN pgoutbox.audit ON relay = $1";

const LIST: &str = "\
SELECT table_oid, table_name AS table, id, id_column, created_at::text, found_at, encode(key, 'hex') AS key
FROM pgoutbox.unaccounted WHERE relay = $1 ORDER BY table_name, unaccounted.created_at, id";

#[derive(Clone, Debug, Default, Deserialize)]
pub struct AuditProgress {
    pub accounted_until: Option<Timestamp>,
    pub expired_before: Option<Timestamp>,
    pub cursors: Option<String>,
}

/// A row that counts as published, but has no receipt.
#[derive(Clone, Debug, Serialize)]
pub struct UnaccountedRow {
    #[serde(skip)]
    pub table_oid: u32,
    pub table: String,
    pub id: String,
    /// See [`Table::id_signature`].
    #[serde(skip)]
    pub id_column: String,
    pub created_at: Option<Timestamp>,
    pub found_at: Timestamp,
    #[serde(skip)]
    pub key: ReceiptKey,
}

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

/// The results of one relay.
#[derive(Clone, Copy)]
pub struct Findings<'a> {
    pub session: &'a SqlSession,
    pub relay: &'a str,
}

impl UnaccountedRow {
    /// Whether it was found in `table` before the ID column was converted or replaced.
    pub fn has_other_id_column(&self, table: &Table) -> bool {
        (table.members.contains(&self.table_oid) || self.table == table.name.to_string())
            && self.id_column != table.id_signature()
    }

    pub fn may_be_in(&self, table: &Table, state: &State) -> bool {
        may_be_table(self.table_oid, &self.table, table, state)
    }
}

impl Findings<'_> {
    /// `state` is that of any of the relay's shards.
    pub async fn status(self, state: &State) -> Result<ReceiptStatus, Failure> {
        let status: ReceiptStatus =
            self.session.read(READING, STATUS, &[&self.relay]).await?.pop().unwrap_or_default();
        Ok(status.with_state(state))
    }

    pub async fn progress(self) -> Result<AuditProgress, Failure> {
        let sql =
            "SELECT accounted_until, expired_before, cursors FROM pgoutbox.audit WHERE relay = $1";
        Ok(self.session.read(READING, sql, &[&self.relay]).await?.pop().unwrap_or_default())
    }

    /// Stores the fields that are set. Times only advance.
    pub async fn store(self, progress: &AuditProgress) -> Result<(), Failure> {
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
        self.session.execute(WRITING, WRITE_LIMITS, &sql).await
    }

    pub async fn list(self) -> Result<Vec<UnaccountedRow>, Failure> {
        let row = |ListedRow { table_oid, table, id, id_column, created_at, found_at, key }| {
            let bytes = u128::from_str_radix(&key, 16).ok()?.to_be_bytes();
            let key = ReceiptKey::unpack(bytes.last_chunk::<{ ReceiptKey::BYTES }>()?).next()?;
            let created_at = created_at.and_then(|it| crate::outbox::time_micros(it.as_bytes()));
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
        let rows = self.session.read(READING, LIST, &[&self.relay]).await?;
        rows.into_iter()
            .map(row)
            .collect::<Option<_>>()
            .ok_or_else(|| Failure::definite(format!("{READING}: invalid key")))
    }

    /// Adds rows while the list has room. The receipts of a row may have expired since it was compared.
    pub async fn add(self, rows: &[UnaccountedRow]) -> Result<(), Failure> {
        if rows.is_empty() {
            return Ok(());
        }
        let values = |row: &UnaccountedRow| {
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
        let (relay, values): (_, Vec<_>) = (literal(self.relay), rows.iter().map(values).collect());
        let sql = format!(
            "{LOCAL_COMMIT}
             INSERT INTO pgoutbox.unaccounted (relay, table_oid, table_name, key, id, id_column, created_at)
             SELECT {relay}, * FROM (VALUES {}) AS found (table_oid, table_name, key, id, id_column, created_at)
             WHERE (created_at < (SELECT expired_before FROM pgoutbox.audit WHERE relay = {relay})) IS NOT TRUE
             LIMIT (SELECT greatest({MAX_UNACCOUNTED} - count(*), 0) FROM pgoutbox.unaccounted WHERE relay = {relay})
             ON CONFLICT DO NOTHING",
            values.join(", ")
        );
        self.session.execute(WRITING, WRITE_LIMITS, &sql).await
    }

    pub async fn remove(self, rows: &[UnaccountedRow]) -> Result<(), Failure> {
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
        self.session.execute(WRITING, WRITE_LIMITS, &sql).await
    }
}

fn key_literal(key: ReceiptKey) -> String {
    format!("decode('{}', 'hex')", key.to_bytes().map(|byte| format!("{byte:02x}")).concat())
}
