//! Checks that polling can send each key's events in order, which needs an order column that
//! follows the inserts. `init` refuses a new relay for this finding, and an existing one only
//! warns.

use pgoutbox_postgres_table::{Table, UnorderedSequence};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_report::finding::Finding;

use super::table::subject;

/// Warns if polling may reorder the events of a key, unless the configuration accepts that.
pub fn check(table: &Table) -> Option<Finding> {
    let has_ordering_key =
        table.ordering().columns().sufficient_parts.is_none_or(|parts| !parts.is_empty());
    if table.has_exact_order() || !has_ordering_key || table.config.allows_approximate_order {
        return None;
    }

    let sequence = table.unordered_sequence.as_ref();
    let cause = sequence
        .map_or("it has no identity or serial column".to_owned(), UnorderedSequence::describe);
    let remedy = sequence
        .and_then(UnorderedSequence::cache_fix)
        .unwrap_or_else(|| format!("{}, `{INIT} --url ADMIN`", table.add_order_column_fix()));
    let approximate_order = match (table.sorting_time(), &table.order_column) {
        (Some(time), _) => format!(
            "by `{}`, which is exact only for transactions that do not overlap",
            time.name()
        ),
        (None, Some(column)) => format!("by `{column}`"),
        (None, None) => "by ID, which is random unless the IDs ascend".to_owned(),
    };

    let message = format!("may deliver events of one aggregate out of order: {cause}");
    let fix = format!(
        "{remedy}; or set `allow_approximate_order: true` for the table in \
         `source.postgres.tables`, to accept the order {approximate_order}"
    );
    Some(Finding::warning(subject(&table.config), message).fix(fix))
}
