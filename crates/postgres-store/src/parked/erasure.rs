//! Erases stored events for `pgoutbox parked erase`, and recognizes their outbox rows afterwards.
//!
//! An *erased* event is a skipped one whose stored row has lost everything that comes from the
//! event's values or can quote them. What remains identifies the outbox row, so that neither a
//! backfill nor a resend sends it:
//!
//! - The ID and the creation time stay as the row's only columns. No release routes a row that
//!   lacks its payload column, so even one that knows nothing of erasure cannot deliver it.
//! - The column `class` has a *mark*: the word `erased`, and a hash of the ID and the aggregate ID.
//!   An ID may be unique only within its aggregate, so without that hash a backfill could omit the
//!   event of another aggregate.
//! - The column `code` is [`ROW_DELETED`] once the outbox row is known to be gone. Even without a
//!   creation time, a row with the same IDs is then known to be a new one.
//!
//! No hash of the payload stays, because a payload with few possible values could be guessed from
//! it.

use pgoutbox_config::PostgresConfig;
use pgoutbox_outbox::{Place, Role, RoleSource, Shape};
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_relay::parked::{ParkedFilter, ParkedState};
use postgres_protocol::escape::escape_identifier;
use ring::digest::{Context, SHA256};
use serde_json::{Value, json};
use tokio_postgres::types::ToSql;

use super::EpochClaim;
use super::operator::{FilterParameters, check_unambiguous};
use super::outbox_row::{VALUE_ENCODING_SQL, escaped_forms_sql, stored_id_sql, stored_ids_sql};
use super::row_states::belongs_to_table_sql;
use super::shapes::StoredShapes;
use super::stored::{
    COLUMNS, ColumnReader, ERASED_CLASS, IS_ERASED, ROW_OVERHEAD_BYTES, StoredEvent,
};
use super::value_row::delete_orphaned_values;
use super::write::queue_hash_sql;

const ERROR_CONTEXT: &str = "erasing parked events";

/// How many bytes of the hash a mark has.
const HASH_BYTES: usize = 8;

/// The column `code` of an erased event whose outbox row has left its table.
pub(super) const ROW_DELETED: &str = "row_deleted";

/// The failure code of a read that cannot tell whether a row is an erased event's.
pub const ERASED_ID_CODE: &str = "erased_id";

/// Skips and erases the events that match `filter`, in whatever state, and returns their places.
/// Those that are erased already do not count.
pub async fn erase(
    session: &SqlSession,
    claim: &EpochClaim,
    source: &PostgresConfig,
    filter: &ParkedFilter,
    reason: &str,
    erased_by: &str,
) -> Result<Vec<Place>, Failure> {
    let Some(criteria) = FilterParameters::new(filter, claim.encoding) else {
        return Ok(Vec::new());
    };
    check_unambiguous(session, &claim.slot, filter, &ParkedState::ALL).await?;
    let layouts = read_layouts(session, claim, source, &criteria).await?.to_string();

    // The reason of an earlier skip is replaced too, because it may name the customer. `unit_hash`
    // is a hash of the key, so it is computed again for `keyless`, the row without its key.
    let sql = format!(
        "UPDATE pgoutbox.parked AS kept
         SET fate = 'skipped', skipped_at = now(), skip_reason = $3, skipped_by = $4, class = {mark},
             destination = '', key = NULL, aggregate_id = NULL, event_type = NULL,
             code = NULL, reason = NULL, fix = NULL, attempts = 0, first_tried_at = NULL, last_tried_at = NULL,
             column_lengths = NULL, size = {ROW_OVERHEAD_BYTES},
             unit_hash = (
                 SELECT {queue_hash} FROM (SELECT kept.sink, NULL::text[] AS key, kept.commit_lsn, kept.ordinal) AS keyless),
             (column_names, column_types, column_values) = (
                 SELECT coalesce(array_agg(kept.column_names[number] ORDER BY number), '{{}}'),
                        coalesce(array_agg(kept.column_types[number] ORDER BY number), '{{}}'),
                        coalesce(array_agg(kept.column_values[number] ORDER BY number), '{{}}')
                 FROM json_to_recordset($5::text::json)
                      AS layout (table_schema text, table_name text, column_names text[], numbers int[])
                 CROSS JOIN LATERAL unnest(layout.numbers) AS number
                 WHERE (layout.table_schema, layout.table_name, layout.column_names)
                     = (kept.table_schema, kept.table_name, kept.column_names))
         FROM claim WHERE kept.slot = claim.slot AND NOT {IS_ERASED} AND {is_selected}",
        mark = mark_sql("decode(id, 'escape')", "decode(aggregate_id, 'escape')"),
        queue_hash = queue_hash_sql("keyless", "kept"),
        is_selected = FilterParameters::condition(/* first_parameter */ 6)
    );
    let reason = claim.encoding.replace_unsupported(reason);
    let erased_by = claim.encoding.replace_unsupported(erased_by);
    let leading_parameters: [&(dyn ToSql + Sync); 3] = [&reason, &erased_by, &layouts];
    let parameters = [&leading_parameters[..], &criteria.parameters()].concat();
    let places = claim.execute_fenced(session, ERROR_CONTEXT, &sql, &parameters).await?;

    // The events no longer refer to their value rows. If this step fails, the next request or
    // session repeats it.
    delete_orphaned_values(session, claim).await?;

    // A locked table must not fail the erasure. Without the record, a reused ID only makes its
    // table wait for an operator.
    let names = claim.tables_where(session, IS_ERASED).await?;
    for table in claim.catalog.tables.values() {
        if names.contains(&table.name)
            && table.may_select()
            && let Err(failure) = record_deleted_rows(session, &claim.slot, table).await
        {
            warn!(table = %table.name, %failure, "cannot check whether the rows of erased events are deleted");
        }
    }
    Ok(places)
}

/// Sets [`ROW_DELETED`] for each erased event that has no row in `table`.
async fn record_deleted_rows(
    session: &SqlSession,
    slot: &str,
    table: &Table,
) -> Result<(), Failure> {
    let may_have_row =
        format!("{} AND {IS_ERASED} AND code IS NULL", belongs_to_table_sql(slot, table));
    // With the IDs as constants, the server can look up the rows in an index.
    let ids_query = stored_ids_sql(table, &may_have_row);
    let rows = session.query_text_rows(ERROR_CONTEXT, Limits::INHERITED, &ids_query).await?;
    let ids = Vec::from_iter(rows.iter().filter_map(|row| row.get(0)).map(str::to_owned));

    // The commit need not wait for a standby, because losing the record sends and loses nothing.
    let sql = format!(
        "SET LOCAL synchronous_commit = local;
         WITH with_row AS MATERIALIZED ({})
         UPDATE pgoutbox.parked SET code = '{ROW_DELETED}'
         WHERE {may_have_row} AND {} AND ctid NOT IN (SELECT location FROM with_row)",
        erased_copies_sql(slot, table, &table.name, &table.id_in_sql(&ids)),
        table.has_same_oid_sql()
    );
    session.execute(ERROR_CONTEXT, Limits::PAGE, &sql).await
}

/// Explains that a row of `table` may be a new one, or that of the erased event at `place`. The
/// text has no ID, because it is shown without the token too.
pub(super) fn ambiguous_row_failure(slot: &str, table: &Table, place: Place) -> Failure {
    let is_event = format!(
        "slot = {} AND commit_lsn = '{}' AND ordinal = {} AND fate = 'skipped'",
        literal(slot),
        place.commit_lsn,
        place.ordinal
    );
    let message = format!(
        "a row of `{}` has the ID of an erased event, and no creation time shows whether it is new",
        table.name
    );
    Failure::fixable(message).code(ERASED_ID_CODE).fix(format!(
        "find the ID with `SELECT id FROM pgoutbox.parked WHERE {is_event}`; if the row is the \
         erased event's, delete it, and if it is new, release it with \
         `UPDATE pgoutbox.parked SET code = '{ROW_DELETED}' WHERE {is_event}`"
    ))
}

/// Returns a JSON array with each distinct table and list of columns among the selected events. An
/// entry's `numbers` are the columns that stay, counted from 1.
async fn read_layouts(
    session: &SqlSession,
    claim: &EpochClaim,
    source: &PostgresConfig,
    criteria: &FilterParameters,
) -> Result<Value, Failure> {
    let sql = format!(
        "SELECT {} FROM pgoutbox.parked WHERE ctid = ANY (ARRAY(
             SELECT DISTINCT ON (table_schema, table_name, column_names) ctid
             FROM pgoutbox.parked WHERE slot = $1 AND NOT {IS_ERASED} AND {}))",
        COLUMNS.map(|(name, _)| name).join(", "),
        FilterParameters::condition(/* first_parameter */ 2)
    );
    let leading_parameters: [&(dyn ToSql + Sync); 1] = [&claim.slot];
    let parameters = [&leading_parameters[..], &criteria.parameters()].concat();
    let examples = session.query(ERROR_CONTEXT, &sql, &parameters).await?;

    let mut shapes = StoredShapes::new(source, &claim.catalog);
    let mut layouts = Vec::new();
    for row in &examples {
        let stored = StoredEvent::decode(&mut ColumnReader::new(row))
            .map_err(|error| Failure::definite(ERROR_CONTEXT).cause(error))?;
        let shape = shapes.look_up(session, &stored).await?;
        let numbers: Vec<_> = identifying_columns(&shape).map(|index| index + 1).collect();
        layouts.push(json!({
            "table_schema": stored.table_schema, "table_name": stored.table_name,
            "column_names": stored.column_names, "numbers": numbers,
        }));
    }
    Ok(layouts.into())
}

/// Returns the indexes of the columns with the ID and the creation time, unless one of those also
/// serves as the payload.
fn identifying_columns(shape: &Shape) -> impl Iterator<Item = usize> {
    (0..shape.columns.len()).filter(|&index| {
        let has_role = |role| *shape.role(role) == RoleSource::Column(index);
        (has_role(Role::Id) || shape.receipt_time == Some(index)) && !has_role(Role::Payload)
    })
}

/// Returns whether the erased event with this `mark` and `id` may have had `aggregate_id`. It may
/// if either aggregate ID is unknown.
pub(super) fn may_have_aggregate(mark: &str, id: &[u8], aggregate_id: Option<&[u8]>) -> bool {
    let Some(((_, stored_hash), aggregate_id)) = mark.split_once(' ').zip(aggregate_id) else {
        return true;
    };
    let mut hasher = Context::new(&SHA256);
    hasher.update(id);
    hasher.update(aggregate_id);
    let hash = hasher.finish();
    let (start, _) = hash.as_ref().split_at(HASH_BYTES);
    stored_hash == hex::encode(start)
}

/// Returns the SQL expression for a mark, from two expressions of the type `bytea`. The mark has no
/// hash if the aggregate ID is NULL. The hash must equal that of [`may_have_aggregate`].
fn mark_sql(id: &str, aggregate_id: &str) -> String {
    format!(
        "concat_ws(' ', '{ERASED_CLASS}', encode(substr(sha256({id} || {aggregate_id}), 1, {HASH_BYTES}), 'hex'))"
    )
}

/// Returns a query for the `ctid` of each erased event that the relay `slot` has stored under the
/// table name `name`, and whose row is in `table` and meets `condition`.
pub(super) fn erased_copies_sql(
    slot: &str,
    table: &Table,
    name: &TableName,
    condition: &str,
) -> String {
    let aggregate_column = match table.shape.role(Role::AggregateId) {
        RoleSource::Column(index) => table.shape.columns.get(*index),
        RoleSource::Literal(_) | RoleSource::Null | RoleSource::Missing => None,
    };
    let aggregate_id = aggregate_column.map_or("NULL::bytea".to_owned(), |column| {
        // `concat` alone would turn NULL, which matches any mark, into an empty text.
        let column = escape_identifier(&column.name);
        format!(
            "CASE num_nulls({column}) WHEN 0 THEN convert_to(concat({column}), {VALUE_ENCODING_SQL}) END"
        )
    });
    format!(
        "WITH erased AS MATERIALIZED (
             SELECT ctid AS location, class AS mark, decode(id, 'escape') AS hashed_id, {stored_id} AS id
             FROM pgoutbox.parked
             WHERE slot = {slot} AND table_schema IN ({schema}) AND table_name IN ({name}) AND {IS_ERASED}
         ), present AS MATERIALIZED (
             SELECT {row_id} AS id, {aggregate_id} AS aggregate_id FROM {outbox}
             WHERE EXISTS (SELECT FROM erased) AND {condition} AND {row_id} IN (SELECT id FROM erased))
         SELECT location FROM erased JOIN present USING (id)
         WHERE aggregate_id IS NULL OR mark IN ('{ERASED_CLASS}', {row_mark})",
        stored_id = stored_id_sql(table),
        slot = literal(slot),
        schema = escaped_forms_sql(&name.schema),
        name = escaped_forms_sql(&name.table),
        row_id = table.id_text_sql(),
        outbox = table.name.sql(),
        row_mark = mark_sql("hashed_id", "aggregate_id"),
    )
}
