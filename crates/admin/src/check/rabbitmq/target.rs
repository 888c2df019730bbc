//! Lists where the routes of a RabbitMQ sink publish, from the configuration alone.

use std::collections::BTreeSet;

use pgoutbox_config::{Config, TargetConfig};

use super::name::Name;
use super::topology::Topology;

/// Where a route publishes its events, or its dead letters.
#[derive(Clone, Debug)]
pub(super) struct Target {
    /// The route's position in the configuration, starting at 1.
    pub(super) route_number: usize,
    pub(super) exchange: Name,
    pub(super) routing_key: Name,
    /// Whether this is the route's `dead_letter` setting.
    pub(super) is_dead_letter: bool,
    /// Whether the events need no queue (`unroutable: drop`). Dead letters always need one.
    pub(super) drops_unroutable: bool,
}

impl Target {
    /// Returns the targets of the sink at this position in `config.sinks`.
    pub(super) fn all_of_sink(config: &Config, sink: usize) -> Vec<Self> {
        let mut targets = Vec::new();
        for (index, route) in config.routes.iter().enumerate() {
            if route.sink != sink {
                continue;
            }
            for (target, is_dead_letter) in
                [(Some(&route.target), false), (route.dead_letter(), true)]
            {
                let Some(TargetConfig::Exchange { exchange, routing_key }) = target else {
                    continue;
                };
                targets.push(Self {
                    route_number: index + 1,
                    exchange: Name::of(exchange),
                    routing_key: Name::of(routing_key),
                    is_dead_letter,
                    drops_unroutable: route.drops_unroutable && !is_dead_letter,
                });
            }
        }
        targets
    }

    /// Returns the exchange and the routing key, unless one of them depends on the events.
    pub(super) fn literal_destination(&self) -> Option<(String, String)> {
        Some((self.exchange.exact()?.to_owned(), self.routing_key.exact()?.to_owned()))
    }
}

/// Returns each `(exchange, routing key)` to which the sink can publish, as far as its `targets`
/// and its known `destinations` tell.
pub(super) fn entry_points(
    topology: &Topology,
    targets: &[Target],
    destinations: &BTreeSet<(String, String)>,
) -> BTreeSet<(String, Name)> {
    let mut entries = BTreeSet::new();
    for (exchange, routing_key) in destinations {
        entries.insert((exchange.clone(), Name::Exact(routing_key.clone())));
    }
    for target in targets {
        for exchange in topology.exchanges_named(&target.exchange) {
            entries.insert((exchange, target.routing_key.clone()));
        }
    }
    entries
}
