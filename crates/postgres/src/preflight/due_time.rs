//! Finds the columns that seem to say when a row is due, such as `available_at`. The relay would
//! ignore such a column, and send a delayed row as soon as it is committed.
//!
//! The name alone cannot tell a delay from business data, such as the time of an appointment. So
//! `check` and `init` ask the user to decide, and a running relay never acts on the name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pgoutbox_config::RouteConfig;
use pgoutbox_postgres_table::Table;
use pgoutbox_report::finding::Finding;

/// The usual names of such a column, in lower case and without underscores. A name such as
/// `next_attempt_at` is left out, because it delays only the retries of a failed delivery.
const DUE_TIME_NAMES: &str = "availableat availableafter delayuntil delayeduntil deliverat \
    deliverafter dueat enqueuetime executeat notbefore processafter publishat publishafter runat \
    scheduledat scheduledfor scheduledtime sendat sendafter visibleat";

/// The column in which an event from a schedule table has the time for which it was scheduled.
const SCHEDULED_TIME_COLUMN: &str = "deliver_at";

/// Returns an error for each entry of the setting `tables` under which one of these `tables` has an
/// ignored due time. The tables of a pattern share one error, because there may be thousands.
pub fn check_tables<'a>(
    tables: impl IntoIterator<Item = &'a Arc<Table>>,
    routes: &[RouteConfig],
) -> Vec<Finding> {
    // Each entry has its first affected table, and the ignored columns of all its tables.
    let mut by_entry = BTreeMap::<String, (&Table, BTreeSet<&str>)>::new();
    for table in tables {
        let ignored = ignored_columns(table, routes);
        if ignored.is_empty() {
            continue;
        }
        let entry = table.config.pattern.clone().unwrap_or_else(|| table.name.for_config());
        let (_, columns) = by_entry.entry(entry).or_insert((table.as_ref(), BTreeSet::new()));
        columns.extend(ignored);
    }
    by_entry.iter().map(|(entry, (table, columns))| error(entry, table, columns)).collect()
}

/// Returns the table's due-time columns for which the configuration has neither a use nor a
/// declaration.
fn ignored_columns<'a>(table: &'a Table, routes: &[RouteConfig]) -> Vec<&'a str> {
    let config = &table.config;
    let table_name = format!("{}.{}", config.schema, config.table);
    let routes = routes.iter().filter(|route| route.matches_table(&table_name));
    let routed = routes.flat_map(RouteConfig::required_columns);

    let mut known_names: Vec<&str> = routed.map(|(name, ..)| name.trim_matches('"')).collect();
    known_names.extend(config.data_columns.iter().map(String::as_str));
    known_names.extend(config.mark.iter().map(|mark| mark.column.as_str()));
    if config.schedule.is_some() {
        known_names.push(SCHEDULED_TIME_COLUMN);
    }
    // A route may still use the name that a column had before a rename.
    let known_indexes: Vec<usize> =
        known_names.iter().filter_map(|name| table.shape.column_index(name)).collect();

    let mut ignored = Vec::new();
    for (index, column) in table.shape.columns.iter().enumerate() {
        if is_due_time(&column.name) && !known_indexes.contains(&index) {
            ignored.push(column.name.as_str());
        }
    }
    ignored
}

fn is_due_time(column: &str) -> bool {
    let normalized = column.replace('_', "").to_ascii_lowercase();
    DUE_TIME_NAMES.split(' ').any(|name| name == normalized)
}

/// Builds the error for the `ignored` columns of `table`, which is configured as `entry`.
fn error(entry: &str, table: &Table, ignored: &BTreeSet<&str>) -> Finding {
    let quoted: Vec<String> = ignored.iter().map(|column| format!("`{column}`")).collect();
    let message = format!(
        "has a due time in {}, which the relay ignores: a row that is due later is sent at once",
        quoted.join(" and ")
    );

    // The printed setting replaces the current one, so it repeats the earlier declarations. The
    // name of a due time has only letters and underscores, and needs no quotes in YAML.
    let declared = table.config.data_columns.iter().map(String::as_str);
    let mut columns: Vec<&str> = declared.filter(|column| is_due_time(column)).collect();
    columns.extend(ignored);
    let fix = format!(
        "to delay events, schedule them instead (docs/scheduling.md); if no row of this table has \
         to wait, set `data_columns: [{}]` beside `table: {entry}` in `source.postgres.tables`",
        columns.join(", ")
    );
    Finding::error(format!("table `{}`", table.name), message).fix(fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_due_time_is_recognized_in_any_naming_style() {
        for column in ["available_at", "scheduledAt", "EnqueueTime", "deliver_at", "visible_at"] {
            assert!(is_due_time(column), "{column}");
        }
        for column in ["created_at", "published_at", "delivered_at", "next_attempt_at", "_"] {
            assert!(!is_due_time(column), "{column}");
        }
    }
}
