//! Inserts batches of receipts into `pgoutbox.receipts`, and deletes expired ones.
//!
//! Unlike the relay's other writes, these do not check that the session still owns the relay,
//! because a receipt is true either way.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use pgoutbox_postgres_client::{Limits, QuerySetting, Recurring, SqlSession};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_state::ReceiptHorizon;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::parked::qualified_name;
use pgoutbox_relay::receipt::ReceiptBatch;

use super::ReceiptSource;

const ERROR_CONTEXT: &str = "writing to `pgoutbox.receipts`";

/// A prefix that keeps a write's commit from waiting for a standby, which may be down. The prefix
/// and the write are sent as one simple query, and so form one implicit transaction. Unlike one
/// with `BEGIN`, it cannot stay open if the relay's process hangs.
pub(super) const LOCAL_COMMIT: &str = "SET LOCAL synchronous_commit = local;";
/// The timeouts of a write to the receipts or the audit results.
pub(super) const WRITE_LIMITS: Limits = Limits::INHERITED.with_lock(Duration::from_secs(2));

const MAX_BATCHES_PER_DELETE: u64 = 200;

const CURRENT_HORIZON_SQL: &str = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS xid, clock_timestamp() AS time";

/// Stores `batches` under the configured slot name `relay`. Each gets its table's current OID, or 0
/// if no such table exists.
#[boxed]
pub async fn insert(
    session: &SqlSession,
    relay: &str,
    batches: &[ReceiptBatch],
) -> Result<(), Failure> {
    if batches.is_empty() {
        return Ok(());
    }
    // The statement's text depends on the number of batches, so only the usual case is prepared.
    let mut statement =
        if batches.len() == 1 { Recurring::new(session, "receipts") } else { Recurring::default() };
    let rows = batches.iter().map(|batch| values_row_sql(batch, &mut statement));
    let rows = rows.collect::<Result<Vec<_>, _>>()?;
    // The schema is looked up in a subquery. With a join, the planner may visit every tenant's
    // table of that name.
    let query = format!(
        "INSERT INTO pgoutbox.receipts (relay, table_oid, table_name, oldest_created, newest_created, settled_from, outcomes, details, keys)
         SELECT {}, coalesce((SELECT oid::bigint FROM pg_class WHERE relname = given.name::name
                              AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = given.schema::name)), 0),
                qualified, oldest::timestamptz, newest::timestamptz, settled::timestamptz,
                decode(outcomes, 'base64'), decode(details, 'base64'), decode(keys, 'base64')
         FROM (VALUES {}) AS given (schema, name, qualified, oldest, newest, settled, outcomes, details, keys)",
        literal(relay),
        rows.join(", ")
    );
    let limits = WRITE_LIMITS.with(QuerySetting::GenericPlan);
    let sql = statement.into_sql(session, ERROR_CONTEXT, limits, /* tables */ &[], query).await?;
    session.execute(ERROR_CONTEXT, limits, &format!("{LOCAL_COMMIT} {sql}")).await
}

/// Deletes the oldest expired batches of `source`. A batch has expired if `before` is later than
/// its write and the creation of all its events. Returns true if the deletion reached
/// [`MAX_BATCHES_PER_DELETE`], so more may remain.
pub async fn expire(
    session: &SqlSession,
    source: &ReceiptSource,
    before: Timestamp,
) -> Result<bool, Failure> {
    let sql = format!(
        "{LOCAL_COMMIT}
         WITH gone AS (DELETE FROM pgoutbox.receipts WHERE ctid = ANY (ARRAY(
             SELECT ctid FROM pgoutbox.receipts WHERE {} ORDER BY written_at LIMIT {MAX_BATCHES_PER_DELETE})) RETURNING 1)
         SELECT count(*) = {MAX_BATCHES_PER_DELETE} FROM gone",
        source.expired_sql(before)
    );
    let rows = session.query_text_rows("deleting expired receipts", WRITE_LIMITS, &sql).await?;
    Ok(rows.first().and_then(|row| row.get(0)) == Some("t"))
}

/// Returns a [`ReceiptHorizon`] that lies after all rows committed so far.
#[boxed]
pub async fn current_receipt_horizon(session: &SqlSession) -> Result<ReceiptHorizon, Failure> {
    let context = "reading a snapshot";
    session
        .read(context, CURRENT_HORIZON_SQL, &[])
        .await?
        .pop()
        .ok_or_else(|| Failure::transient(context))
}

/// Formats `time` as an SQL literal. The result is NULL for `None`, and for a time that PostgreSQL
/// would not accept.
pub(super) fn time_literal(time: Option<Timestamp>) -> String {
    // A `Timestamp` normally prints as RFC 3339, which ends in `Z`, but beyond the year 9999 it
    // prints as a plain number. The text comparison rejects the years before 0001, which
    // PostgreSQL does not accept in this notation.
    let is_accepted = |text: &String| text.ends_with('Z') && text.as_str() >= "0001";
    let text = time.map(|time| time.to_string()).filter(is_accepted);
    text.map_or("NULL".to_owned(), |it| literal(&it))
}

/// Formats `batch` as one row of the `VALUES` list in [`insert`].
fn values_row_sql(batch: &ReceiptBatch, statement: &mut Recurring) -> Result<String, Failure> {
    let ReceiptBatch { schema, table, created, settled_from, dispositions, keys, details } = batch;
    // The JSON is stored as `bytea`, because the database's encoding may lack some of its
    // characters.
    let outcomes = serde_json::to_vec(dispositions)
        .map_err(|error| Failure::definite(ERROR_CONTEXT).cause(error))?;
    let names = [schema, table, &qualified_name(schema, table)].map(|name| literal(name));
    let (oldest, newest) = created.unzip();
    let times = [oldest, newest, Some(*settled_from)].map(time_literal);
    let binaries = [&outcomes, details, keys].map(|it| format!("'{}'", BASE64_STANDARD.encode(it)));
    let literals = names.into_iter().chain(times).chain(binaries);
    let values = Vec::from_iter(literals.map(|value| statement.argument(value, "text")));
    Ok(format!("({})", values.join(", ")))
}
