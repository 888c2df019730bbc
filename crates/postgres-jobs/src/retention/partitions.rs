//! Lists the expired partitions and creates the upcoming ones, for tables that `init --partitioned`
//! has partitioned by day.
//!
//! The relay's database role does not own the table. It creates and drops partitions through two
//! functions that `init` has installed for that specific table (`migrations/0009_partitions.sql`).

use std::time::Duration;

use pgoutbox_postgres_client::{CANCELED, Limits, SqlSession};
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_postgres_table::sql::Condition;
use pgoutbox_primitives::advice::CLEAN;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

use super::table::may_drop_partitions;

/// Partitions are created for this many days after today.
pub const PARTITION_DAYS_AHEAD: i32 = 7;

/// A default partition of up to this many blocks is scanned in milliseconds.
const MAX_SMALL_PARTITION_BLOCKS: i64 = 1024;

/// How long attaching a partition may block writers, unless the default partition is small.
const ATTACH_TIMEOUT: Duration = Duration::from_millis(800);

/// Defines `leaf`: the partitions of table `$1`, with their sizes and bounds. `is_rest` identifies
/// the default partition. The bounds are parsed from their text, which is in the SQL session's time
/// zone, UTC.
const WITH_PARTITIONS: &str = "\
WITH leaf AS (
    SELECT class.oid::bigint AS oid,
           format('%I.%I', schema.nspname, class.relname) AS name,
           bounds.text = 'DEFAULT' AS is_rest,
           substring(bounds.text FROM $$FROM \\('([^']+)$$)::timestamptz AS since,
           substring(bounds.text FROM $$TO \\('([^']+)$$)::timestamptz AS until,
           pg_relation_size(class.oid) / current_setting('block_size')::bigint AS blocks
    FROM pg_inherits
    JOIN pg_class AS class ON class.oid = inhrelid
    JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
    CROSS JOIN LATERAL (SELECT pg_get_expr(class.relpartbound, class.oid) AS text) AS bounds
    WHERE inhparent = to_regclass($1))";

/// Selects the default partition, and the partitions whose range ended at least `$2` seconds ago.
const SELECT_EXPIRED: &str = "\
SELECT oid, name, is_rest, since::text, until::text FROM leaf
WHERE is_rest OR until <= now() - $2 * interval '1 second'
ORDER BY leaf.until";

/// Counts the days from today until `$2` days ahead that have no partition, and tells whether
/// tomorrow is among them.
const COUNT_MISSING_DAYS: &str = "\
SELECT count(*) AS days, coalesce(bool_or(day = date_trunc('day', now()) + interval '1 day'), false) AS tomorrow
FROM generate_series(date_trunc('day', now()), now() + $2 * interval '1 day', '1 day') AS day
WHERE NOT EXISTS (SELECT FROM leaf WHERE since <= day AND until > day)";

/// A partition that may have expired rows: either its whole day has expired, or it is the default
/// partition.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct CleanablePartition {
    pub(super) oid: u32,
    /// The qualified name, quoted for SQL.
    pub(super) name: String,
    /// Whether this is the default partition, which takes the rows that fit no day's partition. It
    /// is never dropped.
    #[serde(rename = "is_rest")]
    pub(super) is_default: bool,
    /// The inclusive lower bound. The default partition has no bounds.
    since: Option<String>,
    /// The exclusive upper bound.
    until: Option<String>,
}

impl CleanablePartition {
    /// Lists the expired partitions from the oldest on, followed by the default partition.
    pub(super) async fn list(
        session: &SqlSession,
        table: &TableName,
        retention_seconds: i64,
    ) -> Result<Vec<Self>, Failure> {
        let operation = format!("listing expired partitions of `{table}`");
        session
            .read(
                &operation,
                &format!("{WITH_PARTITIONS} {SELECT_EXPIRED}"),
                &[&table.sql(), &retention_seconds],
            )
            .await
    }

    /// Returns an SQL condition for the partition's rows. It uses the bounds if possible, so that
    /// the server can prune the other partitions.
    pub(super) fn condition(&self, time_column: &str) -> Condition {
        match (&self.since, &self.until) {
            (Some(since), Some(until)) => Condition::from_sql(format!(
                "{time_column} >= {} AND {time_column} < {}",
                literal(since),
                literal(until)
            )),
            _ => Condition::in_table(self.oid),
        }
    }
}

/// The upcoming days for which a table has no partition.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct MissingPartitions {
    /// How many days lack a partition.
    pub days: i64,
    /// Whether tomorrow is one of those days.
    pub tomorrow: bool,
}

impl MissingPartitions {
    /// Counts the missing partitions. Returns `None` unless `init` has partitioned the table by
    /// day.
    #[boxed]
    pub async fn find(session: &SqlSession, table: &TableName) -> Result<Option<Self>, Failure> {
        // `None` means that the table has no partition functions.
        if may_drop_partitions(session, table).await?.is_none() {
            return Ok(None);
        }
        let operation = format!("checking the upcoming partitions of `{table}`");
        let sql = format!("{WITH_PARTITIONS} {COUNT_MISSING_DAYS}");
        Ok(session
            .read(&operation, &sql, &[&table.sql(), &i64::from(PARTITION_DAYS_AHEAD)])
            .await?
            .pop())
    }

    /// Creates the missing partitions, and returns their names.
    ///
    /// Attaching a partition scans the default partition under a lock that blocks its writers. So
    /// each day has its own transaction, which is limited in time unless the default partition
    /// is small.
    pub async fn create(session: &SqlSession, table: &TableName) -> Result<Vec<String>, Failure> {
        let operation = format!("creating partitions of `{table}`");
        let sql = format!(
            "{WITH_PARTITIONS} SELECT FROM leaf WHERE is_rest AND blocks > {MAX_SMALL_PARTITION_BLOCKS}"
        );
        let is_large = session.query_opt(&operation, &sql, &[&table.sql()]).await?.is_some();
        let limits = if is_large {
            Limits::INHERITED.with_statement(ATTACH_TIMEOUT)
        } else {
            Limits::INHERITED
        };

        let mut created = Vec::new();
        for days in 0..=PARTITION_DAYS_AHEAD {
            // The function creates the missing partitions up to `days` ahead, so each call adds one
            // more day. The typed NULL selects the overload that belongs to this table.
            let sql = format!("SELECT pgoutbox.make_partitions(NULL::{}, {days})", table.sql());
            let rows = match session.query_text_rows(&operation, limits, &sql).await {
                Err(failure) if is_large && failure.error_code() == Some(CANCELED) => {
                    return Err(Failure::fixable(format!(
                        "{operation}: scanning the default partition would block writers for too long"
                    ))
                    .fix(format!("delete its processed rows with `{CLEAN}`, then VACUUM it")));
                }
                rows => rows?,
            };
            created.extend(rows.iter().filter_map(|row| row.get(0).map(str::to_owned)));
        }
        Ok(created)
    }
}
