//! `source.postgres.tables`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::field::{Field, Fields};
use super::schedule::schedule;
use super::{ConfigError, ScheduleConfig, TablePattern};
use crate::primitives::unit::parse_duration;

/// The roles of columns, as `outbox::Role::name` gives them.
const ROLES: [&str; 5] = ["id", "aggregate_type", "aggregate_id", "event_type", "payload"];

const KEYS: [&str; 9] = [
    "table",
    "columns",
    "order_by",
    "mark",
    "retention",
    "schedule",
    "on_update",
    "on_delete",
    "on_truncate",
];

/// The shortest `keep`: with less, rows could as well be deleted at once.
const LEAST_KEPT: Duration = Duration::from_secs(60);

/// One outbox table; names are exact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableConfig {
    pub schema: String,
    pub table: String,
    /// A column or a constant for each role that the file names (`Role::name` is the key).
    pub columns: BTreeMap<String, ColumnConfig>,
    /// Columns that make the ordering key instead of (aggregate type, aggregate id).
    pub order_by: Vec<String>,
    /// How the rows say that they are delivered, if the file says it.
    pub mark: Option<MarkConfig>,
    /// When its rows go; `None` leaves that to others.
    pub retention: Option<RetentionConfig>,
    pub schedule: Option<ScheduleConfig>,
    /// What each [`Operation`] does.
    pub on: [OnOperation; 3],
}

/// A column that the relay sets once an event is delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MarkConfig {
    pub column: String,
    /// Its values before and after; `None`: NULL, and the time.
    pub values: Option<[String; 2]>,
}

/// How long published rows stay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetentionConfig {
    pub keep: Duration,
    /// The column that says when a row was written, if the file names it.
    pub column: Option<String>,
}

/// A change that is no event: only inserts are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Update,
    Delete,
    Truncate,
}

impl Operation {
    /// All of them, in the order of their declaration; `operation as usize` is the index here.
    pub const ALL: [Self; 3] = [Self::Update, Self::Delete, Self::Truncate];

    /// Its name in publications and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Update => "update",
            Self::Delete => "delete",
            Self::Truncate => "truncate",
        }
    }
}

/// What the relay does at such a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnOperation {
    /// Count it.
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

    pub fn on(&self, operation: Operation) -> OnOperation {
        let [update, delete, truncate] = self.on;
        match operation {
            Operation::Update => update,
            Operation::Delete => delete,
            Operation::Truncate => truncate,
        }
    }
}

/// Where a role's value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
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
            columns: BTreeMap::new(),
            order_by: Vec::new(),
            mark: None,
            retention: None,
            schedule: None,
            on: Default::default(),
        }
    }
}

/// All tables, none twice, and patterns for others. Without any there must be other events.
pub(super) fn tables(
    field: &Field<'_>,
    has_messages: bool,
) -> Result<(Vec<TableConfig>, Vec<TablePattern>), ConfigError> {
    let mut tables = Vec::<TableConfig>::new();
    let mut patterns = Vec::new();
    for item in field.list()? {
        let Some((table, is_open)) = item.recover(table)? else { continue };
        if is_open.contains(&true) {
            patterns.push(TablePattern::new(table, is_open, |must| item.invalid(must))?);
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

/// A name alone, or a map; and whether `*` in schema and table stands for any characters.
fn table(item: &Field<'_>) -> Result<(TableConfig, [bool; 2]), ConfigError> {
    if !item.is_map() {
        let ([schema, table], is_open) = qualified(item)?;
        return Ok((TableConfig { schema, table, ..TableConfig::default() }, is_open));
    }
    let fields = item.fields(&KEYS)?;
    let ([schema, table], is_open) = qualified(fields.need("table")?)?;
    let columns = fields.read("columns", columns)?.unwrap_or_default();
    let order_by = fields.read("order_by", Field::texts)?.unwrap_or_default();
    let mark = fields.read("mark", mark)?;
    let on = on(&fields)?;
    if let (Some(_), [update, ..], Some(field)) = (&mark, on, fields.get("on_update"))
        && update != OnOperation::Ignore
    {
        return Err(field.invalid(
            "must be `ignore` when `mark` is set, because the relay updates the status column",
        ));
    }
    let retention = fields.read("retention", retention)?;
    let schedule = fields.read("schedule", |it| schedule(it, &schema, &table))?.flatten();
    let table = TableConfig { schema, table, columns, order_by, mark, retention, schedule, on };
    if let Some(field) = fields.get("retention")
        && table.on(Operation::Delete) != OnOperation::Ignore
    {
        let message = "`retention` deletes rows, so `on_delete` must be `ignore`";
        return Err(ConfigError::invalid(field.key_location, message));
    }
    Ok((table, is_open))
}

fn retention(field: &Field<'_>) -> Result<RetentionConfig, ConfigError> {
    let fields = retention_fields(field, &["keep", "column"])?;
    Ok(RetentionConfig {
        keep: fields.need("keep")?.duration(LEAST_KEPT)?,
        column: fields.read("column", Field::filled_text)?,
    })
}

/// The keys of `retention`. The errors for a bare duration, and for weeks or months, show what to write instead.
pub(super) fn retention_fields<'a>(
    field: &'a Field<'a>,
    known: &[&str],
) -> Result<Fields<'a>, ConfigError> {
    if let Ok(written) = field.scalar() {
        let keep = if parse_duration(written).is_some() { written } else { "7d" };
        return Err(field.invalid(&format!("must be a map, as in `{{keep: {keep}}}`")));
    }
    let fields = field.fields(known)?;
    let must = "must be a duration in days or smaller units, as in `7d` or `12h`";
    fields.need("keep")?.parsed(must, parse_duration)?;
    Ok(fields)
}

/// A column alone, or with its two values.
fn mark(field: &Field<'_>) -> Result<MarkConfig, ConfigError> {
    if !field.is_map() {
        return Ok(MarkConfig { column: field.filled_text()?, values: None });
    }
    let fields = field.fields(&["column", "unsent", "sent"])?;
    let text = |key| fields.need(key)?.text();
    let values = [text("unsent")?, text("sent")?];
    if values[0] == values[1] {
        return Err(field.invalid("must have different values for `sent` and `unsent`"));
    }
    Ok(MarkConfig { column: fields.need("column")?.filled_text()?, values: Some(values) })
}

fn on(fields: &Fields<'_>) -> Result<[OnOperation; 3], ConfigError> {
    let known =
        [("ignore", OnOperation::Ignore), ("warn", OnOperation::Warn), ("halt", OnOperation::Halt)];
    let on = |key| fields.read_or(key, "ignore", |field| field.choice(&known));
    Ok([on("on_update")?, on("on_delete")?, on("on_truncate")?])
}

pub(super) fn columns(field: &Field<'_>) -> Result<BTreeMap<String, ColumnConfig>, ConfigError> {
    let mut columns = BTreeMap::new();
    field.fields(&ROLES)?;
    for (role, column) in field.named()? {
        let source = if column.is_map() {
            if matches!(role, "id" | "payload") {
                return Err(column.invalid("must be a column, not a constant"));
            }
            ColumnConfig::Value(column.fields(&["value"])?.need("value")?.text()?)
        } else if column.is_null() && !matches!(role, "id" | "payload") {
            ColumnConfig::Null
        } else {
            ColumnConfig::Name(column.filled_text()?)
        };
        columns.insert(role.to_owned(), source);
    }
    Ok(columns)
}

/// `schema.table`, each as SQL writes a name, and whether it has a `*` outside of quotes.
fn qualified(field: &Field<'_>) -> Result<([String; 2], [bool; 2]), ConfigError> {
    let text = field.text()?;
    match parse_names(&text).map_err(|must| field.invalid(&must))?.as_slice() {
        [(schema, is_open), (table, is_table_open)] => {
            Ok(([schema.clone(), table.clone()], [*is_open, *is_table_open]))
        }
        [(table, _)] => {
            Err(field.invalid(&format!("must be schema-qualified, as in `public.{table}`")))
        }
        _ => Err(field.invalid("must be `schema.table`")),
    }
}

/// Names joined by dots.
fn parse_names(text: &str) -> Result<Vec<(String, bool)>, String> {
    let mut is_quoted = false;
    let names = text.split(|c| {
        is_quoted ^= c == '"';
        c == '.' && !is_quoted
    });
    names.map(parse_name).collect()
}

/// A name that is not in double quotes must be one that SQL would not change, so that nobody has to
/// guess whether `Outbox` means `outbox`. Between quotes, `""` is a quote, and `*` only itself.
fn parse_name(text: &str) -> Result<(String, bool), String> {
    let name = match text.strip_prefix('"') {
        Some(rest) => {
            let name =
                rest.strip_suffix('"').filter(|name| !name.replace("\"\"", "").contains('"'));
            name.ok_or("has an unmatched `\"`")?.replace("\"\"", "\"")
        }
        None => text.to_owned(),
    };
    let keeps = |c: char| (c.is_alphanumeric() && !c.is_uppercase()) || "_$*".contains(c);
    let is_quoted = text.starts_with('"');
    if !is_quoted && !name.chars().all(keeps) {
        return Err(format!("must have double quotes around `{name}`, as in SQL: `\"{name}\"`"));
    }
    if name.is_empty() || name.len() > 63 {
        return Err("must have schema and table names of 1 to 63 bytes".to_owned());
    }
    let is_open = !is_quoted && name.contains('*');
    Ok((name, is_open))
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
    fn a_name_that_sql_would_change_needs_quotes() {
        let error = parse_names("public.OutBox").unwrap_err();
        assert_eq!(error, "must have double quotes around `OutBox`, as in SQL: `\"OutBox\"`");
        for wrong in ["", "a.", ".a", "\"a", "\"a\"b", "a b.c", "a\"b\""] {
            assert!(parse_names(wrong).is_err(), "{wrong}");
        }
    }
}
