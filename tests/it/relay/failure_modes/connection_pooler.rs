//! Tests a relay that connects through PgBouncer in transaction mode: polling works, and
//! replication is refused.
//!
//! A `PolledOutbox` is an outbox that is initialized for polling. The tests point a `Cluster`,
//! which opens connections, at the pooler's address.

use std::time::Duration;

use crate::admin::setup::{check, init};
use crate::checker::{Workload, judge_topics, read_all_committed};
use crate::postgres::polling::PolledOutbox;
use crate::support::{
    Cluster, Database, PrivatePooler, Reader, Relay, Server, Settings, Topics, kafka_brokers,
};

on_postgres!(
    polling_through_a_pooler_loses_nothing_and_leaks_no_settings,
    replication_through_a_pooler_is_refused
);

/// The parameters that the relay must not leave changed on a server connection that other clients
/// share.
const SHARED_SETTINGS: [&str; 5] =
    ["search_path", "statement_timeout", "lock_timeout", "synchronous_commit", "jit"];

/// The relay shares the pooler's server connections with other clients, and is killed once under
/// load.
async fn polling_through_a_pooler_loses_nothing_and_leaks_no_settings(server: Server) {
    let outbox = PolledOutbox::create(server, "a27").await;
    let database = &outbox.database;
    let pooler = PrivatePooler::start(database).await;
    let url = database.relay_url_at(pooler.port());
    let cluster = Cluster::new(&url);
    let settings = outbox.settings.clone().with("source.postgres.url", &*url);

    // Competing clients make the pooler move the relay between server connections.
    let mut other_clients = Vec::new();
    for _ in 0..4 {
        let client = cluster.connect(database.name()).await;
        other_clients.push(tokio::spawn(async move {
            loop {
                client.run("BEGIN; SELECT pg_sleep(0.005); COMMIT").await;
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }));
    }

    let load = Workload::endless().start(database).await;
    let mut reader = Reader::new(&outbox.topics);
    let mut relay = Relay::streaming(&settings).await;
    // Wait for 200 records before the kill, and for 200 more after it. The number is arbitrary.
    reader.read_count(200);
    relay.kill();
    let mut relay = Relay::streaming(&settings).await;
    reader.read_count(reader.records().len() + 200);

    let history = load.stop().await;
    let records = read_all_committed(&history, &mut reader);
    judge_topics(&history, records, &outbox.topics).assert_clean();
    assert!(relay.terminate().await.success());
    for client in &other_clients {
        client.abort();
    }

    assert_no_settings_leaked(database, &cluster).await;
}

/// In WAL mode, the relay's SQL session parameters would leak to the pooler's other clients, so
/// `check` and `run` fail.
async fn replication_through_a_pooler_is_refused(server: Server) {
    let database = Database::create(server, "a27").await;
    database.create_outbox().await;
    let settings = Settings::new(&database, &Topics::new(&kafka_brokers(), "a27"));
    init(&database, &settings, &[]).await;
    let pooler = PrivatePooler::start(&database).await;
    let url = database.relay_url_at(pooler.port());
    let settings = settings.with("source.postgres.url", &*url);

    let pooler_address = format!("127.0.0.1:{}/{}", pooler.port(), database.name());
    let expected_error = format!(
        "replication requires a direct connection, but `{pooler_address}` is a connection pooler"
    );
    let findings = check(&settings).await;
    let errors = findings.findings("error");
    assert!(errors[0].contains(&expected_error), "{errors:?}");
    let fix = findings.expect_finding_and_get_fix("error", &[&expected_error]);
    assert!(fix.contains("the PostgreSQL host and port"), "{fix}");
    // Only one finding reports the pooler.
    assert_eq!(errors.iter().filter(|it| it.contains(&pooler_address)).count(), 1, "{errors:?}");

    let output = tokio::task::spawn_blocking(move || Relay::command(&settings, "run", &[]));
    let output = output.await.unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(
        !output.status.success() && stderr.contains(&expected_error) && stderr.contains(&fix),
        "{stderr}"
    );
    assert_no_settings_leaked(&database, &Cluster::new(&url)).await;
}

/// Asserts that a client of the pooler sees the same [`SHARED_SETTINGS`] as a direct connection.
async fn assert_no_settings_leaked(database: &Database, pooled: &Cluster) {
    let client = pooled.connect(database.name()).await;
    for setting in SHARED_SETTINGS {
        let direct_value = database.sql().value(&format!("SHOW {setting}")).await;
        // Repeat the query, because the pooler may use a different server connection each time.
        for _ in 0..10 {
            assert_eq!(client.value(&format!("SHOW {setting}")).await, direct_value, "{setting}");
        }
    }
}
