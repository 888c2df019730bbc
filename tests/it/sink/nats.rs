//! Tests the NATS JetStream sink by running the relay against private NATS servers.
//!
//! `NatsServer::start` takes extra lines for the server's configuration file. `streams.create`
//! takes a stream's name and settings, and a stream without `subjects` stores the subject of its
//! own name. The default route sends to subjects below `outbox.`, and the sink's `create_stream`
//! creates the stream `OUTBOX`.

use serde_json::json;

use crate::admin::setup::check;
use crate::common::nats::NatsServer;
use crate::common::nginx::Nginx;
use crate::support::sink_outbox::{
    SinkOutbox, assert_complete_and_ordered, event_number_in, run_pgoutbox,
};
use crate::support::{Browser, Certificates, Relay, free_port, run_parked_ok, wait_until};

/// The number of messages to skip in order to read a whole stream.
const FROM_START: usize = 0;

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_or_reordered_when_the_stream_leader_is_killed() {
    let ports = [(); 3].map(|()| free_port());
    let routes = json!(ports.map(|port| format!("nats://127.0.0.1:{port}")));
    let mut nodes = ports.map(|port| {
        NatsServer::start(&format!(
            "cluster {{ name: c, listen: 127.0.0.1:{port}, routes: {routes} }}"
        ))
    });
    let streams = nodes[0].streams().await;
    streams.create("S", json!({"subjects": ["outbox.>"], "num_replicas": 3})).await;
    let leader = wait_until("a leader", async || {
        streams.api("INFO.S", json!({})).await["cluster"]["leader"].as_str().map(str::to_owned)
    })
    .await;

    // Move the leader, whose name is `n<port>`, to the front. The relay connects to it, and so also
    // loses its connection.
    nodes.sort_by_key(|node| format!("n{}", node.port) != leader);
    let servers = nodes.each_ref().map(NatsServer::url);
    let outbox = SinkOutbox::create(json!({"nats": {"servers": servers}}), json!({})).await;
    let relay = Relay::streaming(&outbox.settings).await;
    let delivered =
        async || relay.metric("pgoutbox_events_delivered_total", &[]).await.unwrap_or(0.0);

    outbox.insert_many(0..4000).await;
    wait_until("the first deliveries", async || (delivered().await > 0.0).then_some(())).await;
    nodes[0].process.kill();
    outbox.insert_many(4000..4200).await;
    outbox.wait_settled_with_parked([]).await;

    let stored = nodes[1].streams().await.read("S", FROM_START).await;
    assert_complete_and_ordered(
        &Vec::from_iter(stored.iter().map(|it| event_number_in(&it.body))),
        4200,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unsafe_denied_and_unbound_subjects_are_parked() {
    let server = NatsServer::start(
        "max_payload: 10000, no_auth_user: u
         authorization { users: [{user: u, password: p, permissions: {publish: {deny: a.denied}}}] }",
    );
    let sink = json!({"nats": {"servers": server.url(), "create_stream": {"subjects": "a.>"}}});
    let route = json!({"subject": "${aggregate_id}", "headers_from": "headers", "cloudevents": {"source": "/"}});
    let outbox = SinkOutbox::create(sink, route).await;
    // The second run shows that `check` has not created the stream.
    for _ in 0..2 {
        let (_, output) = run_pgoutbox(&outbox.settings, "check", &[]);
        assert!(output.contains("`OUTBOX` for `a.>` does not exist yet"), "{output}");
    }

    // Events 0 to 6 have an unsafe or denied subject. Event 7 has a reserved header, 8 is padded
    // beyond `max_payload`, and no stream has the subject of 9. Only event 10 can be delivered.
    let _relay = Relay::streaming(&outbox.settings).await;
    for (n, subject) in
        (0..).zip(["a.*", "a.>", "a.b c", "a..b", "$JS.API.INFO", "_INBOX.a", "a.denied"])
    {
        outbox.database.insert("order", subject, n).await;
    }
    // The arguments are the key, the event's number, the bytes of padding and the headers.
    outbox.insert_with_padding_and_headers("a.7", 7, 0, json!({"Nats-Rollup": "all"})).await;
    outbox.insert_with_padding_and_headers("a.8", 8, 10_000, json!({})).await;
    outbox.database.insert("order", "B", 9).await;
    outbox.database.insert("order", "a.é", 10).await;
    outbox.wait_settled_with_parked(0..10).await;

    let listed = run_parked_ok(&outbox.settings, &["list", "--json"]);
    for reason in [
        "not a legal subject",
        "may not publish",
        "`Nats-Rollup` is reserved",
        "limit of 10000",
        "no stream has",
    ] {
        assert!(listed.contains(reason), "{reason}: {listed}");
    }

    let streams = server.streams().await;
    // The one message is event 10. Its CloudEvents subject is its aggregate ID `a.é`, which is
    // percent-encoded in a header.
    let [message] = &*streams.read("OUTBOX", FROM_START).await else { panic!("one message") };
    assert_eq!(
        ["ce-subject", "ce-datacontenttype"].map(|it| &message.headers[it]),
        ["a.%C3%A9", "application/json"]
    );

    // A stream for the subject `B` releases event 9. The stream's settings could lose events, and
    // `check` must warn of each risk.
    streams.create("B", json!({"storage": "memory", "max_msgs": 10})).await;
    outbox.wait_settled_with_parked(0..9).await;
    let (_, output) = run_pgoutbox(&outbox.settings, "check", &[]);
    for risk in ["is stored in memory", "has one replica", "discards its oldest"] {
        assert!(output.contains(&format!("stream `B` {risk}")), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redelivery_is_deduplicated_but_a_reused_id_is_not() {
    let server = NatsServer::start("");
    let outbox = SinkOutbox::create(
        json!({"nats": {"servers": server.url(), "create_stream": {}}}),
        json!({}),
    )
    .await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.insert_many(0..1).await;

    // Insert the row twice more under the same ID: first with the same payload, and then with a
    // different one.
    for payload_sql in ["payload", r#"'{"n": 1}'"#] {
        let reinsert = format!(
            "WITH old AS (DELETE FROM outbox RETURNING *)
             INSERT INTO outbox SELECT id, aggregate_type, aggregate_id, type, {payload_sql}, created_at FROM old"
        );
        outbox.database.sql().run(&reinsert).await;
    }

    outbox.wait_settled_with_parked([]).await;
    let stored = server.streams().await.read("OUTBOX", FROM_START).await;
    assert_eq!(Vec::from_iter(stored.iter().map(|it| event_number_in(&it.body))), [0, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_work_over_mutual_tls() {
    let files = Certificates::new("nats", "127.0.0.1");
    let ca = files.ca_certificate();
    let (certificate, key) = files.issue_client_certificate("relay");
    let user = nkeys::KeyPair::new_user();
    let tls = json!({"cert_file": files.certificate(), "key_file": files.key(), "ca_file": ca, "verify": true});
    // Each case below replaces this stdout sink.
    let outbox = SinkOutbox::create(json!({"stdout": {}}), json!({})).await;

    // Each case has the server's `authorization` block, the sink's matching login, and the name of
    // the secret in that login.
    for (authorization, mut sink, secret_setting) in [
        (
            json!({"user": "u", "password": "p"}),
            json!({"username": "u", "password": "p"}),
            "password",
        ),
        (json!({"token": "t"}), json!({"token": "t"}), "token"),
        (
            json!({"users": [{"nkey": user.public_key()}]}),
            json!({"nkey": user.seed().unwrap()}),
            "nkey",
        ),
    ] {
        let server = NatsServer::start(&format!("tls: {tls}\nauthorization: {authorization}"));
        sink["servers"] = server.url().into();
        sink["tls"] = json!({"ca_file": ca, "cert_file": certificate, "key_file": key});
        let settings = outbox.settings.clone().with("sinks.out", json!({"nats": sink}));
        let (passed, output) = run_pgoutbox(&settings, "check", &[]);
        assert!(passed, "{output}");

        // A wrong secret fails the check, and is not printed.
        let (passed, output) = run_pgoutbox(
            &settings.with(&format!("sinks.out.nats.{secret_setting}"), "hunter2"),
            "check",
            &[],
        );
        assert!(
            !passed && output.contains("the login to") && !output.contains("hunter2"),
            "{output}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resend_rejects_a_path_override_if_routes_have_both_subjects_and_paths() {
    // Nothing listens on port 1. The command must reject `--to-path` from the routes alone, without
    // reaching either sink.
    let outbox = SinkOutbox::create(json!({"nats": {"servers": "127.0.0.1:1"}}), json!({})).await;
    outbox.insert_many(0..1).await;
    let settings = outbox.settings.clone().with("sinks.hook.http.url", "http://127.0.0.1:1").with(
        "routes",
        json!([{"match": {"aggregate_type": "order"}, "sink": "out"}, {"sink": "hook"}]),
    );
    let (passed, output) =
        run_pgoutbox(&settings, "resend", &["--all", "--to-path", "/again", "--dry-run"]);
    assert!(!passed && output.contains("both subjects and paths"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_tail_and_the_web_ui_work_beside_a_webhook() {
    let server = NatsServer::start("");
    let nginx = Nginx::start("return 204;");
    let streams = server.streams().await;
    streams.create("S", json!({"subjects": ["shop.>"], "max_msg_size": 1000})).await;
    streams.create("dead", json!({})).await;
    let outbox = SinkOutbox::create(json!({"nats": {"servers": server.url()}}), json!({})).await;
    // The path of the webhook's URL is a secret, which `tail` must not print.
    let url = format!("http://127.0.0.1:{}/hunter2", nginx.port);
    let routes = json!([
        {"match": {"aggregate_type": "refund"}, "sink": "hook", "path": "/refunds"},
        {"sink": "out", "subject": "shop.${aggregate_id}", "dead_letter": {"subject": "dead"}},
    ]);
    let settings = outbox
        .settings
        .clone()
        .with("sinks.hook", json!({"http": {"url": url}}))
        .with("routes", routes);
    let write = async || {
        outbox.database.insert("order", "a", 1).await;
        outbox.database.insert("refund", "b", 2).await;
    };
    let destinations = ["shop.a", "/refunds"];

    write().await;
    let (passed, output) = run_pgoutbox(&settings, "tail", &["--unconfirmed", "-n", "2"]);
    assert!(passed && destinations.iter().all(|it| output.contains(it)), "{output}");
    assert!(!output.contains("hunter2"), "{output}");

    let _relay = Relay::streaming(&settings).await;
    let mut browser = Browser::start().await;
    browser.open(&settings.web_ui_link()).await;
    browser.show_tab("parked").await;
    browser.wait_for("#parked", &["Nothing is parked"]).await;
    write().await;
    browser.show_tab("events").await;
    browser.wait_for("#event-list", &destinations).await;

    // Event 3 is padded beyond the stream's `max_msg_size`.
    outbox
        .insert_with_padding_and_headers(
            /* key */ "a",
            /* number */ 3,
            /* padding bytes */ 1000,
            json!({}),
        )
        .await;
    let letter =
        wait_until("the dead letter", async || streams.read("dead", FROM_START).await.pop()).await;
    assert_eq!(event_number_in(&letter.body), 3);
    outbox.wait_settled_with_parked([]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_account_may_require_a_size_limit_and_its_own_inbox_prefix() {
    let server = NatsServer::start(
        "accounts {A {jetstream {max_bytes_required: true, max_file: 100MB, max_mem: 1MB},
                      users [{user: a, password: b, permissions {subscribe: '_relay.>'}}]}}",
    );
    let sink = json!({
        "servers": server.url(), "username": "a", "password": "b", "inbox_prefix": "_relay",
        "create_stream": {"max_bytes": "10MiB"},
    });
    let outbox = SinkOutbox::create(json!({"nats": sink}), json!({})).await;
    let relay = Relay::streaming(&outbox.settings).await;
    outbox.insert_many(0..1).await;
    outbox.wait_settled_with_parked([]).await;
    assert!(relay.log().contains("created the stream"));
}

#[tokio::test(flavor = "multi_thread")]
async fn handshake_first_does_not_wait_for_a_greeting() {
    let files = Certificates::new("nats", "127.0.0.1");
    // nginx sends no NATS greeting, so a certificate error proves that the client began with the
    // TLS handshake.
    let silent = Nginx::start(&format!(
        "ssl_certificate {:?}; ssl_certificate_key {:?};",
        files.certificate(),
        files.key()
    ));
    let sink =
        json!({"servers": format!("127.0.0.1:{}", silent.port), "tls": {"handshake_first": true}});
    let outbox = SinkOutbox::create(json!({"nats": sink}), json!({})).await;
    let (_, output) = run_pgoutbox(&outbox.settings, "check", &[]);
    assert!(output.contains("specify the CA certificate"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_is_not_discarded_as_a_duplicate() {
    let server = NatsServer::start("");
    let streams = server.streams().await;
    streams.create("S", json!({"subjects": ["outbox.>"]})).await;
    let outbox = SinkOutbox::create(json!({"nats": {"servers": server.url()}}), json!({})).await;
    outbox.insert_many(0..1).await;
    // Each recovery makes the next relay send the event again, so the stream gains one message per
    // round.
    for round in 1..=3 {
        let mut relay = Relay::streaming(&outbox.settings).await;
        wait_until("the event", async || {
            (streams.read("S", FROM_START).await.len() == round).then_some(())
        })
        .await;
        relay.terminate().await;
        Relay::run_command_line(&outbox.settings, "pgoutbox recover --all");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_created_stream_passes_check_on_a_single_server_and_in_a_cluster() {
    let ports = [(); 3].map(|()| free_port());
    let routes = json!(ports.map(|port| format!("nats://127.0.0.1:{port}")));
    let cluster = ports.map(|port| {
        NatsServer::start(&format!(
            "cluster {{ name: c, listen: 127.0.0.1:{port}, routes: {routes} }}"
        ))
    });
    // This waits until the cluster can place three replicas.
    cluster[0].streams().await.create("READY", json!({"num_replicas": 3})).await;
    let single = NatsServer::start("");

    for (server, replicas) in [(&single, 1), (&cluster[0], 3)] {
        let sink = json!({"nats": {"servers": server.url(), "create_stream": {}}});
        let outbox = SinkOutbox::create(sink, json!({})).await;
        let _relay = Relay::streaming(&outbox.settings).await;
        outbox.insert_many(0..1).await;
        outbox.wait_settled_with_parked([]).await;

        let checked = check(&outbox.settings).await;
        let mentions =
            |severity| checked.findings(severity).iter().any(|it| it.contains("stream `OUTBOX`"));
        assert!(!mentions("warning"), "{checked:?}");
        // On a single server, the stream has only one replica, which `check` mentions in a finding
        // of the severity `ok`.
        assert_eq!(mentions("ok"), replicas == 1, "{checked:?}");
        let stream = server.streams().await.api("INFO.OUTBOX", json!({})).await;
        assert_eq!(stream["config"]["num_replicas"], replicas);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_is_not_created_until_its_cluster_can_hold_three_replicas() {
    let ports = [(); 3].map(|()| free_port());
    let routes = json!(ports.map(|port| format!("nats://127.0.0.1:{port}")));
    let start = |port: u16| {
        NatsServer::start(&format!(
            "cluster {{ name: c, listen: 127.0.0.1:{port}, routes: {routes} }}"
        ))
    };
    let running = [ports[0], ports[1]].map(start);
    let streams = running[0].streams().await;
    // This waits until the two servers have elected a leader.
    streams.create("READY", json!({"num_replicas": 2})).await;

    let sink = json!({"nats": {"servers": running[0].url(), "create_stream": {}}});
    let outbox = SinkOutbox::create(sink, json!({})).await;
    let mut relay = Relay::start(&outbox.settings);
    outbox.insert_many(0..1).await;
    relay.wait_for_log(&["JS_10005", "start the servers that are down"]).await;

    let _third = start(ports[2]);
    outbox.wait_settled_with_parked([]).await;
    let stream = streams.api("INFO.OUTBOX", json!({})).await;
    assert_eq!(stream["config"]["num_replicas"], 3);
    assert_eq!(stream["state"]["messages"], 1);
}
