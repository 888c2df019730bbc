//! Takes the slot monitor's samples: readings of the server's slots, WAL and long transactions at
//! one moment.
//!
//! A sample takes one statement and one round trip. It reads only views, so it waits for no lock
//! and holds none that others wait for. The result is one JSON document, in which a column that an
//! older server lacks is NULL. A value that the role may not see is NULL as well, never an error.
//! Separate functions measure `pg_wal` and the free disk space.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pgoutbox_postgres_client::{self as client, Limits, ManagedServer, Recurring, SqlSession};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_replication::walsender::IS_BUSY_SQL;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio_postgres::Row;

use super::archiver::Archiver;
use super::idle::IDLE_TIMEOUT_SQL;
use super::report::SlotReport;

const ERROR_CONTEXT: &str = "querying slot status";

/// These timeouts keep a sample from occupying the server for long.
const SAMPLE_TIMEOUTS: Limits =
    Limits::INHERITED.with_statement(Duration::from_secs(5)).with_lock(Duration::from_secs(1));

/// Returns a [`ServerSample`] as JSON. `$slot$` is the name of the relay's slot, and the boolean
/// `$include_others$` says whether to include the other slots.
///
/// - `wal` is the end of the WAL. A position that is read a moment later may be past it, so
///   `greatest` keeps the lags from being negative.
/// - `slot` restores the true confirmed position. A tagged position is 1 or 2 bytes short of a
///   multiple of 8, so a remainder of 7 or 6 is rounded up.
/// - `shown` has the statistics of up to 100 slots, with the relay's own first. Columns that only
///   newer servers have are read from the row as JSON, so that they are NULL on an older server
///   instead of failing the query.
/// - `sees_others` says whether the role may see the activity of other roles.
/// - `synchronized_standbys` has the lag of each slot that the setting `synchronized_standby_slots`
///   lists. The lag is NULL unless that is an active physical slot.
/// - `holding` lists the five oldest open transactions, which hold the slot back. It omits
///   transactions that are younger than a second, and those without an xid, because they have
///   written nothing and so retain no WAL.
/// - [`SlotSampler::sample`] replaces each `$name$` with a value or an SQL constant, such as
///   [`INBOX_DUPLICATES_SQL`]. `$is_busy$` tests whether the walsender is decoding.
const SAMPLE_SQL: &str = "\
WITH wal AS MATERIALIZED (
    SELECT CASE WHEN pg_is_in_recovery() THEN coalesce(pg_last_wal_replay_lsn(), '0/0')
                ELSE pg_current_wal_lsn() END AS at
), slot AS MATERIALIZED (
    SELECT *, confirmed_flush_lsn + CASE (confirmed_flush_lsn - '0/0') % 8 WHEN 7 THEN 1 WHEN 6 THEN 2 ELSE 0 END AS confirmed
    FROM pg_replication_slots
), shown AS MATERIALIZED (
    SELECT
        slot.slot_name AS name,
        slot.restart_lsn,
        slot.confirmed AS confirmed_flush_lsn,
        greatest(wal.at, slot.restart_lsn) - slot.restart_lsn AS retained_wal_bytes,
        greatest(wal.at, slot.confirmed) - slot.confirmed
            AS confirmed_lag_bytes,
        slot.active,
        slot.active_pid,
        slot.wal_status,
        slot.safe_wal_size,
        CASE WHEN slot.wal_status IS DISTINCT FROM 'lost' THEN age(slot.catalog_xmin) END
            AS catalog_xmin_age,
        (fields ->> 'inactive_since')::timestamptz AS inactive_since,
        greatest(0, extract(epoch FROM clock_timestamp()
            - (fields ->> 'inactive_since')::timestamptz)) AS inactive_seconds,
        fields ->> 'invalidation_reason' AS invalidation_reason,
        (fields ->> 'conflicting')::boolean AS conflicting,
        (fields ->> 'failover')::boolean AS failover,
        (fields ->> 'synced')::boolean AS synced,
        CASE WHEN decoded.total_txns > 0 OR decoded.spill_txns > 0 THEN json_build_object(
            'spilled_transactions', decoded.spill_txns,
            'spilled_bytes', decoded.spill_bytes,
            'streamed_transactions', decoded.stream_txns,
            'streamed_bytes', decoded.stream_bytes,
            'transactions', decoded.total_txns,
            'bytes', decoded.total_bytes
        ) END AS decoding
    FROM wal, slot
    CROSS JOIN LATERAL (SELECT to_jsonb(slot) AS fields) AS newer
    LEFT JOIN pg_stat_replication_slots AS decoded ON decoded.slot_name = slot.slot_name
    WHERE slot.slot_name = $slot$::name OR $include_others$
    ORDER BY slot.slot_name IS DISTINCT FROM $slot$::name, slot.restart_lsn
    LIMIT 100
)
SELECT json_build_object(
    'wal_position', (SELECT at FROM wal),
    'version', current_setting('server_version_num')::integer,
    'max_slot_wal_keep_size',
        nullif(pg_size_bytes(current_setting('max_slot_wal_keep_size')), -1),
    'idle_timeout_seconds', $idle_timeout$,
    'standby_names', current_setting('synchronous_standby_names'),
    'lists_spill', has_function_privilege(to_regprocedure('pg_ls_replslotdir(text)')::oid, 'EXECUTE') IS TRUE,
    'has_pg_monitor', pg_has_role('pg_monitor', 'USAGE'),
    'sees_others', pg_has_role('pg_read_all_stats', 'USAGE'),
    'lists_wal',
        has_function_privilege('pg_ls_waldir()', 'EXECUTE') AND NOT pg_is_in_recovery(),
    'max_wal_size', pg_size_bytes(current_setting('max_wal_size')),
    'oldest_other_slot', (SELECT json_build_array(slot_name, restart_lsn) FROM slot
        WHERE wal_status <> 'lost' AND restart_lsn IS NOT NULL AND slot_name IS DISTINCT FROM $slot$::name
        ORDER BY restart_lsn LIMIT 1),
    'foreign_slots', ARRAY(SELECT slot_name FROM slot WHERE database <> current_database()),
    'archiver', (SELECT json_build_object(
            'file', CASE WHEN has_failed THEN last_failed_wal ELSE last_archived_wal END,
            'has_failed', has_failed,
            'segment_size', pg_size_bytes(current_setting('wal_segment_size')))
        FROM pg_stat_archiver, LATERAL (SELECT (last_failed_time > coalesce(last_archived_time, '-infinity')) IS TRUE) AS last (has_failed)
        WHERE current_setting('archive_mode') <> 'off'),
    'inbox_duplicates', ($inbox_duplicates$),
    'slot', (SELECT row_to_json(shown) FROM shown WHERE name = $slot$::name),
    'other_slots', (SELECT coalesce(json_agg(shown ORDER BY restart_lsn), '[]')
        FROM shown WHERE name IS DISTINCT FROM $slot$::name),
    'walsender', (SELECT row_to_json(sender) FROM (
        SELECT
            slot.active_pid AS pid,
            greatest(wal.at, sent_lsn) - sent_lsn AS sent_lag_bytes,
            greatest(wal.at, write_lsn) - write_lsn AS write_lag_bytes,
            greatest(wal.at, flush_lsn) - flush_lsn AS flush_lag_bytes,
            replication.sync_state,
            activity.wait_event,
            (SELECT coalesce(json_agg(json_build_object(
                        'slot', listed.captures[1],
                        'lag_bytes', greatest(wal.at, standby.restart_lsn) - standby.restart_lsn) ORDER BY listed.place), '[]')
                FROM regexp_matches(lower(current_setting('synchronized_standby_slots', true)), '[a-z0-9_]+', 'g')
                    WITH ORDINALITY AS listed (captures, place)
                LEFT JOIN slot AS standby
                    ON standby.slot_name = listed.captures[1]::name AND standby.slot_type = 'physical' AND standby.active
            ) AS synchronized_standbys,
            $is_busy$ IS TRUE AS is_busy
        FROM wal, slot
        LEFT JOIN pg_stat_replication AS replication ON replication.pid = slot.active_pid
        LEFT JOIN pg_stat_activity AS activity ON activity.pid = slot.active_pid
        WHERE slot.slot_name = $slot$::name AND slot.active_pid IS NOT NULL
    ) AS sender),
    'holding', (SELECT coalesce(json_agg(holder), '[]') FROM (
        SELECT * FROM (
            SELECT pid, NULL::text AS gid, datname AS database,
                   nullif(application_name, '') AS application_name,
                   extract(epoch FROM clock_timestamp() - xact_start) AS age_seconds
            FROM pg_stat_activity
            WHERE backend_xid IS NOT NULL
            UNION ALL
            SELECT NULL, gid, database, NULL, extract(epoch FROM clock_timestamp() - prepared)
            FROM pg_prepared_xacts
        ) AS transaction
        WHERE age_seconds >= 1
        ORDER BY age_seconds DESC
        LIMIT 5
    ) AS holder)
)::text";

/// Counts the duplicates that the *inbox*, the consumers' deduplication table, has detected.
/// Returns no row if this database has no inbox, or if the role may not read its counter.
const INBOX_DUPLICATES_SQL: &str = "\
SELECT coalesce(pg_sequence_last_value(class.oid), 0)
FROM pg_class AS class JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE schema.nspname = 'pgoutbox' AND class.relname = 'inbox_duplicates'
  AND has_sequence_privilege(class.oid, 'SELECT')";

/// Returns [`WalFiles`] as JSON, with the age of the segment that contains the LSN `$1`.
///
/// Segments past the current one do not count as used, because new WAL fills them before it takes
/// more disk space. The age is reduced by a second, because the server truncates modification times
/// to whole seconds.
const WAL_FILES_SQL: &str = "\
SELECT json_build_object(
    'used_bytes', sum(size) FILTER (WHERE name <= pg_walfile_name(pg_current_wal_lsn())),
    'segment_age_seconds', extract(epoch FROM clock_timestamp()
        - max(modification) FILTER (WHERE name = pg_walfile_name($1::text::pg_lsn))) - 1
)::text
FROM pg_ls_waldir()
WHERE name ~ '^[0-9A-F]{24}$'";

/// The result of one sample. The monitor fills in the fields that serde skips.
#[derive(Debug, Deserialize)]
pub(super) struct ServerSample {
    /// The report, without the values that need earlier samples, such as rates and forecasts.
    #[serde(flatten)]
    pub(super) report: SlotReport,
    /// `server_version_num`.
    pub(super) version: i32,
    /// Whether the role may list `pg_wal` (`pg_monitor`), and the server is a primary.
    pub(super) lists_wal: bool,
    /// Whether the role may list the slot's spill files (`pg_monitor`).
    #[serde(default)]
    pub(super) lists_spill: bool,
    /// Whether the role has `pg_monitor`. A managed service may deny the listings even so.
    #[serde(default)]
    pub(super) has_pg_monitor: bool,
    /// `synchronous_standby_names`.
    #[serde(default)]
    pub(super) standby_names: String,
    /// The server setting, in bytes.
    pub(super) max_wal_size: u64,
    /// The name and `restart_lsn` of the slot that retains the most WAL, apart from the relay's
    /// own.
    pub(super) oldest_other_slot: Option<(String, Lsn)>,
    /// `None` with `archive_mode = off`.
    pub(super) archiver: Option<Archiver>,
    /// The WAL budget in bytes. The other instances and shards are assumed to have the same
    /// budget.
    #[serde(skip)]
    pub(super) wal_budget: Option<u64>,
    /// The oldest other slot belongs to a shard of the same set.
    #[serde(skip)]
    pub(super) is_other_slot_a_shard: bool,
}

/// Measurements of the files in `pg_wal`.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct WalFiles {
    /// The total size of the segments up to and including the current one.
    pub(super) used_bytes: Option<u64>,
    /// The time since the last write to the segment that contains the position given to
    /// [`wal_files`]. The WAL at that position is at least this old. `None` if the segment has
    /// been removed.
    pub(super) segment_age_seconds: Option<f64>,
}

/// Takes samples. It is valid only on the connection that [`Self::prepare`] has set up.
#[derive(Debug)]
pub(super) struct SlotSampler {
    /// The managed service that hosts the server, such as Amazon RDS, if any.
    managed: Option<ManagedServer>,
}

impl SlotSampler {
    pub(super) async fn prepare(session: &SqlSession) -> Result<Self, Failure> {
        session.set_limits(ERROR_CONTEXT, SAMPLE_TIMEOUTS).await?;
        let managed = ManagedServer::detect(session).await?;
        Ok(Self { managed })
    }

    /// Takes a sample. `slot` is the name of the relay's slot, if it has one yet.
    pub(super) async fn sample(
        &self,
        session: &SqlSession,
        slot: Option<&str>,
        include_other_slots: bool,
    ) -> Result<ServerSample, Failure> {
        // The values are written in, because with parameters the server would plan every sample.
        let sql = SAMPLE_SQL
            .replace("$inbox_duplicates$", INBOX_DUPLICATES_SQL)
            .replace("$idle_timeout$", IDLE_TIMEOUT_SQL)
            .replace("$is_busy$", IS_BUSY_SQL)
            .replace("$include_others$", &include_other_slots.to_string())
            .replace("$slot$", &slot.map_or_else(|| "NULL".to_owned(), literal));
        let label = if include_other_slots { "all_slots" } else { "own_slot" };
        let row = Recurring::new(session, label).query_one(session, ERROR_CONTEXT, sql).await?;
        let mut sample: ServerSample = parse_json(ERROR_CONTEXT, &row)?;
        sample.report.managed.clone_from(&self.managed);
        Ok(sample)
    }
}

/// Measures the size of `pg_wal`, and the age of the segment that contains `position`. This
/// requires [`ServerSample::lists_wal`], and makes the server stat every file in the directory.
pub(super) async fn wal_files(session: &SqlSession, position: Lsn) -> Result<WalFiles, Failure> {
    let error_context = "listing WAL files";
    let row = session.query_one(error_context, WAL_FILES_SQL, &[&position.to_string()]).await?;
    parse_json(error_context, &row)
}

/// Deserializes the JSON document that is the only column of `row`.
fn parse_json<T: DeserializeOwned>(error_context: &str, row: &Row) -> Result<T, Failure> {
    let text = row.try_get(0).map_err(|error| client::sql_failure(error_context, &error))?;
    serde_json::from_str(text).map_err(|error| Failure::transient(error_context).cause(error))
}

/// Returns the number of duplicates that the inbox has detected, or `None` without an inbox. A
/// polling relay calls this, because it takes no samples of a slot.
pub(super) async fn inbox_duplicates(session: &SqlSession) -> Result<Option<u64>, Failure> {
    let row = session.query_opt("querying inbox statistics", INBOX_DUPLICATES_SQL, &[]).await?;
    Ok(row.and_then(|row| u64::try_from(row.get::<_, i64>(0)).ok()))
}

/// Returns the bytes that are available to an unprivileged process on the volume of `path`, or an
/// error message.
pub(super) async fn free_bytes(path: PathBuf) -> Result<u64, String> {
    // A network file system may block for a long time.
    let joined = tokio::task::spawn_blocking(move || free_bytes_blocking(&path)).await;
    joined.unwrap_or_else(|error| Err(error.to_string()))
}

fn free_bytes_blocking(path: &Path) -> Result<u64, String> {
    let stat = rustix::fs::statvfs(path);
    let stat = stat.map_err(|error| format!("`{}`: {error}", path.display()))?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_free_space_of_an_existing_path_is_reported() {
        assert!(free_bytes(std::env::temp_dir()).await.unwrap() > 0);
    }

    #[tokio::test]
    async fn the_error_for_a_missing_path_names_it() {
        let why = free_bytes("/no/such/volume".into()).await.unwrap_err();
        assert!(why.contains("/no/such/volume"), "{why}");
    }
}
