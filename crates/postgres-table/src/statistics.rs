//! Reads PostgreSQL's row counters for the outbox tables. They are the only trace of a row that was
//! deleted before the relay could read it.
//!
//! The counters are evidence, not proof. They include transactions that were rolled back, a session
//! reports them up to [`MAX_STATISTICS_DELAY_SECONDS`] late, and a crash or a failover resets them.

use std::collections::BTreeMap;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use serde::Deserialize;

use super::Table;

/// How late a transaction's rows can appear in the counters. An idle session reports them within
/// 10 s, and the rest is a margin for a busy server.
pub const MAX_STATISTICS_DELAY_SECONDS: f64 = 15.0;

/// The end of the name of the rows in `pgoutbox.relay` in which retention counts its deletions.
pub const CLEANED_ROWS_SUFFIX: &str = "/cleaned/state";

const ERROR_CONTEXT: &str = "reading table statistics";

/// Selects the [`TableStatistics`] of the relations with the OIDs in `$1`. `$2` is
/// [`CLEANED_ROWS_SUFFIX`].
///
/// The database's reset time changes when an operator resets any of its counters. The archiver's
/// changes in a crash, and differs between servers.
const STATISTICS_SQL: &str = "\
WITH cleaned AS (
    SELECT key::oid AS member, sum(value::bigint)::bigint AS rows
    FROM (SELECT to_jsonb(relay) ->> 'polled' AS counts FROM pgoutbox.relay WHERE slot LIKE '%' || $2::text OFFSET 0) AS stored,
         jsonb_each_text(counts::jsonb)
    GROUP BY key
)
SELECT clock_timestamp() AS read_at,
       CASE WHEN current_setting('track_counts')::boolean THEN hashtext(concat(
           (SELECT extract(epoch FROM pg_stat_get_db_stat_reset_time(oid)) FROM pg_database WHERE datname = current_database()),
           '/', extract(epoch FROM (pg_stat_get_archiver()).stats_reset))) END AS period,
       (SELECT coalesce(json_object_agg(member, json_build_object(
                   'inserted', pg_stat_get_tuples_inserted(member),
                   'deleted', pg_stat_get_tuples_deleted(member) - coalesce(cleaned.rows, 0),
                   'live', pg_stat_get_live_tuples(member))), '{}')
        FROM unnest($1::bigint[]::oid[]) AS member LEFT JOIN cleaned USING (member)) AS members";

/// The row counters of some outbox tables at one point in time.
#[derive(Clone, Debug, Deserialize)]
pub struct TableStatistics {
    /// The server's time.
    pub read_at: Timestamp,
    /// Identifies the period between two resets of the counters, within which they can be
    /// compared. It is `None` if the server does not count rows (`track_counts = off`).
    pub period: Option<i32>,
    /// The counters of each table and each of its partitions or children, by OID.
    pub members: BTreeMap<u32, RowCounters>,
}

/// The counters of one table or partition.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub struct RowCounters {
    pub inserted: i64,
    /// The deleted rows, minus those that retention has deleted. Only a rise is meaningful,
    /// because retention's own count is never late and never reset, which can make this value
    /// negative.
    pub deleted: i64,
    /// The estimated number of rows. Unlike the other counters, it ignores rollbacks.
    pub live: i64,
}

impl TableStatistics {
    /// Reads the counters of `tables`. The role must be able to read `pgoutbox.relay`.
    #[boxed]
    pub async fn read(session: &SqlSession, tables: &[&Table]) -> Result<Self, Failure> {
        let members = tables.iter().flat_map(|table| &table.member_oids);
        let oids: Vec<i64> = members.copied().map(i64::from).collect();
        let mut rows =
            session.read(ERROR_CONTEXT, STATISTICS_SQL, &[&oids, &CLEANED_ROWS_SUFFIX]).await?;
        rows.pop().ok_or_else(|| Failure::transient(ERROR_CONTEXT))
    }

    /// Returns the counters of the members of `table`, by OID.
    pub fn of(&self, table: &Table) -> BTreeMap<u32, RowCounters> {
        let counters = |oid: &u32| Some((*oid, *self.members.get(oid)?));
        table.member_oids.iter().filter_map(counters).collect()
    }
}
