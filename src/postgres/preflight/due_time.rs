//! Points out a column that seems to say when a row is due, such as `available_at`. The relay
//! ignores it, and sends the row as soon as it is committed.
//!
//! This is a note and not a warning, because some frameworks always have such a column, and it may
//! be plain business data.

use std::collections::BTreeMap;

use crate::config::RouteConfig;
use crate::postgres::replication::quote::TableName;
use crate::postgres::table::Catalog;
use crate::report::finding::Finding;

/// The usual names of such a column, in lower case and without underscores. A name such as
/// `next_attempt_at` is left out, because it delays only the retries of a failed delivery.
const DUE_TIME_NAMES: &str = "availableat availableafter delayuntil delayeduntil deliverat \
    deliverafter dueat enqueuetime executeat notbefore processafter publishat publishafter runat \
    scheduledat scheduledfor scheduledtime sendat sendafter visibleat";

/// Returns one note for each name of such a column, however many tables have it.
///
/// There is no note if the user has evidently dealt with the delay: a route uses the column, or
/// the table has a schedule.
pub fn check_columns(catalog: &Catalog, routes: &[RouteConfig]) -> Vec<Finding> {
    let is_routed = |column: &str| {
        routes.iter().flat_map(RouteConfig::required_columns).any(|(name, ..)| name == column)
    };

    let mut tables_by_column: BTreeMap<&str, Vec<&TableName>> = BTreeMap::new();
    for table in catalog.tables.values().filter(|table| table.config.schedule.is_none()) {
        for column in table.shape.columns.iter().map(|column| column.name.as_str()) {
            if is_due_time(column) && !is_routed(column) {
                tables_by_column.entry(column).or_default().push(&table.name);
            }
        }
    }
    tables_by_column.iter().filter_map(|(column, tables)| note(column, tables)).collect()
}

fn is_due_time(column: &str) -> bool {
    let normalized = column.replace('_', "").to_ascii_lowercase();
    DUE_TIME_NAMES.split(' ').any(|name| name == normalized)
}

/// Builds the note for `column`, or returns `None` if `tables` is empty.
fn note(column: &str, tables: &[&TableName]) -> Option<Finding> {
    let (first, others) = tables.split_first()?;
    let elsewhere = if others.is_empty() {
        String::new()
    } else {
        format!(" (one of {} tables with that column)", tables.len())
    };
    let message = format!(
        "has column `{column}`, which the relay ignores: a row that is due later is sent at \
         once{elsewhere}; to delay events, see docs/scheduling.md"
    );
    Some(Finding::ok(format!("table `{first}`"), message))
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
