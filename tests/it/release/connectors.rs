//! Tests that every example configuration in `connectors/` passes `init` and `check`, delivers an
//! event, and updates the status column if it has one. Each file has a *scenario*: a function that
//! creates the table that the file expects, runs a relay with the file, and checks the delivery.
//!
//! The files use example addresses on `localhost`, which the tests replace. Their Kafka routes send
//! an event to the default topic, `outbox.event.<aggregate type>`, unless the row names its own.
//! The expected table names, headers and paths are those that each file configures.
//!
//! The submodule `compose` tests the example `docker-compose.yml`, by running its commands against
//! local servers.

mod compose;

use std::collections::BTreeSet;
use std::fs;

use regex::Regex;
use serde_json::json;

use crate::common::amazon::{DUMMY_AWS_ENVIRONMENT, Emulator, Service};
use crate::common::nats::NatsServer;
use crate::common::nginx::Nginx;
use crate::common::read_repo_file;
use crate::common::repo_path;
use crate::support::{
    Database, QueueKind, Rabbit, RabbitReader, RabbitVersion, Reader, Record, Relay, Server,
    Settings, Topics, kafka_brokers, wait_until,
};

/// Defines a test for each `test_name: "file" => scenario`, and lists the files in `TESTED`.
macro_rules! examples {
    ($($test:ident: $file:literal => $scenario:ident,)+) => {
        const TESTED: &[&str] = &[$($file),+];

        $(async fn $test(server: Server) {
            $scenario($file, &Database::create(server, "example").await).await;
        })+

        on_postgres!($($test),+);
    };
}

examples! {
    cloudevents: "cloudevents.yaml" => rows_as_cloudevents,
    debezium_table: "debezium-table.yaml" => rows_with_debezium_columns,
    extra_headers: "extra-headers.yaml" => rows_with_an_aggregate,
    logical_messages: "logical-messages.yaml" => messages_without_a_table,
    nats: "nats.yaml" => rows_for_nats,
    orders_kafka: "orders-kafka.yaml" => rows_with_an_aggregate,
    payments_rabbitmq: "payments-rabbitmq.yaml" => payments_for_rabbitmq,
    plain_messages: "plain-messages.yaml" => messages_for_rabbitmq,
    scheduled: "scheduled.yaml" => rows_with_an_aggregate,
    polled_outbox: "polled-outbox.yaml" => rows_with_an_aggregate_that_are_polled,
    polled_partitions: "polled-partitions.yaml" => partitions_that_are_polled,
    shop: "shop.yaml" => rows_for_both_brokers,
    sqs: "sqs.yaml" => rows_for_sqs,
    status_column: "status-column.yaml" => rows_with_a_status,
    stdout: "stdout.yaml" => rows_for_standard_output,
    topic_in_row: "topic-in-row.yaml" => rows_with_a_topic_column,
    webhook: "webhook.yaml" => rows_for_a_webhook,
}

#[test]
fn every_file_has_a_test() {
    let entries = fs::read_dir(repo_path("connectors")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let files: BTreeSet<_> = names.filter(|name| name.ends_with(".yaml")).collect();
    // `cassandra::commands` tests `cassandra.yaml`.
    let tested: BTreeSet<_> =
        TESTED.iter().chain(&["cassandra.yaml"]).map(|&name| name.to_owned()).collect();
    assert_eq!(files, tested);
}

/// Creates an outbox whose rows contain their own topic, key and headers.
const CREATE_KAFKA_OUTBOX_SQL: &str = "
    CREATE TABLE kafka_outbox (id bigserial PRIMARY KEY, event_id uuid DEFAULT gen_random_uuid(), topic text, key text,
      payload jsonb, headers jsonb, created_at timestamptz DEFAULT now(), status text DEFAULT 'new', updated_at timestamptz)";

const CREATE_PARTITIONED_OUTBOX_SQL: &str = r#"
    CREATE TABLE kafka_outbox (event_id uuid DEFAULT gen_random_uuid(), topic text, key text, payload jsonb, headers jsonb,
      created_at timestamptz DEFAULT now(), "offset" bigserial, transaction_id xid8 DEFAULT pg_current_xact_id())
      PARTITION BY RANGE (created_at);
    CREATE TABLE kafka_outbox_old PARTITION OF kafka_outbox FOR VALUES FROM (MINVALUE) TO ('2020-01-01');
    CREATE TABLE kafka_outbox_now PARTITION OF kafka_outbox FOR VALUES FROM ('2020-01-01') TO (MAXVALUE)"#;

const CREATE_OUTBOX_SQL: &str = "
    CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text,
      payload jsonb, created_at timestamptz DEFAULT now(), processed_at timestamptz, version int DEFAULT 1)";

const CREATE_DEBEZIUM_OUTBOX_SQL: &str = "
    CREATE TABLE outboxevent (id uuid PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload jsonb)";

const PAYLOAD: &str = r#"{"n": 1}"#;

async fn rows_with_a_topic_column(file: &str, database: &Database) {
    database.sql().run(CREATE_KAFKA_OUTBOX_SQL).await;
    start_and_deliver_to_kafka(file, database, insert_row_with_topic_sql).await;
}

async fn rows_with_a_status(file: &str, database: &Database) {
    database.sql().run(CREATE_KAFKA_OUTBOX_SQL).await;
    let _relay = start_and_deliver_to_kafka(file, database, insert_row_with_topic_sql).await;
    wait_marked(database, "SELECT status = 'sent' FROM kafka_outbox").await;
}

async fn partitions_that_are_polled(file: &str, database: &Database) {
    database.sql().run(CREATE_PARTITIONED_OUTBOX_SQL).await;
    start_and_deliver_to_kafka(file, database, insert_row_with_topic_sql).await;
}

async fn rows_with_an_aggregate(file: &str, database: &Database) {
    database.sql().run(CREATE_OUTBOX_SQL).await;
    start_and_deliver_to_kafka(file, database, insert_event_sql).await;
}

async fn rows_with_an_aggregate_that_are_polled(file: &str, database: &Database) {
    database.sql().run(CREATE_OUTBOX_SQL).await;
    let _relay = start_and_deliver_to_kafka(file, database, insert_event_sql).await;
    wait_marked(database, "SELECT processed_at IS NOT NULL FROM outbox").await;
}

async fn rows_as_cloudevents(file: &str, database: &Database) {
    database.sql().run(CREATE_OUTBOX_SQL).await;
    let _relay = start_example_relay(file, database, /* rabbit */ None).await;
    let record = insert_and_read_from_kafka(database, insert_event_sql).await;
    assert_eq!(record.header("ce_source"), Some("/shop/orders"));
    // `event_id` finds the row by the number `n` in its payload.
    assert_eq!(record.header("ce_id"), Some(&*database.event_id(1).await));
}

async fn rows_with_debezium_columns(file: &str, database: &Database) {
    database.sql().run(CREATE_DEBEZIUM_OUTBOX_SQL).await;
    let insert = |aggregate_type: &str| {
        format!(
            "INSERT INTO outboxevent VALUES (gen_random_uuid(), '{aggregate_type}', 'ord-1', 'OrderPaid', '{PAYLOAD}')"
        )
    };
    start_and_deliver_to_kafka(file, database, insert).await;
}

async fn messages_without_a_table(file: &str, database: &Database) {
    let emit = |aggregate_type: &str| {
        format!(
            "SELECT pg_logical_emit_message(true, 'outbox', json_build_object('aggregate_type', '{aggregate_type}',
               'aggregate_id', 'ord-1', 'event_type', 'OrderPaid', 'payload', '{PAYLOAD}'::json)::text)"
        )
    };
    start_and_deliver_to_kafka(file, database, emit).await;
}

async fn rows_for_standard_output(file: &str, database: &Database) {
    database.sql().run(CREATE_OUTBOX_SQL).await;
    let mut relay = start_example_relay(file, database, /* rabbit */ None).await;
    database.sql().run(&insert_event_sql("order")).await;
    assert_eq!(relay.wait_printed(1).await[0]["payload"], PAYLOAD);
}

async fn payments_for_rabbitmq(file: &str, database: &Database) {
    database.sql().run(CREATE_OUTBOX_SQL).await;
    let rabbit = rabbit_with_exchange_and_queue("payments");
    let _relay = start_example_relay(file, database, Some(&rabbit)).await;
    assert_payment_is_delivered(database, &rabbit).await;
}

async fn rows_for_both_brokers(file: &str, database: &Database) {
    database.sql().run(CREATE_OUTBOX_SQL).await;
    let rabbit = rabbit_with_exchange_and_queue("payments");
    let _relay = start_example_relay(file, database, Some(&rabbit)).await;
    insert_and_read_from_kafka(database, insert_event_sql).await;
    assert_payment_is_delivered(database, &rabbit).await;
}

async fn messages_for_rabbitmq(file: &str, database: &Database) {
    let sql = database.sql();
    sql.run(
        "CREATE TABLE outbox_messages (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), type text, payload jsonb,
                                       created_at timestamptz DEFAULT now(), processed_at timestamptz)",
    )
    .await;
    let rabbit = rabbit_with_exchange_and_queue("messages");
    let _relay = start_example_relay(file, database, Some(&rabbit)).await;
    sql.run("INSERT INTO outbox_messages (type, payload) VALUES ('OrderPaid', '{\"n\": 1}')").await;
    let mut reader = RabbitReader::new(&rabbit, &["messages"]).await;
    let message = reader.read_count(1).await[0].clone();
    let id = sql.value("SELECT id FROM outbox_messages").await;
    assert_eq!((message.id(), message.text()), (id.as_deref(), PAYLOAD));
    wait_marked(database, "SELECT processed_at IS NOT NULL FROM outbox_messages").await;
}

async fn rows_for_nats(file: &str, database: &Database) {
    let extra_config = "";
    let server = NatsServer::start(extra_config);
    assert_delivers_to_port(file, database, server.port).await;
    // Read the stream `OUTBOX` from its start. A message's destination is its subject.
    let messages = server.streams().await.read("OUTBOX", 0).await;
    assert_eq!(messages[0].destination, "outbox.event.order.OrderPaid");
}

async fn rows_for_sqs(file: &str, database: &Database) {
    // The emulator has the queue that the file names, `events.fifo`.
    let mut emulator = Emulator::start(Service::Sqs);
    let text = read_repo_file(&format!("connectors/{file}"));
    let commented_endpoint = "#endpoint: http://localhost:9324";
    assert!(text.contains(commented_endpoint), "without an endpoint, the relay would contact AWS");
    let endpoint = format!("endpoint: http://127.0.0.1:{}", emulator.port);
    let text = text.replace(commented_endpoint, &endpoint);
    let mut settings = settings_for_test_servers(text, database, /* rabbit */ None);
    for (name, value) in DUMMY_AWS_ENVIRONMENT {
        settings.environment.push((name, value.to_owned()));
    }

    assert_delivers_one_event(&settings, database).await;

    let message = &emulator.read_all().await[0];
    assert_eq!(message.body, PAYLOAD);
    assert_eq!(message.group, "order/ord-1");
    assert_eq!(message.headers["aggregatetype"], "order");
}

async fn rows_for_a_webhook(file: &str, database: &Database) {
    // This nginx configuration accepts only the URI that the file should build for the event.
    let nginx = Nginx::start("if ($request_uri = /hooks/order?type=OrderPaid) { return 204; }");
    assert_delivers_to_port(file, database, nginx.port).await;
}

/// Replaces the file's NATS or webhook address with the local `port`, and asserts that its relay
/// delivers one event.
async fn assert_delivers_to_port(file: &str, database: &Database, port: u16) {
    let text = read_repo_file(&format!("connectors/{file}"));
    let text =
        Regex::new("localhost:(4222|8080)").unwrap().replace(&text, format!("127.0.0.1:{port}"));
    let settings = settings_for_test_servers(text.into_owned(), database, /* rabbit */ None);
    assert_delivers_one_event(&settings, database).await;
}

/// Runs `init`, `check` and a relay, and waits until the sink has acknowledged one event.
async fn assert_delivers_one_event(settings: &Settings, database: &Database) {
    let init =
        Relay::command(settings, "init", &["--url", &database.admin_url(), "--create-table"]);
    assert!(
        init.status.success() && Relay::command(settings, "check", &[]).status.success(),
        "{init:?}"
    );

    let mut relay = Relay::streaming(settings).await;
    database.sql().run(&insert_event_sql("order")).await;
    relay.wait_status("the delivery", |it| it["sinks"][0]["delivered"] == 1).await;
}

/// Returns an `INSERT` into `kafka_outbox` of a row that names the default topic of
/// `aggregate_type`.
fn insert_row_with_topic_sql(aggregate_type: &str) -> String {
    format!(
        "INSERT INTO kafka_outbox (topic, key, payload, headers)
         VALUES ('outbox.event.{aggregate_type}', 'ord-1', '{PAYLOAD}', '{{\"trace\": \"t-1\"}}')"
    )
}

fn insert_event_sql(aggregate_type: &str) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
         VALUES ('{aggregate_type}', 'ord-1', 'OrderPaid', '{PAYLOAD}')"
    )
}

/// Starts the file's relay, checks that it delivers the event that `insert` writes, and returns the
/// running relay.
async fn start_and_deliver_to_kafka(
    file: &str,
    database: &Database,
    insert: impl Fn(&str) -> String,
) -> Relay {
    let relay = start_example_relay(file, database, /* rabbit */ None).await;
    let record = insert_and_read_from_kafka(database, insert).await;
    assert!(record.header("id").is_some(), "{record:?}");
    relay
}

/// Runs the statement that `insert` builds for a unique aggregate type, and checks the record on
/// that type's topic.
async fn insert_and_read_from_kafka(
    database: &Database,
    insert: impl Fn(&str) -> String,
) -> Record {
    // The database's name is unique to this test, so it serves as the aggregate type.
    let topics = Topics::named(&kafka_brokers(), &format!("outbox.event.{}", database.name()));
    database.sql().run(&insert(database.name())).await;
    let record = Reader::new(&topics).read_count(1)[0].clone();
    assert_eq!((record.key.as_deref(), record.text()), (Some(&b"ord-1"[..]), PAYLOAD));
    record
}

async fn assert_payment_is_delivered(database: &Database, rabbit: &Rabbit) {
    let id = database.sql().value(&format!("{} RETURNING id", insert_event_sql("payment"))).await;
    let mut reader = RabbitReader::new(rabbit, &["payments"]).await;
    let message = &reader.read_count(1).await[0];
    assert_eq!((message.id(), message.text()), (id.as_deref(), PAYLOAD));
    assert_eq!(message.header("aggregateId"), Some("ord-1"));
}

/// Creates a virtual host with a topic exchange and a queue bound to it, both called `name`.
fn rabbit_with_exchange_and_queue(name: &str) -> Rabbit {
    let rabbit = Rabbit::create(RabbitVersion::Newest, name);
    rabbit.create_exchange(name, "topic", /* arguments */ json!({}));
    rabbit.create_queue(name, QueueKind::Quorum, /* arguments */ json!({}));
    // The binding key `#` matches every routing key.
    rabbit.bind(name, name, "#");
    rabbit
}

fn example_settings(file: &str, database: &Database, rabbit: Option<&Rabbit>) -> Settings {
    settings_for_test_servers(read_repo_file(&format!("connectors/{file}")), database, rabbit)
}

/// Returns the configuration `text` with its default values, pointed at the test's servers. The
/// slot name and the HTTP port are replaced too, because tests run concurrently. `rabbit` is `None`
/// for a file without a RabbitMQ sink.
fn settings_for_test_servers(
    mut text: String,
    database: &Database,
    rabbit: Option<&Rabbit>,
) -> Settings {
    let mut replace = |pattern: &str, with: &str| {
        text = Regex::new(pattern).unwrap().replace_all(&text, with).into_owned();
    };

    // Replace each `${env:NAME:-default}` with its default.
    replace(r"\$\{env:\w+:-([^}]*)\}", "$1");

    // Each file must log in as the user `relay`. The login and the address are replaced separately,
    // so that a file with another user fails.
    let url = database.relay_url();
    let (login, address) = url.split_once('@').unwrap();
    replace("postgres://relay", login);
    replace("localhost:5432/shop", address);
    replace("localhost:9092", &kafka_brokers());
    if let Some(rabbit) = rabbit {
        replace("amqp://guest:guest@localhost:5672/%2f", &rabbit.admin_url());
        replace("http://localhost:15672", &rabbit.node().management.url());
    }

    replace(r"(?m)^    slot: \w+", &format!("    slot: {}", database.name()));
    // `from_yaml` appends an `http` section with a free port instead.
    replace("(?m)^http: .*", "");
    assert!(!text.contains("localhost"), "an unexpected default address:\n{text}");
    Settings::from_yaml(&text)
}

/// Runs `init` and `check` with the file, and starts its relay. `rabbit` is `None` for a file
/// without a RabbitMQ sink.
async fn start_example_relay(file: &str, database: &Database, rabbit: Option<&Rabbit>) -> Relay {
    let settings = example_settings(file, database, rabbit);
    Relay::init(&settings, &database.admin_url());
    let check = Relay::command(&settings, "check", &[]);
    assert!(check.status.success(), "{check:?}");
    Relay::streaming(&settings).await
}

/// Waits until `is_marked_query` returns true.
async fn wait_marked(database: &Database, is_marked_query: &str) {
    let is_marked = async || (database.sql().value(is_marked_query).await? == "t").then_some(());
    wait_until("the row to be marked", is_marked).await;
}
