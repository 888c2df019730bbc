//! Private clusters: two data centers, three replicas, and a node with logins and TLS.

use std::collections::HashSet;
use std::time::Duration;

use openssl::ssl::{SslConnector, SslMethod};
use scylla::client::session::OpenSsl010Config;
use scylla::client::session_builder::SessionBuilder;
use serde_json::json;
use time::OffsetDateTime;

use super::scene::{Scene, command, fails, first_numbers, succeeds};
use crate::support::{
    Certificates, Keyspace, OutboxRow, PrivateCassandra, Relay, sized, wait_until,
    wait_while_moving,
};

/// With its tables and group, once the node has seen its `peers` join.
async fn scene_on(node: &PrivateCassandra, peers: i64, replicas: &str) -> Scene {
    let system =
        Keyspace::connect(&node.address(), "dc1", "system".to_owned(), SessionBuilder::new()).await;
    wait_until("the other nodes to join", async || {
        system
            .rows::<(i64,)>("SELECT count(tokens) FROM system.peers_v2")
            .await
            .contains(&(peers,))
            .then_some(())
    })
    .await;
    let scene =
        Scene::on(Keyspace::create_on(&node.address(), replicas, SessionBuilder::new()).await)
            .await;
    wait_while_moving("the tables", async || {
        let (code, text) = command(&scene.settings, "init --create-table");
        if code == 0 { Ok(()) } else { Err(text) }
    })
    .await;
    scene
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_replicas_is_killed_and_restarted_under_load() {
    let first = PrivateCassandra::start("").await;
    let (_second, mut third) = tokio::join!(first.start_peer(2, "dc1"), first.start_peer(3, "dc1"));
    let mut scene = scene_on(&first, 2, "'dc1': 3").await;
    // An insert that waits for the killed node is late, and needs a sweep.
    let relay = Relay::streaming(&scene.with("sweeps", json!(["1s", "30s"]))).await;
    let delivers_more = async || {
        let count = async || relay.counter("pgoutbox_events_delivered_total", &[]).await;
        let goal = count().await + 100.0;
        wait_while_moving("100 more events", async || {
            let count = count().await;
            if count >= goal { Ok(()) } else { Err(count.to_string()) }
        })
        .await;
    };
    let mut written = HashSet::new();
    let mut ticks = tokio::time::interval(Duration::from_millis(sized(50, 20)));
    let load = async {
        for n in 0..u32::MAX {
            ticks.tick().await;
            written.extend(scene.keyspace.try_insert(&OutboxRow::new(n, n % 7)).await.map(|()| n));
        }
    };
    let faults = async {
        delivers_more().await;
        third.end("KILL").await;
        delivers_more().await;
        third.restart().await;
        delivers_more().await;
    };
    tokio::select! {
        () = load => unreachable!(),
        () = faults => {}
    }
    assert!(written.len() > 100);
    scene.reader.read_until("every acknowledged row", |records| {
        records.len() >= written.len()
            && written.is_subset(&first_numbers(records).into_iter().collect())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_written_while_a_data_center_is_down_arrive_after_it_returns() {
    let mut first = PrivateCassandra::start("").await;
    let second = first.start_peer(2, "dc2").await;
    let mut scene = scene_on(&first, 1, "'dc1': 1, 'dc2': 1").await;
    let writer = Keyspace::connect(
        &second.address(),
        "dc2",
        scene.keyspace.name.clone(),
        SessionBuilder::new(),
    )
    .await;
    // No sweep within the test: the live read itself must see the other data center's rows.
    let mut relay = Relay::streaming(&scene.with("sweeps", "1h")).await;

    first.stop().await;
    relay
        .wait_status("the missing quorum", |it| {
            it["reason"].to_string().contains("Cannot achieve consistency level")
        })
        .await;
    for n in 0..100 {
        writer.insert(OutboxRow::new(n, n % 7)).await;
    }
    assert_eq!(scene.reader.read_to_end(), []);
    relay.kill();
    first.restart().await;
    // Without hints or repair, the returned data center has none of the rows, and it coordinates the relay's reads.
    let local = Keyspace::connect(
        &first.address(),
        "dc1",
        scene.keyspace.name.clone(),
        SessionBuilder::new(),
    )
    .await;
    assert_eq!(local.rows::<(i64,)>("SELECT count(*) FROM $k.outbox_events").await, [(0,)]);
    let _relay =
        Relay::start(&scene.with("datacenter", "dc1").with("source.cassandra.sweeps", "1h"));
    scene.delivers(&Vec::from_iter(0..100));
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_permissions_and_tls_fail_with_fixes_that_work() {
    let certificates = Certificates::new("tests", "127.0.0.1");
    let identity = certificates.identity();
    let other = Certificates::new("other", "127.0.0.1");
    let mut node = PrivateCassandra::start(&format!(
        "authenticator: PasswordAuthenticator\nauthorizer: CassandraAuthorizer\npermissions_validity: 0ms\n\
         client_encryption_options:\n  enabled: true\n  optional: false\n  keystore: {}\n  \
         ssl_context_factory: {{class_name: org.apache.cassandra.security.PEMBasedSslContextFactory}}\n",
        identity.display()
    ))
    .await;
    let mut tls = SslConnector::builder(SslMethod::tls_client()).unwrap();
    tls.set_ca_file(certificates.authority()).unwrap();
    tls.set_ca_file(other.authority()).unwrap();
    let admin = SessionBuilder::new()
        .user("cassandra", "cassandra")
        .tls_context(Some(OpenSsl010Config::new(tls)));
    let mut scene = Scene::on(Keyspace::create_on(&node.address(), "'dc1': 1", admin).await).await;
    scene.keyspace.run("CREATE ROLE relay WITH LOGIN = true AND PASSWORD = 'right-secret'").await;

    fails(&scene.settings, "check", &["`tls`"]);
    fails(
        &scene.with("tls.ca_file", json!(other.authority())),
        "check",
        &["certificate verify failed"],
    );
    scene.settings = scene.with("tls.ca_file", json!(certificates.authority()));
    fails(&scene.settings, "check", &["requires a login"]);
    scene.settings = scene.with("user", "relay").with("source.cassandra.password", "right-secret");
    let text =
        fails(&scene.with("password", "wrong-secret"), "check", &["correct `user` and `password`"]);
    assert!(!text.contains("wrong-secret"));
    fails(&scene.settings, "init --create-table", &["CREATE permission", "--print --create-table"]);
    scene.keyspace.run(&succeeds(&scene.settings, "init --create-table --print")).await;
    succeeds(&scene.settings, "init");
    for revoked in
        ["SELECT ON $k.outbox_events", "MODIFY ON $k.consumer_lock", "MODIFY ON $k.pgoutbox_sent"]
    {
        scene.keyspace.run(&format!("REVOKE {revoked} FROM relay")).await;
        let text = fails(&scene.settings, "check", &["permission"]);
        scene.keyspace.run(text.split('`').find(|it| it.starts_with("GRANT")).unwrap()).await;
    }
    let row = scene.insert(1, 0).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.wait_committed("billing", &row).await;
    assert_eq!(first_numbers(scene.reader.read_to_end()), [1]);
    assert!(!(relay.log() + &succeeds(&scene.settings, "config show")).contains("right-secret"));

    // The node returns with a certificate of another CA, which the relay must reread.
    for (new, old) in [(other.identity(), identity), (other.authority(), certificates.authority())]
    {
        std::fs::write(old, std::fs::read(new).unwrap()).unwrap();
    }
    node.restart().await;
    wait_until("a new connection", async || {
        scene
            .keyspace
            .try_insert(&OutboxRow::at(2, 0, OffsetDateTime::now_utc() + Duration::from_secs(10)))
            .await
            .ok()
    })
    .await;
    scene.delivers(&[1, 2]);

    // To a single node, three replicas look like two that are down.
    scene.keyspace.run("ALTER KEYSPACE system_auth WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 3}").await;
    let status = relay
        .wait_status("the outage", |it| it["reason"].to_string().contains("Unable to perform"))
        .await;
    assert_ne!(status["state"], "halted");
    // On a busy machine the connection can time out first, and `check` then reports that instead.
    let exit_code = wait_while_moving("`check` to name the outage", async || {
        let (code, text) = command(&scene.settings, "check");
        if text.contains("nodetool status system_auth") { Ok(code) } else { Err(text) }
    })
    .await;
    assert_ne!(exit_code, 0);
}
