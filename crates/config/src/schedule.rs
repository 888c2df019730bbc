//! Parses `tables[].schedule`, which gives an outbox table a *schedule table*. The application
//! inserts future events there, and the relay moves each to the outbox when it is due.
//!
//! A schedule table must never be read as an outbox, because its events would be sent early.

use super::field::Field;
use super::{ConfigError, TableConfig, TablePattern};

/// PostgreSQL truncates longer table names.
const MAX_IDENTIFIER_BYTES: usize = 63;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleConfig {
    /// The schedule table's name in the schema `pgoutbox`.
    pub table: String,
    /// Whether `pgoutbox init` creates the table even if another application's publication, such
    /// as one `FOR ALL TABLES`, would include it. By default it refuses, because that
    /// publication's subscribers must first be prepared for the new table.
    pub allows_published: bool,
}

/// Whether this is the schedule table of any relay. It has the columns of an outbox, but its rows
/// are not events yet.
pub fn is_schedule_table(schema: &str, table: &str) -> bool {
    schema == "pgoutbox" && table.starts_with("scheduled_")
}

/// Parses the `schedule` of the table `schema.outbox`, which is `true`, `false` or a map. Returns
/// `None` for `false`.
pub(super) fn parse_schedule(
    field: &Field<'_>,
    schema: &str,
    outbox: &str,
) -> Result<Option<ScheduleConfig>, ConfigError> {
    let parse_flag = |field: &Field<'_>| field.choice(&[("true", true), ("false", false)]);
    let mut table = None;
    let mut allows_published = false;
    if field.is_map() {
        let fields = field.map_with_keys(&["table", "allow_published"])?;
        // The prefix prevents a clash with the relay's other tables, and lets `pgoutbox check` and
        // `pgoutbox drop` find every schedule table.
        let requirement = "must start with `scheduled_`, without a schema";
        table = fields.read("table", |field| {
            field.valid_text(requirement, |name| name.starts_with("scheduled_"))
        })?;
        allows_published = fields.read_or("allow_published", "false", parse_flag)?;
    } else if !parse_flag(field)? {
        return Ok(None);
    }

    let table = table.unwrap_or_else(|| {
        if schema == "public" {
            format!("scheduled_{outbox}")
        } else {
            format!("scheduled_{schema}_{outbox}")
        }
    });
    if table.len() > MAX_IDENTIFIER_BYTES {
        return Err(
            field.invalid("needs a `table` of at most 63 bytes, as in `{table: scheduled_orders}`")
        );
    }
    Ok(Some(ScheduleConfig { table, allows_published }))
}

/// Checks the schedules of all outbox tables and wildcard patterns together. Returns the error
/// message for the setting `tables` if they conflict with each other or with the source.
pub(super) fn find_conflict(
    tables: &[TableConfig],
    patterns: &[TablePattern],
    has_slot: bool,
) -> Option<String> {
    let has_scheduled_pattern = patterns.iter().any(|pattern| pattern.settings.schedule.is_some());
    if has_scheduled_pattern {
        return Some(
            "cannot have `schedule` on a pattern: list each table that needs one by its name"
                .to_owned(),
        );
    }

    let schedules = tables.iter().filter_map(|table| table.schedule.as_ref());
    let names: Vec<&str> = schedules.map(|schedule| schedule.table.as_str()).collect();
    if !has_slot && !names.is_empty() {
        return Some("has a `schedule`, which requires `source.postgres.slot`".to_owned());
    }

    // No outbox entry or pattern may match a schedule table. This release never applies a pattern
    // to such a table. After a downgrade, however, a release without scheduling would read the
    // table as an outbox, and send its events early.
    let is_outbox = |name: &str| {
        patterns.iter().any(|pattern| pattern.matches("pgoutbox", name))
            || tables.iter().any(|table| table.schema == "pgoutbox" && table.table == name)
    };
    let is_used_twice = |name: &str| names.iter().filter(|other| **other == name).count() > 1;
    let taken = names.iter().find(|name| is_outbox(name) || is_used_twice(name))?;
    Some(format!(
        "also matches the schedule table `pgoutbox.{taken}`, or uses it twice: choose another name with `schedule: {{table: scheduled_NAME}}`"
    ))
}

#[cfg(test)]
mod tests {
    use crate::Config;

    #[test]
    fn an_unsafe_schedule_is_a_configuration_error() {
        for (source, error) in [
            (
                "postgres: {url: x, tables: [{table: a.outbox, schedule: true}]}",
                "requires `source.postgres.slot`",
            ),
            (
                "postgres: {url: x, slot: s, tables: [{table: a*.outbox, schedule: true}]}",
                "on a pattern",
            ),
            (
                "postgres: {url: x, slot: s, tables: [{table: a.outbox, schedule: true}, '*.*outbox']}",
                "`pgoutbox.scheduled_a_outbox`",
            ),
            // Both tables get the default name `scheduled_a_b_c`.
            (
                "postgres: {url: x, slot: s, tables: [{table: a.b_c, schedule: true}, {table: a_b.c, schedule: true}]}",
                "twice",
            ),
            (
                "postgres: {url: x, slot: s, tables: [{table: a.b, schedule: {table: parked}}]}",
                "`scheduled_`",
            ),
            ("cassandra: {schedule: true}", "requires PostgreSQL"),
        ] {
            let no_env = |_: &str| None;
            let found =
                Config::parse(&format!("source: {{{source}}}"), /* file */ None, &no_env)
                    .unwrap_err()
                    .to_string();
            assert!(found.contains(error), "{found}");
        }
    }
}
