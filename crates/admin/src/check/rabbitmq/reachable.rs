//! Finds every exchange and queue that a sink's events can reach, also as a queue's dead letters,
//! and reports those that can lose them. It needs no events, and does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_report::finding::Finding;
use pgoutbox_sink_rabbitmq::TopologyFixes;

use super::bindings::list_names;
use super::name::Name;
use super::queue::Queue;
use super::topology::{DelayedTopicBindings, Exchange, Reach, Topology};

/// The part of a [`Topology`] that a sink's events can reach.
#[derive(Debug, Default)]
pub(super) struct Reachable {
    pub(super) exchanges: BTreeSet<String>,
    queues: BTreeSet<String>,
    /// The worst outcome for the dead letters of each queue that has a dead letter exchange.
    dead_letters: BTreeMap<String, DeadLetters>,
}

/// What becomes of a queue's dead letters. The variants are ordered from best to worst.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DeadLetters {
    Kept,
    /// Whether they reach a queue depends on their routing keys or headers.
    Unknown,
    /// They lead only back to their own queue, where they expire again. RabbitMQ drops a message
    /// in such a cycle.
    Cycle,
    Unroutable {
        exchange: String,
        routing_key: Name,
    },
    NoExchange {
        exchange: String,
    },
}

impl Reachable {
    /// Follows the messages that are published to `entries`, which are `(exchange, routing key)`.
    pub(super) fn find(topology: &Topology, entries: &BTreeSet<(String, Name)>) -> Self {
        let mut found = Self::default();
        let mut to_visit: Vec<(String, Name)> = Vec::new();
        for (exchange, routing_key) in entries {
            let reach = topology.reach(exchange, routing_key);
            found.exchanges.extend(reach.exchanges);
            to_visit.extend(reach.queues);
        }

        // Dead letters can return to an earlier queue, as they do for a retry.
        let mut seen = BTreeSet::new();
        while let Some((name, routing_key)) = to_visit.pop() {
            let Some(queue) = topology.queues.get(&name) else { continue };
            if !seen.insert((name.clone(), routing_key.clone())) {
                continue;
            }
            found.queues.insert(name.clone());

            let Some(exchange) = queue.dead_letter_exchange() else { continue };
            let routing_key = match queue.dead_letter_routing_key() {
                Some(key) => Name::Exact(key.to_owned()),
                None => routing_key,
            };
            let reach = topology.reach(exchange, &routing_key);
            let outcome = DeadLetters::of(topology, queue, exchange, routing_key, &reach);
            let worst = found.dead_letters.entry(name).or_insert(DeadLetters::Kept);
            if outcome > *worst {
                *worst = outcome;
            }
            found.exchanges.extend(reach.exchanges);
            to_visit.extend(reach.queues);
        }
        found
    }

    /// Returns a finding for each way to lose events, and a note for whatever is not checked.
    /// `subject` names the sink in each finding.
    pub(super) fn findings(
        &self,
        subject: &str,
        topology: &Topology,
        fixes: &TopologyFixes,
    ) -> Vec<Finding> {
        let mut findings = Vec::new();
        for exchange in self.exchanges.iter().filter_map(|name| topology.exchanges.get(name)) {
            findings.extend(transient_exchange_warning(subject, exchange));
            findings.extend(header_type_warnings(subject, topology, &exchange.name));
            findings.extend(delayed_topic_finding(subject, topology, exchange, fixes));
            findings.extend(hidden_policy_note(subject, topology, exchange));
        }

        let mut without_policies = Vec::new();
        for queue in self.queues.iter().filter_map(|name| topology.queues.get(name)) {
            for loss in queue.loss_risks() {
                let message = format!("queue `{}` {}", queue.name, loss.message);
                findings.push(Finding::warning(subject, message).fix(loss.fix));
            }
            if let Some(dead_letters) = self.dead_letters.get(&queue.name) {
                findings.extend(dead_letters.finding(subject, &queue.name));
            }
            if queue.has_unknown_policies() {
                without_policies.push(queue.name.as_str());
            }
        }

        if !without_policies.is_empty() {
            let message = format!(
                "policies, which can make a queue drop messages, are not checked where the \
                 management API does not show them: {}",
                list_names(without_policies)
            );
            let fix = "run `check` again 10 s after the queue is declared; before RabbitMQ 4.2.5, \
                       the management statistics must also be enabled";
            findings.push(Finding::ok(subject, message).fix(fix));
        }
        if !self.queues.is_empty() {
            let names = list_names(self.queues.iter().map(String::as_str).collect());
            findings.push(Finding::ok(subject, format!("queues that events can reach: {names}")));
        }
        findings
    }
}

impl DeadLetters {
    /// Judges the dead letters that `queue` publishes to `exchange` with `routing_key`, and that
    /// have this `reach`.
    fn of(
        topology: &Topology,
        queue: &Queue,
        exchange: &str,
        routing_key: Name,
        reach: &Reach,
    ) -> Self {
        let exchange = exchange.to_owned();
        if !exchange.is_empty() && !topology.exchanges.contains_key(&exchange) {
            return Self::NoExchange { exchange };
        }
        if reach.queues.is_empty() {
            if reach.may_name_any_queue {
                return Self::Unknown;
            }
            return Self::Unroutable { exchange, routing_key };
        }
        let only_returns = reach.queues.iter().all(|(name, _)| *name == queue.name);
        if only_returns && queue.expires_messages() {
            return Self::Cycle;
        }
        if reach.certain_queues.is_empty() { Self::Unknown } else { Self::Kept }
    }

    fn finding(&self, subject: &str, queue: &str) -> Option<Finding> {
        let (cause, fix) = match self {
            Self::Kept => return None,
            Self::Unknown => {
                let message = format!(
                    "dead letters of queue `{queue}` are not checked: whether they reach a queue \
                     depends on the events"
                );
                let fix = "to keep them all, use a fanout exchange with a bound queue as the dead \
                           letter exchange";
                return Some(Finding::ok(subject, message).fix(fix));
            }
            Self::Cycle => (
                "they return only to this queue, and expire again".to_owned(),
                "use a dead letter exchange that routes them to another queue".to_owned(),
            ),
            Self::Unroutable { exchange, .. } if exchange.is_empty() => (
                "their routing key names no queue of the default exchange".to_owned(),
                "set `x-dead-letter-routing-key` to the name of a queue that exists".to_owned(),
            ),
            Self::Unroutable { exchange, routing_key } => {
                let keys = match routing_key.exact() {
                    Some(key) => format!("the routing key `{key}`"),
                    None => "the routing keys of the events".to_owned(),
                };
                (
                    format!("its dead letter exchange `{exchange}` has no queue for {keys}"),
                    format!("bind a queue for the dead letters to `{exchange}` with {keys}"),
                )
            }
            Self::NoExchange { exchange } => (
                format!("its dead letter exchange `{exchange}` does not exist"),
                format!(
                    "declare `{exchange}` as a durable fanout exchange, and bind a queue for the \
                     dead letters to it"
                ),
            ),
        };
        let message = format!("queue `{queue}` drops its dead letters: {cause}");
        Some(Finding::warning(subject, message).fix(fix))
    }
}

/// Warns if `exchange` can disappear, because it is not durable or is auto-deleted.
fn transient_exchange_warning(subject: &str, exchange: &Exchange) -> Option<Finding> {
    let why = match exchange {
        Exchange { durable: false, .. } => {
            "is not durable: a broker restart deletes it and its bindings"
        }
        Exchange { auto_delete: true, .. } => {
            "is deleted when its last binding is removed (auto-delete)"
        }
        _ => return None,
    };
    let finding = Finding::warning(subject, format!("exchange `{}` {why}", exchange.name));
    Some(finding.fix("declare the exchange as durable, without auto-delete"))
}

/// Warns of each condition of a headers exchange that no event satisfies, because of its type.
fn header_type_warnings(subject: &str, topology: &Topology, exchange: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (destination, header, value) in topology.non_text_header_conditions(exchange) {
        let message = format!(
            "exchange `{exchange}` is bound to `{destination}` for the header `{header}` with the \
             value {value}, which no event matches: the relay sends headers as text"
        );
        let fix = format!("add a binding in which `{header}` is the string `\"{value}\"`");
        findings.push(Finding::warning(subject, message).fix(fix));
    }
    findings
}

/// Reports a delayed exchange that stores events, and then drops them whatever its bindings are.
fn delayed_topic_finding(
    subject: &str,
    topology: &Topology,
    exchange: &Exchange,
    fixes: &TopologyFixes,
) -> Option<Finding> {
    if !exchange.is_delayed_topic() {
        return None;
    }
    let loss = format!("delayed exchange `{}` loses every delayed event", exchange.name);
    let cause = "with the metadata store Khepri, RabbitMQ ignores the bindings of an exchange that \
                 has `x-delayed-type: topic`";
    let replace = fixes.replace_delayed_topic(&exchange.name);
    match topology.delayed_topic_bindings {
        DelayedTopicBindings::Followed => None,
        DelayedTopicBindings::Ignored => {
            Some(Finding::error(subject, format!("{loss}: {cause}")).fix(replace))
        }
        DelayedTopicBindings::Unknown => {
            let message = format!(
                "{loss} if the feature flag `khepri_db` is enabled, which the user may not read: \
                 {cause}"
            );
            let fix =
                format!("run `rabbitmqctl list_feature_flags`; if that flag is enabled, {replace}");
            Some(Finding::warning(subject, message).fix(fix))
        }
    }
}

/// Notes that the policy of `exchange`, which may give it an alternate exchange, is unknown.
fn hidden_policy_note(subject: &str, topology: &Topology, exchange: &Exchange) -> Option<Finding> {
    let policy = topology.hidden_policy(exchange)?;
    let message = format!(
        "policy `{policy}` of exchange `{}`, which may set an alternate exchange, is not checked: \
         the user may not read it",
        exchange.name
    );
    Some(Finding::ok(subject, message).fix("give the user of `management` the tag `policymaker`"))
}

#[cfg(test)]
mod tests;
