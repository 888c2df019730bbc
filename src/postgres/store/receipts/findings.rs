//! The stored results of the audit: its progress, and the bounded list of unaccounted rows.

use serde::{Deserialize, Serialize};

use super::read::may_be_table;
use super::write::{SHORT_WRITE, time_literal};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::literal;
use crate::postgres::store::state::State;
use crate::postgres::table::Table;
use crate::primitives::advice::AUDIT;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::counted;
use crate::relay::receipt::ReceiptKey;

/// With this many listed rows, a relay's retention and the expiry of its receipts stop.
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

/// What `status` shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ReceiptStatus {
    /// Rows created before this time need no receipt. `None` while none does.
    pub horizon: Option<Timestamp>,
    /// The audit has compared the rows committed before this time.
    pub accounted_until: Option<Timestamp>,
    pub expired_before: Option<Timestamp>,
    pub unaccounted_rows: u64,
    /// The table and ID of the oldest of them.
    pub examples: Vec<(String, String)>,
}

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

impl ReceiptStatus {
    /// How far the audit has come.
    pub fn summary(&self) -> Option<String> {
        let (horizon, now) = (self.horizon?, Timestamp::now());
        Some(match self.accounted_until.filter(|until| *until > horizon) {
            Some(until) => format!(
                "all audited rows are accounted for from {} to {}",
                horizon.clock(now),
                until.clock(now)
            ),
            None => format!("expected since {}; no row has been audited yet", horizon.clock(now)),
        })
    }

    /// The unaccounted rows in words, and the fix.
    pub fn problem(&self) -> Option<(String, String)> {
        let examples: Vec<_> =
            self.examples.iter().map(|(table, id)| format!("`{id}` in `{table}`")).collect();
        let (rows, more) = (self.unaccounted_rows, self.unaccounted_rows > examples.len() as u64);
        let text = format!(
            "{}{} without a receipt may be undelivered: {}{}",
            if rows >= MAX_UNACCOUNTED as u64 { "at least " } else { "" },
            counted(rows, "published row"),
            examples.join(", "),
            if more { " and others" } else { "" }
        );
        let fix = format!(
            "list them with `{AUDIT}`; then `{AUDIT} --resend`, or `{AUDIT} --accept --reason WHY`"
        );
        (rows > 0).then_some((text, fix))
    }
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
        let tables = state.registry.tables.values().filter_map(|it| it.horizon.as_ref());
        let latest = tables.map(|it| it.horizon.time).max();
        let horizon = state.registry.receipts.map(|it| it.horizon.time);
        Ok(ReceiptStatus {
            horizon: horizon.and(horizon.max(latest).max(status.expired_before)),
            ..status
        })
    }

    pub async fn progress(self) -> Result<AuditProgress, Failure> {
        let sql =
            "SELECT accounted_until, expired_before, cursors FROM pgoutbox.audit WHERE relay = $1";
        Ok(self.session.read(READING, sql, &[&self.relay]).await?.pop().unwrap_or_default())
    }

    /// Stores the fields that are set. Times only advance.
    pub async fn store(self, progress: &AuditProgress) -> Result<(), Failure> {
        let sql = format!(
            "{SHORT_WRITE}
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
        self.session.batch(WRITING, &sql).await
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
            "{SHORT_WRITE}
             INSERT INTO pgoutbox.unaccounted (relay, table_oid, table_name, key, id, id_column, created_at)
             SELECT {relay}, * FROM (VALUES {}) AS found (table_oid, table_name, key, id, id_column, created_at)
             WHERE (created_at < (SELECT expired_before FROM pgoutbox.audit WHERE relay = {relay})) IS NOT TRUE
             LIMIT (SELECT greatest({MAX_UNACCOUNTED} - count(*), 0) FROM pgoutbox.unaccounted WHERE relay = {relay})
             ON CONFLICT DO NOTHING",
            values.join(", ")
        );
        self.session.batch(WRITING, &sql).await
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
            "{SHORT_WRITE} DELETE FROM pgoutbox.unaccounted WHERE relay = {} AND (table_oid, key) IN (VALUES {})",
            literal(self.relay),
            keys.join(", ")
        );
        self.session.batch(WRITING, &sql).await
    }
}

fn key_literal(key: ReceiptKey) -> String {
    format!("decode('{}', 'hex')", key.to_bytes().map(|byte| format!("{byte:02x}")).concat())
}
