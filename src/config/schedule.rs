//! `tables[].schedule`.

use super::field::Field;
use super::{ConfigError, TableConfig, TablePattern};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleConfig {
    /// The schedule table's name in the schema `pgoutbox`.
    pub table: String,
    /// `init` creates it even if another client's publication would include it.
    pub allows_published: bool,
}

/// Whether it is any relay's schedule table, which has an outbox's columns but no events.
pub fn is_schedule_table(schema: &str, table: &str) -> bool {
    schema == "pgoutbox" && table.starts_with("scheduled_")
}

/// `true`, `false` or a map.
pub(super) fn schedule(
    field: &Field<'_>,
    schema: &str,
    outbox: &str,
) -> Result<Option<ScheduleConfig>, ConfigError> {
    let flag = |field: &Field<'_>| field.choice(&[("true", true), ("false", false)]);
    let mut table = None;
    let mut allows_published = false;
    if field.is_map() {
        let fields = field.fields(&["table", "allow_published"])?;
        // The prefix rules out the relay's other tables, and lets `check` and `drop` find every schedule.
        let must = "must start with `scheduled_`, without a schema";
        table = fields
            .read("table", |it| it.valid_text(must, |name| name.starts_with("scheduled_")))?;
        allows_published = fields.read_or("allow_published", "false", flag)?;
    } else if !flag(field)? {
        return Ok(None);
    }
    let table = table.unwrap_or_else(|| {
        if schema == "public" {
            format!("scheduled_{outbox}")
        } else {
            format!("scheduled_{schema}_{outbox}")
        }
    });
    if table.len() > 63 {
        return Err(
            field.invalid("needs a `table` of at most 63 bytes, as in `{table: scheduled_orders}`")
        );
    }
    Ok(Some(ScheduleConfig { table, allows_published }))
}

/// Why these tables cannot have their schedules.
pub(super) fn conflict(
    tables: &[TableConfig],
    patterns: &[TablePattern],
    has_slot: bool,
) -> Option<String> {
    if patterns.iter().any(|it| it.like.schedule.is_some()) {
        return Some(
            "cannot have `schedule` on a pattern: list each table that needs one by its name"
                .to_owned(),
        );
    }
    let names: Vec<&str> =
        tables.iter().filter_map(|it| Some(&*it.schedule.as_ref()?.table)).collect();
    if !has_slot && !names.is_empty() {
        return Some("has a `schedule`, which requires `source.postgres.slot`".to_owned());
    }
    // Releases without scheduling apply a pattern to every published table, and would send the events early.
    let is_outbox = |name: &str| {
        patterns.iter().any(|it| it.fits("pgoutbox", name))
            || tables.iter().any(|it| it.schema == "pgoutbox" && it.table == name)
    };
    let taken = names
        .iter()
        .find(|name| is_outbox(name) || names.iter().filter(|it| it == name).count() > 1)?;
    Some(format!(
        "also matches the schedule table `pgoutbox.{taken}`, or uses it twice: choose another name with `schedule: {{table: scheduled_NAME}}`"
    ))
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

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
            let found = Config::parse(&format!("source: {{{source}}}"), None, &|_| None)
                .unwrap_err()
                .to_string();
            assert!(found.contains(error), "{found}");
        }
    }
}
