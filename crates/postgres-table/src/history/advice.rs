//! Words the problems that a migration can cause for a configured column. A fix that names actual
//! columns has the table's complete `former_columns` setting, so that an operator can paste it and
//! needs only one reload. A fix with the placeholder `NEW` shows only the entry to add.

use pgoutbox_config::{FormerColumns, TableConfig};
use pgoutbox_outbox::{ColumnHold, INCOMPLETE_ROW_CODE, MISSING_COLUMN_CODE};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_primitives::advice::{PARKED_SKIP, RECOVER, RESEND};
use pgoutbox_primitives::failure::Failure;

use super::replacement::Replacement;
use super::used::{Purpose, UsedName};

const CHANGED_KEY_WARNING: &str = " (events whose key has changed are not kept in order)";
const NULL_KEY_WARNING: &str = " (events with a NULL key are not kept in order)";

/// Why the value for a configured name is unknown.
#[derive(Clone, Copy, Debug)]
pub(super) enum ColumnProblem<'a> {
    /// The column was dropped. `successor` is an unused, newer column that may have replaced it.
    Dropped { successor: Option<&'a str> },
    /// The row is older than the column. `predecessor` is the row's column that may have its value.
    NotInRow { predecessor: Option<&'a str> },
    /// The table has never had the column. `predecessor` is a column that the configuration used
    /// before.
    Unknown { predecessor: Option<&'a str> },
    /// The name has passed to another column, and the previous one is called `other_name`.
    /// `swapped_with` is a second configured name that seems to be part of a swap. For example,
    /// after renaming `a` to `tmp` and `b` to `a`, the name `a` is ambiguous, `other_name` is
    /// `tmp`, and `swapped_with` is `b`.
    Ambiguous { other_name: &'a str, swapped_with: Option<&'a str> },
}

impl ColumnProblem<'_> {
    pub(super) fn is_absent_column(self) -> bool {
        matches!(self, Self::Unknown { .. })
    }

    /// Whether the table has never had the column, or nothing suggests that another has the value.
    fn lacks_value(self) -> bool {
        matches!(
            self,
            Self::Unknown { .. }
                | Self::NotInRow { predecessor: None }
                | Self::Dropped { successor: None }
        )
    }
}

/// Describes one of `problems`, and proposes a setting that resolves all of them. That is a missing
/// ID or payload in a table of a pattern, or else the first problem. Returns `None` if there are
/// none.
pub(super) fn hold(
    config: &TableConfig,
    problems: &[(&UsedName, ColumnProblem<'_>)],
) -> Option<ColumnHold> {
    // Only a table of a pattern has its events parked without an ID or payload.
    let missing_required = problems.iter().find(|(used, problem)| {
        config.pattern.is_some() && used.purpose == Purpose::Required && problem.lacks_value()
    });
    let code = if missing_required.is_some() { INCOMPLETE_ROW_CODE } else { MISSING_COLUMN_CODE };
    let (UsedName { name, purpose, is_in_key, .. }, problem) =
        missing_required.or(problems.first())?;
    let table = TableName::from(config);
    let mut proposal = config.former_columns.clone();
    let mut assumptions = String::new();
    for (used, problem) in problems {
        propose(&mut proposal, &used.name, *problem);
        if let ColumnProblem::Ambiguous { other_name, swapped_with: Some(swapped) } = *problem {
            proposal.insert(other_name.to_owned(), Some(swapped.to_owned()));
            assumptions += &format!(
                " (this reads `{swapped}` from `{other_name}`; omit that entry to read it from `{}`)",
                used.name
            );
        }
    }
    let apply = format!("{}{assumptions}", apply_setting(config, &proposal));
    let or_null = match purpose {
        Purpose::Required => String::new(),
        _ => format!("; to send NULL instead, use the entry `{}: null`", yaml_name(name)),
    };

    let message = match problem {
        ColumnProblem::Dropped { .. } => format!(
            "table `{table}` has no column `{name}` any more, but the configuration uses it"
        ),
        ColumnProblem::Unknown { .. } => format!("table `{table}` has no column `{name}`"),
        ColumnProblem::NotInRow { .. } => {
            format!("older rows of table `{table}` have no column `{name}`")
        }
        ColumnProblem::Ambiguous { other_name, .. } => format!(
            "column `{name}` of table `{table}` is ambiguous: it was renamed to `{other_name}`, and another column took its name"
        ),
    };
    let fix = match problem {
        ColumnProblem::Dropped { successor: Some(new) } if *is_in_key => {
            format!(
                "if `{new}` replaces `{name}`, make sure that the table's rows have their keys there, then {apply}{or_null}"
            )
        }
        ColumnProblem::Dropped { successor: Some(new) } => {
            format!("if `{new}` replaces `{name}`, {apply}{or_null}")
        }
        ColumnProblem::NotInRow { predecessor: Some(old) }
        | ColumnProblem::Unknown { predecessor: Some(old) } => {
            format!("if `{name}` replaces `{old}`, {apply}{or_null}")
        }
        ColumnProblem::Unknown { predecessor: None } if *purpose == Purpose::Required => {
            supply_required_column(config, name)
        }
        ColumnProblem::NotInRow { predecessor: None } if missing_required.is_some() => {
            replace_incomplete_events(config, name)
        }
        ColumnProblem::Unknown { predecessor: None } => add_columns(&table, problems, &apply),
        ColumnProblem::Ambiguous { other_name, .. } => format!(
            "if each row has this value in the column that was then called `{name}`, {apply}; if it is now in `{other_name}`, \
             use that name in the configuration, with the entry `{}: {}` in `former_columns`",
            yaml_name(other_name),
            yaml_name(name)
        ),
        _ if *purpose == Purpose::Required => format!(
            "name the new and the old column of this value with `former_columns: {{NEW: OLD}}` in {}, and reload the relay",
            tables_entry(config)
        ),
        _ => format!(
            "to send NULL in its place, {apply}; if one column replaces another, use the entry `NEW: OLD` with their names instead"
        ),
    };
    let fix = if *purpose == Purpose::OrderingKey
        && !matches!(problem, ColumnProblem::Ambiguous { .. })
    {
        format!("{fix}{NULL_KEY_WARNING}")
    } else {
        fix
    };
    Some(ColumnHold { column: format!("{table}.{name}"), code, message, fix })
}

/// Returns the instructions for a table that has never had the ID or payload column `name`.
///
/// Such a table is pinned, so its rows are read again once it has the column. The events that were
/// parked without the value would keep those rows waiting.
fn supply_required_column(config: &TableConfig, name: &str) -> String {
    format!(
        "if another column has this value, add `{}: OLD` with that column's name to `former_columns` in {}, and reload the relay; \
         otherwise add `{name}` with a value in every row, and then skip the events that were parked without it with `{}`; \
         a backfill sends their rows instead, but with `origin: none`, or if the relay may not read the table, only `{RECOVER}` starts it; \
         the event of a row that was deleted is lost",
        yaml_name(name),
        tables_entry(config),
        skip_incomplete_command(config)
    )
}

/// Returns the instructions for events that were parked before their table got the ID or payload
/// column `name`.
fn replace_incomplete_events(config: &TableConfig, name: &str) -> String {
    format!(
        "if an older column has this value, add `{}: OLD` with that column's name to `former_columns` in {}, and reload the relay; \
         otherwise give `{name}` a value in every row, and then skip the events that were parked without it with `{}`; \
         if the table never had that column before, a backfill sends their rows instead, but with `origin: none`, \
         or if the relay may not read the table, only `{RECOVER}` starts it; if it had the column, send the rows with `{RESEND}`; \
         the event of a row that was deleted is lost",
        yaml_name(name),
        tables_entry(config),
        skip_incomplete_command(config)
    )
}

/// Returns the command that skips the table's events without an ID or payload. It selects them by
/// their cause, so that it never skips a complete event that waits behind them.
fn skip_incomplete_command(config: &TableConfig) -> String {
    let table = TableName::from(config).to_string();
    let arguments = ["--table", table.as_str(), "--cause", INCOMPLETE_ROW_CODE, "--reason", "WHY"];
    PARKED_SKIP.with_args(arguments)
}

/// Returns the instruction to add the columns that `table` has never had. `accept_null` is the
/// instruction that makes NULL stand in for them.
fn add_columns(
    table: &TableName,
    problems: &[(&UsedName, ColumnProblem<'_>)],
    accept_null: &str,
) -> String {
    let absent = problems.iter().filter(|(_, problem)| problem.is_absent_column());
    let names: Vec<String> = absent.clone().map(|(used, _)| format!("`{}`", used.name)).collect();
    let add = format!("add {} to table `{table}`", names.join(", "));
    // A parked event keeps the columns with which it was read, and cannot be routed without a
    // vital one.
    if absent.clone().any(|(used, _)| used.is_vital) {
        format!(
            "{add}; events that are parked by then lack the value, so to route them with NULL, also {accept_null}; \
             a destination cannot be NULL, so if one uses the column, first give its route the condition \
             `{{regex: '.+'}}` for that column in `match`, and follow it with a route that does without the column"
        )
    } else {
        format!(
            "{add}, after which its events continue, the parked ones without that value; or to send NULL in its place, {accept_null}"
        )
    }
}

/// Changes `proposal` so that it resolves `problem` for the configured `name`.
fn propose(proposal: &mut FormerColumns, name: &str, problem: ColumnProblem<'_>) {
    let own_name = Some(name.to_owned());
    match problem {
        ColumnProblem::Dropped { successor: Some(successor) } => {
            proposal.insert(successor.to_owned(), own_name)
        }
        ColumnProblem::Dropped { successor: None } => {
            proposal.insert(end_of_chain(proposal, name).to_owned(), None)
        }
        ColumnProblem::NotInRow { predecessor } | ColumnProblem::Unknown { predecessor } => {
            proposal.insert(end_of_chain(proposal, name).to_owned(), predecessor.map(str::to_owned))
        }
        // The entry `name: name` confirms that the name means the column that has taken it. If an
        // earlier migration has left that entry, the proposal removes it instead, because only a
        // changed entry resolves a new ambiguity.
        ColumnProblem::Ambiguous { .. } if proposal.get(name) == Some(&own_name) => {
            proposal.remove(name)
        }
        ColumnProblem::Ambiguous { .. } => proposal.insert(name.to_owned(), own_name),
    };
}

/// Returns `name` and its predecessors. With `{c: b, b: a}`, those of `c` are `b` and `a`. A cycle
/// is cut off.
pub(super) fn chain<'a>(
    former_columns: &'a FormerColumns,
    name: &'a str,
) -> impl Iterator<Item = &'a str> {
    std::iter::successors(Some(name), |name| former_columns.get(*name)?.as_deref())
        .take(former_columns.len() + 1)
}

fn end_of_chain<'a>(former_columns: &'a FormerColumns, name: &'a str) -> &'a str {
    chain(former_columns, name).last().unwrap_or(name)
}

/// Whether `former_columns` accepts NULL for the rows that have neither `name` nor any of its
/// predecessors.
pub(super) fn accepts_null(former_columns: &FormerColumns, name: &str) -> bool {
    former_columns.get(end_of_chain(former_columns, name)) == Some(&None)
}

/// Describes rows that have a blank in `column`. The fix has a `null` entry for each of `names`.
pub(super) fn blanks(config: &TableConfig, column: &Replacement<'_>, names: &[&str]) -> Failure {
    let name = column.name;
    let table = TableName::from(config);
    let (blank, warning) = describe_blank(column);
    let apply = accept_rows(config, names);
    Failure::fixable(format!(
        "rows of table `{table}` have {blank} in `{name}`, which replaces an earlier column"
    ))
    .fix(format!("fill in `{name}` in those rows; or to send them with {blank}, {apply}{warning}"))
}

/// Describes rows whose key in the column `key` differs from that in the old column. The fix has a
/// `null` entry for each of `names`.
pub(super) fn changed_key(config: &TableConfig, key: &str, names: &[&str]) -> Failure {
    let table = TableName::from(config);
    let apply = accept_rows(config, names);
    Failure::fixable(format!(
        "rows of table `{table}` have another key in `{key}` than in the column that it replaces"
    ))
    .fix(format!(
        "correct `{key}` in those rows; or to send them as they are, {apply}{CHANGED_KEY_WARNING}"
    ))
}

/// Announces that the column `name` replaces another. `holding` describes the column if rows with a
/// blank in it must wait.
pub(super) fn replaced_column(
    config: &TableConfig,
    name: &str,
    holding: Option<&Replacement<'_>>,
) -> Failure {
    let table = TableName::from(config);
    let message = format!("column `{name}` of table `{table}` replaces an earlier column");
    let copy = format!("make sure that the migration has copied the values to `{name}`");
    let Some(column) = holding else {
        return Failure::fixable(format!(
            "{message}; rows that are read from the table are sent with the values that they have now"
        ))
        .fix(copy);
    };
    let (blank, warning) = describe_blank(column);
    let apply = accept_rows(config, &[name]);
    Failure::fixable(format!(
        "{message}; rows that are read from the table wait if they have {blank} there, until the relay has caught up, \
         and again in a resend or recovery"
    ))
    .fix(format!("{copy}; then, if {blank} is a valid value, {apply}{warning}"))
}

/// Announces that events continue without the optional column `name`.
pub(super) fn dropped_optional_column(config: &TableConfig, name: &str) -> Failure {
    let table = TableName::from(config);
    Failure::fixable(format!(
        "column `{name}` of table `{table}` was dropped, so events are sent without it"
    ))
    .fix(format!(
        "if another column replaces it, add `NEW: {}` to `former_columns` in {} and reload the relay",
        yaml_name(name),
        tables_entry(config)
    ))
}

/// Returns the words for a blank in `column`, and the warning for a fix that accepts it.
fn describe_blank(column: &Replacement<'_>) -> (String, &'static str) {
    match column.defaults.first() {
        Some(default) => (format!("NULL or the default `{default}`"), CHANGED_KEY_WARNING),
        None if column.is_in_key => ("NULL".to_owned(), NULL_KEY_WARNING),
        None => ("NULL".to_owned(), ""),
    }
}

/// Describes a shard column whose predecessor `old` still exists.
pub(super) fn unfinished_shard_column(config: &TableConfig, new: &str, old: &str) -> Failure {
    let table = TableName::from(config);
    let apply = accept_rows(config, &[new]);
    let message = format!(
        "column `{new}` cannot select the shard while rows of table `{table}` may have their key only in `{old}`"
    );
    Failure::fixable(message).fix(format!("once the application always fills `{new}`, {apply}"))
}

/// Returns the instruction that makes the relay use the columns `names` as they are.
pub(super) fn accept_rows(config: &TableConfig, names: &[&str]) -> String {
    let mut proposal = config.former_columns.clone();
    for name in names {
        // For a problem without a predecessor, `propose` adds a `null` entry.
        propose(&mut proposal, name, ColumnProblem::NotInRow { predecessor: None });
    }
    apply_setting(config, &proposal)
}

/// Describes a streamed row that fills only the `old` key column. `proposal` declares the
/// predecessor of each new key column.
pub(super) fn unfilled_key(
    config: &TableConfig,
    new: &str,
    old: &str,
    proposal: &FormerColumns,
) -> ColumnHold {
    let table = TableName::from(config);
    let apply = apply_setting(config, proposal);
    ColumnHold {
        column: format!("{table}.{new}"),
        code: MISSING_COLUMN_CODE,
        message: format!(
            "a row of table `{table}` fills `{old}`, but not the new key column `{new}`"
        ),
        fix: format!(
            "to take the key of such rows from the old column, {apply}; to send them as they are, use the entry \
             `{}: null`{CHANGED_KEY_WARNING}",
            yaml_name(new)
        ),
    }
}

/// Describes a streamed row whose key in `new` differs from that in `old`.
pub(super) fn different_key(config: &TableConfig, new: &str, old: &str) -> ColumnHold {
    let table = TableName::from(config);
    let apply = accept_rows(config, &[new]);
    ColumnHold {
        column: format!("{table}.{new}"),
        code: MISSING_COLUMN_CODE,
        message: format!("a row of table `{table}` has a key in `{new}` that differs from `{old}`"),
        fix: format!("to send such rows as they are, {apply}{CHANGED_KEY_WARNING}"),
    }
}

/// Describes a configured name that has passed to a replacement, while its previous column remains
/// as `other_name`.
pub(super) fn displaced_column(config: &TableConfig, name: &str, other_name: &str) -> Failure {
    let mut proposal = config.former_columns.clone();
    proposal.insert(name.to_owned(), Some(name.to_owned()));
    let table = TableName::from(config);
    Failure::fixable(format!(
        "column `{name}` of table `{table}` was renamed to `{other_name}`, and events now use the column that took its name"
    ))
    .fix(format!(
        "if that is intended, drop `{other_name}`, or {}; otherwise use `{other_name}` in the configuration",
        apply_setting(config, &proposal)
    ))
}

/// Describes a configured name whose column the relay has followed to `new_name`.
pub(super) fn outdated_name(config: &TableConfig, used: &UsedName, new_name: &str) -> Failure {
    let name = &used.name;
    let table = TableName::from(config);
    let condition = if config.pattern.is_some() {
        "once every table of the pattern has the new name, "
    } else {
        ""
    };
    let change = match used.role {
        Some(role) => {
            let entry = config.pattern.clone().unwrap_or_else(|| table.to_string());
            format!("add `{}: {}` to the `columns` of `{entry}`", role.name(), yaml_name(new_name))
        }
        None => format!("replace `{name}` with `{new_name}` in the configuration"),
    };
    Failure::fixable(format!("column `{name}` of table `{table}` is now `{new_name}`; the relay follows it, and events are unchanged"))
        .fix(format!("{condition}{change}, and reload the relay"))
}

/// Returns the instruction to set `former_columns` and reload the relay.
fn apply_setting(config: &TableConfig, former_columns: &FormerColumns) -> String {
    let entry = |(name, former): (&String, &Option<String>)| {
        format!("{}: {}", yaml_name(name), former.as_deref().map_or("null".to_owned(), yaml_name))
    };
    let entries: Vec<String> = former_columns.iter().map(entry).collect();
    format!(
        "set `former_columns: {{{}}}` in {} and reload the relay",
        entries.join(", "),
        tables_entry(config)
    )
}

/// Names the entry of the configuration that has the table's settings.
fn tables_entry(config: &TableConfig) -> String {
    let table = TableName::from(config);
    match &config.pattern {
        Some(pattern) => format!(
            "the `tables` entry for `{pattern}` (or, to affect no other table, in a copy of that entry for `{table}`)"
        ),
        None => format!("the `tables` entry for `{table}`"),
    }
}

/// Quotes a column's name unless YAML reads it as plain text. A JSON string is also valid YAML.
fn yaml_name(name: &str) -> String {
    let is_word = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let is_keyword =
        ["null", "true", "false"].iter().any(|keyword| name.eq_ignore_ascii_case(keyword));
    if is_word && !is_keyword { name.to_owned() } else { serde_json::Value::from(name).to_string() }
}
