//! Tests the HTTP sink, mostly against a webhook receiver behind nginx.
//!
//! A request's `destination` is its path and query. `insert_with_padding_and_headers` takes a key,
//! a number, a count of filler bytes and the value of the column `headers`. `Certificates::new`
//! takes a CA name and a host.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::common::nginx::Nginx;
use crate::common::webhook_server::{HANG, SIGNING_SECRET, WebhookServer};
use crate::support::sink_outbox::{SinkOutbox, event_number_in, run_pgoutbox};
use crate::support::{Certificates, Relay, run_parked_ok, wait_until, with_stall_timeout};

/// Starts a webhook receiver, and creates an outbox that delivers to it with the single `route`.
pub(super) async fn set_up_webhook(route: Value) -> (WebhookServer, SinkOutbox) {
    let nginx_directives = "";
    let server = WebhookServer::start(nginx_directives).await;
    let outbox = SinkOutbox::create(webhook_sink(&server), route).await;
    (server, outbox)
}

/// Returns the sink configuration for `server`. It has `hunter2` wherever a secret can be, so that
/// tests can detect leaks.
pub(super) fn webhook_sink(server: &WebhookServer) -> Value {
    json!({"http": {
        "url": format!("http://127.0.0.1:{}/hunter2?key=hunter2", server.nginx.port),
        "bearer_token": "hunter2",
        "headers": {"X-Key": "hunter2"},
        // There are two secrets, as during a rotation. The first is arbitrary, and the receiver
        // knows only the second.
        "signing_secrets": ["A".repeat(32), SIGNING_SECRET],
    }})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_cannot_change_the_path_or_reserved_headers() {
    let (server, outbox) = set_up_webhook(json!({
        "path": "/${aggregate_type}?k=${aggregate_id}",
        "headers_from": "headers",
        "cloudevents": {"source": "/shop"},
    }))
    .await;
    let _relay = Relay::streaming(&outbox.settings).await;

    // Events 0 to 4 have unsafe path segments, and events 5 to 8 have reserved or malformed
    // headers. All are parked.
    for (n, segment) in (0..).zip(["..", ".", "", "../admin", "a\\b"]) {
        outbox.database.insert(segment, &n.to_string(), n).await;
    }
    let padding_bytes = 0;
    for (n, (name, value)) in
        (5..).zip([("Host", "other"), ("a", "b\r\nc: d"), ("Webhook-Id", "1"), ("a b", "c")])
    {
        outbox
            .insert_with_padding_and_headers(&n.to_string(), n, padding_bytes, json!({name: value}))
            .await;
    }

    // Event 9 is delivered with its special characters percent-encoded.
    outbox.database.insert("%2e?#@", "é &/", 9).await;
    outbox.wait_settled_with_parked(0..9).await;
    // Event 10 is delivered, but its headers cannot override those of the sink and the relay.
    outbox
        .insert_with_padding_and_headers(
            "z",
            10,
            padding_bytes,
            json!({"x-key": "other", "ID": "other"}),
        )
        .await;
    outbox.wait_settled_with_parked(0..9).await;

    let [encoded, overriding] = &*server.read(0) else { panic!("{:?}", server.read(0)) };
    // The route's path and query are appended to those of the sink's URL. `ce-subject` is the
    // aggregate ID.
    assert_eq!(encoded.destination, "/hunter2/%252e%3F%23%40?key=hunter2&k=%C3%A9%20%26%2F");
    assert_eq!(
        ["ce-subject", "content-type", "authorization"].map(|it| &encoded.headers[it]),
        ["%C3%A9%20&/", "application/json", "Bearer hunter2"]
    );
    assert_eq!(
        ["x-key", "id"].map(|it| &overriding.headers[it]),
        ["hunter2", &outbox.database.event_id(10).await]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_2xx_is_delivery_and_no_secret_is_shown() {
    let (server, outbox) =
        set_up_webhook(json!({"path": "/${aggregate_id}", "dead_letter": {"path": "/dead"}})).await;
    // The path is `/hunter2/KEY`, and each event's key is the status to respond with. The dead
    // letter path gets 204.
    server.respond_with(|request| {
        let after_prefix = &request.destination["/hunter2/".len()..];
        let status_digits = &after_prefix[..3];
        status_digits.parse().unwrap_or(204)
    });
    let mut relay = Relay::streaming(&outbox.settings).await;
    for status in [307, 401, 404, 422, 503] {
        outbox.database.insert("order", &status.to_string(), status).await;
    }
    // Only 422 makes an event a dead letter. The event that gets 503 is retried without being
    // parked yet.
    outbox.database.wait_parked([307, 401, 404]).await;
    let dead = wait_until("the dead letter", async || server.read(0).pop()).await;
    assert_eq!(
        (server.read(0).len(), event_number_in(&dead.body), &*dead.headers["pgoutbox-code"]),
        (1, 422, "HTTP_422")
    );

    let outputs = [
        relay.log(),
        relay.status().await.unwrap().to_string(),
        run_parked_ok(&outbox.settings, &["list"]),
        run_pgoutbox(&outbox.settings, "check", &[]).1,
        String::from_utf8(Relay::subcommand(&outbox.settings, "config", &["show"]).stdout).unwrap(),
    ];
    // Each output must name the receiver's host, but no secret. `whsec` is the prefix of the
    // signing secret.
    for text in outputs {
        assert!(
            text.contains("127.0.0.1") && !text.contains("hunter2") && !text.contains("whsec"),
            "{text}"
        );
    }

    server.respond_with(|_| 204);
    outbox.wait_settled_with_parked([]).await;
    // The receiver has now accepted the dead letter and the four other events.
    assert_eq!(server.read(0).len(), 5);

    // The receiver sends 429 with a `Retry-After` of one minute.
    server.respond_with(|_| 429);
    outbox.database.insert("order", "last", 0).await;
    relay.wait_for_log(&["blocked", "429 Too Many"]).await;
    server.respond_with(|_| 204);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(server.read(0).len(), 5, "`Retry-After` was ignored");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_structured_cloudevent_is_delivered_with_mutual_tls_and_basic_auth() {
    let files = Certificates::new("hooks", "127.0.0.1");
    let ca = files.ca_certificate();
    let (certificate, key) = files.issue_client_certificate("relay");
    let identity = format!(
        "ssl_certificate {:?}; ssl_certificate_key {:?};",
        files.certificate(),
        files.key()
    );
    let server = WebhookServer::start(&format!(
        "{identity} ssl_client_certificate {ca:?}; ssl_verify_client on;"
    ))
    .await;
    let url = format!("https://u:p@127.0.0.1:{}", server.nginx.port);
    let sink = json!({"http": {"url": url, "signing_secrets": SIGNING_SECRET}});
    let outbox =
        SinkOutbox::create(sink, json!({"cloudevents": {"source": "/", "mode": "structured"}}))
            .await;

    // The sink has no TLS settings yet, so `check` cannot verify the receiver's certificate.
    let (passed, output) = run_pgoutbox(&outbox.settings, "check", &[]);
    assert!(!passed && output.contains("ca_file"), "{output}");
    let tls = json!({"ca_file": ca, "cert_file": certificate, "key_file": key});
    let _relay = Relay::streaming(&outbox.settings.clone().with("sinks.out.http.tls", tls)).await;
    outbox.insert_many(7..8).await;
    outbox.wait_settled_with_parked([]).await;
    let request = server.read(0).remove(0);
    // `dTpw` is the URL's login `u:p` in Base64.
    assert_eq!(request.headers["authorization"], "Basic dTpw");
    assert!(request.headers["content-type"].starts_with("application/cloudevents+json"));
    assert_eq!(serde_json::from_slice::<Value>(&request.body).unwrap()["data"], json!({"n": 7}));
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_slow_and_endless_responses_are_cut_off() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let outbox =
        SinkOutbox::create(json!({"http": {"url": url, "timeout": "2s"}}), json!({})).await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.database.insert("order", "a", 0).await;
    outbox.database.insert("order", "a", 1).await;

    // The server first sends nothing, so event 0 times out. Its retry gets the status 200 with a
    // body that never comes, and event 1 gets 200 with an endless body. The relay must close
    // each connection, and count both 200s as deliveries.
    let head = b"HTTP/1.1 200 OK\r\n\r\n";
    for (head, is_endless) in [(&[][..], false), (head, false), (head, true)] {
        let serve = async {
            let mut socket = listener.accept().await.unwrap().0;
            // Skip the connections that the sink closes without sending a request.
            while socket.read_u8().await.is_err() {
                socket = listener.accept().await.unwrap().0;
            }
            socket.write_all(head).await.unwrap();
            while is_endless && socket.write_all(&[0; 4096]).await.is_ok() {}
            socket.read_to_end(&mut Vec::new()).await.ok();
        };
        with_stall_timeout("the relay to close the connection", serve).await;
    }
    outbox.wait_settled_with_parked([]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn run_with_a_url_posts_to_a_webhook() {
    let nginx = Nginx::start("location = /hunter2 { return 204; }");
    let database = SinkOutbox::create(json!({"stdout": {}}), json!({})).await.database;
    let url = database.admin_url();
    let port = nginx.port;
    let mut relay = Relay::start_in_shell(&format!(
        "pgoutbox run --url '{url}' --webhook http://127.0.0.1:{port}/hunter2"
    ));
    relay.wait_for_log(&["reading"]).await;
    database.insert("order", "a", 0).await;
    relay.wait_for_log(&["sent", "1 event"]).await;
    relay.terminate().await;
    assert!(!relay.whole_log().contains("hunter2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_keys_do_not_hold_back_a_healthy_key_on_the_same_path() {
    let (server, outbox) = set_up_webhook(json!({})).await;
    server.respond_with(|it| if event_number_in(&it.body) < 20 { 404 } else { 204 });
    let mut relay = Relay::streaming(&outbox.settings).await;
    // The events 0 to 19 have different keys, and all fail, so that the whole path looks broken.
    // The relay must still try the healthy key. A failure counts against the path only while no
    // other event is in flight, so insert the first five one at a time.
    for n in 0..5 {
        outbox.insert_many(n..n + 1).await;
        relay
            .wait_status("the event to be read", |status| {
                status["events_received"].as_u64().is_some_and(|received| received > u64::from(n))
            })
            .await;
    }
    outbox.insert_many(5..20).await;
    outbox.wait_settled_with_parked(0..20).await;
    outbox.database.insert("order", "healthy", 20).await;
    outbox.database.wait_confirmed(outbox.database.wal_end().await).await;
    assert_eq!(server.read(0).len(), 1, "the healthy event was parked without an attempt");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_key_at_the_end_of_a_backfill_holds_back_no_other() {
    let (server, outbox) = set_up_webhook(json!({"path": "/${aggregate_id}"})).await;
    server.respond_with(|it| if it.destination.contains("failing") { 503 } else { 204 });
    outbox.database.insert("order", "failing", 0).await;

    // Drop and recover the slot, so that a backfill reads the failing event.
    let drop_slot = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
                     WHERE database = current_database()";
    outbox.database.sql().run(drop_slot).await;
    let (is_recovered, output) = run_pgoutbox(&outbox.settings, "recover", &[]);
    assert!(is_recovered, "{output}");
    let relay = Relay::start(&outbox.settings);
    let has_read = async || relay.log().contains("the backfill has read all rows").then_some(());
    wait_until("the end of the backfill", has_read).await;

    outbox.database.insert("order", "healthy", 1).await;
    outbox.wait_settled_with_parked([0]).await;
    assert_dry_run_warns_of_the_parked_key(&outbox);
    server.respond_with(|_| 204);
    outbox.wait_settled_with_parked([]).await;
    assert_eq!(Vec::from_iter(server.read(0).iter().map(|it| event_number_in(&it.body))), [1, 0]);
}

/// Asserts that `resend --dry-run` warns that it may omit a key with parked events. The outbox must
/// have one delivered event of the key `healthy`, and one event of the key `failing` that a 503 has
/// parked.
fn assert_dry_run_warns_of_the_parked_key(outbox: &SinkOutbox) {
    let dry_run = |arguments: &[&str]| {
        run_pgoutbox(&outbox.settings, "resend", &[arguments, &["--dry-run"]].concat())
    };
    for arguments in [["--all", "--strict"], ["--key", "failing"]] {
        let (passed, output) = dry_run(&arguments);
        assert!(!passed && output.contains("may be omitted"), "{output}");
    }

    // Without `--strict`, the dry run passes and counts both keys. The 503 may be an outage of the
    // receiver, in which case a real resend would wait and then send the key `failing` too.
    let (passed, output) = dry_run(&["--all"]);
    assert!(passed && output.contains("resend      2 events of 2 keys"), "{output}");
    assert!(output.contains("may omit    1 event whose key has parked events"), "{output}");

    let (passed, output) = dry_run(&["--key", "healthy", "--strict"]);
    assert!(passed, "{output}");
}

/// A polled row without a creation time has no stable timestamp, but its `webhook-id` must be the
/// same after a restart.
#[tokio::test(flavor = "multi_thread")]
async fn a_polled_text_row_without_a_time_has_a_charset_and_keeps_its_id() {
    let (server, outbox) = set_up_webhook(json!({})).await;
    // The first route uses CloudEvents' binary mode, in which the request's content type describes
    // the payload itself.
    let routes = json!([
        {"match": {"aggregate_type": "binary"}, "cloudevents": {"source": "/"}},
        {"cloudevents": {"source": "/", "mode": "structured"}},
    ]);
    let settings =
        outbox.settings.clone().with("source.postgres.mode", "table").with("routes", routes);

    // Set the outbox up again for polling, which needs the column `xid`. It also gets a text
    // payload and loses its creation time.
    Relay::run_command_line(
        &outbox.settings,
        &format!("pgoutbox drop --force --url {}", outbox.database.admin_url()),
    );
    outbox.database.sql().run("ALTER TABLE outbox DROP created_at, ALTER payload TYPE text, ADD xid xid8 DEFAULT pg_current_xact_id()").await;
    Relay::init(&settings, &outbox.database.admin_url());

    // Record each request's `webhook-id`, and leave it unanswered, so that the next relay sends the
    // event again. A request whose ID cannot be recorded gets 500, so it is not delivered either.
    let (sender, mut ids) = tokio::sync::mpsc::channel(8);
    server.respond_with(move |request| {
        let webhook_id = request.headers["webhook-id"].clone();
        if sender.try_send(webhook_id).is_ok() { HANG } else { 500 }
    });
    let mut relay = Relay::streaming(&settings).await;
    outbox.database.insert("binary", "a", 0).await;
    outbox.database.insert("structured", "b", 1).await;
    let original_ids =
        with_stall_timeout("both requests", async { [ids.recv().await, ids.recv().await] }).await;

    relay.kill();
    server.respond_with(|_| 204);
    let _relay = Relay::streaming(&settings).await;
    let redelivered =
        wait_until("both events", async || Some(server.read(0)).filter(|it| it.len() == 2)).await;
    assert!(
        redelivered
            .iter()
            .all(|request| original_ids.contains(&request.headers.get("webhook-id").cloned()))
    );
    assert!(
        redelivered
            .iter()
            .any(|request| request.headers["content-type"] == "text/plain; charset=utf-8")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_tunnel_and_unusable_certificates_are_explained() {
    // The certificate of the relay's own HTTP endpoint has expired, and the receiver presents a CA
    // certificate as its own.
    let endpoint = Certificates::new("own", "127.0.0.1");
    let receiver = Certificates::new("hook", "127.0.0.1");
    endpoint.reissue_server_certificate("127.0.0.1", |params| {
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    });
    receiver.reissue_server_certificate("127.0.0.1", |params| {
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    });
    let server = Nginx::start(&format!(
        "ssl_certificate {:?}; ssl_certificate_key {:?};",
        receiver.certificate(),
        receiver.key()
    ));
    let proxy = Nginx::start("return 403;");
    let outbox = SinkOutbox::create(
        json!({"http": {"url": "https://hooks.invalid"}}),
        json!({"sink": "out"}),
    )
    .await;
    let direct = json!({"url": format!("https://127.0.0.1:{}", server.port), "tls": {"ca_file": receiver.ca_certificate()}});
    let settings = outbox
        .settings
        .clone()
        .with("sinks.out.http", direct)
        .with("http.tls", json!({"cert_file": endpoint.certificate(), "key_file": endpoint.key()}));

    // With the original settings, the relay asks the proxy for a tunnel, and is refused.
    let proxy_url = format!("http://127.0.0.1:{}", proxy.port);
    let mut relay = Relay::start_with(
        &outbox.settings,
        /* arguments */ &[],
        &[("HTTPS_PROXY", &proxy_url)],
    );
    relay.wait_for_log(&["refused a tunnel to `hooks.invalid:443`"]).await;

    // With the direct connection, `check` explains both certificate problems.
    let (_, output) = run_pgoutbox(&settings, "check", &[]);
    // `CA:FALSE` is the basic constraint that the fix for the receiver's certificate asks for.
    for text in ["CA:FALSE", "expired on Jan"] {
        assert!(output.contains(text), "{text}: {output}");
    }
}
