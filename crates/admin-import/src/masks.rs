//! Stops `pgoutbox import` if the connector masks, truncates or excludes a column of its events.
//!
//! Debezium applies these `column.…` options before the EventRouter sees the row. pgoutbox has no
//! equivalent, and would send the original value.

use pgoutbox_config::{ConfigError, compile_regex};
use pgoutbox_outbox::Role;

use super::connector::{DebeziumConnector, Setting};
use super::event_router::EventRouter;
use super::table_list::unquoted_lowercase;
use super::tables::Tables;

/// The limit on the options that mask, truncate, include or exclude columns.
const MAX_OPTIONS: usize = 100;

/// Fails if an option hides or changes a column that pgoutbox would send.
pub(super) fn reject_masked_columns(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    tables: &Tables,
) -> Result<(), ConfigError> {
    let additional_columns: Vec<&str> =
        router.placements.iter().map(|it| it.column.as_str()).collect();
    let mut sent_columns = additional_columns.clone();
    for role in [Role::Id, Role::AggregateType, Role::AggregateId, Role::Payload] {
        match router.columns.iter().find(|(known, _)| *known == role) {
            Some((_, column)) => sent_columns.push(column),
            None => sent_columns.extend(role.default_columns()),
        }
    }

    let mut count = 0;
    for (name, setting) in connector.read_with_prefix("column.") {
        // An include list hides the columns that it does not match. The other options affect those
        // that they match. An include list is checked only against the placements, because a
        // working connector already includes the ID, aggregate and payload columns.
        let (verb, columns, hides_matching_columns) = match name.split('.').next() {
            Some("mask") => ("masks", &sent_columns, true),
            Some("truncate") => ("truncates", &sent_columns, true),
            Some("exclude" | "blacklist") => ("excludes", &sent_columns, true),
            Some("include" | "whitelist") => ("excludes", &additional_columns, false),
            _ => continue,
        };
        // The name of a hash mask ends with its salt, which must not appear in an error.
        let option = setting.name.split(".with.salt").next().unwrap_or_default();
        let invalid =
            |problem: &str| ConfigError::invalid(setting.location, format!("`{option}` {problem}"));
        count += 1;
        if count > MAX_OPTIONS {
            return Err(invalid(&format!("exceeds the limit of {MAX_OPTIONS} column options")));
        }
        if setting.value.is_empty() {
            continue;
        }

        let matches = matcher(setting, tables).map_err(|problem| invalid(&problem))?;
        let hidden_column = columns
            .iter()
            .find(|column| if hides_matching_columns { matches(column) } else { !matches(column) });
        if let Some(column) = hidden_column {
            return Err(invalid(&format!(
                "{verb} the column `{column}`, which pgoutbox would publish unchanged: write the \
                 value to be published into the table, then remove the option"
            )));
        }
    }
    Ok(())
}

/// Returns a function that tells whether the setting's patterns can match a given column of an
/// outbox table. Fails with the reason if a pattern is invalid.
fn matcher<'a>(
    setting: &'a Setting,
    tables: &Tables,
) -> Result<impl Fn(&str) -> bool + 'a, String> {
    // Debezium matches its patterns against the whole of `schema.table.column`, and ignores case.
    // The second regex from `compile_regex` would also match a part, and so is not used.
    let [full_match, _] =
        compile_regex(&format!("(?i){}", setting.items().collect::<Vec<_>>().join("|")))?;
    // The full column name is unknown if the import had to guess the table, or if the table's name
    // has a wildcard or a `${…}` variable. To be safe, any pattern that contains the column's
    // name then counts as a match.
    let has_uncertain_tables =
        tables.is_guessed || tables.outbox.iter().any(|name| name.contains(['*', '{']));
    let tables: Vec<String> = tables.outbox.iter().map(|name| unquoted_lowercase(name)).collect();
    Ok(move |column: &str| {
        let is_mentioned = || setting.value.to_lowercase().contains(&column.to_lowercase());
        tables.iter().any(|table| full_match.is_match(&format!("{table}.{column}")))
            || (has_uncertain_tables && is_mentioned())
    })
}
