//! Wraps the built-in PostgreSQL functions that the backend and the commands call, each in a single
//! query.

use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::{MAX_DURATION, at_most, parse_duration};

use super::SqlSession;

const SNAPSHOT_SQL: &str = "SELECT coalesce($1::text::pg_snapshot, pg_current_snapshot())::text";

/// The SQLSTATE class of invalid values.
const DATA_EXCEPTION: &str = "22";

const TERMINATE_BACKEND_SQL: &str = "SELECT pg_terminate_backend($1)";

/// Returns the text of the `given` snapshot after the server has validated it, or of the current
/// snapshot if none is given.
#[boxed]
pub async fn snapshot(session: &SqlSession, given: Option<&str>) -> Result<String, Failure> {
    Ok(session.query_one("reading a snapshot", SNAPSHOT_SQL, &[&given]).await?.get(0))
}

/// Returns the server's current time in PostgreSQL's text format.
#[boxed]
pub async fn now(session: &SqlSession) -> Result<String, Failure> {
    Ok(session.query_one("reading the time", "SELECT now()::text", &[]).await?.get(0))
}

/// Returns the WAL insert position. Do not call this in polling mode, which must work on servers
/// that forbid the WAL functions.
#[boxed]
pub async fn wal_end(session: &SqlSession) -> Result<Lsn, Failure> {
    let doing = "reading the current WAL position";
    let sql = "SELECT pg_current_wal_insert_lsn()::text";
    let end = session.query_one(doing, sql, &[]).await?.get::<_, &str>(0).parse();
    end.map_err(|_| Failure::transient(format!("{doing}: unexpected query result")))
}

/// Returns the current end of the WAL, and makes the server flush up to there, because a slot reads
/// only flushed WAL. Committing a transaction that has an ID causes that flush.
#[boxed]
pub async fn flushed_wal_end(session: &SqlSession) -> Result<Lsn, Failure> {
    let end = wal_end(session).await?;
    session.batch("flushing the WAL", "SELECT pg_current_xact_id()").await?;
    Ok(end)
}

/// Returns the timeline that the server is writing.
#[boxed]
pub async fn timeline(session: &SqlSession) -> Result<u32, Failure> {
    // The timeline is the first 8 hexadecimal digits of the current WAL file's name, and the cast
    // to `oid` makes it a `u32`. `pg_control_checkpoint` would report the old timeline for a
    // while after a promotion.
    let sql =
        "SELECT ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint::oid";
    Ok(session.query_one("reading the timeline", sql, &[]).await?.get(0))
}

#[boxed]
pub async fn terminate_backend(session: &SqlSession, doing: &str, pid: i32) -> Result<(), Failure> {
    session.query(doing, TERMINATE_BACKEND_SQL, &[&pid]).await.map(drop)
}

/// Parses a time that the user has given: an age such as `2h`, or any timestamp that PostgreSQL
/// accepts. Returns `None` only if `text` is `None`.
#[boxed]
pub async fn parse_time(
    session: &SqlSession,
    text: Option<&str>,
) -> Result<Option<Timestamp>, Failure> {
    let Some(text) = text else { return Ok(None) };
    if let Some(ago) = parse_duration(text) {
        let ago = at_most(ago, MAX_DURATION)
            .map_err(|requirement| Failure::fixable(format!("the age `{text}` {requirement}")))?;
        let ago = i64::try_from(ago.as_micros()).unwrap_or(i64::MAX);
        return Ok(Some(Timestamp::from_micros(Timestamp::now().as_micros().saturating_sub(ago))));
    }

    let sql = "SELECT (extract(epoch FROM $1::text::timestamptz) * 1000000)::bigint";
    let result = session.query_one(&format!("parsing the time `{text}`"), sql, &[&text]).await;
    let row = result.map_err(|failure| {
        // An invalid time causes a data exception. `SqlSession` hides the server's message for
        // those, because it could quote a row. The user would not learn what is wrong, so
        // the failure is replaced with one that says so.
        if !failure.error_code().is_some_and(|code| code.starts_with(DATA_EXCEPTION)) {
            return failure;
        }
        Failure::fixable(format!("`{text}` is not a time"))
            .fix("use a timestamp or an age, such as `--since '2026-01-02 03:04'` or `--since 2h`")
    })?;
    Ok(Some(Timestamp::from_micros(row.get(0))))
}
