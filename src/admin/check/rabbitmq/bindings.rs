//! What a virtual host makes of the destinations that events go to.

use std::collections::BTreeSet;

use super::topology::{Exchange, Reach, Topology};
use crate::report::finding::Finding;

/// Most findings of one kind, and most queues, that are named.
const NAMED: usize = 20;

/// One line for each fault, and one for what is well. `destinations` are exchanges with routing keys; the
/// `optional` ones need no queue.
pub(super) fn judge(
    subject: &str,
    topology: &Topology,
    destinations: &BTreeSet<(String, String)>,
    optional: &BTreeSet<(String, String)>,
) -> Vec<Finding> {
    let mut errors = Vec::new();
    let mut unknown = Vec::new();
    let mut dropped = Vec::new();
    let mut queues = BTreeSet::new();
    let mut routed = 0;
    for destination @ (exchange, routing_key) in destinations {
        match topology.reach(exchange, routing_key) {
            Reach::Queues(found) => {
                routed += 1;
                queues.extend(found);
            }
            Reach::Unknown(kind) => {
                let message = format!(
                    "routing key `{routing_key}` of exchange `{exchange}` is not checked: \
                     exchanges of type `{kind}` do not route by key alone"
                );
                unknown.push(Finding::ok(subject, message));
            }
            Reach::Nowhere if optional.contains(destination) => {
                let message = format!(
                    "no queue is bound to exchange `{exchange}` for the routing key `{routing_key}`: \
                     these events are dropped (`unroutable: drop`)"
                );
                dropped.push(Finding::ok(subject, message));
            }
            fault => errors.push(error(subject, exchange, routing_key, &fault)),
        }
    }
    // An exchange that is missing or internal is one fault, whatever its routing keys.
    errors.dedup();
    let exchanges: BTreeSet<&String> = destinations.iter().map(|(exchange, _)| exchange).collect();
    let mut findings: Vec<Finding> =
        exchanges.into_iter().filter_map(|name| volatile(subject, topology, name)).collect();
    for queue in queues.iter().filter_map(|name| topology.queues.get(name)) {
        findings.extend(queue.losses().into_iter().map(|loss| {
            let message = format!("queue `{}` {}", queue.name, loss.message);
            Finding::warning(subject, message).fix(loss.fix)
        }));
    }
    findings.extend(first(errors));
    findings.extend(first(unknown));
    findings.extend(first(dropped));
    let names: Vec<&str> = queues.iter().map(String::as_str).take(NAMED).collect();
    let message = match destinations.len() {
        0 => {
            "bindings are not checked: routing keys depend on events, and there are none yet".into()
        }
        asked => {
            format!("{routed} of {asked} routing keys are bound to queues: {}", names.join(", "))
        }
    };
    if destinations.is_empty() || routed > 0 {
        findings.push(Finding::ok(subject, message));
    }
    findings
}

/// Why events with this routing key cannot be delivered.
fn error(subject: &str, exchange: &str, routing_key: &str, fault: &Reach) -> Finding {
    let (message, fix) = match fault {
        Reach::NoExchange => (
            format!("exchange `{exchange}` does not exist"),
            format!("declare the exchange `{exchange}` as durable"),
        ),
        Reach::Internal => {
            let message =
                format!("exchange `{exchange}` is internal: clients cannot publish to it");
            return Finding::error(subject, message);
        }
        _ if exchange.is_empty() => (
            format!(
                "queue `{routing_key}`, addressed through the default exchange, does not exist"
            ),
            format!("declare the queue `{routing_key}`"),
        ),
        _ => (
            format!(
                "no queue is bound to exchange `{exchange}` for the routing key `{routing_key}`: \
                 the broker would return these events as unroutable"
            ),
            format!(
                "bind a queue to `{exchange}` with the routing key `{routing_key}`; or, if these \
                 events need no subscriber, set `unroutable: drop` on their route"
            ),
        ),
    };
    Finding::error(subject, message).fix(fix)
}

/// A warning if the exchange may vanish.
fn volatile(subject: &str, topology: &Topology, name: &str) -> Option<Finding> {
    let exchange = topology.exchanges.get(name)?;
    let why = match exchange {
        Exchange { durable: false, .. } => {
            "is not durable: a broker restart deletes it and its bindings"
        }
        Exchange { auto_delete: true, .. } => {
            "is deleted when its last binding is removed (auto-delete)"
        }
        _ => return None,
    };
    let finding = Finding::warning(subject, format!("exchange `{name}` {why}"));
    Some(finding.fix("declare the exchange as durable, without auto-delete"))
}

/// The first of many lines, and how many more there are.
fn first(mut findings: Vec<Finding>) -> Vec<Finding> {
    let more = findings.len().saturating_sub(NAMED);
    findings.truncate(NAMED);
    let last = findings.last().filter(|_| more > 0).cloned();
    findings.extend(last.map(|last| Finding {
        message: format!("and {more} more routing keys like these"),
        fix: None,
        ..last
    }));
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn topology(exchanges: Value, queues: Value, bindings: Value) -> Topology {
        let of = |source, destination: &str, key| {
            json!({
                "source": source, "destination": destination, "destination_type": "queue",
                "routing_key": key,
            })
        };
        let bindings = bindings.as_array().unwrap().iter();
        let bindings: Vec<Value> =
            bindings.map(|it| of(&it[0], it[2].as_str().unwrap(), &it[1])).collect();
        Topology::new(
            from_value(exchanges).unwrap(),
            from_value(queues).unwrap(),
            from_value(Value::from(bindings)).unwrap(),
            Vec::new(),
        )
    }

    fn lines(topology: &Topology, asked: &[(&str, &str)]) -> Vec<String> {
        let asked = asked.iter().map(|(exchange, key)| ((*exchange).into(), (*key).into()));
        let findings = judge("sink `tasks`", topology, &asked.collect(), &BTreeSet::new());
        findings.iter().map(|it| format!("{} {}", it.severity, it.message)).collect()
    }

    #[test]
    fn each_fault_is_reported_once() {
        let topology = topology(
            json!([
                {"name": "a", "type": "direct", "durable": true},
                {"name": "h", "type": "headers", "durable": false},
            ]),
            json!([{"name": "q", "durable": false}]),
            json!([["a", "x", "q"], ["a", "y", "q"]]),
        );
        let asked = [
            ("a", "x"),
            ("a", "y"),
            ("a", "z"),
            ("h", "x"),
            ("gone", "x"),
            ("gone", "y"),
            ("", "r"),
        ];
        insta::assert_snapshot!(lines(&topology, &asked).join("\n"), @"
        warning exchange `h` is not durable: a broker restart deletes it and its bindings
        warning queue `q` is not durable: a broker restart deletes it
        error queue `r`, addressed through the default exchange, does not exist
        error no queue is bound to exchange `a` for the routing key `z`: the broker would return these events as unroutable
        error exchange `gone` does not exist
        ok routing key `x` of exchange `h` is not checked: exchanges of type `headers` do not route by key alone
        ok 2 of 7 routing keys are bound to queues: q
        ");
    }

    #[test]
    fn what_cannot_be_known_is_not_called_well() {
        let topology = topology(json!([]), json!([]), json!([]));
        insta::assert_snapshot!(lines(&topology, &[]).join("\n"), @"ok bindings are not checked: routing keys depend on events, and there are none yet");
    }

    #[test]
    fn many_faults_are_counted() {
        let topology = topology(
            json!([{"name": "a", "type": "direct", "durable": true}]),
            json!([]),
            json!([]),
        );
        let keys: Vec<String> = (0..100).map(|number| number.to_string()).collect();
        let asked: Vec<(&str, &str)> = keys.iter().map(|key| ("a", key.as_str())).collect();
        let lines = lines(&topology, &asked);
        assert_eq!(lines.len(), NAMED + 1);
        assert_eq!(lines[NAMED], "error and 80 more routing keys like these");
    }
}
