//! Answers the questions of the commands `trace`, `wait` and `check` about `pgoutbox.parked`: which
//! event blocks a given one, which earlier events are still undelivered, and which columns the
//! waiting events have.

use pgoutbox_config::PostgresConfig;
use pgoutbox_outbox::{Column, INCOMPLETE_ROW_CODE, MISSING_COLUMN_CODE, Place, Shape};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::pause::PAUSED_CODE;
use serde::Deserialize;

use super::stored::unescape_string;
use super::write::queue_hash_sql;

const ERROR_CONTEXT: &str = "reading `pgoutbox.parked`";

/// Selects the result of [`undelivered_before`], where `$2` is its argument `time`, `$3` the
/// transaction ID `xmax`, `$4` the codes of column holds, `$5` the code `paused`, and `$6` the code
/// `incomplete_row`.
///
/// - `class` is the kind of the event's last failure, or NULL if the event only waits behind
///   another. `rtrim` removes the count of rejections that may follow it.
/// - The arithmetic tests `xid <= $3 - 1` for transaction IDs that wrap around: the difference
///   modulo 2^32 (`& 4294967295`) is below 2^31.
///
/// Neither the time nor the transaction ID suffices alone: a polled event has its creation time in
/// place of the commit time, and an event from a restored dump has the transaction ID of another
/// server.
const UNDELIVERED_SQL: &str = "\
WITH undelivered AS (
    SELECT id, reason, commit_lsn, ordinal,
           fate = 'parked' AND coalesce(rtrim(class, ' 0123456789'), 'transient') = 'transient' AS is_transient,
           fate = 'parked' AND class IS NULL AS is_untried,
           fate IN ('parked', 'halted') AND (class IS NULL OR code = $5) IS TRUE AS may_be_paused,
           (code = $6 AND cardinality(key) = 0) IS TRUE AS is_incomplete,
           CASE WHEN fate = 'parked' AND code = ANY ($4::text[])
                THEN jsonb_build_object('schema', table_schema, 'table', table_name, 'names', column_names, 'types', column_types)
           END AS held_columns
    FROM pgoutbox.parked
    WHERE slot = $1 AND fate <> 'skipped' AND (committed_at <= $2::text::timestamptz OR (($3 - 1 - xid) & 4294967295) < 2147483648)
), oldest AS (
    SELECT DISTINCT ON (is_transient, is_untried, may_be_paused, is_incomplete, held_columns)
           *, count(*) OVER (PARTITION BY is_transient, is_untried, may_be_paused, is_incomplete, held_columns) AS events
    FROM undelivered ORDER BY is_transient, is_untried, may_be_paused, is_incomplete, held_columns, commit_lsn, ordinal
)
SELECT events, id AS first_id, reason, is_transient, is_untried, may_be_paused, is_incomplete, held_columns FROM oldest ORDER BY is_transient, commit_lsn, ordinal";

/// Stored events that are undelivered for the same kind of reason.
#[derive(Debug, Deserialize)]
pub struct UndeliveredSummary {
    pub events: u64,
    /// The ID of the oldest event.
    pub first_id: String,
    /// Why the oldest event was rejected.
    pub reason: Option<String>,
    /// Whether the events only wait for an unavailable destination or behind other events, so that
    /// none needs an operator.
    pub is_transient: bool,
    /// Whether the events were parked without a failure of their own.
    pub is_untried: bool,
    /// Whether a paused sink may be why the events wait. Either they were stored because of a
    /// pause, or they wait behind an earlier event, which may itself wait for a pause.
    pub may_be_paused: bool,
    /// Whether the events were parked without an ID or payload.
    pub is_incomplete: bool,
    /// The events' columns, if they were parked under a column hold.
    held_columns: Option<StoredColumns>,
}

/// The table and the columns of a stored event, with escaped names.
#[derive(Debug, Deserialize)]
struct StoredColumns {
    schema: String,
    table: String,
    names: Vec<String>,
    types: Vec<u32>,
}

impl UndeliveredSummary {
    /// Returns the events' shape under `source`, if they were parked under a column hold and their
    /// table is configured.
    pub fn held_shape(&self, source: &PostgresConfig, catalog: &Catalog) -> Option<Shape> {
        self.held_columns.as_ref()?.shape(source, catalog)
    }
}

impl StoredColumns {
    /// Returns `None` if the table is not configured.
    fn shape(&self, source: &PostgresConfig, catalog: &Catalog) -> Option<Shape> {
        let Self { schema, table, names, types } = self;
        let config = source.table(&unescape_string(schema), &unescape_string(table))?;
        let columns: Vec<Column> = names
            .iter()
            .zip(types)
            .map(|(name, oid)| Column { name: unescape_string(name), type_oid: *oid })
            .collect();
        Some(catalog.shape_of(source, &config, &columns))
    }
}

/// Returns the distinct shapes that the waiting events of the configured tables have under
/// `source`.
#[boxed]
pub async fn waiting_shapes(
    session: &SqlSession,
    slot: &str,
    source: &PostgresConfig,
    catalog: &Catalog,
) -> Result<Vec<Shape>, Failure> {
    // An empty schema stands for a logical message, which has no table.
    let sql = "SELECT DISTINCT table_schema AS schema, table_name AS table, column_names AS names, column_types AS types
               FROM pgoutbox.parked WHERE slot = $1 AND fate IN ('parked', 'halted') AND table_schema <> '' ORDER BY 1, 2, 3";
    let stored: Vec<StoredColumns> = session.read(ERROR_CONTEXT, sql, &[&slot]).await?;
    Ok(stored.iter().filter_map(|columns| columns.shape(source, catalog)).collect())
}

/// Returns the ID of the oldest event that the one at `place` waits for, and the reason for its
/// rejection if it has one. Returns `None` if no event is ahead.
pub async fn blocking_event(
    session: &SqlSession,
    slot: &str,
    place: Place,
) -> Result<Option<(String, Option<String>)>, Failure> {
    let position = place.commit_lsn.to_string();
    let ordinal = i64::from(place.ordinal);
    // `own` is the event at `place`, and `head` is an earlier event that it waits for. That event
    // is either in the same queue, or in the queue for the events of the same key that have no
    // route, and so no sink. `unrouted` is a copy of `own` with a NULL sink. `queue_hash_sql`
    // computes the second queue's `unit_hash` from the sink and key of `unrouted`, and the table's
    // name in `own`.
    let sql = format!(
        "SELECT head.id, head.reason FROM pgoutbox.parked AS own
         CROSS JOIN LATERAL (SELECT NULL::text AS sink, own.key, own.commit_lsn, own.ordinal) AS unrouted
         JOIN pgoutbox.parked AS head ON head.slot = own.slot AND head.unit_hash IN (own.unit_hash, {})
         WHERE own.slot = $1 AND (own.commit_lsn, own.ordinal) = ($2::text::pg_lsn, $3) AND own.fate IN ('parked', 'halted')
           AND head.fate IN ('parked', 'halted') AND (head.commit_lsn, head.ordinal) < (own.commit_lsn, own.ordinal)
         ORDER BY head.commit_lsn, head.ordinal LIMIT 1",
        queue_hash_sql("unrouted", "own")
    );
    let head = session.query_opt(ERROR_CONTEXT, &sql, &[&slot, &position, &ordinal]).await?;
    Ok(head.map(|row| {
        (unescape_string(row.get(0)), row.get::<_, Option<&str>>(1).map(unescape_string))
    }))
}

/// Summarizes the stored events, other than skipped ones, that were committed by `time` or before
/// the transaction `xmax`.
///
/// The summaries are ordered by their oldest events, except that the transient ones come last.
#[boxed]
pub async fn undelivered_before(
    session: &SqlSession,
    slot: &str,
    time: Timestamp,
    xmax: u64,
) -> Result<Vec<UndeliveredSummary>, Failure> {
    let hold_codes = vec![MISSING_COLUMN_CODE, INCOMPLETE_ROW_CODE];
    let mut summaries: Vec<UndeliveredSummary> = session
        .read(
            ERROR_CONTEXT,
            UNDELIVERED_SQL,
            &[
                &slot,
                &time.to_string(),
                &xmax.cast_signed(),
                &hold_codes,
                &PAUSED_CODE,
                &INCOMPLETE_ROW_CODE,
            ],
        )
        .await?;
    for summary in &mut summaries {
        summary.first_id = unescape_string(&summary.first_id);
        summary.reason = summary.reason.as_deref().map(unescape_string);
    }
    Ok(summaries)
}
