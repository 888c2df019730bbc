//! Inserts and expires receipts. A receipt is a fact whoever writes it, so neither needs the epoch.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::ReceiptSource;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::quote::literal;
use crate::postgres::store::state::Horizon;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::parked::qualified_name;
use crate::relay::receipt::ReceiptBatch;

const WRITING: &str = "writing to `pgoutbox.receipts`";

/// One message is one transaction, so a frozen relay leaves none open. No commit waits for a standby that may be down.
pub(super) const LOCAL_COMMIT: &str = "SET LOCAL synchronous_commit = local;";
/// The limits of a write to the receipts or the audit results.
pub(super) const WRITE_LIMITS: Limits = Limits::INHERITED.with_lock(Duration::from_secs(2));

/// Stored rows per DELETE.
const EXPIRED_AT_ONCE: u64 = 200;

const NOW: &str = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS xid, clock_timestamp() AS time";

pub async fn insert(
    session: &SqlSession,
    relay: &str,
    batches: &[ReceiptBatch],
) -> Result<(), Failure> {
    if batches.is_empty() {
        return Ok(());
    }
    let rows = batches.iter().map(values).collect::<Result<Vec<_>, _>>()?;
    let sql = format!(
        "{LOCAL_COMMIT}
         INSERT INTO pgoutbox.receipts (relay, table_oid, table_name, oldest_created, newest_created, settled_from, outcomes, details, keys)
         SELECT {}, coalesce((SELECT class.oid::bigint FROM pg_class AS class JOIN pg_namespace ON pg_namespace.oid = relnamespace
                              WHERE nspname = given.schema::name AND relname = given.name::name), 0),
                qualified, oldest::timestamptz, newest::timestamptz, settled::timestamptz,
                decode(outcomes, 'base64'), decode(details, 'base64'), decode(keys, 'base64')
         FROM (VALUES {}) AS given (schema, name, qualified, oldest, newest, settled, outcomes, details, keys)",
        literal(relay),
        rows.join(", ")
    );
    session.execute(WRITING, WRITE_LIMITS, &sql).await
}

/// Deletes some of the receipts that no row created from `before` on can need. Returns whether more remain.
pub async fn expire(
    session: &SqlSession,
    source: &ReceiptSource,
    before: Timestamp,
) -> Result<bool, Failure> {
    let sql = format!(
        "{LOCAL_COMMIT}
         WITH gone AS (DELETE FROM pgoutbox.receipts WHERE ctid = ANY (ARRAY(
             SELECT ctid FROM pgoutbox.receipts WHERE {} ORDER BY written_at LIMIT {EXPIRED_AT_ONCE})) RETURNING 1)
         SELECT count(*) = {EXPIRED_AT_ONCE} FROM gone",
        source.expired(before)
    );
    let rows = session.texts("deleting expired receipts", WRITE_LIMITS, &sql).await?;
    Ok(rows.first().and_then(|row| row.get(0)) == Some("t"))
}

/// The horizon that exempts every row committed so far.
pub async fn current_horizon(session: &SqlSession) -> Result<Horizon, Failure> {
    let doing = "reading a snapshot";
    session.read(doing, NOW, &[]).await?.pop().ok_or_else(|| Failure::transient(doing))
}

/// An SQL literal, or NULL for a time that PostgreSQL would not accept in this form.
pub(super) fn time_literal(time: Option<Timestamp>) -> String {
    let text =
        time.map(|it| it.to_string()).filter(|it| it.ends_with('Z') && it.as_str() >= "0001");
    text.map_or("NULL".to_owned(), |it| literal(&it))
}

fn values(batch: &ReceiptBatch) -> Result<String, Failure> {
    let ReceiptBatch { schema, table, created, settled_from, dispositions, keys, details } = batch;
    // Bytes, because the database's encoding may lack some characters.
    let outcomes = serde_json::to_vec(dispositions)
        .map_err(|error| Failure::definite(WRITING).cause(error))?;
    let names =
        [schema, table, &qualified_name(schema, table)].map(|name| literal(name)).join(", ");
    let (oldest, newest) = created.unzip();
    let times = [oldest, newest, Some(*settled_from)].map(time_literal).join(", ");
    let [outcomes, details, keys] = [&outcomes, details, keys].map(|it| BASE64_STANDARD.encode(it));
    Ok(format!("({names}, {times}, '{outcomes}', '{details}', '{keys}')"))
}
