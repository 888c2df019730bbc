//! Counts the rows that retention deletes, so that they can be told apart from other deletions in
//! PostgreSQL's statistics.
//!
//! The counts are stored in the [extra row](crate::extra_row)
//! `<set>/cleaned/state`. They are written by the statement that deletes the rows, so they are
//! exact whichever process cleans the table.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ExtraRow, ExtraRowContent, ExtraRowKind};

/// The number of rows that retention has ever deleted from each table or partition, by its OID.
#[derive(Deserialize, Serialize)]
struct CleanedRows(BTreeMap<u32, u64>);

impl ExtraRowContent for CleanedRows {
    const KIND: ExtraRowKind = ExtraRowKind::CleanedRows;
}

/// Returns a statement that adds the rows of `deleted` to the counts of the set `set_name`, and
/// forgets the tables that no longer exist. `deleted` names a `WITH` query that returns the
/// `tableoid` of each deleted row.
pub fn count_cleaned_rows_sql(set_name: &str, deleted: &str) -> String {
    let new_counts = format!(
        "(SELECT jsonb_object_agg(member, total)
          FROM (SELECT tableoid AS member, count(*) AS total FROM {deleted} GROUP BY 1) AS counts)"
    );
    let has_deleted = format!("EXISTS (SELECT FROM {deleted})");
    let insert = ExtraRow::<CleanedRows>::of(set_name).insert_sql(&new_counts, &has_deleted);
    format!(
        "{insert} ON CONFLICT (slot) DO UPDATE SET updated_at = now(), polled = (
             SELECT jsonb_object_agg(key, total)::text FROM (
                 SELECT key, sum(value::bigint) AS total
                 FROM unnest(ARRAY[relay.polled, excluded.polled]) AS counts, jsonb_each_text(counts::jsonb)
                 WHERE EXISTS (SELECT FROM pg_class WHERE oid = key::oid)
                 GROUP BY key) AS totals)"
    )
}
