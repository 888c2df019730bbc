//! Models a RabbitMQ virtual host's exchanges, queues and bindings, so that `pgoutbox check` can
//! find the queues that a routing key leads to.
//!
//! This module does no I/O: `management` reads the objects from the broker. It follows RabbitMQ's
//! rules for direct, fanout and topic exchanges. A consistent hash exchange counts as a fanout,
//! because it has a queue for any key. A delayed exchange routes as the type that it wraps. For
//! other types (headers, plugins), every binding may match.

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_config::CreateExchanges;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::name::Name;
use super::queue::Queue;
use crate::check::key_order::HashInput;

const CONSISTENT_HASH: &str = "x-consistent-hash";
const DELAYED: &str = "x-delayed-message";

/// An exchange as the management API shows it.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Exchange {
    pub(super) name: String,
    /// The exchange type: `direct`, `fanout`, `topic`, `headers`, or that of a plugin.
    #[serde(rename = "type")]
    kind: String,
    pub(super) durable: bool,
    /// Whether the exchange is deleted when its last binding is removed.
    #[serde(default)]
    pub(super) auto_delete: bool,
    /// Whether clients may not publish to it.
    #[serde(default)]
    internal: bool,
    #[serde(default)]
    arguments: Value,
    /// The name of the policy that applies to the exchange.
    #[serde(default)]
    policy: Option<String>,
}

/// A binding as the management API shows it.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Binding {
    source: String,
    destination: String,
    /// Either `queue` or `exchange`.
    destination_type: String,
    routing_key: String,
    /// The conditions of a headers exchange's binding.
    #[serde(default)]
    arguments: Value,
}

/// A policy as the management API shows it. Only its `alternate-exchange` is used.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Policy {
    name: String,
    definition: Map<String, Value>,
}

/// The objects of one virtual host. Exchanges and queues are keyed by name.
#[derive(Clone, Debug, Default)]
pub(super) struct Topology {
    pub(super) exchanges: BTreeMap<String, Exchange>,
    pub(super) queues: BTreeMap<String, Queue>,
    pub(super) delayed_topic_bindings: DelayedTopicBindings,
    /// The bindings, keyed by the name of their source exchange.
    bindings: BTreeMap<String, Vec<Binding>>,
    /// The alternate exchange that each readable policy sets, if any, keyed by the policy's name.
    alternate_exchanges: BTreeMap<String, Option<String>>,
}

/// How the broker treats the bindings of the delayed exchanges that wrap the type `topic`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum DelayedTopicBindings {
    /// It routes by them, or has no such exchange.
    #[default]
    Followed,
    Ignored,
    /// That depends on a feature flag, which the user may not read.
    Unknown,
}

/// Where the messages to one exchange can go, given what is known of their routing key.
#[derive(Debug, Default)]
pub(super) struct Reach {
    /// The exchanges that they can pass, except the default exchange.
    pub(super) exchanges: BTreeSet<String>,
    /// The queues that they can reach, each with what is known of the routing keys that do.
    pub(super) queues: BTreeSet<(String, Name)>,
    /// The queues that they reach whatever their headers and the unknown part of their key are.
    pub(super) certain_queues: BTreeSet<String>,
    /// Whether they can pass the default exchange with an unknown key. `queues` then omits the
    /// queues of that exchange, most of which may belong to other applications.
    pub(super) may_name_any_queue: bool,
    /// The type of an exchange on their way whose rules are not modeled.
    unknown_type: Option<String>,
}

/// Where messages to one exchange with one routing key go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RoutingOutcome {
    NoExchange,
    /// The exchange is internal, so clients cannot publish to it.
    Internal,
    /// The messages reach no queue, so the broker returns them.
    Unroutable,
    /// The messages reach the queues with these names.
    Queues(BTreeSet<String>),
    /// The outcome depends on an exchange of this type, whose rules are not modeled.
    Unknown(String),
}

impl Topology {
    pub(super) fn new(
        exchanges: Vec<Exchange>,
        queues: Vec<Queue>,
        bindings: Vec<Binding>,
        policies: Vec<Policy>,
    ) -> Self {
        let mut topology = Self {
            exchanges: exchanges.into_iter().map(|it| (it.name.clone(), it)).collect(),
            queues: queues.into_iter().map(|it| (it.name.clone(), it)).collect(),
            ..Self::default()
        };
        topology.add_bindings(bindings);
        for Policy { name, definition } in policies {
            let alternate = definition.get("alternate-exchange").and_then(Value::as_str);
            topology.alternate_exchanges.insert(name, alternate.map(str::to_owned));
        }
        topology
    }

    pub(super) fn add_bindings(&mut self, bindings: Vec<Binding>) {
        for binding in bindings {
            self.bindings.entry(binding.source.clone()).or_default().push(binding);
        }
    }

    /// Returns the exchanges that a route means by `name`. An exact name need not exist. An unknown
    /// name gives none, because most exchanges may belong to other applications.
    pub(super) fn exchanges_named(&self, name: &Name) -> Vec<String> {
        if let Some(exact) = name.exact() {
            return vec![exact.to_owned()];
        }
        if name.is_unknown() {
            return Vec::new();
        }
        let matching = self.exchanges.values().filter(|it| !it.internal && name.may_be(&it.name));
        matching.map(|exchange| exchange.name.clone()).collect()
    }

    /// Adds to the model the objects that `run` would declare for these `(exchange, routing key)`
    /// pairs. `creation` has the sink's settings for missing exchanges and queues.
    pub(super) fn add_planned_objects(
        &mut self,
        creation: &CreateExchanges,
        entries: &BTreeSet<(String, Name)>,
    ) {
        let mut planned = BTreeSet::new();
        for (source, routing_key) in entries {
            // On the default exchange, the routing key is the name of a queue.
            if source.is_empty() {
                if let Some(queue) = routing_key.exact() {
                    self.add_planned_queue(creation, queue);
                }
                continue;
            }
            if !planned.insert(source) {
                continue;
            }
            self.exchanges.entry(source.clone()).or_insert_with(|| Exchange {
                name: source.clone(),
                kind: creation.exchange_type.to_owned(),
                durable: true,
                auto_delete: false,
                internal: false,
                arguments: Value::Null,
                policy: None,
            });
            for (queue, keys) in creation.queues_of(source) {
                self.add_planned_queue(creation, &queue);
                let bindings = keys.iter().map(|key| Binding {
                    source: source.clone(),
                    destination: queue.clone(),
                    destination_type: "queue".to_owned(),
                    routing_key: key.clone(),
                    arguments: Value::Null,
                });
                self.bindings.entry(source.clone()).or_default().extend(bindings);
            }
        }
    }

    fn add_planned_queue(&mut self, creation: &CreateExchanges, name: &str) {
        let queue = || Queue::durable(name, creation.queue_type);
        self.queues.entry(name.to_owned()).or_insert_with(queue);
    }

    /// Returns where a message goes that is published to `exchange` (the empty name is the default
    /// exchange) with `routing_key`.
    pub(super) fn route(&self, exchange: &str, routing_key: &str) -> RoutingOutcome {
        match self.exchanges.get(exchange) {
            None if !exchange.is_empty() => return RoutingOutcome::NoExchange,
            Some(exchange) if exchange.internal => return RoutingOutcome::Internal,
            _ => {}
        }

        let reach = self.reach(exchange, &Name::Exact(routing_key.to_owned()));
        match reach.unknown_type {
            _ if !reach.certain_queues.is_empty() => RoutingOutcome::Queues(reach.certain_queues),
            Some(kind) => RoutingOutcome::Unknown(kind),
            None => RoutingOutcome::Unroutable,
        }
    }

    /// Follows the messages to `exchange` with `routing_key` through the bindings and the alternate
    /// exchanges.
    pub(super) fn reach(&self, exchange: &str, routing_key: &Name) -> Reach {
        let mut reach = Reach::default();
        // Bindings between exchanges can form a cycle, so each step is taken once.
        let mut seen = BTreeSet::new();
        // A step is an exchange, the keys that arrive there, and whether all the messages do.
        let mut to_visit = vec![(exchange, routing_key.clone(), true)];
        while let Some((name, key, is_certain)) = to_visit.pop() {
            if !seen.insert((name, key.clone(), is_certain)) {
                continue;
            }
            if name.is_empty() {
                self.follow_default_exchange(&key, is_certain, &mut reach);
                continue;
            }
            let Some(exchange) = self.exchanges.get(name) else { continue };
            reach.exchanges.insert(name.to_owned());
            let kind = exchange.routing_kind();
            if !matches!(kind, "direct" | "topic" | "fanout" | CONSISTENT_HASH) {
                reach.unknown_type.get_or_insert_with(|| kind.to_owned());
            }

            let mut routes_some = false;
            let mut routes_all = false;
            for binding in self.bindings_of(name) {
                let Some((matching_keys, matches_all)) = binding.pass(kind, &key) else {
                    continue;
                };
                routes_some = true;
                routes_all |= matches_all;
                let gets_all = is_certain && matches_all;
                if binding.destination_type == "exchange" {
                    to_visit.push((binding.destination.as_str(), matching_keys, gets_all));
                } else {
                    reach.add_queue(&binding.destination, matching_keys, gets_all);
                }
            }
            if !routes_all && let Some(alternate) = self.alternate_exchange(exchange) {
                to_visit.push((alternate, key, is_certain && !routes_some));
            }
        }
        reach
    }

    /// Adds the queues that `key` may name. Every queue is bound to the default exchange by its
    /// name.
    fn follow_default_exchange(&self, key: &Name, is_certain: bool, reach: &mut Reach) {
        if key.is_unknown() {
            reach.may_name_any_queue = true;
            return;
        }
        for queue in self.queues.keys().filter(|queue| key.may_be(queue)) {
            let gets_all = is_certain && key.exact().is_some();
            reach.add_queue(queue, Name::Exact(queue.clone()), gets_all);
        }
    }

    /// Returns a delayed exchange to which `entry` can pass the messages with `routing_key`, unless
    /// `entry` is a delayed one itself.
    pub(super) fn delayed_exchange_behind(
        &self,
        entry: &str,
        routing_key: &Name,
    ) -> Option<String> {
        let is_delayed = |name: &str| self.exchanges.get(name).is_some_and(|it| it.kind == DELAYED);
        if is_delayed(entry) {
            return None;
        }
        self.reach(entry, routing_key).exchanges.into_iter().find(|name| is_delayed(name))
    }

    /// Returns the exchanges that the messages to `entry` with `routing_key` reach, and that are
    /// bound to no further exchange on their way.
    pub(super) fn last_exchanges(&self, entry: &str, routing_key: &Name) -> Vec<String> {
        let reached = self.reach(entry, routing_key).exchanges;
        let leads_on = |binding: &Binding| {
            binding.destination_type == "exchange" && reached.contains(&binding.destination)
        };
        let last = reached.iter().filter(|name| !self.bindings_of(name).iter().any(leads_on));
        last.cloned().collect()
    }

    /// Returns what the exchange `name` hashes, if it is a consistent hash exchange.
    pub(super) fn hash_input(&self, name: &str) -> Option<HashInput> {
        let exchange =
            self.exchanges.get(name).filter(|it| it.routing_kind() == CONSISTENT_HASH)?;
        let argument =
            |key: &str| exchange.arguments.get(key).and_then(Value::as_str).map(str::to_owned);
        let header = argument("hash-header").map(HashInput::Header);
        let property = argument("hash-property").map(HashInput::Property);
        Some(header.or(property).unwrap_or(HashInput::RoutingKey))
    }

    /// Returns `(destination, header, value)` for each number or boolean with which the exchange
    /// `name` compares a header, if it is a headers exchange.
    pub(super) fn non_text_header_conditions(&self, name: &str) -> Vec<(&str, &str, &Value)> {
        let mut conditions = Vec::new();
        if self.exchanges.get(name).is_none_or(|exchange| exchange.routing_kind() != "headers") {
            return conditions;
        }
        for binding in self.bindings_of(name) {
            for (header, value) in binding.arguments.as_object().into_iter().flatten() {
                // Arguments with `x-` are options, and the relay's own headers need not be text.
                let is_reserved = header.starts_with("x-") || header.starts_with("pgoutbox-");
                if !is_reserved && (value.is_number() || value.is_boolean()) {
                    conditions.push((binding.destination.as_str(), header.as_str(), value));
                }
            }
        }
        conditions
    }

    /// Returns the name of the policy that applies to `exchange`, if it could not be read.
    pub(super) fn hidden_policy<'a>(&self, exchange: &'a Exchange) -> Option<&'a str> {
        let policy = exchange.policy.as_deref().filter(|policy| !policy.is_empty())?;
        (!self.alternate_exchanges.contains_key(policy)).then_some(policy)
    }

    fn bindings_of(&self, exchange: &str) -> &[Binding] {
        self.bindings.get(exchange).map_or(&[][..], Vec::as_slice)
    }

    /// Returns the exchange that receives what `exchange` cannot route. Its own argument overrides
    /// a policy.
    fn alternate_exchange<'a>(&'a self, exchange: &'a Exchange) -> Option<&'a str> {
        let own = exchange.arguments.get("alternate-exchange").and_then(Value::as_str);
        let by_policy = || self.alternate_exchanges.get(exchange.policy.as_ref()?)?.as_deref();
        own.or_else(by_policy)
    }
}

impl Exchange {
    pub(super) fn is_delayed_topic(&self) -> bool {
        self.kind == DELAYED && self.routing_kind() == "topic"
    }

    /// Returns the type whose rules this exchange routes by.
    fn routing_kind(&self) -> &str {
        match self.arguments.get("x-delayed-type").and_then(Value::as_str) {
            Some(wrapped) if self.kind == DELAYED => wrapped,
            _ => &self.kind,
        }
    }
}

impl Binding {
    /// Matches the messages with `key` against this binding of an exchange of the type `kind`.
    /// Returns the keys of those that can pass, and whether all do. It is `None` if none can.
    fn pass(&self, kind: &str, key: &Name) -> Option<(Name, bool)> {
        let is_exact = key.exact().is_some();
        let binding_key = self.routing_key.as_str();
        Some(match kind {
            "direct" => (key.through_direct_binding(binding_key)?, is_exact),
            "topic" => (key.through_topic_binding(binding_key)?, is_exact || binding_key == "#"),
            "fanout" | CONSISTENT_HASH => (key.clone(), true),
            _ => (key.clone(), false),
        })
    }
}

impl Reach {
    fn add_queue(&mut self, name: &str, keys: Name, is_certain: bool) {
        self.queues.insert((name.to_owned(), keys));
        if is_certain {
            self.certain_queues.insert(name.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a durable exchange for each `(name, type)` pair.
    fn exchanges(exchanges: &[(&str, &str)]) -> Vec<Exchange> {
        let exchange = |(name, kind): &(&str, &str)| Exchange {
            name: (*name).to_owned(),
            kind: (*kind).to_owned(),
            durable: true,
            auto_delete: false,
            internal: false,
            arguments: Value::Null,
            policy: None,
        };
        exchanges.iter().map(exchange).collect()
    }

    fn queues(names: &[&str]) -> Vec<Queue> {
        let queue = |name: &&str| {
            serde_json::from_value(serde_json::json!({"name": name, "durable": true})).unwrap()
        };
        names.iter().map(queue).collect()
    }

    /// Builds a binding for each `(source, key, destination)`. A capitalized destination is an
    /// exchange, and any other a queue.
    fn bindings(bindings: &[(&str, &str, &str)]) -> Vec<Binding> {
        let binding = |(source, key, destination): &(&str, &str, &str)| Binding {
            source: (*source).to_owned(),
            destination: (*destination).to_owned(),
            destination_type: match destination.starts_with(char::is_uppercase) {
                true => "exchange".to_owned(),
                false => "queue".to_owned(),
            },
            routing_key: (*key).to_owned(),
            arguments: Value::Null,
        };
        bindings.iter().map(binding).collect()
    }

    fn to_queues(queues: &[&str]) -> RoutingOutcome {
        RoutingOutcome::Queues(queues.iter().map(|name| (*name).to_owned()).collect())
    }

    #[test]
    fn each_exchange_type_routes_by_its_own_rule() {
        let topology = Topology::new(
            exchanges(&[("D", "direct"), ("F", "fanout"), ("T", "topic"), ("H", "headers")]),
            queues(&["a", "b"]),
            bindings(&[("D", "x", "a"), ("F", "", "a"), ("F", "y", "b"), ("T", "x.*", "b")]),
            /* policies */ Vec::new(),
        );
        assert_eq!(topology.route("D", "x"), to_queues(&["a"]));
        assert_eq!(topology.route("D", "y"), RoutingOutcome::Unroutable);
        assert_eq!(topology.route("F", "whatever"), to_queues(&["a", "b"]));
        assert_eq!(topology.route("T", "x.y"), to_queues(&["b"]));
        assert_eq!(topology.route("T", "x"), RoutingOutcome::Unroutable);
        assert_eq!(topology.route("H", "x"), RoutingOutcome::Unknown("headers".to_owned()));
        assert_eq!(topology.route("", "a"), to_queues(&["a"]), "the default exchange");
        assert_eq!(topology.route("", "c"), RoutingOutcome::Unroutable);
        assert_eq!(topology.route("gone", "x"), RoutingOutcome::NoExchange);
    }

    #[test]
    fn a_delayed_exchange_routes_as_the_type_that_it_wraps() {
        let mut all_exchanges = exchanges(&[("T", DELAYED), ("H", DELAYED)]);
        all_exchanges[0].arguments = serde_json::json!({"x-delayed-type": "topic"});
        all_exchanges[1].arguments = serde_json::json!({"x-delayed-type": CONSISTENT_HASH});
        let bound = bindings(&[("T", "order.*", "q")]);
        let policies = Vec::new();
        let topology = Topology::new(all_exchanges, queues(&["q"]), bound, policies);
        assert_eq!(topology.route("T", "order.due"), to_queues(&["q"]));
        assert_eq!(topology.route("T", "payment.due"), RoutingOutcome::Unroutable);
        assert!(topology.hash_input("H").is_some());
    }

    #[test]
    fn bindings_between_exchanges_are_followed_even_in_a_cycle() {
        let topology = Topology::new(
            exchanges(&[("A", "fanout"), ("B", "direct"), ("C", "fanout")]),
            queues(&["q"]),
            bindings(&[("A", "", "B"), ("B", "x", "C"), ("C", "", "A"), ("C", "", "q")]),
            /* policies */ Vec::new(),
        );
        assert_eq!(topology.route("A", "x"), to_queues(&["q"]));
        assert_eq!(topology.route("A", "y"), RoutingOutcome::Unroutable);
    }

    #[test]
    fn unroutable_messages_go_to_the_alternate_exchange() {
        // `A` gets its alternate exchange from an argument, and `B` from a policy.
        let mut all_exchanges = exchanges(&[("A", "direct"), ("B", "direct"), ("Else", "fanout")]);
        all_exchanges[0].arguments = serde_json::json!({"alternate-exchange": "Else"});
        all_exchanges[1].policy = Some("catch".to_owned());
        let policy = serde_json::json!({
            "name": "catch", "definition": {"alternate-exchange": "Else"}, "pattern": "B",
        });
        let topology = Topology::new(
            all_exchanges,
            queues(&["q", "rest"]),
            bindings(&[("A", "x", "q"), ("Else", "", "rest")]),
            vec![serde_json::from_value(policy).unwrap()],
        );
        assert_eq!(topology.route("A", "x"), to_queues(&["q"]));
        assert_eq!(topology.route("A", "y"), to_queues(&["rest"]));
        assert_eq!(topology.route("B", "y"), to_queues(&["rest"]));
    }

    #[test]
    fn an_internal_exchange_accepts_no_messages_from_clients() {
        let mut internal = exchanges(&[("A", "fanout")]);
        internal[0].internal = true;
        let bound = bindings(&[("A", "", "q")]);
        let topology =
            Topology::new(internal, queues(&["q"]), bound, /* policies */ Vec::new());
        assert_eq!(topology.route("A", ""), RoutingOutcome::Internal);
    }
}
