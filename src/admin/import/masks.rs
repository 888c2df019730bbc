//! Options that hide or change a column before the EventRouter sees it. The relay would publish the original.

use super::connector::{DebeziumConnector, Setting};
use super::event_router::EventRouter;
use super::table_list::unquoted;
use super::tables::Tables;
use crate::config::{ConfigError, compile_regex};
use crate::outbox::Role;

/// The most such options in a connector.
const MAX_OPTIONS: usize = 100;

/// Fails if one of these options applies to a column that is published.
pub(super) fn refuse(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    tables: &Tables,
) -> Result<(), ConfigError> {
    let placed: Vec<&str> = router.placements.iter().map(|it| it.column.as_str()).collect();
    let mut published = placed.clone();
    for role in [Role::Id, Role::AggregateType, Role::AggregateId, Role::Payload] {
        match router.columns.iter().find(|(known, _)| *known == role) {
            Some((_, column)) => published.push(column),
            None => published.extend(role.default_columns()),
        }
    }
    let mut count = 0;
    for (name, setting) in connector.below("column.") {
        let (verb, columns, is_hiding_matches) = match name.split('.').next() {
            Some("mask") => ("masks", &published, true),
            Some("truncate") => ("truncates", &published, true),
            Some("exclude" | "blacklist") => ("excludes", &published, true),
            Some("include" | "whitelist") => ("excludes", &placed, false),
            _ => continue,
        };
        // The name of a hash mask ends with its salt.
        let option = setting.name.split(".with.salt").next().unwrap_or_default();
        let wrong =
            |must: &str| ConfigError::invalid(setting.location, format!("`{option}` {must}"));
        count += 1;
        if count > MAX_OPTIONS {
            return Err(wrong(&format!("exceeds the limit of {MAX_OPTIONS} column options")));
        }
        if setting.value.is_empty() {
            continue;
        }
        let matches = matcher(setting, tables).map_err(|must| wrong(&must))?;
        if let Some(column) = columns.iter().find(|column| matches(column) == is_hiding_matches) {
            return Err(wrong(&format!(
                "{verb} the column `{column}`, which pgoutbox would publish unchanged: write the \
                 value to be published into the table, then remove the option"
            )));
        }
    }
    Ok(())
}

/// Whether the setting's patterns can match a column of an outbox table.
fn matcher<'a>(
    setting: &'a Setting,
    tables: &Tables,
) -> Result<impl Fn(&str) -> bool + 'a, String> {
    let [regex, _] =
        compile_regex(&format!("(?i){}", setting.items().collect::<Vec<_>>().join("|")))?;
    let is_open = tables.is_guessed || tables.outbox.iter().any(|name| name.contains(['*', '{']));
    let tables: Vec<String> = tables.outbox.iter().map(|name| unquoted(name)).collect();
    Ok(move |column: &str| {
        let is_named = || setting.value.to_lowercase().contains(&column.to_lowercase());
        tables.iter().any(|table| regex.is_match(&format!("{table}.{column}")))
            || (is_open && is_named())
    })
}
