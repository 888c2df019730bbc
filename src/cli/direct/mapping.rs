//! Turns a [`Guess`] into YAML settings and into messages, for a trial and for `init --example`.
//!
//! A guess assigns roles to the columns of a nonstandard outbox table, based on their names. It may
//! also recognize the application framework that created the table. A [`Mapping`] is a YAML
//! mapping.

use pgoutbox_admin::discover::Guess;
use pgoutbox_admin_import::yaml::{Mapping, Node};
use pgoutbox_config::escape_references;
use pgoutbox_outbox::Role;

use super::sink::CommandLineSink;

/// Builds the table's entry in the `tables` setting.
///
/// In a configuration file, `${` starts a reference such as `${env:NAME}`. The caller must have
/// escaped `name` with `escape_references`.
pub(super) fn table_entry(guess: &Guess, name: &str) -> Mapping {
    let mut table = Mapping::of("table", name);
    let mut columns = Mapping::default();
    for (role, column) in &guess.roles {
        columns.set(role.name(), escape_references(column));
    }
    if !columns.is_empty() {
        table.set("columns", columns);
    }
    // Some frameworks have no aggregate ID column, and keep the ordering key inside a JSON column.
    // `guess.key` is then the key's path within that column, starting with the column's name.
    if let Some(key) = guess.key {
        table.set("order_by", vec![Node::from(key)]);
    }
    table
}

/// Builds the route that sends the table's events to `sink`.
pub(super) fn route(guess: &Guess, sink: &CommandLineSink) -> Mapping {
    // The route starts with only its destination, which is a topic or this sink's equivalent, such
    // as an exchange.
    let mut route = sink.destination(&guess.topic);
    if sink.has_message_keys() {
        match message_key(guess) {
            // This writes a template such as `${aggregate_id}`.
            Some(key) => route.set("key", format!("${{{key}}}")),
            None => {
                let note = "Without a key, the broker does not keep the order of events.";
                route.set_with_comments(vec![note.to_owned()], "key", Node::Null);
            }
        }
    }

    // Add the route settings that the framework needs, which are pairs of a dotted path and a
    // value. Consecutive paths with the same first part form one nested map, so `("a.b", x)`
    // and `("a.c", y)` become `a: {b: x, c: y}`.
    let settings = guess.framework.map_or_default(|it| it.route);
    let outer_key =
        |path: &'static str| path.split_once('.').map_or(path, |(outer_key, _)| outer_key);
    for group in settings.chunk_by(|(a, _), (b, _)| outer_key(a) == outer_key(b)) {
        let mut nested = Mapping::default();
        for (path, value) in group {
            match path.split_once('.') {
                Some((_, inner)) => nested.set(inner, *value),
                None => route.set(path, *value),
            }
        }
        if !nested.is_empty()
            && let Some((path, _)) = group.first()
        {
            route.set(outer_key(path), nested);
        }
    }
    route
}

/// Describes the guess in one line, such as `id = Id, payload = Content, destination =
/// outbox.event.Events, no key`.
pub(super) fn summary(guess: &Guess) -> String {
    let mut parts = Vec::new();
    if let Some(framework) = guess.framework {
        parts.push(format!("{}'s layout", framework.name));
    }
    parts.extend(guess.roles.iter().map(|(role, column)| format!("{} = {column}", role.name())));
    parts.push(format!("destination = {}", guess.topic));
    parts.push(message_key(guess).map_or("no key".to_owned(), |key| format!("key = {key}")));
    parts.join(", ")
}

/// Tells the user how to complete a partial guess.
pub(super) fn completion_advice(guess: &Guess) -> String {
    let missing_roles = guess.missing_roles();
    let names: Vec<&str> = missing_roles.into_iter().map(Role::name).collect();
    let entries: Vec<String> = names.iter().map(|name| format!("`{name}: COLUMN`")).collect();
    format!(
        "No column looks like the {}. Add {} to the table's `columns`, or choose another table \
         with `--table SCHEMA.TABLE`.",
        names.join(" or the "),
        entries.join(" and ")
    )
}

/// Returns the warning that the application or its framework may also be sending the table's rows.
pub(super) fn caveat(guess: &Guess) -> &'static str {
    let general =
        "If the application publishes these rows itself, stop that, or events are sent twice.";
    guess.framework.map_or(general, |it| it.caveat)
}

/// Returns the name of the value to use as the message key: the framework's own key, or else the
/// aggregate ID, if any.
fn message_key(guess: &Guess) -> Option<&'static str> {
    match guess.key {
        None if guess.column(Role::AggregateId).is_some() => Some(Role::AggregateId.name()),
        framework_key => framework_key,
    }
}
