//! Builds the configurations, metrics and outbox rows of the simulation. What is expensive to build
//! is cached per thread.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_config::{Config, SourceConfig};
use pgoutbox_outbox::{Column, ColumnHold, OutboxEvent, Shape, Transaction, Tuple, Value};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::metrics::Metrics;

use crate::actions::{Broker, Key, Kind, MAX_ATTEMPTS, NO_KEY, Setting, TOPIC_COUNT, Topic};
use crate::routing::Routing;

/// The sinks are initially called `kafka` and `rabbitmq`. A simulated rename changes `kafka` to
/// `rabbitmq`, and `rabbitmq` to `renamed`.
pub const SINK_NAMES: [&str; 3] = ["kafka", "rabbitmq", "renamed"];
pub const TOPIC_NAMES: [&str; TOPIC_COUNT] = ["t0", "t1", "t2", "t3"];

const TEXT_TYPE_OID: u32 = 25;

type ConfigCacheKey = (Vec<Setting>, Routing);

thread_local! {
    pub static METRICS: Arc<Metrics> = Arc::new(Metrics::new("simulation", SINK_NAMES.into_iter()).unwrap());
    static CONFIGS: RefCell<HashMap<ConfigCacheKey, Rc<Config>>> = RefCell::default();
    /// A configuration whose only purpose is its compiled JSON Schema, which all others share. It
    /// accepts only strings.
    static SCHEMA_CONFIG: Config = {
        let text = "source: {postgres: {url: unused}}\nroutes: [{json_schema: {file: ../schemas/string.json}}]";
        let file = None;
        Config::parse(text, file, /* env */ &|_| None).unwrap()
    };
    /// The column layout of the simulated table `public.outbox`, in which every column is text.
    static SHAPE: Arc<Shape> = {
        let names = ["id", "aggregate_type", "aggregate_id", "type", "payload"];
        let columns = names.map(|name| Column { name: name.to_owned(), type_oid: TEXT_TYPE_OID });
        Arc::new(Shape::resolve_lenient(&config(&[]).source.postgres().unwrap().table("public", "outbox").unwrap(), columns.into()))
    };
}

/// Returns the configuration with these settings and the initial routes.
pub fn config(settings: &[Setting]) -> Rc<Config> {
    config_with_routing(settings, Routing::default())
}

/// Returns the configuration with these settings. `routing` says how the simulation has changed the
/// routes, sinks and key.
pub fn config_with_routing(settings: &[Setting], routing: Routing) -> Rc<Config> {
    CONFIGS.with_borrow_mut(|cache| {
        Rc::clone(
            cache
                .entry((settings.to_vec(), routing))
                .or_insert_with(|| build_config(settings, routing).into()),
        )
    })
}

fn build_config(settings: &[Setting], routing: Routing) -> Config {
    let mut policy = "refused: park".to_owned();
    let mut top_level_yaml = String::new();
    let mut window_events = 64;
    let attempt_limit = format!("max_attempts: {MAX_ATTEMPTS}");
    let mut parking = Vec::new();
    for setting in settings {
        match setting {
            Setting::Refused(word) => policy = format!("refused: {word}"),
            Setting::DeadLetterTopic => policy = "dead_letter: {topic: dead}".to_owned(),
            Setting::OnUnmatched(word) => top_level_yaml += &format!("on_unmatched: {word}\n"),
            Setting::SmallWindow => window_events = 4,
            Setting::SmallStore => parking.push("max_events: 3"),
            Setting::MediumStore => parking.push("max_events: 2000"),
            Setting::AttemptLimit => parking.push(&attempt_limit),
            Setting::RateLimit => top_level_yaml += "max_rate: 20\n",
            // These are applied below, or affect only the simulated environment.
            Setting::HaltingRoute(_)
            | Setting::KafkaBatches
            | Setting::KafkaTails
            | Setting::ProducerExpiryMinutes(_)
            | Setting::LeakyClient
            | Setting::ResendDuringBacklog
            | Setting::Receipts
            | Setting::Registry
            | Setting::MaxOutage
            | Setting::RequestBatches
            | Setting::Webhook => {}
        }
    }
    top_level_yaml += &format!("parking: {{{}}}\n", parking.join(", "));

    // Each topic has a route that matches its name as the event type. A topic has no broker if its
    // route has been removed.
    let route = |topic| {
        let name = TOPIC_NAMES[topic];
        let sink = routing.sink_name(routing.broker(topic)?);
        let halts = settings.contains(&Setting::HaltingRoute(topic));
        let policy = if halts { "refused: halt" } else { &policy };
        Some(format!(
            "  - {{match: {{event_type: {name}}}, sink: {sink}, topic: {name}, {policy}}}\n"
        ))
    };
    let routes: String = (0..TOPIC_COUNT).filter_map(route).collect();

    let [first, second] = Broker::ALL.map(|broker| routing.sink_name(broker));
    // Both sinks can be configured as Kafka, because the core learns a sink's behavior from its
    // simulated client.
    let text = format!(
        "source: {{postgres: {{url: unused, slot: simulation}}}}
sinks: {{{first}: {{kafka: {{brokers: 'unused:1'}}}}, {second}: {{kafka: {{brokers: 'unused:1'}}}}}}
routes:
{routes}  - {{match: {{event_type: filtered}}, drop: true}}
{top_level_yaml}"
    );

    let file = None;
    let mut config = Config::parse(&text, file, /* env */ &|_| None).unwrap();
    for route in &mut config.routes {
        route.json_schema = SCHEMA_CONFIG.with(|it| it.routes[0].json_schema.clone());
    }
    let SourceConfig::Postgres(source) = &mut config.source else { unreachable!() };
    source.limits.window_events = window_events;
    // With 2 KiB per event, the limit on events is reached before the limit on bytes.
    source.limits.window_bytes = window_events * 2048;
    // The short ordering key omits the aggregate type, which the default key includes.
    if routing.has_short_key {
        source.tables[0].order_by = vec!["aggregate_id".to_owned()];
    }
    config
}

/// Returns the payload for an event of this kind. The simulated brokers decide by the payload
/// whether to reject it.
pub fn payload(kind: Kind) -> &'static [u8] {
    match kind {
        Kind::Poison => b"\"poison\"",
        Kind::Unsendable => b"\"unsendable\"",
        // The simulated registry's schema accepts only strings at first. This number becomes valid
        // with the schema's second version.
        Kind::Evolved => b"2",
        _ => b"\"valid\"",
    }
}

/// Builds the outbox row of an event. Its event type selects the route, and its aggregate ID is
/// `key` as a single digit.
pub fn row(id: usize, key: Key, topic: Topic, kind: Kind) -> OutboxEvent {
    let event_type = match kind {
        Kind::Unmatched => "unmatched",
        Kind::Filtered => "filtered",
        _ => TOPIC_NAMES[topic],
    };
    let payload = match kind {
        // This kind stands for any event that the router rejects. An event with an odd ID gets an
        // array, which violates the JSON Schema. The others get `Omitted`, which has only the size
        // of a value that was too large to read, here 1 GiB, which exceeds `max_event_size`.
        Kind::Oversized if id % 2 == 1 => Value::Text(b"[]"),
        Kind::Oversized => Value::Omitted(1 << 30),
        _ => Value::Text(payload(kind)),
    };
    let id = id.to_string();
    let key_text = [b'0' + key];
    let values = [
        Value::Text(id.as_bytes()),
        Value::Text(b"order"),
        if key == NO_KEY { Value::Null } else { Value::Text(&key_text) },
        Value::Text(event_type.as_bytes()),
        payload,
    ];
    OutboxEvent { shape: ordinary_shape(), tuple: Tuple::from_values(values) }
}

/// Returns the shape of a row whose columns are all known.
pub fn ordinary_shape() -> Arc<Shape> {
    SHAPE.with(Arc::clone)
}

/// Returns the shape of a row that has its aggregate ID in a column which the configuration does
/// not know.
pub fn shape_with_column_hold() -> Arc<Shape> {
    let names = ["id", "aggregate_type", "job_id", "type", "payload"];
    let columns = names.map(|name| Column { name: name.to_owned(), type_oid: TEXT_TYPE_OID });
    let table = config(&[]).source.postgres().unwrap().table("public", "outbox").unwrap();
    let mut shape = Shape::resolve_lenient(&table, columns.into());
    shape.bindings.hold = Some(ColumnHold {
        column: "public.outbox.aggregate_id".to_owned(),
        code: "missing_column",
        message: "the table has no column `aggregate_id` any more".to_owned(),
        fix: "set `former_columns: {job_id: aggregate_id}`".to_owned(),
    });
    Arc::new(shape)
}

/// Returns the values of the ordering key, which are the aggregate type and ID, or `None` for an
/// event without a key.
pub fn key_parts(key: Key) -> Option<Vec<Option<Bytes>>> {
    (key != NO_KEY).then(|| vec![Some("order".into()), Some(key.to_string().into())])
}

/// Returns a transaction whose ID, commit LSN and commit time all equal `lsn`.
pub fn transaction(lsn: u64) -> Transaction {
    Transaction { xid: lsn as u32, commit_lsn: Lsn::new(lsn), commit_time_micros: lsn as i64 }
}

/// Returns the candidate at the index `nth` modulo their number, or `None` if there are none.
pub fn nth_wrapping<T>(mut candidates: impl Iterator<Item = T> + Clone, nth: usize) -> Option<T> {
    let nth = nth.checked_rem(candidates.clone().count())?;
    candidates.nth(nth)
}
