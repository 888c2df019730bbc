//! Builds the SQL that creates and empties the receipt tables, for `init` and `drop`, and tests
//! whether a database role can use them.

use std::time::Duration;

use pgoutbox_config::{PostgresConfig, ReceiptMode};
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::{dollar_quote, literal, text_array};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;

use super::CopiedRows;

pub const TABLES: [&str; 3] = ["receipts", "unaccounted", "audit"];

const CREATE_TABLES: &str = include_str!("../../../../migrations/0011_receipts.sql");

/// Turns off compression for the columns `keys` and `details`, which pack many receipts into one
/// row. Receipts identify their events by hashes, which cannot be compressed.
const DISABLE_COMPRESSION: &str = "ALTER TABLE pgoutbox.receipts ALTER keys SET STORAGE EXTERNAL, ALTER details SET STORAGE EXTERNAL;\n";

/// Lets the role of every relay read the tables, because each relay's retention must see the
/// receipts of the others. Such a role is recognized by its `UPDATE` privilege on `pgoutbox.relay`.
/// Grantee 0 is `PUBLIC`.
const GRANT_READ_TO_RELAYS: &str = "\
DO $share$
DECLARE reader text;
BEGIN
    FOR reader IN SELECT DISTINCT grantee::regrole::text FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
                  WHERE oid = to_regclass('pgoutbox.relay') AND privilege_type = 'UPDATE' AND grantee <> 0 LOOP
        EXECUTE 'GRANT SELECT ON pgoutbox.receipts, pgoutbox.unaccounted, pgoutbox.audit TO ' || reader;
    END LOOP;
END $share$;\n";

/// Selects how many of the tables `$2` exist, whether the role `$1` may read them all, and whether
/// it may also write them.
const ACCESS_SQL: &str = "\
SELECT count(DISTINCT class.oid), bool_and(is_granted) FILTER (WHERE privilege = 'SELECT') IS TRUE, bool_and(is_granted) IS TRUE
FROM pg_class AS class JOIN pg_namespace AS schema ON schema.oid = relnamespace, unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) AS privilege,
     has_table_privilege(coalesce($1::text::name, current_user), class.oid, privilege) AS is_granted
WHERE nspname = 'pgoutbox' AND relname = ANY ($2::text[]::name[])";

/// What a database role can do with the receipt tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiptAccess {
    /// At least one of the tables does not exist.
    Missing,
    /// The role may not read all of them.
    Denied,
    ReadOnly,
    /// The role may read and write them.
    Ready,
}

impl ReceiptAccess {
    /// Reads the access of `role`, or of the connected role if that is `None`.
    pub async fn read(session: &SqlSession, role: Option<&str>) -> Result<Self, Failure> {
        let row = session
            .query_one("checking for `pgoutbox.receipts`", ACCESS_SQL, &[&role, &&TABLES[..]])
            .await?;
        let all_exist = row.get::<_, i64>(0).unsigned_abs() == TABLES.len() as u64;
        let may_read: bool = row.get(1);
        let may_write: bool = row.get(2);
        Ok(if !all_exist {
            Self::Missing
        } else if !may_read {
            Self::Denied
        } else if !may_write {
            Self::ReadOnly
        } else {
            Self::Ready
        })
    }

    pub fn may_read(self) -> bool {
        matches!(self, Self::ReadOnly | Self::Ready)
    }
}

/// Whether a relay with this configuration stores receipts when it connects as `role`.
#[boxed]
pub async fn is_enabled(
    session: &SqlSession,
    source: &PostgresConfig,
    role: Option<&str>,
) -> Result<bool, Failure> {
    Ok(is_wanted(source) && ReceiptAccess::read(session, role).await? == ReceiptAccess::Ready)
}

/// Whether the configuration asks for receipts. A relay without a slot name stores nothing.
pub fn is_wanted(source: &PostgresConfig) -> bool {
    source.receipts != ReceiptMode::Off && source.slot.is_some()
}

/// Returns a publication that makes it unsafe to create the receipt tables, because it would
/// include them automatically. If it has a subscriber, replication to that subscriber would stop at
/// the first receipt, since the tables do not exist there.
pub async fn obstructing_publication(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Option<String>, Failure> {
    let row = session.query_opt("listing publications", &obstruction_sql(source), &[]).await?;
    Ok(row.map(|row| row.get(0)))
}

/// Returns the SQL that creates the tables unless they exist.
pub fn create_sql() -> String {
    format!("{CREATE_TABLES}{DISABLE_COMPRESSION}{GRANT_READ_TO_RELAYS}")
}

pub fn grant_sql(role: &str) -> String {
    let tables = TABLES.map(|table| format!("pgoutbox.{table}")).join(", ");
    format!("GRANT SELECT, INSERT, UPDATE, DELETE ON TABLE {tables} TO {}", escape_identifier(role))
}

/// Checks that the receipt tables protect no row. Only then may retention run under a role that
/// cannot read them.
///
/// It fails if the caller has found that outbox rows need receipts (`rows_need_receipts`), or if
/// `pgoutbox.unaccounted` may list rows. The role cannot query that table, so its size on disk is
/// tested instead.
pub async fn require_unused(session: &SqlSession, rows_need_receipts: bool) -> Result<(), Failure> {
    let sql = "SELECT pg_relation_size('pgoutbox.unaccounted') > 0, current_user::text";
    let row = session.query_one("checking for unaccounted rows", sql, &[]).await?;
    let may_have_unaccounted_rows: bool = row.get(0);
    if !rows_need_receipts && !may_have_unaccounted_rows {
        return Ok(());
    }
    let role = row.get(1);
    let message =
        format!("role `{role}` cannot read the receipts, which protect unsent rows from retention");
    Err(Failure::fixable(message).fix(format!("`{}`", grant_sql(role))))
}

/// Returns the part of the script of `init --print` that enables receipts.
pub fn script(source: &PostgresConfig, role: &str) -> String {
    if !is_wanted(source) {
        return String::new();
    }
    let body = format!(
        "BEGIN\nIF to_regclass('pgoutbox.receipts') IS NULL THEN\n\
         -- A subscriber of a publication that includes these tables would stop. `receipts: on` omits this test.\n\
         IF EXISTS ({}) THEN RETURN; END IF;\n{CREATE_TABLES}{DISABLE_COMPRESSION}{GRANT_READ_TO_RELAYS}END IF;\n{};\nEND",
        obstruction_sql(source),
        grant_sql(role)
    );
    let quote = dollar_quote(&body);
    format!("\nDO {quote}\n{body}\n{quote};\n")
}

/// Whether any of the tables has a row of `relay`.
pub async fn has_rows(session: &SqlSession, relay: &str) -> Result<bool, Failure> {
    let conditions =
        TABLES.map(|table| format!("EXISTS (SELECT FROM pgoutbox.{table} WHERE relay = $1)"));
    let sql = format!("SELECT {}", conditions.join(" OR "));
    Ok(session.query_one("reading `pgoutbox.receipts`", &sql, &[&relay]).await?.get(0))
}

/// The timeouts that [`removal_sql`] sets for the rest of its transaction: a long one per
/// statement, and otherwise those of the session.
pub const REMOVAL_LIMITS: Limits = Limits::INHERITED.with_statement(Duration::from_secs(60 * 60));

/// Whether `sql` came from [`removal_sql`], which is recognized by the `SET LOCAL` of its long
/// timeout at the start.
pub fn is_removal(sql: &str) -> bool {
    sql.starts_with(&REMOVAL_LIMITS.local_sql())
}

/// Returns the SQL that deletes the rows of one relay.
pub fn removal_sql(relay: &str) -> String {
    let names = format!("{}, {}", literal(relay), literal(&CopiedRows::list_name(relay)));
    let statements =
        TABLES.map(|table| format!("DELETE FROM pgoutbox.{table} WHERE relay IN ({names})"));
    format!("{}{}", REMOVAL_LIMITS.local_sql(), statements.join("; "))
}

/// Returns the query for [`obstructing_publication`]. It selects nothing if an explicit `receipts:
/// on` accepts the risk.
fn obstruction_sql(source: &PostgresConfig) -> String {
    if source.receipts == ReceiptMode::On {
        return "SELECT '' WHERE false".to_owned();
    }
    subscribed_publication_sql(source)
}

/// Returns a query for a publication that would include new tables in the schema `pgoutbox`. The
/// relay's own publication counts only if the database has another logical slot, which could be a
/// subscriber's.
pub fn subscribed_publication_sql(source: &PostgresConfig) -> String {
    format!(
        "SELECT pubname::text FROM pg_publication
    WHERE (puballtables OR oid IN (SELECT pnpubid FROM pg_publication_namespace WHERE pnnspid = to_regnamespace('pgoutbox')))
      AND (pubname::text <> {} OR EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database() AND slot_name::text <> ALL ({})))
    ORDER BY 1 LIMIT 1",
        literal(&source.publication),
        text_array(&source.slot)
    )
}
