//! A guessed mapping as settings, and as a line for people.

use super::sink::DirectSink;
use crate::admin::discover::Guess;
use crate::admin::import::yaml::{Mapping, Node};
use crate::config::literal;
use crate::outbox::Role;

/// The entry of `tables`; `name` is already escaped.
pub(super) fn table(guess: &Guess, name: &str) -> Mapping {
    let mut table = Mapping::of("table", name);
    let mut columns = Mapping::default();
    for (role, column) in &guess.roles {
        columns.set(role.name(), literal(column));
    }
    table.set("columns", columns);
    if let Some(key) = guess.key {
        table.set("order_by", vec![Node::from(key)]);
    }
    table
}

/// The route to Kafka or standard output, or else to RabbitMQ.
pub(super) fn route(guess: &Guess, sink: &DirectSink) -> Mapping {
    let mut route = sink.destination(&guess.topic);
    match key(guess) {
        _ if !sink.has_keys() => {}
        Some(key) => route.set("key", format!("${{{key}}}")),
        None => {
            let note = "Without a key, Kafka spreads events over partitions and does not keep their order.";
            route.noted(vec![note.to_owned()], "key", Node::Null);
        }
    }
    let settings = guess.framework.map(|it| it.route).unwrap_or_default();
    let outer = |path: &'static str| path.split_once('.').map_or(path, |(outer, _)| outer);
    for group in settings.chunk_by(|(a, _), (b, _)| outer(a) == outer(b)) {
        let mut nested = Mapping::default();
        for (path, value) in group {
            match path.split_once('.') {
                Some((_, inner)) => nested.set(inner, *value),
                None => route.set(path, *value),
            }
        }
        if let Some((path, _)) = group.first().filter(|_| !nested.is_empty()) {
            route.set(outer(path), nested);
        }
    }
    route
}

/// `id = Id, payload = Content, destination = outbox.event.Events, no key`
pub(super) fn summary(guess: &Guess) -> String {
    let mut parts: Vec<_> =
        guess.framework.map(|it| format!("{}'s layout", it.name)).into_iter().collect();
    parts.extend(guess.roles.iter().map(|(role, column)| format!("{} = {column}", role.name())));
    parts.push(format!("destination = {}", guess.topic));
    parts.push(key(guess).map_or("no key".to_owned(), |key| format!("key = {key}")));
    parts.join(", ")
}

pub(super) fn caveat(guess: &Guess) -> &'static str {
    let general =
        "If the application publishes these rows itself, stop that, or events are sent twice.";
    guess.framework.map_or(general, |it| it.caveat)
}

fn key(guess: &Guess) -> Option<&'static str> {
    guess.key.or(guess.column(Role::AggregateId).map(|_| Role::AggregateId.name()))
}
