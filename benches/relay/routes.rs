//! What routing costs an event: the router alone, in this process, without a server.

use std::fs;
use std::hint::black_box;
use std::sync::Arc;

use pgoutbox::internals::config::Config;
use pgoutbox::internals::outbox::{Column, OutboxEvent, Shape, Transaction, Tuple, Value};
use pgoutbox::internals::routing::{Routed, Router};

use crate::report::{Report, median};

/// Different event types, each as frequent as the others.
const TYPES: usize = 200;

/// Events routed in one run.
const EVENTS: usize = 1_000_000;

/// Routes that take every event, by what they are made of.
const KINDS: [(&str, &str); 5] = [
    ("exact", "{topic: events}"),
    ("templated", "{topic: 'events.${aggregate_type}', key: '${aggregate_type}/${aggregate_id}'}"),
    ("regex", "{match: {event_type: {regex: 'Type[0-9]+'}}, topic: events}"),
    ("envelope", "{topic: events, value: {payload: '${payload}', type: '${event_type}'}}"),
    ("cloudevents", "{topic: events, cloudevents: {source: /shop}}"),
];

pub(crate) fn all(report: &mut Report) {
    if !report.wants_some("routes") {
        return;
    }
    for (kind, route) in KINDS {
        let [nanos] = measure([route.to_owned()]);
        report.figure(&format!("routes/{kind}"), 1e9 / nanos, "events/s", None);
    }
    let literal = |number: usize| format!("{{match: {{event_type: Type{number}}}, topic: events}}");
    let regex = |number: usize| {
        format!("{{match: {{event_type: {{regex: 'Type0*{number}'}}}}, topic: events}}")
    };
    many(report, "literal", &literal);
    many(report, "regex", &regex);
}

/// As many routes as there are event types, and fewer, beside one that takes all.
fn many(report: &mut Report, kind: &str, route: &dyn Fn(usize) -> String) {
    let routes = |count: usize| {
        let mut routes: Vec<String> = (1..count).map(route).collect();
        routes.push("{topic: events}".to_owned());
        routes.join(", ")
    };
    let [one, some, each] = measure([routes(1), routes(20), routes(TYPES)]);
    for (count, nanos) in [(20, some), (TYPES, each)] {
        let name = format!("routes/{kind}/{count}");
        report.figure(&name, 1e9 / nanos, "events/s", None);
        report.figure(&format!("{name}/cpu"), nanos, "ns/event", Some(one));
    }
}

/// Nanoseconds of CPU an event with each of these routes: medians of runs in turn, since a shared machine's
/// speed drifts.
fn measure<const N: usize>(routes: [String; N]) -> [f64; N] {
    let mut setups = routes.map(|routes| (setup(&routes), Vec::new()));
    for _ in 0..7 {
        for ((router, events), runs) in &mut setups {
            runs.push(run(router, events));
        }
    }
    setups.map(|(_, runs)| median(runs))
}

fn setup(routes: &str) -> (Router, Vec<OutboxEvent>) {
    let text = format!("source: {{postgres: {{url: x}}}}\nroutes: [{routes}]");
    let config = Config::parse(&text, None, &|_| None).unwrap();
    let names = ["id", "aggregate_type", "aggregate_id", "event_type", "payload", "created_at"];
    let columns = names.map(|name| Column { name: name.to_owned(), type_oid: 25 }).to_vec();
    let shape =
        Arc::new(Shape::resolve(&config.source.postgres().unwrap().tables[0], columns).unwrap());
    let payload = "x".repeat(400);
    let events = (0..TYPES).map(|number| {
        let id = format!("id-{number}");
        let kind = format!("Type{number}");
        let values = [&id, "order", &id, &kind, &payload, "2026-01-02 01:04:05.678901+00"];
        let values = values.map(|text| Value::Text(text.as_bytes()));
        OutboxEvent { shape: Arc::clone(&shape), tuple: Tuple::from_values(values) }
    });
    (Router::new(&config), events.collect())
}

fn run(router: &mut Router, events: &[OutboxEvent]) -> f64 {
    let transaction = Transaction::default();
    let begun = cpu_nanos();
    for event in events.iter().cycle().take(EVENTS) {
        let routed = black_box(router.route(event.clone(), &transaction));
        assert!(matches!(routed, Routed::Deliver(_)));
    }
    (cpu_nanos() - begun) as f64 / EVENTS as f64
}

/// What this thread has used so far (Linux, "Scheduler Statistics").
fn cpu_nanos() -> u64 {
    let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    text.split(' ').next().unwrap().parse().unwrap()
}
