//! Tests the features of Confluent's schema registry against a mock.
//!
//! Avro encodes a small event number `n` as the byte `2 * n`.
//!
//! Unless a route names a subject, each topic uses its own, `TOPIC-value`. With the Avro option
//! `shared: true`, a topic that has no subject borrows the schema that the subjects of the route's
//! other topics have in common. The events here go to the topic `order`, so the tests of that
//! option register only `user-value`, the subject of another topic, as the *shared subject*.

use serde_json::{Value, json};

use crate::admin::setup::check;
use crate::common::mock_registry::MockRegistry;
use crate::support::{
    Database, Reader, Relay, Server, Settings, Topics, kafka_brokers, wait_until,
};

on_postgres!(
    references_and_shared_schemas_stay_in_their_context,
    a_forward_compatible_version_does_not_reject_the_deployed_format,
    an_encryption_rule_holds_events_until_the_route_ignores_it,
    an_encryption_rule_that_is_added_later_holds_events_until_it_is_disabled,
    a_topic_with_a_forbidden_subject_notices_a_rule_on_the_shared_one,
    a_rate_limit_does_not_restart_the_load,
    a_restrictive_registry_does_not_prevent_the_start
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

    /// Runs `init`, and returns the settings. The first of `routes` gets the events with the key
    /// `0`, the second those with `1`, and so on.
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
    // Each context has a shared subject, and a route must borrow the one of its own context.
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

/// The latest version requires `amount`, which the event lacks, so the relay must encode the event
/// with the earlier version.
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

/// Waits until the relay has counted at least `count` failures because of an encryption rule.
async fn wait_until_held(relay: &Relay, count: f64) {
    wait_until("the held events", async || {
        let held = relay.counter("pgoutbox_events_failed_total", &["encryption_rule"]).await;
        (held >= count).then_some(())
    })
    .await;
}

/// Version 1 of each subject has no rules, and version 2 has an encryption rule. The rule must hold
/// the events even of a route that pins version 1, and despite `refused: drop`.
async fn an_encryption_rule_holds_events_until_the_route_ignores_it(server: Server) {
    let fixture = Fixture::new(server).await;
    let Fixture { registry, database, topics } = &fixture;
    let rules =
        json!([{"name": "protect", "type": "ENCRYPT"}, {"name": "positive", "type": "CEL"}]);
    let shared_subject = topics.name("user-value");
    for (subject, schema_type, schema) in [
        ("value", "AVRO", record(&["n"])),
        ("key", "AVRO", json!("string")),
        ("json", "JSON", json!({})),
        (shared_subject.as_str(), "AVRO", record(&["n"])),
    ] {
        registry.register(subject, schema_type, &schema);
        registry.register_with(
            subject,
            &schema,
            json!({"schemaType": schema_type, "ruleSet": {"domainRules": rules}}),
        );
    }
    let url = &registry.url;
    let mut settings = fixture.init(vec![
        json!({"refused": "drop", "avro": {"registry": url, "value": {"subject": "value"}}}),
        json!({"refused": "drop", "avro": {"registry": url, "key": {"subject": "key", "version": 1}}}),
        json!({"refused": "drop", "schema": {"registry": url, "subject": "json", "version": 1}}),
        json!({"refused": "drop", "avro": {"registry": url, "value": {"shared": true}}}),
    ]);
    let mut relay = Relay::streaming(&settings).await;
    for key in ["0", "1", "2", "3"] {
        database.insert("order", key, 1).await;
    }
    wait_until_held(&relay, 4.0).await;

    let report = check(&settings).await;
    report.expect_finding_and_get_fix("warning", &["subject `value`", "`positive`"]);
    for subject in ["subject `value`", "subject `key`", "subject `json`"] {
        let fix = report.expect_finding_and_get_fix("error", &[subject, "`protect`"]);
        assert!(fix.contains("`ignore_encryption_rules: true`"), "{fix}");
    }
    relay.terminate().await;
    assert!(Reader::new(topics).read_to_end().is_empty());

    for setting in ["0.avro", "1.avro", "2.schema", "3.avro"] {
        settings = settings.with(&format!("routes.{setting}.ignore_encryption_rules"), true);
    }
    let _relay = Relay::streaming(&settings).await;
    assert_eq!(fixture.read_values(4).len(), 4);
}

async fn an_encryption_rule_that_is_added_later_holds_events_until_it_is_disabled(server: Server) {
    let fixture = Fixture::new(server).await;
    let Fixture { registry, database, .. } = &fixture;
    let register_rule = |is_disabled: bool| {
        let rule = json!({"name": "protect", "type": "ENCRYPT_PAYLOAD", "disabled": is_disabled});
        registry.register_with(
            "order",
            &record(&["n"]),
            json!({"ruleSet": {"encodingRules": [rule]}}),
        )
    };
    registry.register("order", "AVRO", &record(&["former"]));
    let avro = json!({"registry": registry.url, "value": {"subject": "order"}});
    let settings = fixture.init(vec![json!({"refused": "drop", "avro": avro})]);
    let relay = Relay::streaming(&settings).await;

    // The event does not match the loaded version, so it triggers a refresh.
    register_rule(/* is_disabled */ false);
    database.insert("order", "0", 1).await;
    wait_until_held(&relay, 1.0).await;

    let id = register_rule(/* is_disabled */ true);
    database.insert("order", "0", 2).await;
    assert_eq!(fixture.read_values(2), [framed(id, &[2]), framed(id, &[4])]);
}

/// The registry answers 403 for the topic's own subject, as Redpanda does for a missing one. An
/// encryption rule that is added to the shared subject must still hold the topic's events.
async fn a_topic_with_a_forbidden_subject_notices_a_rule_on_the_shared_one(server: Server) {
    let fixture = Fixture::new(server).await;
    let Fixture { registry, database, topics } = &fixture;
    let shared_subject = topics.name("user-value");
    registry.register(&shared_subject, "AVRO", &record(&["former"]));
    registry.reject(&format!("/subjects/{}/versions/latest", topics.name("order-value")), 403);
    let avro = json!({"registry": registry.url, "value": {"shared": true}});
    let settings = fixture.init(vec![json!({"avro": avro})]);
    let relay = Relay::streaming(&settings).await;

    // The event does not match the loaded version, so it triggers a refresh.
    registry.register_encrypted(&shared_subject, &record(&["n"]));
    database.insert("order", "0", 1).await;
    wait_until_held(&relay, 1.0).await;
}

/// The registry throttles the relay while it loads the versions of a subject.
async fn a_rate_limit_does_not_restart_the_load(server: Server) {
    let fixture = Fixture::new(server).await;
    let registry = &fixture.registry;
    for _ in 0..3 {
        registry.register("order", "AVRO", &record(&["n"]));
    }
    let avro = json!({"registry": registry.url, "value": {"subject": "order"}});
    let settings = fixture.init(vec![json!({"avro": avro})]);

    // Version 1 is loaded last, and its first three requests get a 429. The relay must repeat only
    // that request, and not the one for version 2.
    registry.throttle("/subjects/order/versions/1", /* count */ 3);
    let mut relay = Relay::streaming(&settings).await;
    relay.wait_for_log(&["keeps returning rate limit errors"]).await;
    assert_eq!(registry.request_count("/subjects/order/versions/1"), 4);
    assert_eq!(registry.request_count("/subjects/order/versions/2"), 1);
}

async fn a_restrictive_registry_does_not_prevent_the_start(server: Server) {
    let fixture = Fixture::new(server).await;
    let Fixture { registry, database, topics } = &fixture;
    let subject = topics.name("order-value");
    let invalid_subject = topics.name("invalid-value");
    registry.register(&invalid_subject, "AVRO", &record(&["n"]));
    registry.register("retired", "AVRO", &json!({"type": "enum", "name": "E", "symbols": ["A"]}));
    let fields = json!([{"name": "n", "type": "int"}, {"name": "e", "type": "E", "default": "A"}]);
    let id = registry.register_with(
        &subject,
        &json!({"type": "record", "name": "R", "fields": fields}),
        json!({"references": [{"name": "E", "subject": "retired", "version": 1}]}),
    );
    let api = "/apis/ccompat/v7";
    let avro = json!({"registry": format!("{}{api}", registry.url), "value": {"version": 1}});
    let settings = fixture.init(vec![json!({"avro": avro})]);

    // The relay must list the subjects with `?limit=`, because Apicurio otherwise truncates the
    // list. It must fetch a reference with `?deleted=true`, because that may be soft-deleted. To
    // enforce both, the mock rejects these URLs if they have no query string.
    registry.reject(&format!("{api}/subjects"), 400);
    registry.reject(&format!("{api}/subjects/retired/versions/1"), 404);
    // The relay must also start although it can fetch neither another topic's subject, nor the
    // latest version of its own, which it would only check for encryption rules.
    registry.reject(&format!("{api}/subjects/{invalid_subject}/versions/1"), 422);
    registry.reject(&format!("{api}/subjects/{subject}/versions/latest"), 403);
    let _relay = Relay::streaming(&settings).await;

    database.insert("order", "0", 1).await;
    assert_eq!(fixture.read_values(1), [framed(id, &[2, 0])]);
}
