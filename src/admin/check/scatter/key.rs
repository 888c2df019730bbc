//! A table's ordering key, as far as the configuration shows it.

use std::fmt;

use crate::config::{ColumnConfig, TableConfig};
use crate::outbox::Role;

/// What a name in a template or a condition stands for in rows of one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Meaning {
    /// The same text in every row.
    Fixed(String),
    /// What may differ from row to row: a role by its own name, or a column.
    Varying(String),
}

#[derive(Debug)]
pub(super) struct OrderingKey<'a> {
    table: &'a TableConfig,
    parts: Vec<Meaning>,
}

impl<'a> OrderingKey<'a> {
    pub(super) fn new(table: &'a TableConfig) -> Self {
        let mut key = Self { table, parts: Vec::new() };
        key.parts = table.ordering_key().into_iter().map(|name| key.meaning(name)).collect();
        key
    }

    /// The roles and columns that it is made of, as the configuration names them. Roles without a column are left out.
    pub(super) fn names(&self) -> Vec<&'a str> {
        self.table.ordering_key().into_iter().filter(|name| self.is_column(name)).collect()
    }

    /// Neither metadata such as `@lsn`, nor a role without a column.
    fn is_column(&self, name: &str) -> bool {
        !name.starts_with('@') && self.table.columns.get(name) != Some(&ColumnConfig::Null)
    }

    /// The setting that adds `name` to the key, if it can be part of one.
    pub(super) fn extended_by(&self, name: &str) -> Option<String> {
        let names = if self.is_absent() { Vec::new() } else { self.names() };
        let names: Vec<_> = names.into_iter().chain([name]).map(scalar).collect();
        self.is_column(name).then(|| format!("order_by: [{}]", names.join(", ")))
    }

    /// Names are equal where they lead to one column: a role first, else the column's own name.
    pub(super) fn meaning(&self, name: &str) -> Meaning {
        if name == "@table" {
            return Meaning::Fixed(self.table_name());
        }
        let configured = |role: Role| self.table.columns.get(role.name());
        let role = Role::ALL.into_iter().find(|role| role.name() == name).or_else(|| {
            Role::ALL.into_iter().find(|role| match configured(*role) {
                Some(ColumnConfig::Name(column)) => column == name,
                Some(ColumnConfig::Value(_) | ColumnConfig::Null) => false,
                None => role.default_columns().contains(&name),
            })
        });
        match role.map(|role| (role, configured(role))) {
            Some((_, Some(ColumnConfig::Value(value)))) => Meaning::Fixed(value.clone()),
            Some((role, _)) => Meaning::Varying(role.name().to_owned()),
            None => Meaning::Varying(name.to_owned()),
        }
    }

    /// Whether what has this meaning never differs between events of one key.
    pub(super) fn holds(&self, meaning: &Meaning) -> bool {
        matches!(meaning, Meaning::Fixed(_)) || self.parts.contains(meaning)
    }

    /// Whether the configuration says that events have none.
    pub(super) fn is_absent(&self) -> bool {
        let id = self.table.columns.get(Role::AggregateId.name());
        self.table.order_by.is_empty() && id == Some(&ColumnConfig::Null)
    }

    fn table_name(&self) -> String {
        format!("{}.{}", self.table.schema, self.table.table)
    }

    /// A message key that is a function of the ordering key, and has as many values as it can.
    pub(super) fn message_key(&self) -> String {
        if self.table.order_by.is_empty() {
            return format!("${{{}}}", Role::AggregateId.name());
        }
        format!("${{{}}}", self.table.order_by.join("}-${"))
    }
}

/// A name as an item of a YAML list.
fn scalar(name: &str) -> String {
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
