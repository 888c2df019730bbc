//! Describes a table's ordering key from the configuration alone, and decides which names the key
//! determines.

use std::fmt;

use pgoutbox_config::{ColumnConfig, TableConfig};
use pgoutbox_outbox::Role;

/// What a name in a template or a condition refers to in the rows of one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ResolvedName {
    /// The value is this text in every row.
    Fixed(String),
    /// The value may differ between rows. The string is the name of the column's role, or else the
    /// name as written.
    Varying(String),
}

/// The ordering key of one configured table.
#[derive(Debug)]
pub(super) struct OrderingKey<'a> {
    table: &'a TableConfig,
    /// The roles and columns that make up the key.
    parts: Vec<ResolvedName>,
}

impl<'a> OrderingKey<'a> {
    pub(super) fn new(table: &'a TableConfig) -> Self {
        let mut key = Self { table, parts: Vec::new() };
        key.parts = table.ordering_key().into_iter().map(|name| key.resolve(name)).collect();
        key
    }

    /// Returns the roles and columns of the key, as the configuration names them. Roles without a
    /// column are left out.
    pub(super) fn names(&self) -> Vec<&'a str> {
        self.table.ordering_key().into_iter().filter(|name| self.is_column(name)).collect()
    }

    /// Returns false for metadata such as `@lsn`, and for a role that is configured to have no
    /// column.
    fn is_column(&self, name: &str) -> bool {
        !name.starts_with('@') && self.table.columns.get(name) != Some(&ColumnConfig::Null)
    }

    /// Returns the `order_by` setting that adds `name` to the key, or `None` if `name` is not a
    /// column.
    pub(super) fn order_by_with(&self, name: &str) -> Option<String> {
        let names = if self.is_absent() { Vec::new() } else { self.names() };
        self.is_column(name).then(|| order_by_setting(names.into_iter().chain([name])))
    }

    /// Resolves `name`. The name of a role takes precedence over a column of the same name.
    pub(super) fn resolve(&self, name: &str) -> ResolvedName {
        if name == "@table" {
            return ResolvedName::Fixed(self.table_name());
        }

        let configured = |role: Role| self.table.columns.get(role.name());
        let is_column_of = |role: &Role| match configured(*role) {
            Some(ColumnConfig::Name(column)) => column == name,
            Some(ColumnConfig::Value(_) | ColumnConfig::Null) => false,
            None => role.default_columns().contains(&name),
        };
        let named_role = Role::ALL.into_iter().find(|role| role.name() == name);
        let Some(role) = named_role.or_else(|| Role::ALL.into_iter().find(is_column_of)) else {
            return ResolvedName::Varying(name.to_owned());
        };

        match configured(role) {
            Some(ColumnConfig::Value(value)) => ResolvedName::Fixed(value.clone()),
            _ => ResolvedName::Varying(role.name().to_owned()),
        }
    }

    /// Whether `resolved` has the same value in all events of one key.
    pub(super) fn determines(&self, resolved: &ResolvedName) -> bool {
        matches!(resolved, ResolvedName::Fixed(_)) || self.parts.contains(resolved)
    }

    /// Whether the table's events have no ordering key, because it has neither `order_by` nor an
    /// aggregate ID.
    pub(super) fn is_absent(&self) -> bool {
        let id = self.table.columns.get(Role::AggregateId.name());
        self.table.order_by.is_empty() && id == Some(&ColumnConfig::Null)
    }

    fn table_name(&self) -> String {
        format!("{}.{}", self.table.schema, self.table.table)
    }

    /// Suggests a template for the message key that depends only on the ordering key, and spreads
    /// the keys over the partitions: `${aggregate_id}`, or `${a}-${b}` for `order_by: [a, b]`.
    pub(super) fn suggested_message_key(&self) -> String {
        if self.table.order_by.is_empty() {
            return format!("${{{}}}", Role::AggregateId.name());
        }
        // The separator closes one placeholder and opens the next.
        format!("${{{}}}", self.table.order_by.join("}-${"))
    }
}

/// Formats the setting `order_by` with these `names`.
pub(super) fn order_by_setting<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let names: Vec<_> = names.into_iter().map(yaml_scalar).collect();
    format!("order_by: [{}]", names.join(", "))
}

/// Formats `name` as an item of a YAML list, with quotes if necessary.
fn yaml_scalar(name: &str) -> String {
    let is_plain = name.chars().all(|c| c.is_alphanumeric() || matches!(c, '_' | '.'));
    if is_plain { name.to_owned() } else { serde_json::Value::from(name).to_string() }
}

impl fmt::Display for OrderingKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.table.order_by.is_empty() {
            return f.write_str("aggregate type and id");
        }
        write!(f, "`order_by` of `{}`: {}", self.table_name(), self.table.order_by.join(", "))
    }
}
