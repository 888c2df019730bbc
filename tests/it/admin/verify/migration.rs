//! `verify --migration` against records in Debezium's formats, before `init`. The parity tests cover recorded ones.

use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::{Value, json};

use super::{count_as_published, said, verify};
use crate::support::{Database, Reader, Relay, Server, Settings, Topics, kafka_brokers};

quick!(equal_records_pass_and_nothing_is_created);
on_postgres!(
    each_difference_names_a_fix_that_removes_it,
    encodings_and_header_names_are_compared_without_rows,
    an_expanded_payload_needs_two_settings,
    records_are_found_although_the_topic_is_wrong,
    the_sample_is_the_newest_records_of_the_time_range,
    large_rows_are_all_compared,
    a_serial_id_alone_does_not_link_another_topic,
    a_role_without_select_is_told_the_grant,
    plain_verify_matches_encoded_ids_and_keys
);

/// 2026-01-02T00:00:00Z in milliseconds. The record of event `n` is `n` minutes later.
const MIDNIGHT: i64 = 1_767_312_000_000;

struct Scene {
    database: Database,
    topics: Topics,
    settings: Settings,
}

/// A record, by default as `StringConverter` writes it.
struct Written {
    n: u32,
    key: String,
    value: String,
    headers: Vec<(&'static str, String)>,
}

impl Scene {
    /// An outbox with this many events, and an empty topic with six partitions.
    async fn new(server: Server, events: u32) -> Self {
        let database = Database::create(server, "migration").await;
        database.create_outbox().await;
        database.sql().run("GRANT SELECT ON outbox TO PUBLIC").await;
        for n in 1..=events {
            database.insert("order", "private-key", n).await;
        }
        let topics = Topics::new(&kafka_brokers(), "migration");
        topics.create("order", 6, 1, &[]).await;
        let settings =
            Settings::new(&database, &topics).with("routes.0.headers.eventType", Value::Null);
        Self { database, topics, settings }
    }

    /// Writes a record for every row, partitioned as by the Java client.
    async fn produce(&self, change: impl Fn(&mut Written)) {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.topics.brokers()).set("partitioner", "murmur2");
        let producer: BaseProducer = config.create().unwrap();
        let rows = "SELECT json_agg(json_build_array(payload->'n', id::text, payload::text) ORDER BY payload->'n') FROM outbox";
        let rows = self.database.sql().value(rows).await.unwrap();
        let topic = self.topics.name("order");
        for (n, id, value) in serde_json::from_str::<Vec<(u32, String, String)>>(&rows).unwrap() {
            let headers = vec![("__debezium.context.taskId", "0".to_owned()), ("id", id)];
            let mut written = Written { n, key: "private-key".to_owned(), value, headers };
            change(&mut written);
            let headers = written.headers.iter().fold(OwnedHeaders::new(), |all, (key, value)| {
                all.insert(Header { key, value: Some(value) })
            });
            let record = BaseRecord::to(&topic).key(&written.key).payload(&written.value);
            let record = record.headers(headers).timestamp(MIDNIGHT + i64::from(n) * 60_000);
            producer.send(record).map_err(|(error, _)| error).unwrap();
        }
        producer.flush(Duration::from_secs(60)).unwrap();
    }
}

/// As `JsonConverter` without schemas writes it, with an additional header.
fn as_json(written: &mut Written) {
    written.headers.push(("kind", "happened".to_owned()));
    let headers = written.headers.iter_mut().map(|(_, value)| value);
    for text in headers.chain([&mut written.key, &mut written.value]) {
        *text = json!(text).to_string();
    }
}

fn migration(settings: &Settings, arguments: &[&str]) -> (bool, Value) {
    verify(settings, &[&["--migration"], arguments].concat())
}

/// Each difference as `count part setting fix`.
fn differences(report: &Value) -> Vec<String> {
    let line = |it: &Value| {
        let [part, setting, fix] =
            ["part", "setting", "fix"].map(|name| it[name].as_str().unwrap_or("-"));
        format!("{} {part} {setting} {fix}", it["count"])
    };
    report["differences"].as_array().unwrap().iter().map(line).collect()
}

async fn equal_records_pass_and_nothing_is_created(server: Server) {
    let scene = Scene::new(server, 3).await;
    let order = scene.topics.name("order");
    let (is_good, report) = migration(&scene.settings, &["--topic", &order]);
    assert!(!is_good && report["with_row"] == 0, "{report:#}");
    let text = said(&scene.settings, &["--migration", "--topic", &order]);
    assert!(text.contains("failed: nothing was compared"), "{text}");

    scene.produce(|_| {}).await;
    let (is_good, report) = migration(&scene.settings, &[]);
    assert!(is_good && report["with_row"] == 3, "{report:#}");
    let text = said(&scene.settings, &["--migration"]);
    assert!(text.contains("ok: no differences in 3 records"), "{text}");
    assert!(text.contains("does not send the `__debezium.context.*` headers"), "{text}");
    let created = "SELECT count(*) + (SELECT count(*) FROM pg_replication_slots WHERE database = current_database())
                   FROM pg_namespace WHERE nspname = 'pgoutbox'";
    assert_eq!(scene.database.sql().value(created).await.unwrap(), "0");
}

async fn each_difference_names_a_fix_that_removes_it(server: Server) {
    let scene = Scene::new(server, 7).await;
    scene.produce(as_json).await;
    let settings = Settings::new(&scene.database, &scene.topics);
    let (is_good, report) = migration(&settings, &[]);
    let expected = [
        "7 key routes[0].converters.key json",
        "7 header routes[0].headers.eventType null",
        "7 header routes[0].converters.headers json",
        "7 header routes[0].headers.kind '${type}'",
        "7 value routes[0].converters.value json",
        "7 partition routes[0].converters.key json",
    ];
    assert_eq!(differences(&report), expected);
    assert!(!is_good && report["different"] == 7);
    let examples = report["differences"][0]["examples"].as_array().unwrap();
    assert_eq!((examples.len(), &examples[0]["id"]), (5, &json!(scene.database.id(1).await)));
    let text = said(&settings, &["--migration"]);
    assert!(text.contains("fix: set `routes[0].converters.key` to `json`"), "{text}");
    for content in ["private-key", "happened", "n\\\"", "\"n\""] {
        assert!(!format!("{text}{report}").contains(content), "{content} in {text}{report}");
    }

    let fixed = settings
        .with("routes.0.converters", json!({"key": "json", "value": "json", "headers": "json"}))
        .with("routes.0.headers", json!({"eventType": null, "kind": "${type}"}));
    let (is_good, report) = migration(&fixed, &[]);
    assert!(is_good && report["with_row"] == 7, "{report:#}");
    let (_, report) = migration(&fixed.with("routes.0.key", "${type}"), &[]);
    assert_eq!(differences(&report)[0], "7 key routes[0].key '${aggregate_id}'");
}

async fn encodings_and_header_names_are_compared_without_rows(server: Server) {
    let scene = Scene::new(server, 2).await;
    scene.produce(as_json).await;
    scene.database.sql().run("DELETE FROM outbox").await;
    let (is_good, report) = migration(&scene.settings, &[]);
    let expected = [
        "2 key routes[0].converters.key json",
        "2 header routes[0].converters.headers json",
        "2 header routes[0].headers.kind -",
        "2 value routes[0].converters.value json",
    ];
    assert_eq!(differences(&report), expected);
    assert!(!is_good && report["without_row"] == 2);

    let fixed = (scene.settings.clone())
        .with("routes.0.converters", json!({"key": "json", "value": "json", "headers": "json"}))
        .with("routes.0.headers.kind", "${type}");
    assert!(migration(&fixed, &[]).0);
    let text = said(&fixed, &["--migration"]);
    assert!(text.contains("partly verified: no differences in 2 records"), "{text}");
}

async fn an_expanded_payload_needs_two_settings(server: Server) {
    let scene = Scene::new(server, 1).await;
    scene.produce(|it| it.value = it.value.replace(' ', "")).await;
    let expected = [
        "1 value routes[0].converters.value json",
        "1 value routes[0].converters.expand_payload true",
    ];
    assert_eq!(differences(&migration(&scene.settings, &[]).1), expected);
    scene.database.sql().run("DELETE FROM outbox").await;
    assert_eq!(differences(&migration(&scene.settings, &[]).1), expected);
}

async fn records_are_found_although_the_topic_is_wrong(server: Server) {
    let scene = Scene::new(server, 2).await;
    scene.produce(|_| {}).await;
    let wrong =
        scene.settings.clone().with("routes.0.topic", scene.topics.name("x.${aggregate_type}"));
    let (is_good, report) = migration(&wrong, &[]);
    let right = scene.topics.name("${aggregate_type}");
    assert_eq!(differences(&report), [format!("2 topic routes[0].topic '{right}'")]);
    assert!(!is_good);

    // Without rows, nothing proves that the topic belongs to this outbox.
    scene.database.sql().run("DELETE FROM outbox").await;
    let order = scene.topics.name("order");
    let (is_good, report) = migration(&wrong, &[]);
    assert!(!is_good && report["possible_topics"][0] == order, "{report:#}");
    let (_, report) = migration(&wrong, &["--topic", &order]);
    assert_eq!(differences(&report), ["2 topic routes[0].topic -"]);
}

async fn the_sample_is_the_newest_records_of_the_time_range(server: Server) {
    let scene = Scene::new(server, 6).await;
    scene.produce(|it| it.headers.extend((it.n == 3).then(|| ("old", String::new())))).await;
    let compared = |arguments: &[&str]| {
        let (is_good, report) = migration(&scene.settings, arguments);
        (is_good, report["with_row"].as_u64().unwrap())
    };
    assert_eq!(compared(&[]), (false, 6));
    assert_eq!(compared(&["--sample", "3"]), (true, 3));
    assert_eq!(compared(&["--since", "2026-01-02 00:05"]), (true, 2));
    assert_eq!(compared(&["--until", "2026-01-02 00:03"]), (true, 2));
    assert_eq!(compared(&["--until", "2026-01-02 00:04", "--sample", "1"]), (false, 1));
}

async fn large_rows_are_all_compared(server: Server) {
    let scene = Scene::new(server, 12).await;
    let sql = scene.database.sql();
    sql.run(
        "UPDATE outbox SET payload = payload || jsonb_build_object('text', repeat('x', 800000))",
    )
    .await;
    scene.produce(|_| {}).await;
    let (is_good, report) = migration(&scene.settings, &[]);
    assert!(is_good && report["with_row"] == 12, "{report:#}");
}

async fn a_serial_id_alone_does_not_link_another_topic(server: Server) {
    let scene = Scene::new(server, 2).await;
    let sql = scene.database.sql();
    sql.run("ALTER TABLE outbox ALTER id DROP DEFAULT, ALTER id TYPE bigint USING (payload->'n')::bigint").await;
    scene.produce(|it| it.value = "of another application".to_owned()).await;
    let other = scene.settings.clone().with("routes.0.topic", scene.topics.name("other"));
    let (_, report) = migration(&other, &[]);
    assert!(report["with_row"] == 0 && report["different"] == 0, "{report:#}");
    let (_, report) = migration(&scene.settings, &[]);
    assert_eq!(differences(&report), ["2 value routes[0].value -"]);
}

async fn a_role_without_select_is_told_the_grant(server: Server) {
    let scene = Scene::new(server, 0).await;
    scene.database.sql().run("REVOKE SELECT ON outbox FROM PUBLIC").await;
    let text = said(&scene.settings, &["--migration"]);
    assert!(text.contains(r#"GRANT SELECT ON "public"."outbox""#), "{text}");
}

async fn plain_verify_matches_encoded_ids_and_keys(server: Server) {
    let scene = Scene::new(server, 0).await;
    let converters = json!({"key": "json_with_schema", "headers": "json_with_schema"});
    let settings = scene.settings.clone().with("routes.0.converters", converters);
    Relay::init(&settings, &scene.database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    scene.database.insert("order", "a", 1).await;
    let mut reader = Reader::new(&scene.topics);
    assert!(reader.read_count(1)[0].header("id").unwrap().starts_with("{\"schema\""));
    assert!(relay.terminate().await.success());
    scene.database.insert("order", "a", 2).await;
    count_as_published(&scene.database).await;
    let (_, report) = verify(&settings, &[]);
    assert_eq!(super::counts(&report), [("missing", 1)], "{report:#}");
    assert_eq!(report["missing"]["examples"][0]["id"], scene.database.id(2).await);
}
