//! `source.postgres.messages`: events without a table, written with `pg_logical_emit_message`.

use std::collections::BTreeMap;

use super::field::{Field, Fields};
use super::{ColumnConfig, ConfigError, TableConfig, table};

/// The longest prefix, in bytes.
pub const MAX_PREFIX: usize = 255;

/// What the messages of one prefix are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogicalConfig {
    /// As if they were rows of a table that has the prefix as its name, and no schema.
    pub table: TableConfig,
    pub content: LogicalContent,
}

impl LogicalConfig {
    pub fn prefix(&self) -> &str {
        &self.table.table
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogicalContent {
    /// A JSON object whose members are the columns.
    Columns,
    /// The payload itself.
    Payload,
}

/// All of them; no prefix twice.
pub(super) fn messages(field: &Field<'_>) -> Result<Vec<LogicalConfig>, ConfigError> {
    let mut messages: Vec<LogicalConfig> = Vec::new();
    for item in field.list()? {
        let message = message(item)?;
        if messages.iter().any(|other| other.prefix() == message.prefix()) {
            return Err(item.invalid("has a prefix that is already listed"));
        }
        messages.push(message);
    }
    Ok(messages)
}

fn message(item: &Field<'_>) -> Result<LogicalConfig, ConfigError> {
    let fields = item.fields(&["prefix", "content", "columns", "order_by"])?;
    let must = "must be 1 to 255 bytes";
    let prefix = fields.need("prefix")?;
    let prefix = prefix.valid_text(must, |prefix| (1..=MAX_PREFIX).contains(&prefix.len()))?;
    let contents = [("columns", LogicalContent::Columns), ("payload", LogicalContent::Payload)];
    let content = fields.read_or("content", "columns", |field| field.choice(&contents))?;
    let columns = fields.read("columns", table::columns)?.unwrap_or_default();
    let order_by = fields.read("order_by", Field::texts)?.unwrap_or_default();
    if content == LogicalContent::Payload {
        has_no_members(&fields, &columns)?;
    }
    let table = TableConfig {
        schema: String::new(),
        table: prefix,
        columns,
        order_by,
        ..TableConfig::default()
    };
    Ok(LogicalConfig { table, content })
}

/// Where the content is the payload, all else can only be constants.
fn has_no_members(
    fields: &Fields<'_>,
    columns: &BTreeMap<String, ColumnConfig>,
) -> Result<(), ConfigError> {
    let must =
        "cannot refer to a JSON field: with `content: payload`, the content is the payload itself";
    if let Some(order_by) = fields.get("order_by") {
        return Err(order_by.invalid(must));
    }
    for (role, column) in columns {
        if let (ColumnConfig::Name(_), Some(field)) = (column, fields.get("columns")) {
            let fix = format!("{must}; for a constant, use `{role}: {{value: …}}`");
            return Err(field.invalid(&fix));
        }
    }
    Ok(())
}
