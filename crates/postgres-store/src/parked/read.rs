//! Reads `pgoutbox.parked`: a summary when a session starts, and pages of events when the relay
//! retries them.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;

use bytes::BytesMut;
use pgoutbox_config::PostgresConfig;
use pgoutbox_outbox::{OutboxEvent, Place, Shape, Transaction, Tuple, Value};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::parked::{ParkedEvent, ParkedPage, ParkedQueueSummary, ParkedTotals};
use serde::Deserialize;
use tokio_postgres::Row;
use tokio_postgres::types::{PgLsn, ToSql};

use super::fallbacks::is_fallback_sql;
use super::lookup::{place_arrays, rows_at_place_sql};
use super::shapes::StoredShapes;
use super::stored::{
    COLUMNS, ColumnReader, StoredEvent, StoredRefusal, StoredRowError, unescape_key,
    unescape_string,
};
use super::value_row::{Accept, ValueRow};

const ERROR_CONTEXT: &str = "reading `pgoutbox.parked`";
/// In a [`Tuple`], a value is preceded by its kind and its length.
const VALUE_HEADER_BYTES: usize = 5;

/// Selects the first event of each queue, and the number of its events. An event without a key has
/// a queue of its own, because its `unit_hash` includes its place.
fn queues_query() -> String {
    let rows_at_first_place = rows_at_place_sql("$1", "unit");
    let is_fallback = is_fallback_sql();
    // Each place is converted to an array of two numbers, so that `min` can find the first of each
    // queue. Subtracting `0/0` turns an LSN into a number, and adding that number to `0/0`
    // turns it back.
    format!(
        "SELECT first.sink, first.table_schema, first.table_name, first.key, first.commit_lsn, first.ordinal,
                first.destination, first.id, first.code, first.reason, first.fix, first.class, first.attempts,
                first.first_tried_at, first.last_tried_at, unit.events
         FROM (SELECT '0/0'::pg_lsn + place[1]::numeric AS commit_lsn, place[2] AS ordinal, events
               FROM (SELECT min(ARRAY[(commit_lsn - '0/0'::pg_lsn)::bigint, ordinal]) AS place, count(*) AS events
                     FROM pgoutbox.parked
                     WHERE slot = $1 AND fate = 'parked' AND NOT {is_fallback}
                     GROUP BY unit_hash, sink, table_schema, table_name, key) AS grouped) AS unit
         CROSS JOIN LATERAL {rows_at_first_place} AS first
         WHERE first.fate = 'parked'"
    )
}

/// The first event of a queue, with its texts still escaped.
#[derive(Deserialize)]
struct QueueRow {
    sink: Option<String>,
    table_schema: String,
    table_name: String,
    key: Option<Vec<Option<Cow<'static, str>>>>,
    commit_lsn: Lsn,
    ordinal: u32,
    destination: String,
    id: String,
    /// The history of the event's failed deliveries.
    #[serde(flatten)]
    refusal: StoredRefusal,
    /// The number of events in the queue.
    events: u64,
}

/// Returns a summary of each of the relay's queues, oldest first.
#[boxed]
pub async fn queues(session: &SqlSession, slot: &str) -> Result<Vec<ParkedQueueSummary>, Failure> {
    let mut found = session.read::<QueueRow>(ERROR_CONTEXT, &queues_query(), &[&slot]).await?;
    // The server would need a temporary file to sort many of these wide rows.
    found.sort_unstable_by_key(|row| (row.commit_lsn, row.ordinal));
    let summarize = |row: QueueRow| ParkedQueueSummary {
        sink: row.sink.as_deref().map(unescape_string),
        schema: unescape_string(&row.table_schema),
        table: unescape_string(&row.table_name),
        key: unescape_key(row.key.as_deref()),
        first: Place { commit_lsn: row.commit_lsn, ordinal: row.ordinal },
        // A fix encloses its commands in backticks, and may contain the destination's name. If that
        // name has a backtick too, part of it could be mistaken for a command, so the fix
        // is dropped.
        refusal: row.refusal.without_ambiguous_fix(&row.destination).to_refusal(),
        destination: unescape_string(&row.destination),
        id: unescape_string(&row.id),
        events: row.events,
    };
    Ok(found.into_iter().map(summarize).collect())
}

/// Returns the place and ID of each settled event that is stored at or after `commit_lsn`, so that
/// the relay recognizes it if the slot sends it again. The ID is needed because a place may be
/// another event's after a configuration change.
pub async fn settled_since(
    session: &SqlSession,
    slot: &str,
    commit_lsn: Lsn,
) -> Result<HashSet<(Place, String)>, Failure> {
    #[derive(Deserialize)]
    struct SettledPlaceRow {
        commit_lsn: Lsn,
        ordinal: u32,
        id: String,
    }
    let sql = "SELECT commit_lsn, ordinal, id FROM pgoutbox.parked
               WHERE slot = $1 AND commit_lsn >= $2::text::pg_lsn AND fate <> 'halted'";
    let rows = session
        .read::<SettledPlaceRow>(ERROR_CONTEXT, sql, &[&slot, &commit_lsn.to_string()])
        .await?;
    let place_and_id = |SettledPlaceRow { commit_lsn, ordinal, id }| {
        (Place { commit_lsn, ordinal }, unescape_string(&id))
    };
    Ok(rows.into_iter().map(place_and_id).collect())
}

/// A stored event that is settled: it is parked, a dead letter or skipped.
#[derive(Clone, Debug, Deserialize)]
pub struct SettledEvent {
    pub table_schema: String,
    pub table_name: String,
    pub id: String,
    /// Whether the event is a dead letter or skipped, so that the relay does not retry it.
    pub is_given_up: bool,
}

/// Returns all settled events that the relay has stored.
#[boxed]
pub async fn settled_events(
    session: &SqlSession,
    slot: &str,
) -> Result<Vec<SettledEvent>, Failure> {
    let sql = "SELECT table_schema, table_name, id, fate <> 'parked' AS is_given_up
               FROM pgoutbox.parked WHERE slot = $1 AND fate <> 'halted'";
    let found = session.read::<SettledEvent>(ERROR_CONTEXT, sql, &[&slot]).await?;
    let unescape = |event: SettledEvent| SettledEvent {
        table_schema: unescape_string(&event.table_schema),
        table_name: unescape_string(&event.table_name),
        id: unescape_string(&event.id),
        ..event
    };
    Ok(found.into_iter().map(unescape).collect())
}

/// Returns the number and size of the relay's parked events and dead letters, without fallbacks.
#[boxed]
pub async fn totals(session: &SqlSession, slot: &str) -> Result<ParkedTotals, Failure> {
    let sql = format!(
        "SELECT count(*) AS events, coalesce(sum(size), 0)::bigint AS bytes
         FROM pgoutbox.parked WHERE slot = $1 AND fate IN ('parked', 'dead') AND NOT {}",
        is_fallback_sql()
    );
    let found = session.read(ERROR_CONTEXT, &sql, &[&slot]).await?;
    Ok(found.into_iter().next().unwrap_or_default())
}

/// Loads one page of events from each queue, starting at its place in `page_starts`.
///
/// Queues are read in that order until the events total `max_bytes`, but at least one event is
/// loaded. An empty page means that the row at the requested place is gone, or that its queue has
/// no parked event from there on. A queue without a page may not have fit, and must be requested
/// again.
///
/// Columns get their roles from the current configuration. If their table is no longer configured,
/// they have none. A logical message keeps the roles that its prefix had last.
#[boxed]
pub async fn load(
    session: &SqlSession,
    slot: &str,
    source: &PostgresConfig,
    catalog: &Catalog,
    page_starts: &[Place],
    max_events_per_page: usize,
    max_bytes: usize,
) -> Result<Vec<ParkedPage>, Failure> {
    let (positions, ordinals) = place_arrays(page_starts);
    let to_bigint = |number| i64::try_from(number).unwrap_or(i64::MAX);
    // The query looks at one extra event, to find where the queue's next page starts.
    let row_limit = to_bigint(max_events_per_page).saturating_add(1);
    let byte_limit = to_bigint(max_bytes);
    let parameters: [&(dyn ToSql + Sync); 5] =
        [&slot, &positions, &ordinals, &row_limit, &byte_limit];
    let found = session.query_in_index_order(ERROR_CONTEXT, &pages_query(), &parameters).await?;

    let mut pages: Vec<ParkedPage> = Vec::new();
    let mut shapes = StoredShapes::new(source, catalog);
    let mut loaded_bytes = 0;
    for row in found {
        let LoadedRow { stored, page_index, next } = LoadedRow::decode(&row)
            .map_err(|error| Failure::definite(ERROR_CONTEXT).cause(error))?;
        let Some(first) = page_starts.get(page_index).copied() else { continue };
        let mut event = decode_event(&stored, shapes.look_up(session, &stored).await?);
        if stored.has_omitted_values() {
            fetch_omitted(session, slot, source, &stored, &mut event).await?;
        }
        loaded_bytes += event.event.tuple.size();
        match pages.last_mut().filter(|page| page.first == first) {
            Some(page) => {
                page.events.push(event);
                page.next = next;
            }
            None => pages.push(ParkedPage { first, events: vec![event], next }),
        }
        // The query's limit does not cover the values that are fetched from value rows.
        if loaded_bytes >= max_bytes {
            break;
        }
    }

    if source.needs_declarations {
        add_declarations(session, source, &mut pages).await?;
    }
    Ok(add_pages_for_removed_queues(page_starts, pages))
}

/// Adds the catalog's *declarations* to the events: the details of each column, such as its
/// default. Kafka Connect's encodings need them to treat these events like live ones.
async fn add_declarations(
    session: &SqlSession,
    source: &PostgresConfig,
    pages: &mut [ParkedPage],
) -> Result<(), Failure> {
    // Each pair is a stored shape and the same shape with declarations.
    let mut cache: Vec<(Arc<Shape>, Arc<Shape>)> = Vec::new();
    let events: Vec<_> = pages.iter_mut().flat_map(|page| &mut page.events).collect();
    for ParkedEvent { event, .. } in events {
        event.shape = match cache.iter().find(|(stored, _)| Arc::ptr_eq(stored, &event.shape)) {
            Some((_, declared)) => Arc::clone(declared),
            None => {
                let declared = Catalog::add_declarations(session, source, &event.shape).await?;
                cache.push((Arc::clone(&event.shape), Arc::clone(&declared)));
                declared
            }
        };
    }
    Ok(())
}

/// Selects a [`LoadedRow`] for each event to load. It finds the events without their values, and
/// then reads those that fit.
///
/// 1. `wanted` has the start of each page, from the LSNs in `$2` and the ordinals in `$3`. `nth`
///    numbers the pages from 1.
/// 2. `first` is the event at that place in the slot `$1`, which identifies the queue. If several
///    rows have that place, a parked one wins.
/// 3. `unit` has up to `$4` events of that queue. That is one more than a page, and the extra event
///    only supplies the next place.
/// 4. `found` adds `total`, the running sum of the sizes, which `$5` limits. The condition `total =
///    size` exempts the very first event.
/// 5. `event` fetches each remaining row in full by its `ctid`. `OFFSET 0` keeps the planner from
///    turning that lookup into a join.
///
/// Step 3 must use the index `parked_unit`, which sorts by `unit_hash` and then by place. It
/// therefore bounds `unit_hash` with `>=` and `<=`. With `=`, the planner would drop that column
/// from the `ORDER BY`, and could choose the primary key, which sorts by place alone and would scan
/// the events of all other queues too.
fn pages_query() -> String {
    let event = COLUMNS.map(|(name, _)| format!("event.{name}")).join(", ");
    let rows_at_wanted_place = rows_at_place_sql("$1", "wanted");
    format!(
        "SELECT {event}, found.nth - 1 AS page_index, found.next_commit_lsn, found.next_ordinal
         FROM (
             SELECT wanted.nth, unit.*,
                    row_number() OVER page AS number,
                    lead(unit.commit_lsn) OVER page AS next_commit_lsn,
                    lead(unit.ordinal) OVER page AS next_ordinal,
                    sum(unit.size) OVER (ORDER BY wanted.nth, unit.commit_lsn, unit.ordinal) AS total
             FROM unnest($2::text[]::pg_lsn[], $3::bigint[]) WITH ORDINALITY
                  AS wanted (commit_lsn, ordinal, nth)
             CROSS JOIN LATERAL (
                 SELECT * FROM {rows_at_wanted_place} AS at_place
                 ORDER BY fate = 'parked' DESC LIMIT 1) AS first
             CROSS JOIN LATERAL (
                 SELECT queued.ctid AS location, queued.commit_lsn, queued.ordinal, queued.size
                 FROM pgoutbox.parked AS queued
                 WHERE queued.slot = $1 AND queued.fate = 'parked'
                   AND (queued.unit_hash, queued.commit_lsn, queued.ordinal)
                       >= (first.unit_hash, wanted.commit_lsn, wanted.ordinal)
                   AND queued.unit_hash <= first.unit_hash
                   AND (queued.sink, queued.table_schema, queued.table_name, queued.key)
                       IS NOT DISTINCT FROM (first.sink, first.table_schema, first.table_name, first.key)
                 ORDER BY queued.unit_hash, queued.commit_lsn, queued.ordinal LIMIT $4::bigint) AS unit
             WINDOW page AS (PARTITION BY wanted.nth ORDER BY unit.commit_lsn, unit.ordinal)
         ) AS found
         CROSS JOIN LATERAL (SELECT * FROM pgoutbox.parked WHERE ctid = found.location OFFSET 0) AS event
         WHERE found.number < $4::bigint AND (found.total <= $5::bigint OR found.total = found.size)
         ORDER BY found.nth, found.commit_lsn, found.ordinal"
    )
}

/// One event of a loaded page.
struct LoadedRow<'a> {
    stored: StoredEvent<'a>,
    /// Which of the requested pages the event belongs to.
    page_index: usize,
    /// The next event in its queue, whether or not that was loaded too.
    next: Option<Place>,
}

impl<'a> LoadedRow<'a> {
    fn decode(row: &'a Row) -> Result<Self, StoredRowError> {
        let mut columns = ColumnReader::new(row);
        let stored = StoredEvent::decode(&mut columns)?;
        let page_index: i64 = columns.read("page_index")?;
        let next_commit_lsn: Option<PgLsn> = columns.read("next_commit_lsn")?;
        let next_ordinal: Option<i64> = columns.read("next_ordinal")?;
        let next = match next_commit_lsn.zip(next_ordinal) {
            Some((lsn, ordinal)) => {
                Some(Place { commit_lsn: Lsn::new(lsn.into()), ordinal: ordinal.try_into()? })
            }
            None => None,
        };
        Ok(Self { stored, page_index: page_index.try_into()?, next })
    }
}

/// Adds an empty page for each queue that had nothing to load. A queue that was requested after the
/// last loaded page gets no empty page, because the byte limit may be the only reason why it
/// returned no events.
fn add_pages_for_removed_queues(
    page_starts: &[Place],
    mut pages: Vec<ParkedPage>,
) -> Vec<ParkedPage> {
    let last = pages.last().map(|page| page.first);
    let before_last = page_starts.iter().take_while(|first| Some(**first) != last);
    let loaded: HashSet<Place> = pages.iter().map(|page| page.first).collect();
    let gone: Vec<Place> = before_last.copied().filter(|first| !loaded.contains(first)).collect();
    pages.extend(gone.into_iter().map(|first| ParkedPage {
        first,
        events: Vec::new(),
        next: None,
    }));
    pages
}

/// Adds the event's omitted values from its value row, if the whole event fits `max_event_size`.
///
/// An event without a value row gets one now, whether or not it fits. An earlier release may have
/// parked it, or an operator may have restored its outbox row.
pub(super) async fn fetch_omitted(
    session: &SqlSession,
    slot: &str,
    source: &PostgresConfig,
    stored: &StoredEvent<'_>,
    event: &mut ParkedEvent,
) -> Result<(), Failure> {
    let value_row = ValueRow::of(slot, stored);
    if !value_row.ensure(session, event, Accept::CurrentValues).await? {
        event.is_value_missing = true;
        return Ok(());
    }
    let remaining_bytes = source.limits.max_event_size.saturating_sub(event.event.tuple.size());
    if let Some(values) = value_row.read(session, remaining_bytes).await? {
        event.event.tuple = build_tuple(stored, &values);
    }
    Ok(())
}

/// Decodes a stored event, without its omitted values.
pub(super) fn decode_event(stored: &StoredEvent<'_>, shape: Arc<Shape>) -> ParkedEvent {
    ParkedEvent {
        place: stored.place(),
        transaction: Transaction {
            xid: stored.xid,
            commit_lsn: stored.commit_lsn,
            commit_time_micros: stored.committed_at.as_micros(),
        },
        event: OutboxEvent { shape, tuple: build_tuple(stored, /* fetched_values */ &[]) },
        id: unescape_string(&stored.id),
        sink: stored.sink.as_deref().map(unescape_string),
        destination: unescape_string(&stored.destination),
        key: unescape_key(stored.key.as_deref()),
        refusal: stored.refusal.to_refusal(),
        state: stored.state,
        is_value_missing: false,
    }
}

/// Builds the event's row. `fetched_values` has the omitted values in column order, or is empty if
/// they were not read.
fn build_tuple(stored: &StoredEvent<'_>, fetched_values: &[Vec<u8>]) -> Tuple {
    let values: Vec<_> = (0..stored.column_values.len()).map(|index| stored.value(index)).collect();
    let lengths = stored.column_lengths.iter().flatten().chain(std::iter::repeat(&None));
    let mut fetched_values = fetched_values.iter();
    let values = values.iter().zip(lengths).map(|(value, length)| match (value, length) {
        (Some(value), _) => Value::Text(value),
        (None, None) => Value::Null,
        (None, Some(length)) => {
            fetched_values.next().map_or(Value::Omitted(*length), |value| Value::Text(value))
        }
    });

    // A buffer that grows would copy a large value again, and then have twice its size.
    let values: Vec<_> = values.collect();
    let size = values.iter().map(|value| match value {
        Value::Text(text) => VALUE_HEADER_BYTES + text.len(),
        _ => VALUE_HEADER_BYTES,
    });
    Tuple::with_buffer(BytesMut::with_capacity(size.sum()), values)
}
