//! Merges the obstacles of one RabbitMQ exchange for a report.
//!
//! Each routing key is a destination of its own, because a new binding may release only some of
//! them. To an operator, a missing exchange or binding is still one problem.

use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::Destination;
use pgoutbox_sink::NO_ROUTE;

use super::ObstacleStatus;

/// The most routing keys that a text names.
const MAX_NAMED_ROUTING_KEYS: usize = 5;

/// The obstacles that differ only in their routing keys, or any other single obstacle.
#[derive(Clone, Debug)]
pub struct MergedObstacle<'a> {
    /// The oldest of the obstacles, with the counts of all.
    pub total: ObstacleStatus,
    parts: Vec<&'a ObstacleStatus>,
}

impl<'a> MergedObstacle<'a> {
    /// Merges `obstacles`, which must be sorted oldest first. The result has the same order.
    pub fn list(obstacles: impl IntoIterator<Item = &'a ObstacleStatus>) -> Vec<Self> {
        let mut list: Vec<Self> = Vec::new();
        for obstacle in obstacles {
            match list.iter_mut().find(|it| differ_only_in_routing_key(&it.total, obstacle)) {
                Some(merged) => merged.add(obstacle),
                None => list.push(Self { total: obstacle.clone(), parts: vec![obstacle] }),
            }
        }
        list
    }

    fn add(&mut self, obstacle: &'a ObstacleStatus) {
        self.total.events += obstacle.events;
        self.total.parked += obstacle.parked;
        self.total.keys += obstacle.keys;
        self.parts.push(obstacle);
    }

    /// Returns the obstacles that were merged, oldest first.
    pub fn parts(&self) -> &[&'a ObstacleStatus] {
        &self.parts
    }

    /// Returns the destination's name, or `None` if there are several.
    pub fn destination(&self) -> Option<&str> {
        (self.parts.len() == 1).then_some(self.total.destination.as_str())
    }

    /// Describes the waiting events, and then the reason unless the destination has recovered.
    pub fn describe(&self, now: Timestamp) -> String {
        self.total.describe(now) + &self.describe_unbound_keys()
    }

    /// Describes the waiting events without the reason.
    pub fn describe_events(&self, now: Timestamp) -> String {
        self.total.describe_events(now) + &self.describe_unbound_keys()
    }

    /// See [`describe_unbound_keys`].
    fn describe_unbound_keys(&self) -> String {
        let destinations = self.parts.iter().map(|part| part.destination.as_str());
        describe_unbound_keys(&self.total.code, destinations)
    }
}

/// Returns a clause such as ``; routing keys: `a`, `b` `` if `code` says that no queue is bound for
/// these `destinations`, because that error does not name them. Otherwise the result is empty.
pub fn describe_unbound_keys<'a>(
    code: &str,
    destinations: impl IntoIterator<Item = &'a str>,
) -> String {
    if code != NO_ROUTE {
        return String::new();
    }
    let pairs = destinations.into_iter().filter_map(Destination::exchange_and_routing_key);
    let keys: Vec<&str> = pairs.map(|(_exchange, key)| key).collect();
    match keys.len() {
        0 => String::new(),
        1 => format!("; routing key: {}", list_routing_keys(&keys)),
        _ => format!("; routing keys: {}", list_routing_keys(&keys)),
    }
}

/// Lists the first few `keys`. The others are not counted, because the caller may know only some.
pub fn list_routing_keys(keys: &[&str]) -> String {
    let quote = |key: &&str| if key.is_empty() { "(empty)".to_owned() } else { format!("`{key}`") };
    let named: Vec<String> = keys.iter().take(MAX_NAMED_ROUTING_KEYS).map(quote).collect();
    let others = if keys.len() > MAX_NAMED_ROUTING_KEYS { " and others" } else { "" };
    format!("{}{others}", named.join(", "))
}

fn differ_only_in_routing_key(a: &ObstacleStatus, b: &ObstacleStatus) -> bool {
    let exchanges = [a, b].map(|obstacle| {
        Destination::exchange_and_routing_key(&obstacle.destination).map(|(exchange, _)| exchange)
    });
    let [Some(exchange_of_a), Some(exchange_of_b)] = exchanges else { return false };
    let has_same_exchange = a.sink == b.sink && exchange_of_a == exchange_of_b;
    let has_same_failure = a.reason == b.reason && a.fix == b.fix;
    let has_same_state = a.halts == b.halts && a.catching_up == b.catching_up;
    // The advice to skip an invalid event names that event, so it holds for no other obstacle.
    has_same_exchange && has_same_failure && has_same_state && !a.can_skip
}
