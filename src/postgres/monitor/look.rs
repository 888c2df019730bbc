//! One look at the server: one statement, one round trip.
//!
//! It reads only views, so it waits for no lock and holds none that others wait for. The answer is one JSON document,
//! so that columns which only newer servers have can be asked for too: a missing one is NULL. What the role
//! may not see is NULL as well, never an error.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Statement, ToStatement};

use super::archiver::Archiver;
use super::report::SlotReport;
use crate::postgres::client::{self, Limits, Managed, SqlSession};
use crate::postgres::replication::walsender::IS_BUSY;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// For error messages.
const DOING: &str = "querying slot status";

/// A look never keeps the server busy for long.
const LIMITS: Limits =
    Limits::INHERITED.with_statement(Duration::from_secs(5)).with_lock(Duration::from_secs(1));

// A position may be past that of the WAL, which was read a moment earlier. Transactions without an xid do
// not hold a slot back, and those of a moment are not worth naming. A tagged position stands for the next aligned one.
const LOOK: &str = "\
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
    WHERE slot.slot_name = $1::text::name OR $2
    ORDER BY slot.slot_name IS DISTINCT FROM $1::text::name, slot.restart_lsn
    LIMIT 100
)
SELECT json_build_object(
    'wal_position', (SELECT at FROM wal),
    'version', current_setting('server_version_num')::integer,
    'max_slot_wal_keep_size',
        nullif(pg_size_bytes(current_setting('max_slot_wal_keep_size')), -1),
    'standby_names', current_setting('synchronous_standby_names'),
    'lists_spill', has_function_privilege('pg_ls_replslotdir(text)', 'EXECUTE'),
    'sees_others', pg_has_role('pg_read_all_stats', 'USAGE'),
    'lists_wal',
        has_function_privilege('pg_ls_waldir()', 'EXECUTE') AND NOT pg_is_in_recovery(),
    'max_wal_size', pg_size_bytes(current_setting('max_wal_size')),
    'oldest_other_slot', (SELECT json_build_array(slot_name, restart_lsn) FROM slot
        WHERE wal_status <> 'lost' AND restart_lsn IS NOT NULL AND slot_name IS DISTINCT FROM $1::text::name
        ORDER BY restart_lsn LIMIT 1),
    'archiver', (SELECT json_build_object(
            'file', CASE WHEN has_failed THEN last_failed_wal ELSE last_archived_wal END,
            'has_failed', has_failed,
            'segment_size', pg_size_bytes(current_setting('wal_segment_size')))
        FROM pg_stat_archiver, LATERAL (SELECT (last_failed_time > coalesce(last_archived_time, '-infinity')) IS TRUE) AS last (has_failed)
        WHERE current_setting('archive_mode') <> 'off'),
    'inbox_duplicates', ($inbox_duplicates$),
    'slot', (SELECT row_to_json(shown) FROM shown WHERE name = $1::text::name),
    'other_slots', (SELECT coalesce(json_agg(shown ORDER BY restart_lsn), '[]')
        FROM shown WHERE name IS DISTINCT FROM $1::text::name),
    'walsender', (SELECT row_to_json(sender) FROM (
        SELECT
            slot.active_pid AS pid,
            greatest(wal.at, sent_lsn) - sent_lsn AS sent_lag_bytes,
            greatest(wal.at, write_lsn) - write_lsn AS write_lag_bytes,
            greatest(wal.at, flush_lsn) - flush_lsn AS flush_lag_bytes,
            replication.sync_state,
            activity.wait_event,
            $is_busy$ IS TRUE AS is_busy
        FROM wal, slot
        LEFT JOIN pg_stat_replication AS replication ON replication.pid = slot.active_pid
        LEFT JOIN pg_stat_activity AS activity ON activity.pid = slot.active_pid
        WHERE slot.slot_name = $1::text::name AND slot.active_pid IS NOT NULL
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

/// No row if there is no inbox.
const INBOX_DUPLICATES: &str = "\
SELECT coalesce(pg_sequence_last_value(class.oid), 0)
FROM pg_class AS class JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE schema.nspname = 'pgoutbox' AND class.relname = 'inbox_duplicates'
  AND has_sequence_privilege(class.oid, 'SELECT')";

// Segments past the current one are spare: WAL to come takes them before it takes more of the disk. The server drops
// the fraction of the second when a file was written.
const WAL_FILES: &str = "\
SELECT json_build_object(
    'used_bytes', sum(size) FILTER (WHERE name <= pg_walfile_name(pg_current_wal_lsn())),
    'segment_age_seconds', extract(epoch FROM clock_timestamp()
        - max(modification) FILTER (WHERE name = pg_walfile_name($1::text::pg_lsn))) - 1
)::text
FROM pg_ls_waldir()
WHERE name ~ '^[0-9A-F]{24}$'";

/// What one look gives.
#[derive(Debug, Deserialize)]
pub(super) struct Look {
    /// As far as one look can fill it in.
    #[serde(flatten)]
    pub(super) report: SlotReport,
    /// `server_version_num`.
    pub(super) version: i32,
    /// The role may list the WAL's files (`pg_monitor`), and this is no standby.
    pub(super) lists_wal: bool,
    /// The role may list the spill files (`pg_monitor`).
    #[serde(default)]
    pub(super) lists_spill: bool,
    /// `synchronous_standby_names`.
    #[serde(default)]
    pub(super) standby_names: String,
    pub(super) max_wal_size: u64,
    /// Its name and `restart_lsn`.
    pub(super) oldest_other_slot: Option<(String, Lsn)>,
    /// `None` with `archive_mode = off`.
    pub(super) archiver: Option<Archiver>,
    /// `wal_budget` in bytes, which the other replicas and shards are assumed to share.
    #[serde(skip)]
    pub(super) wal_budget: Option<u64>,
    /// The oldest other slot belongs to a shard of the same set.
    #[serde(skip)]
    pub(super) is_other_slot_a_shard: bool,
}

/// What the files of `pg_wal` show.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct WalFiles {
    /// Bytes of WAL that is written.
    pub(super) used_bytes: Option<u64>,
    /// Seconds since the segment of the asked position was last written: that position's WAL is at
    /// least as old. `None` if the segment is gone.
    pub(super) segment_age_seconds: Option<f64>,
}

/// The prepared statement of a look. It is valid only on the connection that prepared it.
#[derive(Debug)]
pub(super) struct Looker {
    look: Statement,
    managed: Option<Managed>,
}

impl Looker {
    pub(super) async fn prepare(session: &SqlSession) -> Result<Self, Failure> {
        session.set_limits(DOING, LIMITS).await?;
        let look =
            LOOK.replace("$inbox_duplicates$", INBOX_DUPLICATES).replace("$is_busy$", IS_BUSY);
        let look = session.prepare(DOING, &look).await?;
        let managed = Managed::find(session).await?;
        Ok(Self { look, managed })
    }

    /// Looks at the slot, if its name is known, and with `all` at the others.
    pub(super) async fn look(
        &self,
        session: &SqlSession,
        slot: Option<&str>,
        all: bool,
    ) -> Result<Look, Failure> {
        let mut look: Look = ask(session, DOING, &self.look, &[&slot, &all]).await?;
        look.report.managed.clone_from(&self.managed);
        Ok(look)
    }
}

/// What `pg_wal` holds, if [`Look::lists_wal`]; it costs a look at every file there.
pub(super) async fn wal_files(session: &SqlSession, position: Lsn) -> Result<WalFiles, Failure> {
    ask(session, "listing WAL files", WAL_FILES, &[&position.to_string()]).await
}

/// Reads the one document that `statement` gives.
async fn ask<T: DeserializeOwned>(
    session: &SqlSession,
    doing: &str,
    statement: &(impl ToStatement + ?Sized),
    parameters: &[&(dyn ToSql + Sync)],
) -> Result<T, Failure> {
    let row = session.query_prepared(doing, statement, parameters).await?;
    let text = row.try_get(0).map_err(|error| client::failure(doing, &error))?;
    serde_json::from_str(text).map_err(|error| Failure::transient(doing).cause(error))
}

/// How many copies the consumers' inbox has known, for a relay that has no slot to look at.
pub(super) async fn inbox_duplicates(session: &SqlSession) -> Result<Option<u64>, Failure> {
    let row = session.query_opt("querying inbox statistics", INBOX_DUPLICATES, &[]).await?;
    Ok(row.and_then(|row| u64::try_from(row.get::<_, i64>(0)).ok()))
}

/// Bytes that a process without privileges may still take on the volume of `path`, or why that cannot be
/// read.
pub(super) async fn free_bytes(path: PathBuf) -> Result<u64, String> {
    // A file system over a network may keep its caller waiting.
    let asked = tokio::task::spawn_blocking(move || free_at(&path)).await;
    asked.unwrap_or_else(|error| Err(error.to_string()))
}

fn free_at(path: &Path) -> Result<u64, String> {
    let stat = rustix::fs::statvfs(path);
    let stat = stat.map_err(|error| format!("`{}`: {error}", path.display()))?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_path_shows_what_is_free_there() {
        assert!(free_bytes(std::env::temp_dir()).await.unwrap() > 0);
    }

    #[tokio::test]
    async fn a_path_that_is_not_there_is_named() {
        let why = free_bytes("/no/such/volume".into()).await.unwrap_err();
        assert!(why.contains("/no/such/volume"), "{why}");
    }
}
