//! Private clusters: two data centers, and a node with logins and TLS.

use openssl::ssl::{SslConnector, SslMethod};
use scylla::client::session::OpenSsl010Config;
use scylla::client::session_builder::SessionBuilder;
use serde_json::json;

use super::scene::{Scene, command, fails, first_numbers, succeeds};
use crate::support::{
    Certificates, Keyspace, OutboxRow, PrivateCassandra, Relay, wait_while_moving,
};

#[tokio::test(flavor = "multi_thread")]
async fn rows_written_while_a_data_center_is_down_arrive_after_it_returns() {
    let mut first = PrivateCassandra::start("").await;
    let second = first.start_peer().await;
    let system =
        Keyspace::connect(&first.address(), "dc1", "system".to_owned(), SessionBuilder::new())
            .await;
    crate::support::wait_until("the second node to join", async || {
        system
            .rows::<(i64,)>("SELECT count(tokens) FROM system.peers_v2")
            .await
            .contains(&(1,))
            .then_some(())
    })
    .await;
    let mut scene = Scene::on(
        Keyspace::create_on(&first.address(), "'dc1': 1, 'dc2': 1", SessionBuilder::new()).await,
    )
    .await;
    wait_while_moving("the tables", async || {
        let (code, text) = command(&scene.settings, "init --create-table");
        if code == 0 { Ok(()) } else { Err(text) }
    })
    .await;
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
    let node = PrivateCassandra::start(&format!(
        "authenticator: PasswordAuthenticator\nauthorizer: CassandraAuthorizer\npermissions_validity: 0ms\n\
         client_encryption_options:\n  enabled: true\n  optional: false\n  keystore: {}\n  \
         ssl_context_factory: {{class_name: org.apache.cassandra.security.PEMBasedSslContextFactory}}\n",
        certificates.identity().display()
    ))
    .await;
    let mut tls = SslConnector::builder(SslMethod::tls_client()).unwrap();
    tls.set_ca_file(certificates.authority()).unwrap();
    let admin = SessionBuilder::new()
        .user("cassandra", "cassandra")
        .tls_context(Some(OpenSsl010Config::new(tls)));
    let mut scene = Scene::on(Keyspace::create_on(&node.address(), "'dc1': 1", admin).await).await;
    scene.keyspace.run("CREATE ROLE relay WITH LOGIN = true AND PASSWORD = 'right-secret'").await;

    fails(&scene.settings, "check", &["`tls`"]);
    let other = Certificates::new("other", "127.0.0.1");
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
    let relay = Relay::streaming(&scene.settings).await;
    scene.wait_committed("billing", &row).await;
    assert_eq!(first_numbers(scene.reader.read_to_end()), [1]);
    assert!(!(relay.log() + &succeeds(&scene.settings, "config show")).contains("right-secret"));
}
