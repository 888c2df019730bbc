//! Calls of PostgreSQL's built-in functions.

use super::SqlSession;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::parse_duration;

const SNAPSHOT: &str = "SELECT coalesce($1::text::pg_snapshot, pg_current_snapshot())::text";

/// The SQLSTATE class of invalid values.
const DATA_EXCEPTION: &str = "22";

const END: &str = "SELECT pg_terminate_backend($1)";

/// Validates the given `pg_snapshot`, or returns the current one.
pub async fn snapshot(session: &SqlSession, given: Option<&str>) -> Result<String, Failure> {
    Ok(session.query_one("reading a snapshot", SNAPSHOT, &[&given]).await?.get(0))
}

/// The server's time, as it prints it.
pub async fn now(session: &SqlSession) -> Result<String, Failure> {
    Ok(session.query_one("reading the time", "SELECT now()::text", &[]).await?.get(0))
}

/// The end of the WAL. Not for polling: some servers refuse the WAL functions.
pub async fn wal_end(session: &SqlSession) -> Result<Lsn, Failure> {
    let doing = "reading the current WAL position";
    let sql = "SELECT pg_current_wal_insert_lsn()::text";
    let end = session.query_one(doing, sql, &[]).await?.get::<_, &str>(0).parse();
    end.map_err(|_| Failure::transient(format!("{doing}: unexpected query result")))
}

/// The timeline being written. `pg_control_checkpoint` reports the old one for a while after a promotion.
pub async fn timeline(session: &SqlSession) -> Result<u32, Failure> {
    let sql =
        "SELECT ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint::oid";
    Ok(session.query_one("reading the timeline", sql, &[]).await?.get(0))
}

pub async fn terminate_backend(session: &SqlSession, doing: &str, pid: i32) -> Result<(), Failure> {
    session.query(doing, END, &[&pid]).await.map(drop)
}

/// A time as PostgreSQL reads it, or so long ago.
pub async fn parse_time(
    session: &SqlSession,
    text: Option<&str>,
) -> Result<Option<Timestamp>, Failure> {
    let Some(text) = text else { return Ok(None) };
    if let Some(ago) = parse_duration(text) {
        let ago = i64::try_from(ago.as_micros()).unwrap_or(i64::MAX);
        return Ok(Some(Timestamp::from_micros(Timestamp::now().as_micros().saturating_sub(ago))));
    }
    let sql = "SELECT (extract(epoch FROM $1::text::timestamptz) * 1000000)::bigint";
    let read = session.query_one(&format!("parsing the time `{text}`"), sql, &[&text]).await;
    let read = read.map_err(|failure| {
        // The server's message for a data exception is withheld, although it quotes only `text`.
        if !failure.peer_code().is_some_and(|code| code.starts_with(DATA_EXCEPTION)) {
            return failure;
        }
        Failure::fixable(format!("`{text}` is not a time"))
            .fix("use a timestamp or an age, such as `--since '2026-01-02 03:04'` or `--since 2h`")
    })?;
    Ok(Some(Timestamp::from_micros(read.get(0))))
}
