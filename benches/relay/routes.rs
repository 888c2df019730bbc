//! Measures the CPU time that routing takes per event, in the benchmarks `routes/…`. They call the
//! router directly in this process, and need no server.

use std::fs;
use std::hint::black_box;
use std::sync::Arc;

use pgoutbox_config::Config;
use pgoutbox_outbox::{Column, OutboxEvent, Shape, Transaction, Tuple, Value};
use pgoutbox_routing::{Routed, Router};

use crate::report::{Report, median};

/// The number of different event types, which are all equally frequent.
const EVENT_TYPES: usize = 200;

const RUNS: usize = 7;
const PAYLOAD_BYTES: usize = 400;
const TEXT_TYPE_OID: u32 = 25;
const EVENTS_PER_RUN: usize = 1_000_000;

/// The name and YAML of routes that each match every event, and use a different feature.
const SINGLE_ROUTES: [(&str, &str); 5] = [
    ("exact", "{topic: events}"),
    ("templated", "{topic: 'events.${aggregate_type}', key: '${aggregate_type}/${aggregate_id}'}"),
    ("regex", "{match: {event_type: {regex: 'Type[0-9]+'}}, topic: events}"),
    ("envelope", "{topic: events, value: {payload: '${payload}', type: '${event_type}'}}"),
    ("cloudevents", "{topic: events, cloudevents: {source: /shop}}"),
];

pub(crate) fn run_selected(report: &mut Report) {
    if !report.selects_any_in("routes") {
        return;
    }
    for (kind, route) in SINGLE_ROUTES {
        let name = format!("routes/{kind}");
        if report.selects(&name) {
            let [nanos] = measure([route.to_owned()], &"x".repeat(PAYLOAD_BYTES));
            report.record_absolute(&name, 1e9 / nanos, "events/s");
        }
    }

    if report.selects_any_in("routes/omit") {
        report_omit(report);
    }

    let literal = |number: usize| format!("{{match: {{event_type: Type{number}}}, topic: events}}");
    // This matches the same events as `literal`. The redundant `0*` keeps the pattern from being a
    // plain string.
    let regex = |number: usize| {
        format!("{{match: {{event_type: {{regex: 'Type0*{number}'}}}}, topic: events}}")
    };
    report_many_routes(report, "literal", &literal);
    report_many_routes(report, "regex", &regex);
}

/// Reports what `omit` adds to the cost of routing an order of about 1 kB. It removes a top-level
/// member, a nested one, and one from each of the eight items of an array.
fn report_omit(report: &mut Report) {
    let item = r#"{"sku": "sku-123456", "quantity": 2, "price": 19.90, "recipient": "Ada Lovelace", "gift": false}"#;
    let payload = format!(
        r#"{{"id": 123456789, "email": "ada@example.com", "status": "PAID", "at": "2026-01-02T01:04:05.678901Z", "customer": {{"id": "0b7e2c1a-5f0d-4c57-9d3e-6f1f0c8a2b44", "phone": "+44 20 7946 0000"}}, "total": 318.40, "items": [{}]}}"#,
        [item; 8].join(", ")
    );
    let omit = "[payload.email, payload.customer.phone, payload.items.recipient]";
    let routes = ["{topic: events}".to_owned(), format!("{{topic: events, omit: {omit}}}")];
    let [nanos_without, nanos_with] = measure(routes, &payload);
    report.record_absolute("routes/omit/cpu", nanos_with - nanos_without, "ns/event");
}

/// Reports the cost of 20 routes and of one route per event type, relative to a single route.
/// `route` returns the YAML that matches the event type with a given number. The last route of each
/// list takes the remaining events.
fn report_many_routes(report: &mut Report, kind: &str, route: &dyn Fn(usize) -> String) {
    if !report.selects_any_in(&format!("routes/{kind}/")) {
        return;
    }
    let routes = |count: usize| {
        let mut routes: Vec<String> = (1..count).map(route).collect();
        routes.push("{topic: events}".to_owned());
        routes.join(", ")
    };
    let [nanos_with_one, nanos_with_twenty, nanos_with_all] =
        measure([routes(1), routes(20), routes(EVENT_TYPES)], &"x".repeat(PAYLOAD_BYTES));
    for (count, nanos) in [(20, nanos_with_twenty), (EVENT_TYPES, nanos_with_all)] {
        let name = format!("routes/{kind}/{count}");
        report.record_absolute(&name, 1e9 / nanos, "events/s");
        report.record(&format!("{name}/cpu"), nanos, "ns/event", Some(nanos_with_one));
    }
}

/// Returns the median CPU nanoseconds per event for each comma-separated list of routes. The lists
/// are measured alternately, because a shared machine's speed drifts.
fn measure<const N: usize>(routes: [String; N], payload: &str) -> [f64; N] {
    let mut setups = routes.map(|routes| (build_router_and_events(&routes, payload), Vec::new()));
    for _ in 0..RUNS {
        for ((router, events), runs) in &mut setups {
            runs.push(run(router, events));
        }
    }
    setups.map(|(_, runs)| median(runs))
}

/// Returns a router with these `routes`, and one event of each type with `payload`.
fn build_router_and_events(routes: &str, payload: &str) -> (Router, Vec<OutboxEvent>) {
    let text = format!("source: {{postgres: {{url: x}}}}\nroutes: [{routes}]");
    // The configuration comes from no file, and sees no environment variables.
    let config = Config::parse(&text, None, &|_| None).unwrap();
    let names = ["id", "aggregate_type", "aggregate_id", "event_type", "payload", "created_at"];
    let columns =
        names.map(|name| Column { name: name.to_owned(), type_oid: TEXT_TYPE_OID }).to_vec();
    // The configuration lists no tables, so its only table is the default outbox.
    let shape =
        Arc::new(Shape::resolve(&config.source.postgres().unwrap().tables[0], columns).unwrap());

    let events = (0..EVENT_TYPES).map(|number| {
        let id = format!("id-{number}");
        let event_type = format!("Type{number}");
        // The values are in the order of `names`. The event's ID serves as its aggregate ID too.
        let values = [&id, "order", &id, &event_type, payload, "2026-01-02 01:04:05.678901+00"];
        let values = values.map(|text| Value::Text(text.as_bytes()));
        OutboxEvent { shape: Arc::clone(&shape), tuple: Tuple::from_values(values) }
    });
    (Router::new(&config), events.collect())
}

/// Routes `events` repeatedly, and returns the CPU nanoseconds per event.
fn run(router: &mut Router, events: &[OutboxEvent]) -> f64 {
    let transaction = Transaction::default();
    let nanos_before = cpu_nanos();
    for event in events.iter().cycle().take(EVENTS_PER_RUN) {
        let routed = black_box(router.route(event.clone(), &transaction));
        assert!(matches!(routed, Routed::Deliver(_)));
    }
    (cpu_nanos() - nanos_before) as f64 / EVENTS_PER_RUN as f64
}

/// Returns this thread's CPU time so far, which is the first field of `schedstat` (see Linux's
/// "Scheduler Statistics").
fn cpu_nanos() -> u64 {
    let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    text.split(' ').next().unwrap().parse().unwrap()
}
