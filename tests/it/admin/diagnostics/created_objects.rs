//! Tests that the tables, topics and queues that `init` and `run` create pass `pgoutbox check`.

use serde_json::Value;

use super::*;
use crate::support::{RabbitReader, Reader, list_parked};

on_each_postgres!(created_tables_pass_in_every_mode);
on_postgres!(
    a_table_without_retention_gets_a_note,
    a_created_topic_accepts_the_largest_event,
    check_and_a_rejection_advise_the_same_size,
);
on_each_rabbitmq!(a_created_queue_passes_and_an_older_one_keeps_working);

/// Returns the warnings and errors about sinks. The shared PostgreSQL server causes others, which
/// do not matter here.
fn sink_problems(report: &CheckReport) -> Vec<String> {
    warnings_and_errors(report).into_iter().filter(|line| line.starts_with("sink")).collect()
}

async fn created_tables_pass_in_every_mode(server: Server) {
    // These settings avoid two warnings: about slots that can retain unlimited WAL, and that the
    // trigger of `--notify` makes PREPARE TRANSACTION fail.
    let server_settings = [("max_slot_wal_keep_size", "10GB"), ("max_prepared_transactions", "0")];
    let postgres = PrivatePostgres::start(server, &server_settings).await;
    // Each case has the source mode, which is `wal` to stream or `table` to poll, and further
    // options for `init`.
    for (mode, options) in [
        ("wal", &[][..]),
        ("wal", &["--partitioned"]),
        ("table", &[]),
        ("table", &["--partitioned", "--notify"]),
    ] {
        let database = Database::create_on(&postgres.cluster(), "created").await;
        // `check` warns if the relay's role lacks `pg_monitor`.
        database.sql().run(&format!("GRANT pg_monitor TO {}", database.name())).await;
        let table =
            json!({"table": "public.outbox", "retention": {"keep": "7d"}, "schedule": true});
        let settings = Settings::stdout(&database)
            .with("source.postgres.mode", mode)
            .with("source.postgres.tables", json!([table]));
        init(&database, &settings, &[&["--create-table"], options].concat()).await;
        assert_eq!(warnings_and_errors(&check(&settings).await), [""; 0], "{mode}, {options:?}");

        // Drop this case's slot, or the next case's `check` would warn that it is inactive.
        let drop_slots = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
        database.sql().run(drop_slots).await;
    }
}

async fn a_table_without_retention_gets_a_note(server: Server) {
    let database = Database::create(server, "growing").await;
    let settings = Settings::stdout(&database);
    init(&database, &settings, &["--create-table"]).await;
    let fix = check(&settings)
        .await
        .expect_finding_and_get_fix("ok", &["`public.outbox`", "grows forever"]);

    // The fix quotes a `retention` setting in YAML, which is added to the table's configuration.
    let mut table: Value = serde_saphyr::from_str(&code_spans(&fix)[0]).unwrap();
    table["table"] = "public.outbox".into();
    let settings = settings.with("source.postgres.tables", json!([table]));
    init(&database, &settings, &[]).await;
    let report = check(&settings).await;
    report.expect_finding_and_get_fix("ok", &["processed rows are deleted once they are 7d old"]);
    assert!(!report.findings("ok").iter().any(|line| line.contains("grows forever")), "{report:?}");
}

/// Inserts an event of 1.2 MB, which exceeds Kafka's default limit of 1 MiB.
async fn insert_large_event(database: &Database) {
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                  VALUES ('order', '1', 'large', to_jsonb(repeat('x', 1200000)))";
    database.sql().run(insert).await;
}

async fn a_created_topic_accepts_the_largest_event(server: Server) {
    let database = Database::create(server, "created").await;
    let topics = Topics::new(&kafka_brokers(), "created");
    let settings = Settings::new(&database, &topics)
        .with("source.postgres.max_event_size", "2MiB")
        .with("sinks.events.kafka.create_topics", json!({"partitions": 1}));
    init(&database, &settings, &["--create-table"]).await;
    let _relay = Relay::streaming(&settings).await;
    insert_large_event(&database).await;
    wait_until("the topic", async || topics.exists("order").then_some(())).await;

    let report = check(&settings).await;
    report.expect_finding_and_get_fix("ok", &[&topics.name("order"), "configuration checked"]);
    assert_eq!(sink_problems(&report), [""; 0]);
    assert!(Reader::new(&topics).read_count(1)[0].text().len() > 1_200_000);
}

async fn check_and_a_rejection_advise_the_same_size(server: Server) {
    let database = Database::create(server, "advice").await;
    let topics = Topics::new(&kafka_brokers(), "advice");
    // The relay creates the topic with this explicit limit, so the broker rejects the large event.
    // `with_short_waits` makes the relay park it sooner.
    let create = json!({"partitions": 1, "config": {"max.message.bytes": 1_000_000}});
    let settings = Settings::new(&database, &topics)
        .with("sinks.events.kafka.create_topics", create)
        .with_short_waits();
    init(&database, &settings, &["--create-table"]).await;
    let _relay = Relay::streaming(&settings).await;
    insert_large_event(&database).await;

    let parked = wait_until("the parked event", async || list_parked(&settings, &[]).pop()).await;
    let advice = check(&settings)
        .await
        .expect_finding_and_get_fix("warning", &["`max.message.bytes` is 1000000"]);
    assert_eq!(parked["fix"], advice);
}

async fn a_created_queue_passes_and_an_older_one_keeps_working(version: RabbitVersion) {
    let database = Database::create(version.postgres(), "created").await;
    let rabbit = Rabbit::create(version, "created");
    // Give the relay the permission to declare exchanges, queues and bindings.
    rabbit.allow_everything();
    // Declare `older` as releases up to 0.6.0 did, with no argument but its type. The relay creates
    // `newer`, without a delivery limit.
    rabbit.create_queue("older", QueueKind::Quorum, json!({}));
    // Each queue is bound with the pattern `#`, which matches every routing key.
    let create = json!({"queues": {"older": "#", "newer": "#"}});
    let settings = rabbit_settings_with_management(&database, &rabbit)
        .with("sinks.tasks.rabbitmq.create", create);
    database.create_outbox().await;
    init(&database, &settings, &[]).await;
    let _relay = Relay::streaming(&settings).await;
    let event_number = 1;
    database.insert("order", "1", event_number).await;
    database.wait_confirmed(database.wal_end().await).await;

    let mut reader = RabbitReader::new(&rabbit, &["older", "newer"]).await;
    // The one event arrives in both queues.
    assert_eq!(reader.read_count(2).await.len(), 2);
    reader.close().await;

    let report = check(&settings).await;
    report.expect_finding_and_get_fix("ok", &["bound to queues", "newer"]);
    let problems = sink_problems(&report);
    // RabbitMQ 4 gives quorum queues a delivery limit by default, so `check` warns about the older
    // queue there.
    match version {
        RabbitVersion::Oldest => assert_eq!(problems, [""; 0]),
        RabbitVersion::Newest => {
            let [problem] = &problems[..] else { panic!("{problems:#?}") };
            assert!(problem.contains("`older`") && !problem.contains("newer"), "{problem}");
        }
    }
}
