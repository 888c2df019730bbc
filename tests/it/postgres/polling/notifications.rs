//! Tests the triggers of `init --notify`, which wake a polling relay when a row is inserted.
//!
//! The poll interval is one hour, so a regular poll cannot make these tests pass.

use super::PolledOutbox;
use crate::support::{Database, PrivatePooler, Reader, Relay, Server, Settings, wait_until};

on_postgres!(
    an_insert_by_any_role_wakes_the_relay,
    a_relay_behind_a_pooler_delivers_without_notifications,
    a_parked_event_does_not_wait_for_the_next_poll,
);

/// Creates an outbox with a NOTIFY trigger and a poll interval of one hour.
async fn outbox_with_notify(server: Server, name_hint: &str) -> PolledOutbox {
    let mut outbox = PolledOutbox::create(server, name_hint).await;
    outbox.settings = outbox.settings.with("source.postgres.poll_interval", "1h");
    init_with_notify(&outbox.database, &outbox.settings);
    outbox
}

/// Runs `pgoutbox init --notify` as the administrator, and returns its output.
fn init_with_notify(database: &Database, settings: &Settings) -> String {
    let arguments = ["--url", &database.admin_url(), "--notify"];
    let output = Relay::command(settings, "init", &arguments);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs `pgoutbox drop --force` as the administrator, and returns its output.
fn drop_relay(database: &Database, settings: &Settings) -> String {
    let output = Relay::command(settings, "drop", &["--url", &database.admin_url(), "--force"]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The end of a query that selects the SQL sessions in which the relay, named `orders`, listens for
/// notifications.
const FROM_IDLE_LISTENERS: &str = "FROM pg_stat_activity WHERE datname = current_database()
                         AND application_name = 'pgoutbox:orders listener' AND query LIKE '%LISTEN%' AND state = 'idle'";

async fn wait_listening(database: &Database) {
    wait_until("the relay to listen", async || {
        let listeners =
            database.sql().value(&format!("SELECT count(*) {FROM_IDLE_LISTENERS}")).await;
        (listeners.as_deref() == Some("1")).then_some(())
    })
    .await;
}

/// The triggers work for a partitioned table whose name needs quoting, for a writer that has only
/// the INSERT privilege, with two relays on the same tables, and after the listening connection is
/// lost.
async fn an_insert_by_any_role_wakes_the_relay(server: Server) {
    let mut outbox = PolledOutbox::create(server, "woken").await;
    let name = outbox.database.name().to_owned();
    let sql = outbox.database.sql();
    sql.run(&format!(
        "CREATE SCHEMA \"My app\";
         CREATE TABLE \"My app\".\"Out \"\"box\" (LIKE outbox INCLUDING ALL EXCLUDING INDEXES) PARTITION BY HASH (id);
         CREATE TABLE \"My app\".part PARTITION OF \"My app\".\"Out \"\"box\" FOR VALUES WITH (MODULUS 1, REMAINDER 0);
         CREATE ROLE {name}_writer;
         GRANT USAGE ON SCHEMA \"My app\" TO {name}_writer;
         GRANT INSERT ON \"My app\".\"Out \"\"box\" TO {name}_writer"
    ))
    .await;
    let tables =
        serde_json::json!([{"table": "\"My app\".\"Out \"\"box\""}, {"table": "public.outbox"}]);
    outbox.settings = outbox
        .settings
        .with("source.postgres.poll_interval", "1h")
        .with("source.postgres.tables", tables);

    // Each relay gets its own trigger on each of the two tables, and a repeated `init` creates
    // none.
    let database = &outbox.database;
    let other_relay = outbox.settings.clone().with("source.postgres.slot", format!("{name}_other"));
    for settings in [&outbox.settings, &other_relay] {
        let output = init_with_notify(database, settings);
        // A trigger is named `pgoutbox_<slot>`, and this test's slot names begin with `it_woken`.
        assert_eq!(output.matches("created  trigger pgoutbox_it_woken").count(), 2, "{output}");
    }
    let output = init_with_notify(database, &outbox.settings);
    assert_eq!(output.matches("exists   trigger").count(), 2, "{output}");

    let relay = Relay::streaming(&outbox.settings).await;
    wait_listening(database).await;
    let mut reader = Reader::new(&outbox.topics);
    let writer = database.connect().await;
    writer.run(&format!("SET ROLE {name}_writer")).await;
    let insert =
        "INSERT INTO \"My app\".\"Out \"\"box\" (aggregate_type, aggregate_id, type, payload)
                  VALUES ('order', 'a', 'happened', '{}')";
    for count in 1..=5 {
        writer.run(insert).await;
        reader.read_count(count);
    }

    // The relay misses no row while its listening connection is down, and then listens again.
    database.sql().run(&format!("SELECT pg_terminate_backend(pid) {FROM_IDLE_LISTENERS}")).await;
    writer.run(insert).await;
    reader.read_count(6);
    wait_listening(database).await;
    for count in 7..=10 {
        writer.run(insert).await;
        reader.read_count(count);
    }
    assert_eq!(reader.read_to_end().len(), 10, "an event was sent twice");
    drop(relay);

    // `pgoutbox drop` removes only the relay's own triggers. Dropping the last relay also removes
    // the schema `pgoutbox`, and inserts still work.
    let count_triggers = "SELECT count(*) FROM pg_trigger WHERE tgname LIKE 'pgoutbox%'";
    let output = drop_relay(database, &outbox.settings);
    assert_eq!(output.matches("dropped  trigger").count(), 2, "{output}");
    assert_eq!(
        database.sql().value(count_triggers).await.as_deref(),
        Some("2"),
        "only the other relay's two triggers must remain"
    );
    drop_relay(database, &other_relay);
    assert_eq!(database.sql().value(count_triggers).await.as_deref(), Some("0"));
    let schemas = "SELECT count(*) FROM pg_namespace WHERE nspname = 'pgoutbox'";
    assert_eq!(database.sql().value(schemas).await.as_deref(), Some("0"));
    writer.run(insert).await;
    drop(writer);
    database.sql().run(&format!("DROP OWNED BY {name}_writer; DROP ROLE {name}_writer")).await;
}

/// A pooler does not forward notifications. The relay logs that and polls frequently instead, and
/// `check` reports it.
async fn a_relay_behind_a_pooler_delivers_without_notifications(server: Server) {
    let outbox = outbox_with_notify(server, "deaf").await;
    let pooler = PrivatePooler::start(&outbox.database).await;
    let url = outbox.database.relay_url_at(pooler.port());
    let settings = outbox.settings.clone().with("source.postgres.url", url);
    let mut relay = Relay::streaming(&settings).await;
    relay.wait_for_log(&["through a connection pooler"]).await;
    let mut reader = Reader::new(&outbox.topics);
    for n in 1..=3 {
        outbox.database.insert("order", "a", n).await;
        reader.read_count(usize::try_from(n).unwrap());
    }

    // The relay must not leave one of the pooler's server connections listening.
    let listening = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'LISTEN%' AND datname = current_database()";
    assert_eq!(outbox.database.sql().value(listening).await.as_deref(), Some("0"));
    let checked = Relay::command(&settings, "check", &[]);
    let checked = String::from_utf8_lossy(&checked.stdout).into_owned();
    assert!(checked.contains("pooler does not forward NOTIFY"), "{checked}");
    // With a direct connection, `check` reports that notifications work.
    let checked = Relay::command(&outbox.settings, "check", &[]);
    let checked = String::from_utf8_lossy(&checked.stdout).into_owned();
    assert!(checked.contains("wakes the relay for new rows"), "{checked}");
}

/// Neither the retry of a parked event, nor the next event of its key, nor the stored position
/// waits for a regular poll.
async fn a_parked_event_does_not_wait_for_the_next_poll(server: Server) {
    let outbox = outbox_with_notify(server, "wokenpark").await;
    let database = &outbox.database;
    let topics = &outbox.topics;
    // This setting makes the topic reject every record as too old.
    // The topic has one partition and one replica.
    topics.create("order", 1, 1, &[("message.timestamp.before.max.ms", "0")]).await;
    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    wait_listening(database).await;
    database.insert("order", "a", 1).await;
    database.wait_parked([1]).await;
    outbox.wait_settled().await;

    // Resetting the topic's configuration ends the rejections.
    topics.configure("order", &[]).await;
    relay.wait_status("nothing to be parked", |status| status["parked"]["events"] == 0).await;
    database.insert("order", "a", 2).await;
    Reader::new(topics).read_count(2);
    outbox.wait_settled().await;
}
