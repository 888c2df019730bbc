//! What the relay writes.

use std::collections::HashSet;

use super::lookup::{place_arrays, rows_at};
use super::stored::{COLUMNS, REFUSAL, StoredEvent, StoredRefusal};
use super::{ParkingHolder, own_row};
use crate::outbox::Place;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::literal;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::relay::parked::{Fate, ParkedEvent, Refusal};

/// What came of [`park`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParkedWrite {
    /// The end of the WAL after the write's commit: from here on the position may pass the events.
    pub position: Lsn,
    /// Events that could not be kept: a value was too large to be read, and its row is gone; or another event, of an
    /// earlier configuration, has the place. They must stay where they are.
    pub missing: Vec<Place>,
}

/// Keeps these events. One that is there stays as it is, but takes the newer refusal; it can become dead, and never
/// comes back to life here. A halted copy also takes the new fate and queue.
pub async fn park(
    session: &SqlSession,
    holder: &ParkingHolder,
    events: &[ParkedEvent],
) -> Result<ParkedWrite, Failure> {
    let mut stored = Vec::with_capacity(events.len());
    for event in events {
        let row = StoredEvent::new(event, holder.column);
        // What is not sent from here needs no value.
        let is_whole = event.fate != Fate::Parked || !row.is_partial();
        if is_whole || own_row::exists(session, &event.event, &event.id).await? {
            stored.push(row);
        }
    }
    let doing = "writing to `pgoutbox.parked`";
    let rows =
        serde_json::to_string(&stored).map_err(|error| Failure::definite(doing).cause(error))?;
    drop(stored);
    let written = holder.change(session, doing, &insert(), &[&rows]).await?;
    let written: HashSet<Place> = written.into_iter().collect();
    let places = events.iter().map(|event| event.place);
    Ok(ParkedWrite {
        position: holder.barrier(session).await?,
        missing: places.filter(|place| !written.contains(place)).collect(),
    })
}

/// Takes the rows as one JSON array: values of any number, which no array of PostgreSQL's can have in each row.
///
/// The same place can be another event's after a change of the configuration. One of them has to wait for the other then,
/// since the relay knows them by their places.
fn insert() -> String {
    let names = COLUMNS.map(|(name, _)| name).join(", ");
    let given = COLUMNS.map(|(name, _)| format!("given.{name}")).join(", ");
    let typed = COLUMNS.map(|(name, kind)| format!("{name} {kind}")).join(", ");
    let refusal = REFUSAL.map(|name| {
        format!(
            "{name} = CASE WHEN excluded.reason IS NULL THEN kept.{name} ELSE excluded.{name} END"
        )
    });
    let queue = ["sink", "destination", "key", "unit_hash"].map(|name| {
        format!("{name} = CASE WHEN kept.fate = 'halted' THEN excluded.{name} ELSE kept.{name} END")
    });
    let hash = unit_hash("given", "given");
    let rows_at_place = rows_at("$1", "given");
    format!(
        "INSERT INTO pgoutbox.parked AS kept (slot, {names}, id_hash, unit_hash)
         SELECT holder.slot, {given}, hashtextextended(given.id, 0), {hash}
         FROM holder CROSS JOIN json_to_recordset($3::text::json) AS given ({typed})
         WHERE NOT EXISTS (
             SELECT FROM {rows_at_place} AS other
             WHERE other.id <> given.id AND other.fate IN ('parked', 'halted'))
         ON CONFLICT (slot, commit_lsn, ordinal, id_hash) DO UPDATE
         SET fate = CASE
                 WHEN kept.fate = 'halted' THEN excluded.fate
                 WHEN kept.fate = 'parked' AND excluded.fate IN ('dead', 'skipped') THEN excluded.fate
                 ELSE kept.fate
             END,
             {}, {}",
        queue.join(", "),
        refusal.join(", ")
    )
}

/// The SQL expression for `unit_hash`. The relation `route` has the sink, key and place, and `table` has the table's name.
pub(super) fn unit_hash(route: &str, table: &str) -> String {
    format!(
        "hashtextextended(
             ROW({route}.sink, {table}.table_schema, {table}.table_name, {route}.key,
                 CASE WHEN {route}.key IS NULL THEN ({route}.commit_lsn, {route}.ordinal) END)::text,
             0)"
    )
}

/// The condition that the row `kept` is a waiting event of the slot `$1` at one of the places in `$3` and `$4`.
fn is_at_places() -> String {
    let rows_at_place = rows_at("$1", "place");
    format!(
        "kept.fate IN ('parked', 'halted') AND kept.ctid = ANY (ARRAY(
             SELECT found.ctid
             FROM unnest($3::text[]::pg_lsn[], $4::bigint[]) AS place (commit_lsn, ordinal)
             CROSS JOIN LATERAL {rows_at_place} AS found))"
    )
}

/// Forgets events that were delivered. Gives the end of the WAL after the commit.
pub async fn remove(
    session: &SqlSession,
    holder: &ParkingHolder,
    places: &[Place],
) -> Result<Lsn, Failure> {
    let (positions, ordinals) = place_arrays(places);
    let sql = format!("DELETE FROM pgoutbox.parked AS kept USING holder WHERE {}", is_at_places());
    let doing = "removing from `pgoutbox.parked`";
    holder.change(session, doing, &sql, &[&positions, &ordinals]).await?;
    holder.barrier(session).await
}

/// Notes that a parked event was refused again.
pub async fn refuse(
    session: &SqlSession,
    holder: &ParkingHolder,
    place: Place,
    refusal: &Refusal,
) -> Result<(), Failure> {
    note(session, holder, place, refusal, "fate = kept.fate").await
}

/// Notes that a parked event was refused for good: it stays, and its key goes on without it.
pub async fn bury(
    session: &SqlSession,
    holder: &ParkingHolder,
    place: Place,
    refusal: &Refusal,
) -> Result<(), Failure> {
    let change = match &refusal.letter {
        None => "fate = 'dead'".to_owned(),
        Some(letter) => format!(
            "key = NULL, destination = {}, unit_hash = (
                 SELECT {} FROM (SELECT kept.sink, NULL::text[] AS key, kept.commit_lsn, kept.ordinal) AS alone)",
            literal(&holder.column.escape(letter.destination.as_bytes())),
            unit_hash("alone", "kept")
        ),
    };
    note(session, holder, place, refusal, &change).await
}

async fn note(
    session: &SqlSession,
    holder: &ParkingHolder,
    place: Place,
    refusal: &Refusal,
    change: &str,
) -> Result<(), Failure> {
    let doing = "updating `pgoutbox.parked`";
    let (positions, ordinals) = place_arrays(&[place]);
    let refusal = serde_json::to_string(&StoredRefusal::new(Some(refusal), holder.column))
        .map_err(|error| Failure::definite(doing).cause(error))?;
    let names = REFUSAL.join(", ");
    let typed = COLUMNS.into_iter().filter(|(name, _)| REFUSAL.contains(name));
    let typed: Vec<_> = typed.map(|(name, kind)| format!("{name} {kind}")).collect();
    let sql = format!(
        "UPDATE pgoutbox.parked AS kept SET {change}, ({names}) = (
             SELECT {names} FROM json_to_record($5::text::json) AS given ({}))
         FROM holder WHERE {}",
        typed.join(", "),
        is_at_places()
    );
    holder.change(session, doing, &sql, &[&positions, &ordinals, &refusal]).await.map(drop)
}
