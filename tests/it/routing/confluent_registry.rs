//! Tests the features of Confluent's schema registry against a mock.
//!
//! `database.insert(aggregate_type, key, N)` commits an event with the payload `{"n": N}`. Avro encodes a small `N` as the byte `2 * N`.

use serde_json::{Value, json};

use crate::common::mock_registry::MockRegistry;
use crate::support::{Database, Reader, Relay, Server, Settings, Topics, kafka_brokers};

on_postgres!(
    references_and_shared_schemas_stay_in_their_context,
    a_forward_compatible_version_does_not_reject_the_deployed_format
);

struct Fixture {
    registry: MockRegistry,
    database: Database,
    topics: Topics,
}

impl Fixture {
    /// Creates an outbox, and the topic for the aggregate type `order`, which has one partition.
    async fn new(server: Server) -> Self {
        let database = Database::create(server, "confluent").await;
        database.create_outbox().await;
        let topics = Topics::new(&kafka_brokers(), "confluent");
        topics.create("order", 1, 1, &[]).await;
        Self { registry: MockRegistry::start().await, database, topics }
    }

    /// Runs `init`, and returns the settings. The first of `routes` gets the events with the key `0`, the second those with `1`, and so on.
    fn init(&self, mut routes: Vec<Value>) -> Settings {
        for (index, route) in routes.iter_mut().enumerate() {
            route["match"] = json!({"aggregate_id": index.to_string()});
            route["topic"] = json!(self.topics.name("${aggregate_type}"));
        }
        let settings = Settings::new(&self.database, &self.topics).with("routes", routes);
        Relay::init(&settings, &self.database.admin_url());
        settings
    }

    fn read_values(&self, count: usize) -> Vec<Vec<u8>> {
        let mut reader = Reader::new(&self.topics);
        reader.read_count(count).iter().map(|it| it.value.clone().unwrap()).collect()
    }
}

/// Returns an Avro record schema whose fields are required integers.
fn record(names: &[&str]) -> Value {
    let fields = Vec::from_iter(names.iter().map(|name| json!({"name": name, "type": "int"})));
    json!({"type": "record", "name": "R", "fields": fields})
}

/// Returns `data` in Confluent's wire format.
fn framed(id: u32, data: &[u8]) -> Vec<u8> {
    [&[0], &id.to_be_bytes()[..], data].concat()
}

async fn references_and_shared_schemas_stay_in_their_context(server: Server) {
    let fixture = Fixture::new(server).await;
    let Fixture { registry, database, topics } = &fixture;
    for (subject, symbols) in [("status", ["OPEN", "PAID"]), (":.prod:status", ["PAID", "OPEN"])] {
        registry.register(
            subject,
            "AVRO",
            &json!({"type": "enum", "name": "Status", "symbols": symbols}),
        );
    }
    let fields = json!([{"name": "n", "type": "int"}, {"name": "status", "type": "Status", "default": "PAID"}]);
    let referring_id = registry.register_with(
        ":.prod:order",
        &json!({"type": "record", "name": "R", "fields": fields}),
        json!({"references": [{"name": "Status", "subject": "status", "version": 1}]}),
    );
    let [_test_id, prod_id, default_id] = [":.test:", ":.prod:", ""].map(|qualifier| {
        let subject = format!("{qualifier}{}", topics.name("user-value"));
        registry.register(&subject, "AVRO", &record(&["n"]))
    });
    let prod_url = format!("{}/contexts/.prod", registry.url);
    let settings = fixture.init(vec![
        json!({"avro": {"registry": registry.url, "value": {"subject": ":.prod:order"}}}),
        json!({"avro": {"registry": prod_url, "value": {"subject": "order"}}}),
        json!({"avro": {"registry": prod_url, "value": {"shared": true}}}),
        json!({"avro": {"registry": registry.url, "value": {"shared": true}}}),
    ]);
    let _relay = Relay::streaming(&settings).await;

    for key in ["0", "1", "2", "3"] {
        database.insert("order", key, 1).await;
    }
    let mut values = fixture.read_values(4);
    values.sort();
    // In the context `.prod`, `PAID` is symbol 0.
    let paid = framed(referring_id, &[2, 0]);
    assert_eq!(values, [paid.clone(), paid, framed(prod_id, &[2]), framed(default_id, &[2])]);
}

async fn a_forward_compatible_version_does_not_reject_the_deployed_format(server: Server) {
    let fixture = Fixture::new(server).await;
    let Fixture { registry, database, .. } = &fixture;
    let deployed_id = registry.register("order", "AVRO", &record(&["n"]));
    registry.register("order", "AVRO", &record(&["n", "amount"]));
    let avro = json!({"registry": registry.url, "value": {"subject": "order"}});
    let settings = fixture.init(vec![json!({"avro": avro})]);
    let _relay = Relay::streaming(&settings).await;

    database.insert("order", "0", 1).await;
    assert_eq!(fixture.read_values(1), [framed(deployed_id, &[2])]);
}
