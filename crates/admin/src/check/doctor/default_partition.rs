//! Explains, for `pgoutbox check`, why tomorrow's partition is missing: PostgreSQL cannot create it
//! while the default partition has rows of that day.

use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres_client::{HasSqlState as _, SqlState};
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use pgoutbox_report::finding::Finding;

/// Returns the default partition of table `$1`, the partition key, and the start and end of
/// tomorrow. The SQL session's time zone is UTC, like the bounds of the partitions.
const DEFAULT_PARTITION: &str = "\
SELECT partdefid::regclass::text, quote_ident(attname),
       (current_date + 1)::timestamptz::text, (current_date + 2)::timestamptz::text
FROM pg_partitioned_table
JOIN pg_attribute ON attrelid = partrelid AND attnum = partattrs[0]
WHERE partrelid = to_regclass($1) AND partdefid <> 0";

/// Returns a warning if rows in the default partition keep `pgoutbox init` from creating tomorrow's
/// partition. It also warns if the relay's database role may not read the table to look for such
/// rows. Call it only if tomorrow's partition is missing. `subject` is the text by which the
/// finding names the table.
pub(super) async fn blocked_by_default_partition(
    context: &Context<'_>,
    table: &TableName,
    subject: &str,
) -> Result<Option<Finding>, Failure> {
    let session = context.session;
    let error_context = format!("inspecting the default partition of `{table}`");
    let Some(row) = session.query_opt(&error_context, DEFAULT_PARTITION, &[&table.sql()]).await?
    else {
        return Ok(None);
    };
    let [partition, key, since, until] = [0_usize, 1, 2, 3].map(|index| row.get::<_, &str>(index));

    // The rows are counted through the parent table, because the relay's role has no privileges on
    // partitions. Tomorrow has no partition, so all of its rows are in the default partition.
    let since = literal(since);
    let until = literal(until);
    let from_where = format!("FROM {} WHERE {key} >= {since} AND {key} < {until}", table.sql());
    let count =
        session.query_one(&error_context, &format!("SELECT count(*) {from_where}"), &[]).await;
    let cause = match count.map(|row| row.get::<_, i64>(0).unsigned_abs()) {
        Ok(0) => return Ok(None),
        Ok(count) => {
            format!("because the default partition `{partition}` has {}", counted(count, "row"))
        }
        Err(failure) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => {
            format!("if the default partition `{partition}` has rows")
        }
        Err(failure) => return Err(failure),
    };

    let message =
        format!("tomorrow's partition is missing, and cannot be created {cause} dated tomorrow");
    let fix = format!(
        "list the rows with `SELECT * {from_where}`, delete them once they are processed, and run `{INIT}`; \
         otherwise tomorrow's events go to the default partition, where only cleanup is slower",
    );
    Ok(Some(Finding::warning(subject, message).fix(fix)))
}
