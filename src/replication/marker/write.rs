//! All that is ever written to `pgoutbox.relay`.

use tokio_postgres::types::ToSql;
use tracing::debug;

use super::{Decision, Published, Server, StateFormat, read, server};
use crate::failure::Failure;
use crate::lsn::Lsn;
use crate::postgres::SqlSession;
use crate::replication::publication::Places;
use crate::replication::quote::literal;
use crate::replication::slot::{self, Created, SlotInfo};

/// How much two equal writes may differ in length; an event with its commit is longer.
const SLACK: u64 = 256;
/// The least that the limit is ahead of the WAL's end, in bytes.
pub const LEAST_AHEAD: u64 = 1 << 20;

// A slot that was made just now does not publish what was there before it.
const WRITE: &str = "\
INSERT INTO pgoutbox.relay AS relay (slot, system_identifier, timeline, created_lsn, created_at,
                                     published_from, published_to, published_at)
VALUES ($1, $2, $3, $4::text::pg_lsn, $5::text::timestamptz,
        $6::text::pg_snapshot, $6::text::pg_snapshot, $5::text::timestamptz)
ON CONFLICT (slot) DO UPDATE
SET timeline = EXCLUDED.timeline, updated_at = now()
WHERE relay.system_identifier = EXCLUDED.system_identifier";

const WRITE_V0: &str = "\
INSERT INTO pgoutbox.relay AS relay (slot, system_identifier, timeline, created_lsn, created_at)
VALUES ($1, $2, $3, $4::text::pg_lsn, $5::text::timestamptz)
ON CONFLICT (slot) DO UPDATE
SET timeline = EXCLUDED.timeline, updated_at = now()
WHERE relay.system_identifier = EXCLUDED.system_identifier";

/// Writes the marker of a slot that is at `position`. One that is there keeps its position and time,
/// and only gets the timeline. Unless the slot was `created` just now, it is unknown since when it exists.
pub async fn write(
    session: &SqlSession,
    slot: &str,
    server: &Server,
    position: Lsn,
    created: Option<&Created>,
) -> Result<(), Failure> {
    let doing = format!("writing the relay state of slot `{slot}`");
    let (timeline, position) = (i64::from(server.timeline), position.to_string());
    // Everything that only this slot has was written after the server began to make it.
    let began_at = created.map(|created| &created.began_at);
    let snapshot = created.map(|created| &created.snapshot_before);
    let system = &server.system_identifier;
    let parameters: [&(dyn ToSql + Sync); 6] =
        [&slot, system, &timeline, &position, &began_at, &snapshot];
    let sql = match StateFormat::of_table(session).await? {
        StateFormat::V0 => WRITE_V0,
        StateFormat::V1 => WRITE,
    };
    session.query(&doing, sql, &parameters).await.map(drop)
}

// What is there before counts as sent.
const BEGIN_POLLING: &str = "\
INSERT INTO pgoutbox.relay AS relay (slot, system_identifier, timeline, created_lsn, created_at,
                                     published_from, published_to, published_at, polled)
VALUES ($1, $2, $3, pg_current_wal_insert_lsn(), now(), pg_current_snapshot(), pg_current_snapshot(), now(),
        json_build_object('lsn', '0/0', 'rows', 0))
ON CONFLICT (slot) DO UPDATE
SET published_to = coalesce(relay.published_to, EXCLUDED.published_to),
    published_at = coalesce(relay.published_at, EXCLUDED.published_at)
RETURNING created_at = now()";

/// Makes the marker of a relay that polls its tables, from the next row on. One that says how far a relay of this name
/// has come stays as it is. Gives whether there was none.
pub async fn begin_polling(session: &SqlSession, name: &str) -> Result<bool, Failure> {
    let doing = format!("writing the state of relay `{name}`");
    let Server { system_identifier, timeline, .. } = server(session).await?;
    let timeline = i64::from(timeline);
    let row =
        session.query_one(&doing, BEGIN_POLLING, &[&name, &system_identifier, &timeline]).await?;
    Ok(row.get::<_, Option<bool>>(0) == Some(true))
}

/// Changes the marker as `decision` requires: only if the slot was adopted, or the cluster promoted or
/// upgraded.
pub async fn keep(
    session: &SqlSession,
    name: &str,
    decision: &Decision,
    slot: &SlotInfo,
) -> Result<(), Failure> {
    match decision {
        Decision::Run | Decision::RunFromTables | Decision::NeverMade(_) | Decision::Stop(..) => {
            Ok(())
        }
        Decision::Adopt | Decision::RunOnNewTimeline => {
            let position = slot.confirmed_flush_lsn.unwrap_or_default();
            write(session, name, &server(session).await?, position, None).await
        }
        Decision::RunUpgraded => {
            let Server { system_identifier, timeline, .. } = server(session).await?;
            // `pg_upgrade` has made the slot again, and so the entries of the publication.
            let set = format!(
                "system_identifier = {}, timeline = {timeline}, slot_limit = NULL, published_of = NULL",
                literal(&system_identifier),
            );
            update(session, name, &set).await
        }
    }
}

/// Counts what was written while the publication had a gap as settled: it is not asked for again.
pub async fn forget_places(session: &SqlSession, slot: &str) -> Result<(), Failure> {
    update(session, slot, "published_of = NULL").await
}

/// Remembers that the slot is gone: one that appears under its name is not the same.
pub async fn close(session: &SqlSession, slot: &str) -> Result<(), Failure> {
    update(session, slot, "slot_limit = '0/0'").await
}

/// From here on the slot may be confirmed up to `limit`, and no further.
pub async fn set_limit(session: &SqlSession, slot: &str, limit: Lsn) -> Result<(), Failure> {
    debug!(%slot, %limit, "updating the slot's confirmation limit");
    update_read(session, slot, &format!("slot_limit = '{limit}'")).await
}

/// Raises the limit to `position`, which a relay has confirmed without one, unless this is not the slot that
/// it confirmed.
pub async fn raise_limit(session: &SqlSession, name: &str, position: Lsn) -> Result<(), Failure> {
    let slot = slot::describe(session, name).await?;
    let limit = read(session, name).await?.and_then(|marker| marker.limit);
    let is_ours = slot.is_some_and(|slot| slot.confirmed_flush_lsn <= Some(position));
    if is_ours && limit.is_some_and(|limit| Lsn::ZERO < limit && limit < position) {
        return set_limit(session, name, position).await;
    }
    Ok(())
}

/// Sets the limit to where the WAL ends once that is written, as closely as can be known beforehand: the same
/// write is made twice, and the third is as long as the second. Gives the limit.
pub async fn set_last_limit(session: &SqlSession, slot: &str) -> Result<Lsn, Failure> {
    let first = wal_end(session).await?;
    set_limit(session, slot, first.plus(LEAST_AHEAD)).await?;
    let second = wal_end(session).await?;
    set_limit(session, slot, second.plus(LEAST_AHEAD)).await?;
    let third = wal_end(session).await?;
    let limit = third.plus(third.bytes_since(second)).plus(SLACK);
    set_limit(session, slot, limit).await?;
    Ok(limit)
}

pub async fn wal_end(session: &SqlSession) -> Result<Lsn, Failure> {
    let sql = "SELECT pg_current_wal_insert_lsn()::text";
    let row = session.query_one("reading the current WAL position", sql, &[]).await?;
    Ok(row.get::<_, String>(0).parse().unwrap_or(Lsn::ZERO))
}

pub async fn set_places(session: &SqlSession, slot: &str, places: &Places) -> Result<(), Failure> {
    update(session, slot, &format!("published_of = {}", json(places)?)).await
}

/// Every row that the snapshot sees is published, or was there before the slot.
pub async fn set_published(
    session: &SqlSession,
    slot: &str,
    published: &Published,
) -> Result<(), Failure> {
    let Published { snapshot, at, of } = published;
    debug!(%slot, snapshot, "published");
    let (snapshot, at, of) = (literal(snapshot), literal(at), json(of)?);
    let set = format!("published_to = {snapshot}, published_at = {at}, published_of = {of}");
    update_read(session, slot, &set).await
}

fn json(places: &Places) -> Result<String, Failure> {
    let text = serde_json::to_string(places);
    let text = text.map_err(|error| Failure::transient("writing `published_of`").cause(error))?;
    Ok(literal(&text))
}

/// Does nothing under format 0, which has none of the columns.
async fn update(session: &SqlSession, slot: &str, set: &str) -> Result<(), Failure> {
    if StateFormat::of_table(session).await? == StateFormat::V0 {
        return Ok(());
    }
    update_where(session, set, &format!("slot = {}", literal(slot))).await
}

/// The same for what a session knows that reads the slot: nothing, if by now the tables are to be read in its place.
async fn update_read(session: &SqlSession, slot: &str, set: &str) -> Result<(), Failure> {
    update_where(session, set, &format!("slot = {} AND polled IS NULL", literal(slot))).await
}

/// What is written must survive a crash of the server, since a later session compares it, and must not wait
/// for a standby that is away.
async fn update_where(session: &SqlSession, set: &str, condition: &str) -> Result<(), Failure> {
    let sql = format!(
        "BEGIN; SET LOCAL synchronous_commit = local; SET LOCAL lock_timeout = '2s'; \
         UPDATE pgoutbox.relay SET {set}, updated_at = now() WHERE {condition}; COMMIT"
    );
    let written = session.batch("writing `pgoutbox.relay`", &sql).await;
    if written.is_err() {
        // The connection may be gone as well.
        drop(session.batch("rolling back", "ROLLBACK").await);
    }
    written
}
