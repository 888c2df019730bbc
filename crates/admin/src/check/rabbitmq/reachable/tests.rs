//! Tests what is reported of the objects that a route to the exchange `events` can reach, when no
//! routing key is known.

use pgoutbox_report::finding::Level;
use serde_json::{Value, from_value, json};

use super::*;

fn exchange(name: &str, kind: &str) -> Value {
    json!({"name": name, "type": kind, "durable": true})
}

/// Builds a durable classic queue without policies.
fn queue(name: &str, arguments: &Value) -> Value {
    json!({"name": name, "durable": true, "arguments": arguments, "effective_policy_definition": {}})
}

fn binding(source: &str, key: &str, queue: &str) -> Value {
    json!({"source": source, "routing_key": key, "destination": queue, "destination_type": "queue"})
}

fn topology(exchanges: &[Value], queues: &[Value], bindings: &[Value]) -> Topology {
    Topology::new(
        from_value(json!(exchanges)).unwrap(),
        from_value(json!(queues)).unwrap(),
        from_value(json!(bindings)).unwrap(),
        /* policies */ Vec::new(),
    )
}

/// Returns the errors, warnings and notes for the routing keys that begin with `prefix`.
fn findings_with_fix(prefix: &str, topology: &Topology) -> Vec<Finding> {
    let key = Name::Partial { prefix: prefix.to_owned(), suffix: String::new() };
    let reachable = Reachable::find(topology, &BTreeSet::from([("events".to_owned(), key)]));
    let fixes = TopologyFixes::new("http://mq:15672", "/");
    let findings = reachable.findings("sink `tasks`", topology, &fixes);
    findings.into_iter().filter(|it| it.fix.is_some()).collect()
}

/// Returns the messages of [`findings_with_fix`].
fn remarks(prefix: &str, exchanges: &[Value], queues: &[Value], bindings: &[Value]) -> Vec<String> {
    let findings = findings_with_fix(prefix, &topology(exchanges, queues, bindings));
    findings.into_iter().map(|it| it.message).collect()
}

#[track_caller]
fn assert_one_remark(remarks: &[String], text: &str) {
    assert!(matches!(remarks, [remark] if remark.contains(text)), "{remarks:#?}");
}

/// Returns the remarks if the queue `mail` gets the keys `order.*`, and has these `arguments`. The
/// exchange `dead` has the type `kind`, and routes `key` to the queue `destination`.
fn dead_letter_remarks(arguments: &Value, kind: &str, key: &str, destination: &str) -> Vec<String> {
    remarks(
        "",
        &[exchange("events", "topic"), exchange("dead", kind)],
        &[
            queue("mail", arguments),
            queue("kept", &json!({})),
            queue("small", &json!({"x-max-length": 1})),
        ],
        &[binding("events", "order.*", "mail"), binding("dead", key, destination)],
    )
}

#[test]
fn only_the_queues_that_the_template_can_reach_are_checked() {
    let small = json!({"x-max-length": 1});
    let found = remarks(
        "order.",
        &[exchange("events", "topic")],
        &[queue("orders", &small), queue("payments", &small), queue("unbound", &small)],
        &[binding("events", "*.paid", "orders"), binding("events", "payment.*", "payments")],
    );
    assert_one_remark(&found, "queue `orders` drops its oldest message");
}

#[test]
fn dead_letters_that_reach_a_queue_get_no_remark() {
    let own_keys = json!({"x-dead-letter-exchange": "dead"});
    assert_eq!(dead_letter_remarks(&own_keys, "fanout", "", "kept"), [""; 0]);
    assert_eq!(dead_letter_remarks(&own_keys, "topic", "#", "kept"), [""; 0]);
    let fixed_key = json!({"x-dead-letter-exchange": "dead", "x-dead-letter-routing-key": "k"});
    assert_eq!(dead_letter_remarks(&fixed_key, "direct", "k", "kept"), [""; 0]);
    let by_name = json!({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "kept"});
    assert_eq!(dead_letter_remarks(&by_name, "direct", "k", "kept"), [""; 0]);
}

#[test]
fn each_way_to_lose_dead_letters_is_reported() {
    let expiring = |exchange: &str| json!({"x-message-ttl": 1, "x-dead-letter-exchange": exchange});
    for (exchange, kind, key, destination, expected) in [
        ("gone", "fanout", "", "kept", "dead letter exchange `gone` does not exist"),
        ("dead", "direct", "mail", "kept", "has no queue for the routing keys of the events"),
        ("", "fanout", "", "kept", "names no queue of the default exchange"),
        ("dead", "fanout", "", "mail", "return only to this queue"),
        ("dead", "fanout", "", "small", "queue `small` drops its oldest message"),
        ("dead", "direct", "order.paid", "kept", "dead letters of queue `mail` are not checked"),
    ] {
        let found = dead_letter_remarks(&expiring(exchange), kind, key, destination);
        assert_one_remark(&found, expected);
    }
}

#[test]
fn a_header_that_is_bound_with_a_number_is_reported() {
    let mut by_number = binding("events", "", "q");
    by_number["arguments"] = json!({"x-match": "all", "region": "eu", "version": 2});
    let found =
        remarks("", &[exchange("events", "headers")], &[queue("q", &json!({}))], &[by_number]);
    assert_one_remark(&found, "the header `version` with the value 2");
}

#[test]
fn a_queue_whose_policies_are_not_shown_gets_a_note() {
    let found = remarks(
        "",
        &[exchange("events", "fanout")],
        &[json!({"name": "q", "durable": true})],
        &[binding("events", "", "q")],
    );
    assert_one_remark(&found, "does not show them: q");
}

#[test]
fn a_delayed_topic_exchange_is_an_error_only_where_its_bindings_are_ignored() {
    let findings_for = |wrapped_type: &str, bindings: DelayedTopicBindings| {
        let mut delayed = exchange("events", "x-delayed-message");
        delayed["arguments"] = json!({"x-delayed-type": wrapped_type});
        let mut objects =
            topology(&[delayed], &[queue("q", &json!({}))], &[binding("events", "#", "q")]);
        objects.delayed_topic_bindings = bindings;
        findings_with_fix("", &objects)
    };
    assert_eq!(findings_for("topic", DelayedTopicBindings::Followed), Vec::<Finding>::new());
    assert_eq!(findings_for("fanout", DelayedTopicBindings::Ignored), Vec::<Finding>::new());

    let found = findings_for("topic", DelayedTopicBindings::Unknown);
    let [warning] = found.as_slice() else { panic!("{found:#?}") };
    assert_eq!(warning.severity, Level::Warning);

    let found = findings_for("topic", DelayedTopicBindings::Ignored);
    let [error] = found.as_slice() else { panic!("{found:#?}") };
    assert_eq!(error.severity, Level::Error);
    let fix = error.fix.as_deref().unwrap();
    assert!(fix.contains(r#"'--arguments={"x-delayed-type":"fanout"}'"#), "{fix}");
    assert!(fix.contains("--destination-type=exchange --destination=events.topic"), "{fix}");
}
