//! Tests the relay on private Cassandra clusters: with three replicas, with two data centers, and
//! with logins and TLS.
//!
//! A cluster's first node is in the data center `dc1`, and all nodes run without hinted handoff.

use std::collections::HashSet;
use std::time::Duration;

use openssl::ssl::{SslConnector, SslMethod};
use scylla::client::session::OpenSsl010Config;
use scylla::client::session_builder::SessionBuilder;
use serde_json::json;
use time::OffsetDateTime;

use super::fixture::{
    Fixture, assert_fails_with, deduplicated_numbers, exit_code_and_output, run_successfully,
};
use crate::support::{
    Certificates, Keyspace, OutboxRow, PrivateCassandra, Relay, small_unless_soak, wait_until,
    wait_while_progressing,
};

/// Waits until `peers` other nodes have joined `node`, and then creates a keyspace and runs `init
/// --create-table`. `replicas` gives the replication factor of each data center, in CQL.
async fn fixture_on_cluster(node: &PrivateCassandra, peers: i64, replicas: &str) -> Fixture {
    let system =
        Keyspace::connect(&node.address(), "dc1", "system".to_owned(), SessionBuilder::new()).await;
    // Only the peers that have tokens are counted, because the others have not finished joining the
    // ring.
    wait_until("the other nodes to join", async || {
        system
            .rows::<(i64,)>("SELECT count(tokens) FROM system.peers_v2")
            .await
            .contains(&(peers,))
            .then_some(())
    })
    .await;

    let fixture = Fixture::for_keyspace(
        Keyspace::create_on(&node.address(), replicas, SessionBuilder::new()).await,
    )
    .await;
    wait_while_progressing("the tables", async || {
        let (code, text) = exit_code_and_output(&fixture.settings, "init --create-table");
        if code == 0 { Ok(()) } else { Err(text) }
    })
    .await;
    fixture
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_replicas_is_killed_and_restarted_under_load() {
    let first = PrivateCassandra::start(/* extra_yaml */ "").await;
    let (_second, mut third) = tokio::join!(first.start_peer(2, "dc1"), first.start_peer(3, "dc1"));
    let peers = 2;
    let mut fixture = fixture_on_cluster(&first, peers, "'dc1': 3").await;
    // An insert that waits for the killed node can complete after the relay has read past its
    // offset. The sweep after 30 s finds that row.
    let relay =
        Relay::streaming(&fixture.settings_with_source_option("sweeps", json!(["1s", "30s"])))
            .await;
    let wait_for_more_deliveries = async || {
        let count = async || relay.counter("pgoutbox_events_delivered_total", &[]).await;
        let goal = count().await + 100.0;
        wait_while_progressing("100 more events", async || {
            let count = count().await;
            if count >= goal { Ok(()) } else { Err(count.to_string()) }
        })
        .await;
    };

    // The writer spreads rows over seven keys, and remembers those that Cassandra has acknowledged.
    let mut written = HashSet::new();
    let mut ticks = tokio::time::interval(Duration::from_millis(small_unless_soak(50, 20)));
    let load = async {
        for n in 0..u32::MAX {
            ticks.tick().await;
            if fixture.keyspace.try_insert(&OutboxRow::new(n, n % 7)).await.is_ok() {
                written.insert(n);
            }
        }
    };
    let faults = async {
        wait_for_more_deliveries().await;
        third.stop_with_signal("KILL").await;
        wait_for_more_deliveries().await;
        third.restart().await;
        wait_for_more_deliveries().await;
    };
    tokio::select! {
        () = load => unreachable!(),
        () = faults => {}
    }

    assert!(written.len() > 100, "too few inserts were acknowledged");
    fixture.reader.read_until("every acknowledged row", |records| {
        records.len() >= written.len()
            && written.is_subset(&deduplicated_numbers(records).into_iter().collect())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_written_while_a_data_center_is_down_arrive_after_it_returns() {
    // Each data center has one node, with the default configuration.
    let extra_yaml = "";
    let mut first = PrivateCassandra::start(extra_yaml).await;
    let node_number = 2;
    let second = first.start_peer(node_number, "dc2").await;
    let peers = 1;
    let mut fixture = fixture_on_cluster(&first, peers, "'dc1': 1, 'dc2': 1").await;
    let writer = Keyspace::connect(
        &second.address(),
        "dc2",
        fixture.keyspace.name.clone(),
        SessionBuilder::new(),
    )
    .await;
    // No sweep runs during the test, so the first read must see the other data center's rows.
    let mut relay = Relay::streaming(&fixture.settings_with_source_option("sweeps", "1h")).await;

    // The relay needs a quorum in each data center, so it delivers nothing while one is down.
    first.stop().await;
    relay
        .wait_status("the missing quorum", |status| {
            status["reason"].to_string().contains("Cannot achieve consistency level")
        })
        .await;
    for n in 0..100 {
        writer.insert(OutboxRow::new(n, n % 7)).await;
    }
    assert_eq!(fixture.reader.read_to_end(), []);

    relay.kill();
    first.restart().await;
    // Without hints or repair, `dc1` has none of the rows after its restart. The next relay
    // connects to `dc1`, and must still find them.
    let local = Keyspace::connect(
        &first.address(),
        "dc1",
        fixture.keyspace.name.clone(),
        SessionBuilder::new(),
    )
    .await;
    assert_eq!(local.rows::<(i64,)>("SELECT count(*) FROM $k.outbox_events").await, [(0,)]);
    let _relay = Relay::start(
        &fixture
            .settings_with_source_option("datacenter", "dc1")
            .with("source.cassandra.sweeps", "1h"),
    );
    fixture.assert_delivered(&Vec::from_iter(0..100));
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_permissions_and_tls_fail_with_fixes_that_work() {
    // Each `Certificates` is a CA with the given name, and a server certificate for the given host.
    // The node starts with the certificate of the CA `tests`.
    let certificates = Certificates::new("tests", "127.0.0.1");
    let identity = certificates.pem_keystore();
    let other_certificates = Certificates::new("other", "127.0.0.1");
    let mut node = PrivateCassandra::start(&format!(
        "authenticator: PasswordAuthenticator\nauthorizer: CassandraAuthorizer\npermissions_validity: 0ms\n\
         client_encryption_options:\n  enabled: true\n  optional: false\n  keystore: {}\n  \
         ssl_context_factory: {{class_name: org.apache.cassandra.security.PEMBasedSslContextFactory}}\n",
        identity.display()
    ))
    .await;
    let mut tls = SslConnector::builder(SslMethod::tls_client()).unwrap();
    tls.set_ca_file(certificates.ca_certificate()).unwrap();
    tls.set_ca_file(other_certificates.ca_certificate()).unwrap();
    let admin = SessionBuilder::new()
        .user("cassandra", "cassandra")
        .tls_context(Some(OpenSsl010Config::new(tls)));
    let mut fixture =
        Fixture::for_keyspace(Keyspace::create_on(&node.address(), "'dc1': 1", admin).await).await;
    fixture.keyspace.run("CREATE ROLE relay WITH LOGIN = true AND PASSWORD = 'right-secret'").await;

    // Each step fixes the previous error, and reveals the next one.
    assert_fails_with(&fixture.settings, "check", &["`tls`"]);
    assert_fails_with(
        &fixture
            .settings_with_source_option("tls.ca_file", json!(other_certificates.ca_certificate())),
        "check",
        &["certificate verify failed"],
    );
    fixture.settings =
        fixture.settings_with_source_option("tls.ca_file", json!(certificates.ca_certificate()));
    assert_fails_with(&fixture.settings, "check", &["requires a login"]);
    fixture.settings = fixture
        .settings_with_source_option("user", "relay")
        .with("source.cassandra.password", "right-secret");
    let text = assert_fails_with(
        &fixture.settings_with_source_option("password", "wrong-secret"),
        "check",
        &["correct `user` and `password`"],
    );
    assert!(!text.contains("wrong-secret"));

    // The role may not create tables, so the administrator runs the printed script, and later each
    // printed `GRANT`.
    assert_fails_with(
        &fixture.settings,
        "init --create-table",
        &["CREATE permission", "--print --create-table"],
    );
    fixture.keyspace.run(&run_successfully(&fixture.settings, "init --create-table --print")).await;
    run_successfully(&fixture.settings, "init");
    for revoked in
        ["SELECT ON $k.outbox_events", "MODIFY ON $k.consumer_lock", "MODIFY ON $k.pgoutbox_sent"]
    {
        fixture.keyspace.run(&format!("REVOKE {revoked} FROM relay")).await;
        let text = assert_fails_with(&fixture.settings, "check", &["permission"]);
        fixture.keyspace.run(text.split('`').find(|it| it.starts_with("GRANT")).unwrap()).await;
    }

    let row = fixture.insert(/* event number */ 1, /* key number */ 0).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.wait_committed("billing", &row).await;
    assert_eq!(deduplicated_numbers(fixture.reader.read_to_end()), [1]);
    assert!(
        !(relay.log() + &run_successfully(&fixture.settings, "config show"))
            .contains("right-secret")
    );

    // Replace the node's certificate and the relay's CA file with those of the other CA. To
    // reconnect after the node's restart, the relay must read its CA file again.
    for (new, old) in [
        (other_certificates.pem_keystore(), identity),
        (other_certificates.ca_certificate(), certificates.ca_certificate()),
    ] {
        std::fs::write(old, std::fs::read(new).unwrap()).unwrap();
    }
    node.restart().await;
    // The row is dated 10 s ahead, so that the relay does not read past its offset while the insert
    // waits for the connection.
    wait_until("a new connection", async || {
        fixture
            .keyspace
            .try_insert(&OutboxRow::at(2, 0, OffsetDateTime::now_utc() + Duration::from_secs(10)))
            .await
            .ok()
    })
    .await;
    fixture.assert_delivered(&[1, 2]);

    // With a replication factor of 3 on a single node, `system_auth` has no quorum. The relay must
    // treat that as an outage, and not as a missing permission.
    let remove_quorum = "ALTER KEYSPACE system_auth WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 3}";
    // After this statement, the test's own Cassandra client waits for the nodes to agree on the
    // schema. That fails if it has to log in again, so an error is only printed.
    if let Err(error) = fixture.keyspace.try_run(remove_quorum).await {
        eprintln!("{error}");
    }
    let status = relay
        .wait_status("the outage", |it| it["reason"].to_string().contains("Unable to perform"))
        .await;
    assert_ne!(status["state"], "halted");
    // On a busy machine the connection can time out first, and `check` then reports that instead.
    let exit_code = wait_while_progressing("`check` to name the outage", async || {
        let (code, text) = exit_code_and_output(&fixture.settings, "check");
        if text.contains("nodetool status system_auth") { Ok(code) } else { Err(text) }
    })
    .await;
    assert_ne!(exit_code, 0);
}
