//! Tests a failover to a standby that lacks the slot. The relay must refuse to start, because a new
//! slot would skip events.

use std::collections::HashSet;

use crate::support::{
    Database, PrivatePostgres, Reader, Refusal, Relay, Server, Settings, Sql, Topics, code_spans,
    deduplicated_texts, kafka_brokers, wait_until,
};

on_postgres!(a_failover_without_the_slot_halts_until_it_is_recovered);

/// Ten events are delivered, five are committed while the relay is stopped, and five more after the
/// promotion. After the one command in the relay's fix, all twenty must be in the topic.
async fn a_failover_without_the_slot_halts_until_it_is_recovered(server: Server) {
    let mut primary = PrivatePostgres::start(server, /* settings */ &[]).await;
    let standby = primary.start_standby(/* settings */ &[]).await;
    let database = Database::create_on(&primary.cluster(), "a08").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "a08");
    topics.create("order", /* partitions */ 1, /* replicas */ 1, /* settings */ &[]).await;
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    let system_identifier =
        database.sql().value("SELECT system_identifier FROM pg_control_system()").await;
    let slot_created_lsn = database
        .sql()
        .lsn("SELECT created_lsn FROM pgoutbox.relay WHERE slot = current_database()")
        .await
        .to_string();

    let mut relay = Relay::streaming(&settings).await;
    insert_events(database.sql(), 1..=10).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(10);
    assert!(relay.terminate().await.success());

    insert_events(database.sql(), 11..=15).await;
    let end = database.wal_end().await;
    let on_standby = standby.cluster().connect("postgres").await;
    wait_until("the standby to catch up", async || {
        (on_standby.lsn("SELECT pg_last_wal_replay_lsn()").await >= end).then_some(())
    })
    .await;
    // This connection to the standby outlasts its promotion.
    let promoted = standby.cluster().connect(database.name()).await;
    primary.kill();
    standby.promote().await;
    insert_events(&promoted, 16..=20).await;

    // The error says on which server and timeline, and at which position, the lost slot was
    // created.
    let url = database.relay_url_at(standby.cluster().port());
    let settings = settings.with("source.postgres.url", url);
    let system_identifier = system_identifier.unwrap();
    let words = [
        database.name(),
        "no longer exists",
        &system_identifier,
        "timeline 1 of",
        "current timeline is 2",
        &slot_created_lsn,
    ];
    let exit_code = 1;
    let refusal =
        Refusal::from_run(&settings, /* arguments */ &[]).await.assert_error(exit_code, &words);
    // Not even `--init` creates a new slot.
    Refusal::from_run(&settings, &["--init"]).await.assert_error(exit_code, &["no longer exists"]);
    let slots = "SELECT count(*) FROM pg_replication_slots";
    assert_eq!(promoted.value(slots).await.as_deref(), Some("0"));

    let [recover] = &code_spans(&refusal.fix)[..] else { panic!("{refusal:?}") };
    let answer = Relay::run_command_line(&settings, recover);
    assert!(answer.contains("rows are not known to be processed"), "{answer}");
    let _relay = Relay::streaming(&settings).await;
    let expected_payloads: Vec<String> = (1..=20).map(|n| format!("{{\"n\": {n}}}")).collect();
    let all = reader.read_until("all twenty", |all| deduplicated_texts(all).len() >= 20);
    let texts: HashSet<&str> = deduplicated_texts(all).into_iter().collect();
    assert_eq!(texts, expected_payloads.iter().map(String::as_str).collect());

    // The recovery may redeliver the first ten events. Each duplicate must equal its original, so
    // consumers can detect it.
    for record in &all[10..] {
        let original = all.iter().find(|it| it.header("id") == record.header("id")).unwrap();
        assert_eq!((&original.key, &original.value), (&record.key, &record.value));
        assert_eq!(original.headers, record.headers);
    }
}

async fn insert_events(sql: &Sql, numbers: impl Iterator<Item = u32>) {
    for n in numbers {
        sql.run(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             VALUES ('order', 'a', 'happened', '{{\"n\": {n}}}')"
        ))
        .await;
    }
}
