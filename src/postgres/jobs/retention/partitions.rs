//! Tables in daily partitions, as `init --partitioned` makes them.
//!
//! The relay's role owns nothing. What only a table's owner may do is done by two functions that `init` has made for this very
//! table (`migrations/0009_partitions.sql`).

use std::time::Duration;

use serde::Deserialize;

use super::table::may_drop;
use crate::postgres::client::{CANCELED, Limits, SqlSession};
use crate::postgres::replication::quote::{TableName, literal};
use crate::postgres::table::sql::Condition;
use crate::primitives::advice::CLEAN;
use crate::primitives::failure::Failure;

/// Partitions are made for so many days after today.
pub const AHEAD: i32 = 7;

/// A partition of this size is scanned in milliseconds: 8 MiB.
const SMALL_BLOCKS: i64 = 1024;

// As text, bounds have the session's time zone, which is UTC.
const LEAVES: &str = "\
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

const PAST: &str = "\
SELECT oid, name, is_rest, since::text, until::text FROM leaf
WHERE is_rest OR until <= now() - $2 * interval '1 second'
ORDER BY leaf.until";

const LACKING: &str = "\
SELECT count(*) AS days, coalesce(bool_or(day = date_trunc('day', now()) + interval '1 day'), false) AS tomorrow
FROM generate_series(date_trunc('day', now()), now() + $2 * interval '1 day', '1 day') AS day
WHERE NOT EXISTS (SELECT FROM leaf WHERE since <= day AND until > day)";

/// What is past its time, or has rows of any time.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Leaf {
    pub(super) oid: u32,
    /// As SQL.
    pub(super) name: String,
    /// The default partition, which stays.
    pub(super) is_rest: bool,
    since: Option<String>,
    until: Option<String>,
}

impl Leaf {
    pub(super) async fn past(
        session: &SqlSession,
        table: &TableName,
        seconds: i64,
    ) -> Result<Vec<Self>, Failure> {
        let doing = format!("listing expired partitions of `{table}`");
        session.read(&doing, &format!("{LEAVES} {PAST}"), &[&table.sql(), &seconds]).await
    }

    /// A condition in SQL for its rows, by which the server need not look at other partitions.
    pub(super) fn condition(&self, time: &str) -> Condition {
        match (&self.since, &self.until) {
            (Some(since), Some(until)) => Condition::from_sql(format!(
                "{time} >= {} AND {time} < {}",
                literal(since),
                literal(until)
            )),
            _ => Condition::in_table(self.oid),
        }
    }
}

/// Days for which a table has no partition.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Days {
    pub days: i64,
    /// Tomorrow is one of them.
    pub tomorrow: bool,
}

impl Days {
    /// `None` if `init` has not made the table in daily partitions.
    pub async fn lacking(session: &SqlSession, table: &TableName) -> Result<Option<Self>, Failure> {
        if may_drop(session, table).await?.is_none() {
            return Ok(None);
        }
        let doing = format!("checking the upcoming partitions of `{table}`");
        let sql = format!("{LEAVES} {LACKING}");
        Ok(session.read(&doing, &sql, &[&table.sql(), &i64::from(AHEAD)]).await?.pop())
    }

    /// Makes those that are missing, and gives their names.
    ///
    /// Attaching a partition scans the default partition under a lock that blocks its writers. So each day has its own
    /// transaction, which is limited in time unless the default partition is small.
    pub async fn make(session: &SqlSession, table: &TableName) -> Result<Vec<String>, Failure> {
        let doing = format!("creating partitions of `{table}`");
        let sql = format!("{LEAVES} SELECT FROM leaf WHERE is_rest AND blocks > {SMALL_BLOCKS}");
        let is_large = session.query_opt(&doing, &sql, &[&table.sql()]).await?.is_some();
        let limits = if is_large {
            Limits::INHERITED.with_statement(Duration::from_millis(800))
        } else {
            Limits::INHERITED
        };
        let mut made = Vec::new();
        for days in 0..=AHEAD {
            let sql = format!("SELECT pgoutbox.make_partitions(NULL::{}, {days})", table.sql());
            let rows = match session.texts(&doing, limits, &sql).await {
                Err(failure) if is_large && failure.peer_code() == Some(CANCELED) => {
                    return Err(Failure::fixable(format!(
                        "{doing}: scanning the default partition would block writers for too long"
                    ))
                    .fix(format!("delete its published rows with `{CLEAN}`, then VACUUM it")));
                }
                rows => rows?,
            };
            made.extend(rows.iter().filter_map(|row| row.get(0).map(str::to_owned)));
        }
        Ok(made)
    }
}
