//! Inserts, updates and removes the relay's events in `pgoutbox.parked`, for the store's worker.

use std::collections::HashSet;

use pgoutbox_outbox::{Place, Value};
use pgoutbox_postgres_client::{SqlSession, functions};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_table::PgSnapshot;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{error, warn};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::parked::{ParkedEvent, ParkedState, Refusal};
use tokio_postgres::types::ToSql;

use super::lookup::{place_arrays, rows_at_place_sql};
use super::stored::{
    COLUMNS, ERASED_CLASS, REFUSAL_COLUMNS, StoredEvent, StoredRefusal, column_arrays,
    rows_from_arrays_sql,
};
use super::value_row::{Accept, ValueRow, event_and_value_locations_sql};
use super::{EpochClaim, outbox_row};

/// The result of [`park`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParkedWrite {
    /// The end of the WAL after the write's commit. The events may be confirmed once this position
    /// is durable.
    pub barrier: Lsn,
    /// The events that could not be stored, and so remain unsettled. Either an omitted value
    /// could not be copied from its outbox row, or an event that was parked under an earlier
    /// configuration occupies the place.
    pub missing: Vec<Place>,
}

/// Stores `events`. An event that is already stored keeps its row, which is updated with the newer
/// refusal. A `parked` event can become `dead` or `skipped` here, but never the reverse. A `halted`
/// event takes whatever state and queue it is given.
pub async fn park(
    session: &SqlSession,
    claim: &EpochClaim,
    events: &[ParkedEvent],
) -> Result<ParkedWrite, Failure> {
    let mut stored = Vec::with_capacity(events.len());
    let mut uncopied = Vec::new();
    for event in events {
        let row = StoredEvent::new(event, claim.encoding);
        // A halted event stays unsettled, so its source still has its values.
        if !row.has_omitted_values() || event.state == ParkedState::Halted {
            stored.push(row);
            continue;
        }
        match copy_omitted_values(session, claim, event, &row).await? {
            CopyOutcome::Copied => stored.push(row),
            CopyOutcome::NotYetVisible => {}
            CopyOutcome::OnlyInSource => uncopied.push(event),
            CopyOutcome::Lost => {
                error!(
                    event = event.id,
                    fix = "restore the event's outbox row, or skip the event",
                    "an oversized event is stored without its value, which is lost: no outbox row has it"
                );
                stored.push(row);
            }
        }
    }
    if let Some(first) = uncopied.first() {
        warn!(
            event = first.id,
            events = uncopied.len(),
            fix = "raise `max_event_size` in the source's settings",
            "an oversized event cannot be parked, and holds back the position: its outbox row is missing, changed or unreadable"
        );
    }

    let context = "writing to `pgoutbox.parked`";
    let arrays = column_arrays(stored);
    let mut parameters: Vec<&(dyn ToSql + Sync)> = Vec::new();
    for array in &arrays {
        parameters.push(array);
    }
    let written = claim.execute_fenced(session, context, &upsert_sql(), &parameters).await?;

    let written: HashSet<Place> = written.into_iter().collect();
    let places = events.iter().map(|event| event.place);
    Ok(ParkedWrite {
        barrier: claim.barrier(session).await?,
        missing: places.filter(|place| !written.contains(place)).collect(),
    })
}

/// The result of [`copy_omitted_values`].
enum CopyOutcome {
    Copied,
    /// The slot has delivered a commit that queries do not see yet, for example because it waits
    /// for a synchronous standby. A later write can find the row.
    NotYetVisible,
    /// The values cannot be copied, but the source can deliver them again for as long as the event
    /// stays unsettled.
    OnlyInSource,
    /// The values cannot be copied, and waiting would not save them. The event is stored without
    /// them, so that its loss stays on record.
    Lost,
}

/// Creates the value row of `event`, which is about to be stored as `row`.
async fn copy_omitted_values(
    session: &SqlSession,
    claim: &EpochClaim,
    event: &ParkedEvent,
    row: &StoredEvent<'_>,
) -> Result<CopyOutcome, Failure> {
    // This check comes first, because the commit may become visible just after a failed copy.
    let is_logical_message = event.event.shape.schema.is_empty();
    if !claim.reads_tables && !is_logical_message && !sees_commit(session, event).await? {
        return Ok(CopyOutcome::NotYetVisible);
    }
    let accept = if claim.reads_tables { Accept::CurrentValues } else { Accept::OriginalLengths };
    if ValueRow::of(&claim.slot, row).ensure(session, event, accept).await? {
        return Ok(CopyOutcome::Copied);
    }

    // A dead letter or a skipped event must not hold back the position.
    if event.state != ParkedState::Parked {
        return Ok(CopyOutcome::Lost);
    }
    // The store also omits very large values that the relay has in memory, and can still send.
    let lacks_value = event.event.tuple.values().any(|value| matches!(value, Value::Omitted(_)));
    let is_lost = lacks_value
        && claim.reads_tables
        && outbox_row::is_gone(session, &event.event, &event.id).await?;
    Ok(if is_lost { CopyOutcome::Lost } else { CopyOutcome::OnlyInSource })
}

/// Whether queries see the transaction that wrote `event`.
async fn sees_commit(session: &SqlSession, event: &ParkedEvent) -> Result<bool, Failure> {
    let text = functions::snapshot(session, /* given */ None).await?;
    let snapshot = text.parse::<PgSnapshot>();
    Ok(snapshot.is_ok_and(|snapshot| snapshot.sees(snapshot.widen_xid(event.transaction.xid))))
}

/// Returns the upsert for [`park`]. The parameters from `$3` on are the [`column_arrays`].
///
/// After a configuration change, two events can have the same place. The relay identifies waiting
/// events by their places, so the second is not inserted while the first still waits.
fn upsert_sql() -> String {
    let names = COLUMNS.map(|(name, _)| name).join(", ");
    let given = COLUMNS.map(|(name, _)| format!("given.{name}")).join(", ");
    let given_rows = rows_from_arrays_sql(/* first_parameter */ 3);
    // On a conflict, the stored refusal stays unless the new row has one, and only a halted event
    // moves to another queue. An erased event takes no refusal, which could quote its values.
    let keeps_refusal = format!("excluded.reason IS NULL OR kept.class LIKE '{ERASED_CLASS}%'");
    let refusal_assignments = REFUSAL_COLUMNS.map(|name| {
        format!("{name} = CASE WHEN {keeps_refusal} THEN kept.{name} ELSE excluded.{name} END")
    });
    let queue_assignments = ["sink", "destination", "key", "unit_hash"].map(|name| {
        format!("{name} = CASE WHEN kept.fate = 'halted' THEN excluded.{name} ELSE kept.{name} END")
    });
    // `given` is the SQL alias of the new row. It has the sink, key and place as well as the
    // table's name, so it is passed for both parameters.
    let hash = queue_hash_sql("given", "given");
    let rows_at_place = rows_at_place_sql("$1", "given");

    format!(
        "INSERT INTO pgoutbox.parked AS kept (slot, {names}, id_hash, unit_hash)
         SELECT claim.slot, {given}, hashtextextended(given.id, 0), {hash}
         FROM claim CROSS JOIN {given_rows} AS given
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
        queue_assignments.join(", "),
        refusal_assignments.join(", ")
    )
}

/// Returns the SQL expression for `unit_hash`. `route` names the relation that has the sink, key
/// and place, and `table` the one that has the table's name. An event without a key hashes its
/// place, and so has a queue of its own.
pub(super) fn queue_hash_sql(route: &str, table: &str) -> String {
    format!(
        "hashtextextended(
             ROW({route}.sink, {table}.table_schema, {table}.table_name, {route}.key,
                 CASE WHEN {route}.key IS NULL THEN ({route}.commit_lsn, {route}.ordinal) END)::text,
             0)"
    )
}

/// Returns the condition that the row `kept` belongs to a waiting event at one of the places in
/// `$3` (LSNs) and `$4` (ordinals). `locations` is a select list with the `ctid` of each such row,
/// in which `found` is the event.
fn is_at_places_sql(locations: &str) -> String {
    let rows_at_place = rows_at_place_sql("$1", "place");
    format!(
        "kept.fate IN ('parked', 'halted') AND kept.ctid = ANY (ARRAY(
             SELECT {locations}
             FROM unnest($3::text[]::pg_lsn[], $4::bigint[]) AS place (commit_lsn, ordinal)
             CROSS JOIN LATERAL {rows_at_place} AS found
             WHERE found.fate IN ('parked', 'halted')))"
    )
}

/// Deletes events that were delivered, with their value rows, and returns the barrier of that
/// write.
#[boxed]
pub async fn remove(
    session: &SqlSession,
    claim: &EpochClaim,
    places: &[Place],
) -> Result<Lsn, Failure> {
    let (positions, ordinals) = place_arrays(places);
    let is_removed = is_at_places_sql(&event_and_value_locations_sql("found"));
    let sql = format!("DELETE FROM pgoutbox.parked AS kept USING claim WHERE {is_removed}");
    let context = "removing from `pgoutbox.parked`";
    claim.execute_fenced(session, context, &sql, &[&positions, &ordinals]).await?;
    claim.barrier(session).await
}

/// Records that a parked event was rejected again. Its state does not change.
pub async fn record_rejection(
    session: &SqlSession,
    claim: &EpochClaim,
    place: Place,
    refusal: &Refusal,
) -> Result<(), Failure> {
    let keep_state = "fate = kept.fate";
    update_refusal(session, claim, place, refusal, keep_state).await
}

/// Turns a permanently rejected event into a dead letter. It stays stored, and its key continues
/// without it.
///
/// If it has yet to reach a dead-letter destination, it stays `parked` for that destination, in a
/// queue of its own.
pub async fn make_dead_letter(
    session: &SqlSession,
    claim: &EpochClaim,
    place: Place,
    refusal: &Refusal,
) -> Result<(), Failure> {
    // `letter` is set if there is a dead-letter destination to reach. Removing the key gives the
    // event a queue of its own, whose `unit_hash` is computed from `alone`: the stored row as
    // it will be without its key.
    let assignments = match &refusal.letter {
        None => "fate = 'dead'".to_owned(),
        Some(dead_letter) => format!(
            "key = NULL, destination = {}, unit_hash = (
                 SELECT {} FROM (SELECT kept.sink, NULL::text[] AS key, kept.commit_lsn, kept.ordinal) AS alone)",
            literal(&claim.encoding.escape(dead_letter.destination.as_bytes())),
            queue_hash_sql("alone", "kept")
        ),
    };
    update_refusal(session, claim, place, refusal, &assignments).await
}

/// Stores `refusal` for the waiting event at `place`. `assignments` is a further part of the `SET`
/// clause.
async fn update_refusal(
    session: &SqlSession,
    claim: &EpochClaim,
    place: Place,
    refusal: &Refusal,
    assignments: &str,
) -> Result<(), Failure> {
    let context = "updating `pgoutbox.parked`";
    let (positions, ordinals) = place_arrays(&[place]);
    let refusal = serde_json::to_string(&StoredRefusal::new(Some(refusal), claim.encoding))
        .map_err(|error| Failure::definite(context).cause(error))?;

    let names = REFUSAL_COLUMNS.join(", ");
    let column_definitions = COLUMNS.into_iter().filter(|(name, _)| REFUSAL_COLUMNS.contains(name));
    let column_definitions: Vec<_> =
        column_definitions.map(|(name, kind)| format!("{name} {kind}")).collect();
    let sql = format!(
        "UPDATE pgoutbox.parked AS kept SET {assignments}, ({names}) = (
             SELECT {names} FROM json_to_record($5::text::json) AS given ({}))
         FROM claim WHERE {}",
        column_definitions.join(", "),
        is_at_places_sql("found.ctid")
    );
    claim.execute_fenced(session, context, &sql, &[&positions, &ordinals, &refusal]).await.map(drop)
}
