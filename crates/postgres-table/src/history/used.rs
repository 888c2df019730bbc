//! Lists the column names that the configuration refers to for one table, explicitly or by default.

use pgoutbox_config::{ColumnConfig, RouteConfig, TableConfig, TemplateText};
use pgoutbox_outbox::Role;

use super::{ColumnHistory, CurrentColumns};

/// The columns that the relay detects by name: the creation time and the default status column.
pub(super) const DETECTED_COLUMNS: [&str; 2] = ["created_at", "processed_at"];

#[derive(Clone, Debug)]
pub(super) struct UsedName {
    pub(super) name: String,
    pub(super) purpose: Purpose,
    pub(super) role: Option<Role>,
    /// Whether the column is part of the ordering key, even if only by default.
    pub(super) is_in_key: bool,
    pub(super) is_vital: bool,
    /// Whether the user has asked for this column in events: either the setting `columns` maps a
    /// role to it, or a route requires the column or its role. A route's `trace_context` with
    /// `optional: true` does not require its column.
    pub(super) is_named: bool,
}

impl UsedName {
    /// Whether events use the column if it exists, but continue without it once it is dropped.
    pub(super) fn is_optional(&self) -> bool {
        self.purpose.affects_events() && !self.is_vital && !self.is_named
    }
}

/// What a column is used for, in ascending order of how much an event depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// Only `former_columns` has the name, as the predecessor or successor of another.
    Alternative,
    /// No event depends on the column, as with a status column. The relay follows its renames, but
    /// holds no row for it.
    Auxiliary,
    /// The column is part of the event or selects its route. A row from before the column was added
    /// may lack it.
    Content,
    /// The configuration names the column for the ordering key, so a row without it has an unknown
    /// key.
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

/// Returns each used name once, starting with the roles. `shard_column` is the setting
/// `shard.column`, if the relay is sharded.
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
        None => used.push(UsedName {
            name: name.to_owned(),
            purpose,
            role,
            is_in_key: false,
            is_vital: false,
            is_named: false,
        }),
    };

    let mut role_columns = Vec::new();
    let mut named = Vec::new();
    for role in Role::ALL {
        let (name, is_explicit) = match config.columns.get(role.name()) {
            Some(ColumnConfig::Name(name)) => (name.as_str(), true),
            Some(ColumnConfig::Value(_) | ColumnConfig::Null) => continue,
            None => (default_name(role, config, history, current), false),
        };
        // The user names a column for the key either by mapping one of the key's roles in
        // `columns`, or by listing the role in `order_by`, which replaces the default key. If both
        // the key and the column's name are defaults, the table need not have the column.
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
        role_columns.push((role, name));
        if is_explicit {
            named.push(name);
        }
    }

    let table = format!("{}.{}", config.schema, config.table);
    let routes = routes.iter().filter(|route| route.matches_table(&table));
    let required =
        routes.clone().flat_map(RouteConfig::required_columns).map(|(reference, ..)| reference);
    let required: Vec<&str> = required.collect();
    // A table need not have these columns.
    let optional = routes
        .clone()
        .flat_map(|route| route.trace_context.iter().chain(&route.headers_from))
        .flat_map(TemplateText::column_names);
    let references = required
        .iter()
        .copied()
        .chain(optional)
        .map(|reference| (reference, Purpose::Content))
        .chain(config.order_by.iter().map(|reference| (reference.as_str(), Purpose::OrderingKey)))
        .chain(shard_column.map(|reference| (reference, Purpose::Auxiliary)));
    for (reference, purpose) in references {
        if let Reference::Column(name) = resolve_reference(reference, history, current) {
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

    let column_of = |reference| match resolve_reference(reference, history, current) {
        Reference::Column(name) => Some(name),
        Reference::Role(role) => {
            role_columns.iter().find(|(it, _)| *it == role).map(|(_, name)| *name)
        }
    };
    named.extend(required.into_iter().filter_map(column_of));
    let key = config.ordering_key();
    let vital = routes.flat_map(RouteConfig::routing_columns).chain(key.iter().copied());
    let vital: Vec<&str> = vital.filter_map(column_of).collect();
    for listed in &mut used {
        let name = listed.name.as_str();
        listed.is_in_key = listed.purpose == Purpose::OrderingKey
            || listed.role.is_some_and(|role| key.contains(&role.name()));
        listed.is_vital =
            listed.is_in_key || listed.purpose == Purpose::Required || vital.contains(&name);
        listed.is_named = named.contains(&name);
    }
    used
}

/// Chooses between a role's two default column names, such as `event_type` and `type`.
///
/// The first *known* name wins. A name is known if the table has such a column, if the history
/// still binds the name to a column, or if it was used before and `former_columns` mentions it.
///
/// The last two cases keep an unrelated column `type` from taking the role of a dropped
/// `event_type`. The history keeps a dropped column's binding unless that column is optional.
///
/// If neither name is known, the result is the first that was ever used, or else the role's own
/// name.
fn default_name(
    role: Role,
    config: &TableConfig,
    history: &ColumnHistory,
    current: &CurrentColumns,
) -> &'static str {
    let was_used = |name: &&str| history.ever_used_column(name).is_some();
    let has_entry = |name: &str| {
        config.former_columns.iter().any(|(new, old)| new == name || old.as_deref() == Some(name))
    };
    let is_known = |name: &&str| {
        current.number_of(name).is_some()
            || history.previous_column(name, current).is_some()
            || (was_used(name) && has_entry(name))
    };
    let names = role.default_columns();
    // Streamed and parked rows may still have a column that was dropped.
    let dropped = names.into_iter().find(was_used);
    names.into_iter().find(is_known).or(dropped).unwrap_or(role.name())
}

/// What a reference such as `tenant`, `"id"` or `metadata.region` reads.
enum Reference<'a> {
    Role(Role),
    Column(&'a str),
}

fn resolve_reference<'a>(
    reference: &'a str,
    history: &ColumnHistory,
    current: &CurrentColumns,
) -> Reference<'a> {
    if let Some(role) = Role::ALL.into_iter().find(|role| role.name() == reference) {
        return Reference::Role(role);
    }
    // `history.uses` has the configured names that are bound to a column. Such a name still means
    // that column after a rename or a drop, even if it contains a dot or quotes.
    if current.number_of(reference).is_some() || history.uses.contains_key(reference) {
        return Reference::Column(reference);
    }
    if let Some(quoted) = reference.strip_prefix('"').and_then(|it| it.strip_suffix('"')) {
        return Reference::Column(quoted);
    }
    match reference.split_once('.') {
        Some((column, _json_member)) => resolve_reference(column, history, current),
        None => Reference::Column(reference),
    }
}
