//! Updates the events in `pgoutbox.parked` after a change of the configuration, or a rename of
//! their table or its columns. Otherwise a live event could overtake a parked one that is still
//! stored under its old sink or ordering key.
//!
//! A change of the sink, table or key moves an event to another queue, so every update recomputes
//! `unit_hash`. In the updates, the relation `given` has a row's new values.

use std::collections::BTreeSet;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_outbox::{Role, RoleSource};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::parked::{Assignment, ParkedEvent, ParkedState, Rerouter, qualified_name};
use serde_json::{Value, json};
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;

use super::lookup::rows_at_place_sql;
use super::shapes::StoredShapes;
use super::stored::{COLUMNS, ColumnReader, StoredEvent, StoredRowError};
use super::text::TextEncoding;
use super::write::queue_hash_sql;
use super::{EpochClaim, read};

const ERROR_CONTEXT: &str = "rerouting parked events";
const MAX_PAGE_EVENTS: usize = 1000;
/// A page ends with the event that reaches or exceeds this total size.
const MAX_PAGE_BYTES: usize = 4 << 20;

/// A row's primary key within its slot: `commit_lsn`, `ordinal` and `id_hash`.
type Cursor = (Lsn, i64, i64);

/// The cursor that precedes every row.
const START_CURSOR: Cursor = (Lsn::ZERO, -1, 0);

struct PageRow<'a> {
    id_hash: i64,
    stored: StoredEvent<'a>,
}

impl<'a> PageRow<'a> {
    fn decode(row: &'a Row) -> Result<Self, StoredRowError> {
        let mut columns = ColumnReader::new(row);
        Ok(Self { id_hash: columns.read("id_hash")?, stored: StoredEvent::decode(&mut columns)? })
    }
}

/// Gives every stored event its current column names, sink, destination and ordering key. This
/// includes dead and skipped events, which an operator can requeue at any time, but not erased
/// ones.
///
/// It must complete before each session. Rows are independent of each other, so the next call
/// finishes an interrupted one.
#[boxed]
pub async fn reroute(
    session: &SqlSession,
    claim: &EpochClaim,
    config: &Config<PostgresConfig>,
) -> Result<(), Failure> {
    let mut rerouter = Rerouter::new(&config.to_generic());
    let mut shapes = StoredShapes::new(&config.source, &claim.catalog);
    let mut cursor = START_CURSOR;
    let mut changed_count = 0;
    let mut unmapped_tables = BTreeSet::new();
    loop {
        let rows = read_page(session, &claim.slot, cursor).await?;
        if rows.is_empty() {
            break;
        }

        let mut changes = Vec::new();
        for row in &rows {
            let mut row = PageRow::decode(row)
                .map_err(|error| Failure::definite(ERROR_CONTEXT).cause(error))?;
            cursor = (row.stored.commit_lsn, row.stored.ordinal.into(), row.id_hash);
            if row.stored.is_erased() {
                continue;
            }

            // The shape has the table's current column names.
            let shape = shapes.look_up(session, &row.stored).await?;
            let is_renamed = !row.stored.has_shape(&shape);
            if is_renamed {
                let names = shape
                    .columns
                    .iter()
                    .map(|column| claim.encoding.escape(column.name.as_bytes()));
                row.stored.column_names = names.map(|name| name.into_owned().into()).collect();
            }
            let mut event = read::decode_event(&row.stored, shape);

            // The current configuration decides the event's sink, destination and ordering key.
            let mut assignment = rerouter.assign(&event);
            // The route or the key may depend on an omitted value, which can be fetched if it fits.
            if row.stored.has_omitted_values()
                && row.stored.omitted_bytes() <= config.source.limits.max_event_size as u64
                && (assignment.sink.is_none() || assignment.key.as_ref().is_none_or(Vec::is_empty))
            {
                read::fetch_omitted(session, &claim.slot, &config.source, &row.stored, &mut event)
                    .await?;
                assignment = rerouter.assign(&event);
            }

            let stored_assignment = Assignment::of(&event);
            if is_renamed || assignment != stored_assignment {
                changes.push(change_record(&row, &assignment, claim.encoding));
            }
            unmapped_tables.extend(unmapped_table(&event));
        }
        if !changes.is_empty() {
            changed_count += changes.len();
            write_changes(session, claim, changes).await?;
        }
    }

    if changed_count > 0 {
        info!(events = changed_count, "rerouted parked events");
    }
    for table in unmapped_tables {
        warn!(
            table,
            fix = "restore the table's entry in `source.postgres.tables` and its column names, or skip the events",
            "parked events cannot be delivered: the configuration does not map their ID or payload column"
        );
    }
    Ok(())
}

/// Moves the stored events of each table from its old name to its new one. Call [`reroute`]
/// afterwards.
///
/// This is one statement, so tables can swap names, and it can be part of the transaction that
/// records the new names.
pub async fn rename_tables(
    session: &SqlSession,
    claim: &EpochClaim,
    renames: &[(TableName, TableName)],
) -> Result<(), Failure> {
    if renames.is_empty() {
        return Ok(());
    }
    let escape = |name: &str| claim.encoding.escape(name.as_bytes()).into_owned();
    let rename = |(old, new): &(TableName, TableName)| {
        json!({
            "old_schema": escape(&old.schema), "old_name": escape(&old.table),
            "table_schema": escape(&new.schema), "table_name": escape(&new.table),
        })
    };
    let renames = renames.iter().map(rename).collect::<Value>().to_string();
    let sql = format!(
        "UPDATE pgoutbox.parked AS kept
         SET table_schema = given.table_schema, table_name = given.table_name, unit_hash = {}
         FROM claim, json_to_recordset($3::text::json)
              AS given (old_schema text, old_name text, table_schema text, table_name text)
         WHERE kept.slot = claim.slot
           AND (kept.table_schema, kept.table_name) = (given.old_schema, given.old_name)",
        // The sink and key come from the stored row, and the table's name from the rename.
        queue_hash_sql("kept", "given")
    );
    claim
        .execute_fenced(session, "renaming the tables of parked events", &sql, &[&renames])
        .await
        .map(drop)
}

/// Reads the next page of the relay's stored events in primary key order, with the columns of a
/// [`PageRow`].
async fn read_page(session: &SqlSession, slot: &str, after: Cursor) -> Result<Vec<Row>, Failure> {
    let names = COLUMNS.map(|(name, _)| name).join(", ");
    let sql = format!(
        "SELECT id_hash, {names}
         FROM (SELECT *, sum(size) OVER (ORDER BY commit_lsn, ordinal, id_hash) - size AS bytes_before
               FROM (SELECT * FROM pgoutbox.parked
                     WHERE slot = $1
                       AND (commit_lsn, ordinal, id_hash) > ($2::text::pg_lsn, $3::bigint, $4::bigint)
                     ORDER BY commit_lsn, ordinal, id_hash LIMIT {MAX_PAGE_EVENTS}) AS candidates) AS page
         WHERE bytes_before < {MAX_PAGE_BYTES}
         ORDER BY commit_lsn, ordinal, id_hash"
    );
    let (commit_lsn, ordinal, id_hash) = after;
    let parameters: [&(dyn ToSql + Sync); 4] = [&slot, &commit_lsn.to_string(), &ordinal, &id_hash];
    session.query_in_index_order(ERROR_CONTEXT, &sql, &parameters).await
}

/// Builds the JSON record with which [`write_changes`] stores a row's new sink, destination, key
/// and column names.
fn change_record(
    PageRow { id_hash, stored }: &PageRow<'_>,
    assignment: &Assignment,
    encoding: TextEncoding,
) -> Value {
    let key: Option<Vec<_>> = assignment.key.as_ref().map(|parts| {
        parts.iter().map(|part| part.as_ref().map(|part| encoding.escape(part))).collect()
    });
    json!({
        "commit_lsn": stored.commit_lsn, "ordinal": stored.ordinal, "id_hash": id_hash,
        "sink": assignment.sink.as_ref().map(|sink| encoding.escape(sink.as_bytes())),
        "destination": encoding.escape(assignment.destination.as_bytes()),
        "key": key, "column_names": stored.column_names,
    })
}

/// Writes the records that [`change_record`] has built. Fails if one of their rows no longer
/// exists.
async fn write_changes(
    session: &SqlSession,
    claim: &EpochClaim,
    changes: Vec<Value>,
) -> Result<(), Failure> {
    let sql = format!(
        "UPDATE pgoutbox.parked AS kept
         SET sink = given.sink, destination = given.destination, key = given.key,
             column_names = given.column_names, unit_hash = {}
         FROM claim, json_to_recordset($3::text::json) AS given (
                  commit_lsn pg_lsn, ordinal bigint, id_hash bigint,
                  sink text, destination text, key text[], column_names text[])
         CROSS JOIN LATERAL {} AS found
         WHERE found.id_hash = given.id_hash AND kept.ctid = found.ctid",
        // The sink and key come from the change, and the table's name from the stored row.
        queue_hash_sql("given", "kept"),
        rows_at_place_sql("$1", "given")
    );
    let expected = changes.len();
    let changes = Value::from(changes).to_string();
    let changed_places = claim.execute_fenced(session, ERROR_CONTEXT, &sql, &[&changes]).await?;
    if changed_places.len() < expected {
        return Err(Failure::transient(format!(
            "{ERROR_CONTEXT}: `pgoutbox.parked` was modified concurrently"
        )));
    }
    Ok(())
}

/// Returns the table of a parked event if the event lacks its configured ID column or payload
/// column.
fn unmapped_table(event: &ParkedEvent) -> Option<String> {
    let shape = &event.event.shape;
    let lacks_role =
        [Role::Id, Role::Payload].iter().any(|it| *shape.role(*it) == RoleSource::Missing);
    let is_logical_message = shape.schema.is_empty();
    (lacks_role && event.state == ParkedState::Parked && !is_logical_message)
        .then(|| qualified_name(&shape.schema, &shape.table))
}
