//! A27, a pooler: PgBouncer in transaction mode between the relay and its server.

use std::time::Duration;

use crate::admin::setup::{check, init};
use crate::checker::{Workload, judge_topics, read_all};
use crate::postgres::polling::PolledOutbox;
use crate::support::{
    Cluster, Database, PrivatePooler, Reader, Relay, Server, Settings, Topics, kafka_brokers,
};

on_postgres!(a27_pooler, a27_replication_through_a_pooler_is_refused);

const SHARED_SETTINGS: [&str; 5] =
    ["search_path", "statement_timeout", "lock_timeout", "synchronous_commit", "jit"];

/// A relay that polls works through it while others use the same sessions, and changes nothing for them.
async fn a27_pooler(server: Server) {
    let outbox = PolledOutbox::create(server, "a27").await;
    let database = &outbox.database;
    let pooler = PrivatePooler::start(database).await;
    let url = database.relay_url_at(pooler.port());
    let cluster = Cluster::new(&url);
    let settings = outbox.settings.clone().with("source.postgres.url", &*url);
    let mut others = Vec::new();
    for _ in 0..4 {
        let client = cluster.connect(database.name()).await;
        others.push(tokio::spawn(async move {
            loop {
                client.run("BEGIN; SELECT pg_sleep(0.005); COMMIT").await;
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }));
    }
    let load = Workload::endless().start(database).await;
    let mut reader = Reader::new(&outbox.topics);
    let mut relay = Relay::streaming(&settings).await;
    reader.read_count(200);
    relay.kill();
    let mut relay = Relay::streaming(&settings).await;
    reader.read_count(reader.records().len() + 200);
    let history = load.stop().await;
    let records = read_all(&history, &mut reader);
    judge_topics(&history, records, &outbox.topics).assert_clean();
    assert!(relay.terminate().await.success());
    others.iter().for_each(tokio::task::JoinHandle::abort);

    others_keep_their_settings(database, &cluster).await;
}

/// Other clients would get the settings of a relay's ordinary connection.
async fn a27_replication_through_a_pooler_is_refused(server: Server) {
    let database = Database::create(server, "a27").await;
    database.create_outbox().await;
    let settings = Settings::new(&database, &Topics::new(&kafka_brokers(), "a27"));
    init(&database, &settings, &[]).await;
    let pooler = PrivatePooler::start(&database).await;
    let url = database.relay_url_at(pooler.port());
    let settings = settings.with("source.postgres.url", &*url);

    let place = format!("127.0.0.1:{}/{}", pooler.port(), database.name());
    let why =
        format!("replication requires a direct connection, but `{place}` is a connection pooler");
    let checked = check(&settings).await;
    let errors = checked.of("error");
    assert!(errors[0].contains(&why), "{errors:?}");
    let fix = checked.fix("error", &[&why]);
    assert!(fix.contains("the PostgreSQL host and port"), "{fix}");
    assert_eq!(errors.iter().filter(|it| it.contains(&place)).count(), 1, "{errors:?}");

    let ended = tokio::task::spawn_blocking(move || Relay::command(&settings, "run", &[]));
    let ended = ended.await.unwrap();
    let said = String::from_utf8(ended.stderr).unwrap();
    assert!(!ended.status.success() && said.contains(&why) && said.contains(&fix), "{said}");
    others_keep_their_settings(&database, &Cluster::new(&url)).await;
}

async fn others_keep_their_settings(database: &Database, pooled: &Cluster) {
    let client = pooled.connect(database.name()).await;
    for setting in SHARED_SETTINGS {
        let own = database.sql().value(&format!("SHOW {setting}")).await;
        for _ in 0..10 {
            assert_eq!(client.value(&format!("SHOW {setting}")).await, own, "{setting}");
        }
    }
}
