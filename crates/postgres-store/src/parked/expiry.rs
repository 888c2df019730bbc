//! Deletes the stored rows of skipped events for retention, once their outbox rows are gone.
//!
//! Such a stored row is all that keeps its event from being sent. It must therefore outlast both
//! ways in which the relay can meet the event again: a read of the outbox row, and a replay from
//! the slot. Dead letters are never deleted, because nobody has decided to give them up.

use std::time::Duration;

use pgoutbox_outbox::types;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::text_array;
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;

use super::outbox_row::{escaped_forms_sql, stored_id_sql};
use super::value_row::event_and_value_locations_sql;

/// Selects the skipped events of one table that retention may delete if their outbox rows are gone.
#[derive(Debug)]
pub struct ExpiredSkips<'a> {
    pub table: &'a Table,
    /// The relays whose events are selected.
    pub slots: Vec<&'a str>,
    /// A younger event stays even without its outbox row, so that its skip can still be undone.
    pub min_age: Duration,
    /// The earliest position from which a slot may stream again. Later events stay.
    pub replay_start: Lsn,
}

impl ExpiredSkips<'_> {
    /// Deletes the events with their value rows, and returns their number. It deletes nothing
    /// unless the SQL condition `guard` holds.
    pub async fn delete(&self, session: &SqlSession, guard: &str) -> Result<u64, Failure> {
        let Self { table, slots, min_age, replay_start } = self;
        // `present` has the outbox rows with the ID of an expired event, and reads the table only
        // if there is such an event. A row with another creation time counts too, because a
        // migration may have changed that time.
        //
        // `gone` locks the events, so that an operator's retry cannot revive one while its value
        // row is being deleted. The commit need not be durable, because the next pass repeats it.
        let sql = format!(
            "SET LOCAL synchronous_commit = off;
             WITH expired AS MATERIALIZED (
                 SELECT ctid AS location, {stored_id} AS id FROM pgoutbox.parked
                 WHERE slot = ANY ({slots}) AND table_schema IN ({schema}) AND table_name IN ({name})
                   AND fate = 'skipped' AND commit_lsn < '{replay_start}'
                   AND least(committed_at, {stored_time}) < now() - interval '{seconds} seconds'
             ), present AS MATERIALIZED (
                 SELECT {row_id} AS id FROM {outbox}
                 WHERE EXISTS (SELECT FROM expired) AND {row_id} IN (SELECT id FROM expired)
             ), gone AS MATERIALIZED (
                 SELECT ctid, slot, commit_lsn, ordinal, id, committed_at, column_lengths FROM pgoutbox.parked
                 WHERE fate = 'skipped' AND ctid = ANY (ARRAY(
                     SELECT location FROM expired WHERE NOT EXISTS (SELECT FROM present WHERE present.id = expired.id)))
                 FOR UPDATE SKIP LOCKED
             ), deleted AS (
                 DELETE FROM pgoutbox.parked
                 WHERE ctid = ANY (ARRAY(SELECT {locations} FROM gone)) AND (SELECT {guard}) RETURNING fate)
             SELECT count(*) FROM deleted WHERE fate = 'skipped'",
            stored_id = stored_id_sql(table),
            stored_time = stored_creation_time_sql(table),
            slots = text_array(slots),
            schema = escaped_forms_sql(&table.name.schema),
            name = escaped_forms_sql(&table.name.table),
            seconds = min_age.as_secs(),
            row_id = table.id_text_sql(),
            outbox = table.name.sql(),
            locations = event_and_value_locations_sql("gone"),
        );
        let rows = session.query_text_rows("deleting skipped events", Limits::SCAN, &sql).await?;
        let count = rows.first().and_then(|row| row.get(0)?.parse().ok());
        Ok(count.unwrap_or(0))
    }
}

/// Returns an SQL expression for a stored event's creation time, which is NULL if it has none.
fn stored_creation_time_sql(table: &Table) -> String {
    let column = table.shape.receipt_time.and_then(|index| table.shape.columns.get(index));
    let Some(column) = column else { return "NULL::timestamptz".to_owned() };
    format!(
        "(SELECT value::timestamptz FROM unnest(column_names, column_types, column_values) AS stored (name, type_oid, value)
          WHERE name IN ({}) AND type_oid IN ({}, {}) LIMIT 1)",
        escaped_forms_sql(&column.name),
        types::TIMESTAMP,
        types::TIMESTAMPTZ
    )
}
