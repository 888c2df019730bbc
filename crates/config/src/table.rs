//! Parses `source.postgres.tables`, which lists the outbox tables and their settings.
//!
//! Names are written as in SQL. A `*` outside of double quotes is a wildcard, which turns the entry
//! into a [`TablePattern`].

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_primitives::unit::parse_duration;
use serde::{Deserialize, Serialize};

use super::field::{Field, Fields};
use super::schedule::parse_schedule;
use super::{ConfigError, ScheduleConfig, TablePattern};

/// The names of the roles, which are the keys that `columns` may have. They must match
/// `outbox::Role::name`.
const ROLES: [&str; 5] = ["id", "aggregate_type", "aggregate_id", "event_type", "payload"];

const KEYS: [&str; 12] = [
    "table",
    "columns",
    "former_columns",
    "data_columns",
    "order_by",
    "allow_approximate_order",
    "mark",
    "retention",
    "schedule",
    "on_update",
    "on_delete",
    "on_truncate",
];

/// The lower limit of `retention.keep`, which is how long processed rows stay in the table.
const MIN_RETENTION: Duration = Duration::from_secs(60);

/// The settings of one outbox table. Names are unquoted and case-sensitive, as in PostgreSQL's
/// catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableConfig {
    pub schema: String,
    pub table: String,
    /// The pattern that these settings were written for, as `schema.table`. It is `None` if the
    /// table is listed by name.
    pub pattern: Option<String>,
    /// The column or constant for each role that the configuration assigns explicitly, keyed by a
    /// name in [`ROLES`].
    pub columns: BTreeMap<String, ColumnConfig>,
    pub former_columns: FormerColumns,
    /// The columns that are declared to be plain data, although their names suggest that they say
    /// when a row is due.
    pub data_columns: Vec<String>,
    /// The columns of the ordering key. If this is empty, the key is the aggregate type and the
    /// aggregate ID.
    pub order_by: Vec<String>,
    /// Whether the user accepts that the table is polled without a serial column that follows the
    /// inserts.
    pub allows_approximate_order: bool,
    /// The status column, if one is configured.
    pub mark: Option<MarkConfig>,
    /// When the relay deletes processed rows. With `None`, it never does.
    pub retention: Option<RetentionConfig>,
    /// The schedule table, from which the relay moves rows into this table when they are due.
    pub schedule: Option<ScheduleConfig>,
    /// The settings `on_update`, `on_delete` and `on_truncate`, in that order.
    pub on: [OnOperation; 3],
}

/// The setting `former_columns`, for rows from before a migration. It maps a column's name to the
/// former column to read in rows that lack it, or to `None` to read NULL.
pub type FormerColumns = BTreeMap<String, Option<String>>;

/// The status column, which the relay sets once a row's event is delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MarkConfig {
    pub column: String,
    /// The column's values before and after marking. With `None`, it changes from NULL to the
    /// current time.
    pub values: Option<[String; 2]>,
}

/// How long processed rows are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetentionConfig {
    pub keep: Duration,
    /// The column that says when a row was written, if the configuration names one.
    pub column: Option<String>,
}

/// A change to an outbox table that produces no event. Only inserts produce events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Update,
    Delete,
    Truncate,
}

impl Operation {
    /// All operations, in the order of their declaration, so `operation as usize` is an index into
    /// this array.
    pub const ALL: [Self; 3] = [Self::Update, Self::Delete, Self::Truncate];

    /// Returns the operation's name in publications and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Update => "update",
            Self::Delete => "delete",
            Self::Truncate => "truncate",
        }
    }
}

/// What the relay does when it reads an [`Operation`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnOperation {
    /// The relay only counts the operation in its metrics.
    #[default]
    Ignore,
    Warn,
    Halt,
}

impl TableConfig {
    /// The columns or roles of the ordering key.
    pub fn ordering_key(&self) -> Vec<&str> {
        match self.order_by.as_slice() {
            [] => vec!["aggregate_type", "aggregate_id"],
            columns => columns.iter().map(String::as_str).collect(),
        }
    }

    /// Returns what the relay does when it reads `operation` for this table.
    pub fn policy_for(&self, operation: Operation) -> OnOperation {
        let [update, delete, truncate] = self.on;
        match operation {
            Operation::Update => update,
            Operation::Delete => delete,
            Operation::Truncate => truncate,
        }
    }
}

/// Where a role's value comes from. The stored state has this for logical messages, so the
/// variants' names must not change.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ColumnConfig {
    /// A column by its exact name.
    Name(String),
    /// `{value: …}`: a constant in place of a column.
    Value(String),
    /// `null`: the table has no such column, and the role is NULL.
    Null,
}

impl Default for TableConfig {
    fn default() -> Self {
        Self {
            schema: "public".to_owned(),
            table: "outbox".to_owned(),
            pattern: None,
            columns: BTreeMap::new(),
            former_columns: FormerColumns::new(),
            data_columns: Vec::new(),
            order_by: Vec::new(),
            allows_approximate_order: false,
            mark: None,
            retention: None,
            schedule: None,
            on: Default::default(),
        }
    }
}

/// Parses the list into the tables with exact names and the patterns. No table may be listed twice.
///
/// The list may be empty only if `has_messages` is set, which means that the relay reads logical
/// messages.
pub(super) fn parse_tables(
    field: &Field<'_>,
    has_messages: bool,
) -> Result<(Vec<TableConfig>, Vec<TablePattern>), ConfigError> {
    let mut tables = Vec::<TableConfig>::new();
    let mut patterns = Vec::new();
    for item in field.list()? {
        let Some((table, has_wildcards)) = item.read_or_record_error(parse_table)? else {
            continue;
        };
        if has_wildcards.contains(&true) {
            patterns.push(TablePattern::new(table, has_wildcards, |requirement| {
                item.invalid(requirement)
            })?);
            continue;
        }
        if tables.iter().any(|other| (&other.schema, &other.table) == (&table.schema, &table.table))
        {
            return Err(item.invalid("is a table that is already listed"));
        }
        tables.push(table);
    }

    if tables.is_empty() && patterns.is_empty() && !has_messages {
        return Err(field.invalid("must list at least one table unless `messages` is set"));
    }
    Ok((tables, patterns))
}

/// Parses one entry, which is a table name or a map of settings. The two flags tell whether the
/// schema name and the table name contain a wildcard.
fn parse_table(item: &Field<'_>) -> Result<(TableConfig, [bool; 2]), ConfigError> {
    if !item.is_map() {
        let ([schema, table], has_wildcards) = parse_qualified_name(item)?;
        return Ok((TableConfig { schema, table, ..TableConfig::default() }, has_wildcards));
    }

    let fields = item.map_with_keys(&KEYS)?;
    let ([schema, table], has_wildcards) = parse_qualified_name(fields.need("table")?)?;
    let columns = fields.read("columns", parse_columns)?.unwrap_or_default();
    let former_columns = fields.read("former_columns", parse_former_columns)?.unwrap_or_default();
    let data_columns = fields.read("data_columns", Field::texts)?.unwrap_or_default();
    let order_by = fields.read("order_by", Field::texts)?.unwrap_or_default();
    let parse_flag = |field: &Field<'_>| field.choice(&[("true", true), ("false", false)]);
    let allows_approximate_order =
        fields.read_or("allow_approximate_order", "false", parse_flag)?;

    let mark = fields.read("mark", parse_status_column)?;
    let on = parse_operation_policies(&fields)?;
    let [on_update, _, _] = on;
    if let Some(field) = fields.get("on_update")
        && mark.is_some()
        && on_update != OnOperation::Ignore
    {
        return Err(field.invalid(
            "must be `ignore` when `mark` is set, because the relay updates the status column",
        ));
    }

    let retention = fields.read("retention", parse_retention)?;
    // `schedule: false` means the same as a missing key.
    let schedule = fields.read("schedule", |it| parse_schedule(it, &schema, &table))?.flatten();
    let table = TableConfig {
        schema,
        table,
        pattern: None,
        columns,
        former_columns,
        data_columns,
        order_by,
        allows_approximate_order,
        mark,
        retention,
        schedule,
        on,
    };
    if let Some(field) = fields.get("retention")
        && table.policy_for(Operation::Delete) != OnOperation::Ignore
    {
        let message = "`retention` deletes rows, so `on_delete` must be `ignore`";
        return Err(ConfigError::invalid(field.key_location, message));
    }
    Ok((table, has_wildcards))
}

fn parse_retention(field: &Field<'_>) -> Result<RetentionConfig, ConfigError> {
    let fields = retention_fields(field, &["keep", "column"])?;
    Ok(RetentionConfig {
        keep: fields.need("keep")?.duration_at_least(MIN_RETENTION)?,
        column: fields.read("column", Field::non_empty_text)?,
    })
}

/// Checks that `retention` is a map with only `allowed_keys` and a valid `keep`, and returns its
/// entries.
///
/// The errors for a bare duration, and for weeks or months, show what to write instead.
pub(super) fn retention_fields<'a>(
    field: &'a Field<'a>,
    allowed_keys: &[&str],
) -> Result<Fields<'a>, ConfigError> {
    // `unexpanded_text` succeeds only for a scalar, as in `retention: 3d`. The error's example
    // reuses that value if it is a duration.
    if let Ok(written) = field.unexpanded_text() {
        let keep = if parse_duration(written).is_some() { written } else { "7d" };
        return Err(field.invalid(&format!("must be a map, as in `{{keep: {keep}}}`")));
    }
    let fields = field.map_with_keys(allowed_keys)?;
    let requirement = "must be a duration in days or smaller units, as in `7d` or `12h`";
    fields.need("keep")?.parse_text(requirement, parse_duration)?;
    Ok(fields)
}

/// Parses `mark`, which is a column name, or a map of the column and its values before and after
/// marking.
fn parse_status_column(field: &Field<'_>) -> Result<MarkConfig, ConfigError> {
    if !field.is_map() {
        return Ok(MarkConfig { column: field.non_empty_text()?, values: None });
    }
    let fields = field.map_with_keys(&["column", "unsent", "sent"])?;
    let text = |key| fields.need(key)?.text();
    let values = [text("unsent")?, text("sent")?];
    if values[0] == values[1] {
        return Err(field.invalid("must have different values for `sent` and `unsent`"));
    }
    Ok(MarkConfig { column: fields.need("column")?.non_empty_text()?, values: Some(values) })
}

/// Parses `on_update`, `on_delete` and `on_truncate`, in that order.
fn parse_operation_policies(fields: &Fields<'_>) -> Result<[OnOperation; 3], ConfigError> {
    let choices =
        [("ignore", OnOperation::Ignore), ("warn", OnOperation::Warn), ("halt", OnOperation::Halt)];
    let read_policy = |key| fields.read_or(key, "ignore", |field| field.choice(&choices));
    Ok([read_policy("on_update")?, read_policy("on_delete")?, read_policy("on_truncate")?])
}

/// Parses `columns` into a map from a role's name to the source of its value.
pub(super) fn parse_columns(
    field: &Field<'_>,
) -> Result<BTreeMap<String, ColumnConfig>, ConfigError> {
    let mut columns = BTreeMap::new();
    // This call only rejects keys that are not roles.
    field.map_with_keys(&ROLES)?;
    for (role, column) in field.map_entries()? {
        let source = if column.is_map() {
            if matches!(role, "id" | "payload") {
                return Err(column.invalid("must be a column, not a constant"));
            }
            ColumnConfig::Value(column.map_with_keys(&["value"])?.need("value")?.text()?)
        } else if !matches!(role, "id" | "payload") && column.is_null()? {
            ColumnConfig::Null
        } else {
            ColumnConfig::Name(column.non_empty_text()?)
        };
        columns.insert(role.to_owned(), source);
    }
    Ok(columns)
}

fn parse_former_columns(field: &Field<'_>) -> Result<FormerColumns, ConfigError> {
    let mut former_columns = FormerColumns::new();
    for (name, former) in field.map_entries()? {
        let former_name = if former.is_null()? { None } else { Some(former.non_empty_text()?) };
        former_columns.insert(name.to_owned(), former_name);
    }
    Ok(former_columns)
}

/// Parses `schema.table`. Returns the two names, and for each of them whether it contains a
/// wildcard.
fn parse_qualified_name(field: &Field<'_>) -> Result<([String; 2], [bool; 2]), ConfigError> {
    let text = field.text()?;
    let names = parse_names(&text).map_err(|requirement| field.invalid(&requirement))?;
    match names.as_slice() {
        [(schema, schema_has_wildcard), (table, table_has_wildcard)] => {
            Ok(([schema.clone(), table.clone()], [*schema_has_wildcard, *table_has_wildcard]))
        }
        [(table, _)] => {
            Err(field.invalid(&format!("must be schema-qualified, as in `public.{table}`")))
        }
        _ => Err(field.invalid("must be `schema.table`")),
    }
}

/// Removes the quotes from a table's name that is spelled as in the configuration, such as
/// `public."Outbox"`. Any other text is returned unchanged.
pub fn unquoted_table_name(text: &str) -> String {
    let Ok(names) = parse_names(text) else { return text.to_owned() };
    let names: Vec<String> = names.into_iter().map(|(name, _)| name).collect();
    names.join(".")
}

/// Splits `text` at the dots outside of double quotes. Returns each name, and whether it contains a
/// wildcard.
fn parse_names(text: &str) -> Result<Vec<(String, bool)>, String> {
    let mut is_quoted = false;
    let names = text.split(|c| {
        if c == '"' {
            is_quoted = !is_quoted;
        }
        c == '.' && !is_quoted
    });
    names.map(parse_name).collect()
}

/// Parses one SQL identifier. Returns it without quotes, and whether it contains a wildcard.
///
/// SQL folds an unquoted name to lower case. Upper case therefore needs quotes here, so that nobody
/// has to guess whether `Outbox` means `outbox`. Between double quotes, `""` stands for one quote,
/// and `*` is an ordinary character.
fn parse_name(text: &str) -> Result<(String, bool), String> {
    let name = match text.strip_prefix('"') {
        Some(rest) => {
            let has_lone_quote = |name: &str| name.replace("\"\"", "").contains('"');
            let name = rest.strip_suffix('"').filter(|name| !has_lone_quote(name));
            name.ok_or("has an unmatched `\"`")?.replace("\"\"", "\"")
        }
        None => text.to_owned(),
    };

    let is_allowed_unquoted =
        |c: char| (c.is_alphanumeric() && !c.is_uppercase()) || "_$*".contains(c);
    let is_quoted = text.starts_with('"');
    if !is_quoted && !name.chars().all(is_allowed_unquoted) {
        return Err(format!("must have double quotes around `{name}`, as in SQL: `\"{name}\"`"));
    }
    if name.is_empty() || name.len() > 63 {
        return Err("must have schema and table names of 1 to 63 bytes".to_owned());
    }
    let has_wildcard = !is_quoted && name.contains('*');
    Ok((name, has_wildcard))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_sql_reads_them() {
        let names = |text| -> Vec<String> {
            parse_names(text).unwrap().into_iter().map(|(name, _)| name).collect()
        };
        assert_eq!(names("public.outbox"), ["public", "outbox"]);
        assert_eq!(names(r#""Sales Ops"."OutBox""#), ["Sales Ops", "OutBox"]);
        assert_eq!(names(r#"a."b.""c""#), ["a", r#"b."c"#]);
    }

    #[test]
    fn both_spellings_of_a_table_give_the_same_name() {
        for spelling in [r#"public."Outbox""#, r#""public"."Outbox""#, "public.Outbox"] {
            assert_eq!(unquoted_table_name(spelling), "public.Outbox");
        }
        assert_eq!(unquoted_table_name(r#""Outbox""#), "Outbox");
        assert_eq!(unquoted_table_name(r#"public.a"b"#), r#"public.a"b"#);
    }

    #[test]
    fn a_name_that_sql_would_change_needs_quotes() {
        let error = parse_names("public.OutBox").unwrap_err();
        assert_eq!(error, "must have double quotes around `OutBox`, as in SQL: `\"OutBox\"`");
        for wrong in ["", "a.", ".a", "\"a", "\"a\"b", "a b.c", "a\"b\""] {
            assert!(parse_names(wrong).is_err(), "{wrong}");
        }
    }
}
