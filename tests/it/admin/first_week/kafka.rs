//! The mistakes in Kafka, and in the configuration of its sink.

use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::{Value, json};
use uuid::Uuid;

use super::Reporter::{Check, Run, Status, VerifyMigration};
use super::deployment::CONSUMED;
use super::{Deployment, EARLY_AGGREGATES, Fix};
use crate::admin::verify::verify;
use crate::support::PrivateKafka;

/// The credentials of the brokers' superuser, who needs no ACLs.
const CREDENTIALS: [(&str, &str); 3] =
    [("sasl.mechanism", "PLAIN"), ("sasl.username", "admin"), ("sasl.password", "secret")];

cases! {
    the_topic_is_not_created {
        given: Deployment::with_strict_kafka(),
        mistake: async |_| {},
        reported_by: Status("does not exist"),
        apply: Deployment::run_commands,
    }

    an_existing_topic_is_outside_the_acls {
        given: Deployment::with_strict_kafka(),
        mistake: async |it| {
            it.create_topic(&[]).await;
            log_in_with_access_to_other_topics(it);
        },
        reported_by: Status("not authorized"),
        apply: Deployment::run_commands,
    }

    a_topic_to_create_is_outside_the_acls {
        given: Deployment::with_strict_kafka(),
        mistake: async |it| {
            log_in_with_access_to_other_topics(it);
            it.set("sinks.events.kafka.create_topics", json!({}));
            it.set("routes.0.topic", it.topics().name(CONSUMED));
        },
        reported_by: Check("not authorized"),
        apply: Deployment::run_commands,
    }

    the_listener_wants_a_login {
        given: Deployment::with_strict_kafka(),
        mistake: async |it| {
            it.create_topic(&[]).await;
            it.set("sinks.events.kafka.brokers", it.private_kafka().sasl_brokers());
        },
        reported_by: Check("brokers"),
        apply: set_named_properties,
    }

    the_sasl_mechanism_is_wrong {
        given: Deployment::with_strict_kafka(),
        mistake: async |it| {
            it.create_topic(&[]).await;
            it.set("sinks.events.kafka.brokers", it.private_kafka().sasl_brokers());
            it.set("sinks.events.kafka.properties", Value::from_iter(CREDENTIALS));
            it.set_kafka_property("security.protocol", "sasl_plaintext");
            it.set_kafka_property("sasl.mechanism", "SCRAM-SHA-512");
        },
        reported_by: Run("mechanism"),
        apply: set_named_properties,
    }

    an_event_exceeds_the_size_limit_of_its_topic {
        given: Deployment::with_strict_kafka(),
        mistake: async |it| {
            it.create_topic(&[("max.message.bytes", "10000")]).await;
            it.commit_event("a", /* padding_bytes */ 50_000).await;
        },
        reported_by: Status("`max.message.bytes`"),
        apply: Deployment::run_commands,
    }

    an_event_exceeds_the_segment_size_of_its_topic {
        given: Deployment::with_strict_kafka(),
        mistake: async |it| {
            let limits = [("max.message.bytes", "8000000"), ("segment.bytes", "1048576")];
            it.create_topic(&limits).await;
            it.commit_event("a", /* padding_bytes */ 2_400_000).await;
        },
        reported_by: Status("`segment.bytes`"),
        apply: Deployment::run_commands,
    }

    the_topic_rejects_old_timestamps {
        given: Deployment::with_strict_kafka(),
        mistake: async |it| it.create_topic(&[("message.timestamp.before.max.ms", "1")]).await,
        reported_by: Status("`message.timestamp.before.max.ms`"),
        apply: Deployment::run_commands,
    }

    a_compacted_topic_gets_no_keys {
        given: Deployment::with_strict_kafka(),
        mistake: async |it| {
            it.create_topic(&[("cleanup.policy", "compact")]).await;
            it.set("routes.0.key", Value::Null);
        },
        reported_by: Status("`cleanup.policy`"),
        apply: async |it, fix| {
            fix.assert_says("set the route's `key`");
            it.set("routes.0.key", "${aggregate_id}");
        },
    }

    a_converter_is_wrong_beside_the_topic_of_another_service {
        given: Deployment::before_init(),
        mistake: async |it| {
            it.sql("GRANT SELECT ON outbox TO $NAME").await;
            it.set("routes.0.headers.eventType", Value::Null);
            it.commit_events(&EARLY_AGGREGATES).await;
            produce_as_two_connectors(it).await;
        },
        reported_by: VerifyMigration("Debezium sends the key"),
        apply: async |it, fix| {
            for (setting, value) in fix.instructions("set") {
                it.set(&setting.replace("[0]", ".0"), value);
            }
            let (has_passed, report) = verify(&it.settings, &["--migration"]);
            assert!(has_passed, "{report:#}");
            it.init_skipping_existing_rows().await;
        },
    }
}

/// Lets the sink log in as a user whose ACLs cover some topics, but not that of the consumer.
fn log_in_with_access_to_other_topics(deployment: &mut Deployment) {
    let prefix = deployment.topics().name("granted.");
    let grant = ["--add", "--allow-principal", "User:relay", "--operation", "All"];
    let topics = ["--resource-pattern-type", "prefixed", "--topic", &prefix];
    deployment.private_kafka().acl(&[&grant[..], &topics].concat());

    deployment.set("sinks.events.kafka.brokers", deployment.private_kafka().sasl_brokers());
    for (name, value) in PrivateKafka::sasl_properties() {
        deployment.set_kafka_property(name, value);
    }
}

/// Sets the properties that the fix names: to the value that it prints, or else to the one in
/// [`CREDENTIALS`].
async fn set_named_properties(deployment: &mut Deployment, fix: Fix) {
    fix.assert_says("`sasl.");
    for span in fix.code_spans() {
        let credential = CREDENTIALS.into_iter().find(|(name, _)| *name == span);
        if let Some((name, value)) = span.split_once(": ").or(credential) {
            deployment.set_kafka_property(name, value);
        }
    }
}

/// Produces the records of two Debezium connectors, whose topics both match the route. Ours encodes
/// the keys of the outbox's rows as JSON. That of another service also encodes its values.
async fn produce_as_two_connectors(deployment: &Deployment) {
    let topics = deployment.topics();
    topics.create("invoice", 1, 1, &[]).await;
    let producer: BaseProducer =
        ClientConfig::new().set("bootstrap.servers", topics.brokers()).create().unwrap();
    let produce = |topic_suffix: &str, id: &str, key: &str, value: &str| {
        let topic = topics.name(topic_suffix);
        let headers = OwnedHeaders::new().insert(Header { key: "id", value: Some(id) });
        let record = BaseRecord::to(&topic).key(key).payload(value).headers(headers);
        producer.send(record).map_err(|(error, _)| error).unwrap();
    };

    let query = "SELECT id, to_json(aggregate_id), payload, to_json(payload::text) FROM outbox";
    for row in deployment.database.sql().rows(query).await {
        let [id, key, value, encoded_value] = [0, 1, 2, 3].map(|it| row[it].as_deref().unwrap());
        produce(CONSUMED, id, key, value);
        produce("invoice", &Uuid::new_v4().to_string(), key, encoded_value);
    }
    producer.flush(Duration::from_secs(60)).unwrap();
}
