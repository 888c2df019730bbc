//! Lists the column names that the configuration refers to for one table, explicitly or by default.

use super::{ColumnHistory, CurrentColumns};
use crate::config::{ColumnConfig, RouteConfig, TableConfig, TemplateText};
use crate::outbox::Role;

/// The columns that the relay detects by name: the creation time and the default status column.
pub(super) const DETECTED_COLUMNS: [&str; 2] = ["created_at", "processed_at"];

#[derive(Clone, Debug)]
pub(super) struct UsedName {
    pub(super) name: String,
    pub(super) purpose: Purpose,
    /// The role that the column has, if any.
    pub(super) role: Option<Role>,
    /// Whether the column is part of the ordering key, even if only by default.
    pub(super) is_in_key: bool,
}

/// What a column is used for, in ascending order of how much an event depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// Only `former_columns` has the name, as the predecessor or successor of another.
    Alternative,
    /// No event depends on the column, as with a status column. The relay follows its renames, but holds no row for it.
    Auxiliary,
    /// The column is part of the event or selects its route. A row from before the column was added may lack it.
    Content,
    /// The configuration names the column for the ordering key, so a row without it has an unknown key.
    OrderingKey,
    /// The column is the ID or the payload, for which NULL is no substitute.
    Required,
}

impl Purpose {
    pub(super) fn affects_events(self) -> bool {
        self >= Self::Content
    }

    /// Whether a row from before the column was added still needs a value for it.
    pub(super) fn is_essential(self) -> bool {
        self >= Self::OrderingKey
    }
}

/// Returns each used name once, starting with the roles. `shard_column` is the setting `shard.column`, if the relay is sharded.
pub(super) fn used_names(
    config: &TableConfig,
    routes: &[RouteConfig],
    shard_column: Option<&str>,
    history: &ColumnHistory,
    current: &CurrentColumns,
) -> Vec<UsedName> {
    let mut used: Vec<UsedName> = Vec::new();
    let mut add = |name: &str, purpose: Purpose, role: Option<Role>| match used
        .iter_mut()
        .find(|it| it.name == name)
    {
        Some(listed) => listed.purpose = listed.purpose.max(purpose),
        None => used.push(UsedName { name: name.to_owned(), purpose, role, is_in_key: false }),
    };

    for role in Role::ALL {
        let (name, is_explicit) = match config.columns.get(role.name()) {
            Some(ColumnConfig::Name(name)) => (name.as_str(), true),
            Some(ColumnConfig::Value(_) | ColumnConfig::Null) => continue,
            None => (default_name(role, history, current), false),
        };
        let is_named_for_key = (is_explicit || !config.order_by.is_empty())
            && config.ordering_key().contains(&role.name());
        let purpose = if role.is_required() {
            Purpose::Required
        } else if is_named_for_key {
            Purpose::OrderingKey
        } else {
            Purpose::Content
        };
        add(name, purpose, Some(role));
    }

    let table = format!("{}.{}", config.schema, config.table);
    let routes = routes.iter().filter(|route| route.matches_table(&table));
    let required =
        routes.clone().flat_map(RouteConfig::required_columns).map(|(reference, ..)| reference);
    // A table need not have these columns, but if it does, its events must not lose them.
    let optional = routes
        .flat_map(|route| route.trace_context.iter().chain(&route.headers_from))
        .flat_map(TemplateText::column_names);
    let references = required
        .chain(optional)
        .map(|reference| (reference, Purpose::Content))
        .chain(config.order_by.iter().map(|reference| (reference.as_str(), Purpose::OrderingKey)))
        .chain(shard_column.map(|reference| (reference, Purpose::Auxiliary)));
    for (reference, purpose) in references {
        if let Some(name) = referenced_column(reference, history, current) {
            add(name, purpose, /* role */ None);
        }
    }

    let status_column = config.mark.iter().map(|mark| &mark.column);
    let retention_column = config.retention.iter().flat_map(|retention| &retention.column);
    let auxiliary = status_column.chain(retention_column).map(String::as_str);
    for name in auxiliary.chain(DETECTED_COLUMNS) {
        add(name, Purpose::Auxiliary, /* role */ None);
    }
    for name in config.former_columns.keys().chain(config.former_columns.values().flatten()) {
        add(name, Purpose::Alternative, /* role */ None);
    }

    let key = config.ordering_key();
    for listed in &mut used {
        listed.is_in_key = listed.purpose == Purpose::OrderingKey
            || listed.role.is_some_and(|role| key.contains(&role.name()));
    }
    used
}

/// Returns the first of a role's default names that has, or until now had, a column. Dropping `event_type` must not give its role to an
/// unrelated column `type`.
fn default_name(role: Role, history: &ColumnHistory, current: &CurrentColumns) -> &'static str {
    let is_known = |name: &&str| {
        current.number_of(name).is_some() || history.previous_column(name, current).is_some()
    };
    role.default_columns().into_iter().find(is_known).unwrap_or(role.name())
}

/// Returns the column in a reference such as `tenant`, `"id"` or `metadata.region`, or `None` if it refers to a role.
fn referenced_column<'a>(
    reference: &'a str,
    history: &ColumnHistory,
    current: &CurrentColumns,
) -> Option<&'a str> {
    if Role::ALL.iter().any(|role| role.name() == reference) {
        return None;
    }
    if current.number_of(reference).is_some() || history.uses.contains_key(reference) {
        return Some(reference);
    }
    if let Some(quoted) = reference.strip_prefix('"').and_then(|it| it.strip_suffix('"')) {
        return Some(quoted);
    }
    match reference.split_once('.') {
        Some((column, _json_member)) => referenced_column(column, history, current),
        None => Some(reference),
    }
}
