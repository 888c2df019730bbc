//! Parses `source.postgres.messages`, which selects the logical messages that are events, by their
//! prefix. An application writes them to the WAL with `pg_logical_emit_message`, and so needs no
//! outbox table.

use std::collections::BTreeMap;

use super::field::{Field, Fields};
use super::{ColumnConfig, ConfigError, TableConfig, table};

/// The maximum length of a logical message's prefix.
pub const MAX_MESSAGE_PREFIX_BYTES: usize = 255;

/// The settings for the logical messages with one prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogicalConfig {
    /// The column roles and the ordering key of the messages. The relay treats the messages as the
    /// rows of a table, so `table.table` holds the prefix, and `table.schema` is empty.
    pub table: TableConfig,
    pub content: LogicalContent,
}

impl LogicalConfig {
    pub fn prefix(&self) -> &str {
        &self.table.table
    }
}

/// How the content of a logical message is interpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogicalContent {
    /// The content is a JSON object whose members are the event's columns.
    Columns,
    /// The whole content is the event's payload.
    Payload,
}

/// Parses the `messages` list, and rejects duplicate prefixes.
pub(super) fn parse_messages(field: &Field<'_>) -> Result<Vec<LogicalConfig>, ConfigError> {
    let mut messages: Vec<LogicalConfig> = Vec::new();
    for item in field.list()? {
        let message = parse_entry(item)?;
        if messages.iter().any(|other| other.prefix() == message.prefix()) {
            return Err(item.invalid("has a prefix that is already listed"));
        }
        messages.push(message);
    }
    Ok(messages)
}

fn parse_entry(item: &Field<'_>) -> Result<LogicalConfig, ConfigError> {
    let fields = item.map_with_keys(&["prefix", "content", "columns", "order_by"])?;
    let requirement = "must be 1 to 255 bytes";
    let prefix = fields.need("prefix")?;
    let prefix = prefix
        .valid_text(requirement, |prefix| (1..=MAX_MESSAGE_PREFIX_BYTES).contains(&prefix.len()))?;
    let contents = [("columns", LogicalContent::Columns), ("payload", LogicalContent::Payload)];
    let content = fields.read_or("content", "columns", |field| field.choice(&contents))?;
    let columns = fields.read("columns", table::parse_columns)?.unwrap_or_default();
    let order_by = fields.read("order_by", Field::texts)?.unwrap_or_default();
    if content == LogicalContent::Payload {
        reject_member_references(&fields, &columns)?;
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

/// Rejects `order_by`, and any role in `columns` that names a JSON member. With `content: payload`,
/// the content is not split into members, so roles can only be constants.
fn reject_member_references(
    fields: &Fields<'_>,
    columns: &BTreeMap<String, ColumnConfig>,
) -> Result<(), ConfigError> {
    let requirement =
        "cannot refer to a JSON field: with `content: payload`, the content is the payload itself";
    if let Some(order_by) = fields.get("order_by") {
        return Err(order_by.invalid(requirement));
    }
    for (role, column) in columns {
        if matches!(column, ColumnConfig::Name(_))
            && let Some(field) = fields.get("columns")
        {
            let fix = format!("{requirement}; for a constant, use `{role}: {{value: …}}`");
            return Err(field.invalid(&fix));
        }
    }
    Ok(())
}
