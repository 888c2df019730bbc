//! Tests two relays on one table, as in a move from RabbitMQ to Kafka. The relay `old` has the
//! table's retention and marking, and `new` is the second destination.

use std::collections::BTreeSet;
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::admin::setup::check;
use crate::support::{
    Database, Fleet, FleetFiles, Message, PrivateKafka, PrivateRabbit, QueueKind, Rabbit,
    RabbitReader, RabbitVersion, Reader, Record, Relay, Server, Settings, Topics, code_spans,
    kafka_brokers, wait_until,
};

on_postgres!(
    a_frozen_broker_delays_only_its_relay_and_keeps_its_rows,
    a_relay_is_retired_while_the_application_writes,
    retiring_needs_a_running_successor_and_a_running_relay,
    check_asks_for_retention_only_if_no_relay_has_it,
    drop_warns_of_the_upkeep_that_no_other_relay_does,
    drop_offers_to_revoke_only_what_no_other_relay_needs
);

async fn a_frozen_broker_delays_only_its_relay_and_keeps_its_rows(server: Server) {
    let kafka = PrivateKafka::from_pool().await;
    let rabbit_node = PrivateRabbit::from_pool(RabbitVersion::Newest).await;
    let database = database_with_outbox(server).await;
    let rabbit = Rabbit::create_on(rabbit_node.node(), "second");
    let topics = Topics::new(&kafka.brokers(), "second");
    let files = add_both_relays(&database, &rabbit, &topics).await;
    let _fleet = Fleet::streaming(&files).await;

    let broker_index = 0;
    kafka.signal(broker_index, "STOP");
    insert_expired_rows(&database, 10).await;
    assert_rows_are_kept(&files, &database, /* healthy */ "old", /* stalled */ "new").await;
    kafka.signal(broker_index, "CONT");
    wait_for_empty_outbox(&database).await;

    rabbit_node.signal("STOP");
    insert_expired_rows(&database, 10).await;
    assert_rows_are_kept(&files, &database, /* healthy */ "new", /* stalled */ "old").await;
    rabbit_node.signal("CONT");
    wait_for_empty_outbox(&database).await;

    assert_eq!(ids_in_queue(&rabbit).await.len(), 20);
    assert_eq!(ids_in_topics(&topics).len(), 20);
}

async fn a_relay_is_retired_while_the_application_writes(server: Server) {
    let database = database_with_outbox(server).await;
    let rabbit = Rabbit::create(RabbitVersion::Newest, "second");
    let topics = Topics::new(&kafka_brokers(), "second");
    let files = add_both_relays(&database, &rabbit, &topics).await;
    let mut fleet = Fleet::streaming(&files).await;
    let new_pid = fleet.wait_streaming("new").await;

    let is_writing = Arc::new(AtomicBool::new(true));
    let writer = tokio::spawn({
        let is_writing = Arc::clone(&is_writing);
        let sql = database.connect().await;
        async move {
            while is_writing.load(Ordering::Relaxed) {
                // The pause only limits the rate.
                sql.run("SELECT pg_sleep(0.01)").await;
                sql.run(&insert_sql(1, "now() + interval '1 day'")).await;
            }
        }
    });
    let earlier_ids = wait_until("some events", async || {
        Some(ids_in_outbox(&database).await).filter(|ids| ids.len() >= 20)
    })
    .await;

    let url = database.admin_url();
    let output =
        files.run_ok(&["drop", "--name", "old", "--retire", "--timeout", "10m", "--url", &url]);
    assert!(output.contains(&format!("dropped  slot {}", slot(&database, "old"))), "{output}");
    assert!(!output.contains("discard") && !output.contains("REVOKE"), "{output}");
    fleet.wait_state("old", "stopped").await;
    database.insert("order", "after", 1).await;
    is_writing.store(false, Ordering::Relaxed);
    writer.await.unwrap();

    files.run_ok(&["wait", "--name", "new", "--timeout", "10m"]);
    assert_eq!(ids_in_topics(&topics), ids_in_outbox(&database).await);
    assert!(ids_in_queue(&rabbit).await.is_superset(&earlier_ids));
    assert_eq!(fleet.wait_streaming("new").await, new_pid);
}

async fn retiring_needs_a_running_successor_and_a_running_relay(server: Server) {
    let database = database_with_outbox(server).await;
    let url = database.admin_url();
    let [old, new] = ["old", "new"].map(|name| named(Settings::stdout(&database), &database, name));
    Relay::init(&old, &url);
    Relay::init(&new, &url);
    let refusal = |flags: &[&str]| {
        let Output { status, stderr, .. } =
            Relay::command(&old, "drop", &[&["--url", &*url], flags].concat());
        let error = String::from_utf8(stderr).unwrap();
        assert_eq!(status.code(), Some(1), "{error}");
        error
    };

    let mut old_relay = Relay::streaming(&old).await;
    let error = refusal(&["--retire"]);
    assert!(error.contains("no other running relay reads all new events of table"), "{error}");
    assert!(!refusal(&[]).contains("--retire"));

    // The successor's consumers get this event, but those of the stopped relay would miss it.
    let _new_relay = Relay::streaming(&new).await;
    assert!(old_relay.terminate().await.success());
    database.insert("order", "a", 1).await;
    let error = refusal(&["--retire"]);
    assert!(error.contains("the relay is not running"), "{error}");

    // A running relay is not retired before it has delivered the earlier events.
    let mut old_relay = Relay::streaming(&old).await;
    old_relay.wait_printed(1).await;
    old_relay.signal("STOP");
    database.insert("order", "a", 2).await;
    let error = refusal(&["--retire", "--timeout", "1s"]);
    assert!(error.contains("timed out") || error.contains("is not running"), "{error}");
    old_relay.signal("CONT");
    old_relay.wait_printed(2).await;

    let error = refusal(&[]);
    let fix = code_spans(&error).into_iter().find(|it| it.ends_with("--retire")).expect(&error);
    let command = format!("{} --timeout 10m", fix.replace("ADMIN", &url));
    let output = Relay::run_command_line(&old, &command);
    assert!(output.contains(&format!("dropped  slot {}", slot(&database, "old"))), "{output}");
}

async fn check_asks_for_retention_only_if_no_relay_has_it(server: Server) {
    let database = database_with_outbox(server).await;
    let topics = Topics::new(&kafka_brokers(), "second");
    let [old, new] =
        ["old", "new"].map(|name| named(Settings::new(&database, &topics), &database, name));
    let files = FleetFiles::new();
    files.add_relay("old", &old, &database);
    files.add_relay("new", &new, &database);
    let output = files.run_ok(&["check", "--name", "new"]);
    assert!(output.contains("add `retention"), "{output}");

    files.add_relay("old", &with_upkeep(old), &database);
    let output = files.run_ok(&["check", "--name", "new"]);
    let old_slot = slot(&database, "old");
    assert!(output.contains(&format!("the `retention` of relay `{old_slot}`")), "{output}");
    assert!(!output.contains("add `retention"), "{output}");

    // Outside a directory, the other relay's file is not known.
    let words = ["needs no `retention` here if", &*old_slot];
    assert_eq!(check(&new).await.expect_finding_and_get_fix("ok", &words), "");
}

async fn drop_warns_of_the_upkeep_that_no_other_relay_does(server: Server) {
    let database = database_with_outbox(server).await;
    let topics = Topics::new(&kafka_brokers(), "second");
    let [old, new] =
        ["old", "new"].map(|name| named(Settings::new(&database, &topics), &database, name));
    let old = with_upkeep(old).with("source.postgres.tables.0.schedule", true);
    let files = FleetFiles::new();
    files.add_relay("old", &old, &database);
    files.add_relay("new", &new, &database);
    let url = database.admin_url();
    let plan = |name: &str| files.run_ok(&["drop", "--name", name, "--dry-run", "--url", &url]);

    let output = plan("old");
    for job in ["retention", "marking", "schedule"] {
        let warning = format!("this ends the only {job} of table `public.outbox`");
        assert!(output.contains(&warning), "{output}");
    }
    let advice = format!("copy `mark` to the file of relay `{}`", slot(&database, "new"));
    assert!(output.contains(&advice), "{output}");
    assert!(!plan("new").contains("the only"));

    files.add_relay("new", &with_upkeep(new), &database);
    let output = plan("old");
    assert!(output.contains("the only schedule"), "{output}");
    assert_eq!(output.matches("the only").count(), 1, "{output}");

    // Outside a directory, the other relay's file is not known.
    let output = Relay::run_command_line(&old, &format!("pgoutbox drop --dry-run --url {url}"));
    assert!(output.contains("this may end the only retention"), "{output}");
}

async fn drop_offers_to_revoke_only_what_no_other_relay_needs(server: Server) {
    let database = database_with_outbox(server).await;
    let tenant = database_with_outbox(server).await;
    let role = database.name();
    let own = named(Settings::stdout(&database), &database, "old");
    Relay::init(&own, &database.admin_url());
    database.sql().run(&format!("GRANT pg_monitor TO {role}")).await;
    let command = format!("pgoutbox drop --dry-run --url {}", database.admin_url());
    let plan = || Relay::run_command_line(&own, &command);
    assert!(plan().contains("REVOKE pg_monitor"));

    // A relay of another database needs only the privileges that apply to the whole server.
    tenant.sql().run(&format!("GRANT SELECT ON outbox TO {role}")).await;
    let output = plan();
    assert!(output.contains(&format!("also used in database `{}`", tenant.name())), "{output}");
    assert!(output.contains("REVOKE SELECT ON TABLE public.outbox"), "{output}");
    assert!(!output.contains("pg_monitor") && !output.contains("does not grant"), "{output}");
    tenant.sql().run(&format!("REVOKE SELECT ON outbox FROM {role}")).await;

    let second = named(Settings::stdout(&database), &database, "new");
    Relay::init(&second, &database.admin_url());
    let mut relay = Relay::streaming(&second).await;
    assert!(!plan().contains("REVOKE"));
    assert!(relay.terminate().await.success());

    // This relay streams as another role, so it needs none of the privileges.
    let other_role = tenant.name();
    let url = database.relay_url().replacen(role, other_role, 1);
    let second = second.with("source.postgres.url", url);
    Relay::init(&second, &database.admin_url());
    let mut relay = Relay::streaming(&second).await;
    assert!(plan().contains("REVOKE pg_monitor"));
    assert!(relay.terminate().await.success());
    database.sql().run(&format!("DROP OWNED BY {other_role}")).await;
}

async fn database_with_outbox(server: Server) -> Database {
    let database = Database::create(server, "second").await;
    database.create_outbox().await;
    database.sql().run("ALTER TABLE outbox ADD processed_at timestamptz").await;
    database
}

/// Sets up `old` for the queue `order`, and `new` for the topic of that name.
async fn add_both_relays(database: &Database, rabbit: &Rabbit, topics: &Topics) -> FleetFiles {
    rabbit.create_layout(QueueKind::Classic);
    topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let old = named(Settings::rabbit(database, rabbit), database, "old");
    let new = named(Settings::new(database, topics), database, "new");
    let files = FleetFiles::new();
    files.add_relay("old", &with_upkeep(old), database);
    files.add_relay("new", &new, database);
    files
}

fn slot(database: &Database, name: &str) -> String {
    format!("{}_{name}", database.name())
}

/// Gives a relay its own name, slot and publication.
fn named(settings: Settings, database: &Database, name: &str) -> Settings {
    settings
        .with("name", name)
        .with("source.postgres.slot", slot(database, name))
        .with("source.postgres.publication", slot(database, name))
}

/// Adds marking, and a retention so short that the cleaner runs every few seconds.
fn with_upkeep(settings: Settings) -> Settings {
    let table =
        json!({"table": "public.outbox", "retention": {"keep": "1m"}, "mark": "processed_at"});
    settings.with("source.postgres.tables", json!([table]))
}

fn insert_sql(count: usize, created_at: &str) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
         SELECT 'order', n, 'happened', '{{}}', {created_at} FROM generate_series(1, {count}) n"
    )
}

async fn insert_expired_rows(database: &Database, count: usize) {
    database.sql().run(&insert_sql(count, "now() - interval '2 days'")).await;
}

/// Asserts that the relay `healthy` delivers the 10 expired rows, and that retention then keeps
/// them for the relay `stalled`.
async fn assert_rows_are_kept(
    files: &FleetFiles,
    database: &Database,
    healthy: &str,
    stalled: &str,
) {
    files.run_ok(&["wait", "--name", healthy, "--timeout", "10m"]);
    let stalled_slot = slot(database, stalled);
    wait_until("only the stalled relay to hold the rows back", async || {
        let output = files.run(&["clean", "--name", "old", "--json"]);
        assert!(output.status.success(), "{output:?}");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let [holder] = report["tables"][0]["held_back"].as_array().unwrap().as_slice() else {
            return None;
        };
        holder["by"].as_str().unwrap().contains(&stalled_slot).then_some(())
    })
    .await;
    assert_eq!(ids_in_outbox(database).await.len(), 10);
}

async fn wait_for_empty_outbox(database: &Database) {
    wait_until("an empty outbox", async || ids_in_outbox(database).await.is_empty().then_some(()))
        .await;
}

async fn ids_in_outbox(database: &Database) -> BTreeSet<String> {
    let rows = database.sql().rows("SELECT id FROM outbox").await;
    rows.into_iter().map(|row| row[0].clone().unwrap()).collect()
}

async fn ids_in_queue(rabbit: &Rabbit) -> BTreeSet<String> {
    let mut reader = RabbitReader::new(rabbit, &["order"]).await;
    let id = |message: &Message| message.id().unwrap().to_owned();
    let ids = reader.read_to_end().await.iter().map(id).collect();
    reader.close().await;
    ids
}

fn ids_in_topics(topics: &Topics) -> BTreeSet<String> {
    let id = |record: &Record| record.header("id").unwrap().to_owned();
    Reader::new(topics).read_to_end().iter().map(id).collect()
}
