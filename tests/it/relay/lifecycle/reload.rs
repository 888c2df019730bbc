//! Tests configuration reloads on SIGHUP, and password rotation, which needs no reload. An invalid
//! configuration must leave the running relay unchanged.

use std::fs;
use std::net::TcpListener;

use serde_json::json;
use tempfile::TempDir;

use super::{Fixture, assert_state_and_readiness, payloads, wait_metric};
use crate::checker::{Workload, judge_topics, read_all_committed};
use crate::support::{Database, Reader, Relay, Server, Settings, Webhook, deduplicated_texts};

in_fast_suite!(a_reload_that_adds_a_missing_route_ends_the_halt);
on_postgres!(
    a_reload_under_load_loses_and_repeats_nothing,
    counters_survive_a_reload,
    a_wrong_configuration_changes_nothing_and_says_why,
    a_reload_may_name_a_topic_that_the_brokers_create,
    a_rotated_secret_applies_no_edit_of_the_file,
    a_reload_applies_an_edit_of_the_extended_file,
    a_password_that_is_rotated_in_its_file_is_used_without_a_restart,
    password_rotation_under_load_does_not_end_the_session
);

// These labels select a series of `pgoutbox_reloads_total`.
const APPLIED: &[&str] = &["outcome=\"applied\""];
// A reload is refused if its configuration is invalid or fails the checks.
const REFUSED: &[&str] = &["outcome=\"refused\""];

/// One process applies five reloads, each with a different window size, and every event arrives
/// exactly once.
async fn a_reload_under_load_loses_and_repeats_nothing(server: Server) {
    let mut fixture = Fixture::new(server, "reload").await;
    // An event that is left unconfirmed must show as a duplicate.
    fixture.settings = fixture.settings.without_duplicate_prevention();
    let workload = Workload::endless();
    let load = workload.start(&fixture.database).await;
    let mut reader = Reader::new(&fixture.topics);
    let relay = Relay::streaming(&fixture.settings).await;
    for round in 1..=5_u32 {
        // Wait for more events, so that each reload happens while the relay is delivering.
        reader.read_count(reader.records().len() + 100);
        let window = json!({"events": 1000 + round});
        relay.reload(&fixture.settings.clone().with("source.postgres.window", window));
        wait_metric(&relay, "pgoutbox_reloads_total", APPLIED, f64::from(round)).await;
    }

    let history = load.stop().await;
    let report = judge_topics(&history, read_all_committed(&history, &mut reader), &fixture.topics);
    report.assert_clean();
    assert_eq!(report.duplicates, 0);
    assert_eq!(relay.metric("pgoutbox_reloads_total", REFUSED).await, Some(0.0));
}

/// The first reload keeps the sink, and the second one replaces it with a sink of another name.
async fn counters_survive_a_reload(server: Server) {
    const DELIVERED: &str = "pgoutbox_events_delivered_total";
    let database = Database::create(server, "counters").await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database);
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    database.insert("order", "a", 1).await;
    database.wait_confirmed(database.wal_end().await).await;
    let before = relay.status().await.unwrap();

    relay.reload(&settings);
    wait_metric(&relay, "pgoutbox_reloads_total", APPLIED, 1.0).await;
    assert_eq!(relay.metric(DELIVERED, &["sink=\"out\""]).await, Some(1.0));
    database.insert("order", "a", 2).await;
    database.wait_confirmed(database.wal_end().await).await;
    let after = relay.wait_status("both events", |it| it["sinks"][0]["delivered"] == 2).await;
    assert_eq!(after["events_received"], 2);
    assert_eq!(after["process_started_at"], before["process_started_at"]);
    assert_ne!(after["started_at"], before["started_at"]);

    relay.reload(&settings.with("sinks", json!({"other": {"stdout": {}}})));
    wait_metric(&relay, "pgoutbox_reloads_total", APPLIED, 2.0).await;
    assert_eq!(relay.metric(DELIVERED, &["sink=\"out\""]).await, None);
    assert_eq!(relay.metric(DELIVERED, &["sink=\"other\""]).await, Some(0.0));
    assert_eq!(relay.metric("pgoutbox_events_received_total", &[]).await, Some(2.0));
}

/// The configurations have an unknown key, a changed relay name, an unreachable broker, a changed
/// publication and an HTTP address that is in use. The relay logs each cause, and keeps its
/// configuration and its replication connection.
async fn a_wrong_configuration_changes_nothing_and_says_why(server: Server) {
    let fixture = Fixture::new(server, "wrong").await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    let walsender_pid = fixture.database.walsender().await.unwrap().pid;
    let settings = || fixture.settings.clone();
    let other_listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let address_in_use = other_listener.local_addr().unwrap().to_string();
    let wrong = [
        (settings().with("rotues", json!([])), "`rotues`"),
        (settings().with("name", "other"), "`other`"),
        (settings().with("sinks.events.kafka.brokers", json!(["127.0.0.1:1"])), "127.0.0.1:1"),
        (settings().with("source.postgres.publication", "nothing"), "`nothing`"),
        (
            settings().with("http.listen", address_in_use.as_str()),
            &format!("cannot listen on `{address_in_use}` (`http.listen`)"),
        ),
    ];

    for (round, (settings, expected_in_log)) in (1_u32..).zip(&wrong) {
        relay.reload(settings);
        wait_metric(&relay, "pgoutbox_reloads_total", REFUSED, f64::from(round)).await;
        relay.wait_for_log(&["keeping the current one", expected_in_log]).await;
        fixture.write_events(round..=round).await;
        fixture.wait_all_confirmed().await;
        assert_state_and_readiness(&relay, "streaming", /* HTTP status */ 200).await;
    }
    assert_eq!(fixture.database.walsender().await.unwrap().pid, walsender_pid);
    let mut reader = Reader::new(&fixture.topics);
    reader.read_count(wrong.len());
    assert_eq!(deduplicated_texts(reader.records()), payloads(1..=5));

    // A valid configuration is still accepted afterwards, even one that moves the HTTP endpoint.
    let moved = settings().with_free_http_port();
    relay.reload(&moved);
    relay.use_http_port_of(&moved);
    wait_metric(&relay, "pgoutbox_reloads_total", APPLIED, 1.0).await;
    relay.wait_state("streaming").await;
}

/// An event that matches no route halts the relay, until a reload adds a route for it.
async fn a_reload_that_adds_a_missing_route_ends_the_halt(server: Server) {
    let fixture = Fixture::new(server, "mended").await;
    let orders = json!([{"match": {"aggregate_type": "order"}, "sink": "events",
        "topic": fixture.topics.name("order")}]);
    let orders_only = fixture.settings.clone().with("routes", orders).halting();
    let mut relay = Relay::streaming(&orders_only).await;
    fixture.write_events(1..=1).await;
    fixture.database.insert("payment", /* key */ "a", /* event number */ 2).await;
    relay.wait_state("halted").await;

    fixture.topics.create("payment", /* partitions */ 1, /* replicas */ 1, &[]).await;
    // The fixture's own settings route every aggregate type to a topic of that name.
    relay.reload(&fixture.settings);
    wait_metric(&relay, "pgoutbox_reloads_total", APPLIED, 1.0).await;
    relay.wait_state("streaming").await;
    fixture.wait_all_confirmed().await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_until("both events", |all| deduplicated_texts(all).len() == 2);
    assert_state_and_readiness(&relay, "streaming", /* HTTP status */ 200).await;
}

/// The test broker creates topics on first use. The check that precedes a reload does not trigger
/// that, so it finds the new topic missing. It must accept the configuration nevertheless, and the
/// broker creates the topic when the reloaded relay uses it.
async fn a_reload_may_name_a_topic_that_the_brokers_create(server: Server) {
    let fixture = Fixture::new(server, "created").await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    let fresh = json!([{"sink": "events", "topic": fixture.topics.name("fresh")}]);
    relay.reload(&fixture.settings.clone().with("routes", fresh));
    wait_metric(&relay, "pgoutbox_reloads_total", APPLIED, 1.0).await;
    relay.wait_state("streaming").await;
    fixture.write_events(1..=1).await;
    fixture.wait_all_confirmed().await;
    assert!(fixture.topics.exists("fresh"));
}

/// The file has an unfinished route, which would drop every event, when the webhook's token is
/// rotated. A refused edit also stays reported through the next rotation.
async fn a_rotated_secret_applies_no_edit_of_the_file(server: Server) {
    let database = Database::create(server, "unfinished").await;
    database.create_outbox().await;
    let webhook = Webhook::start().await;
    let folder = TempDir::new().unwrap();
    let token_file = folder.path().join("token");
    fs::write(&token_file, "first").unwrap();
    let sink = json!({"http": {
        "url": format!("http://127.0.0.1:{}/", webhook.port()),
        "bearer_token": format!("${{file:{}}}", token_file.display()),
    }});
    let settings = Settings::stdout(&database).with("sinks.out", sink);
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    relay.rewrite_config(&settings.clone().with("routes", json!([{"drop": true}])));
    fs::write(&token_file, "second").unwrap();
    wait_metric(&relay, "pgoutbox_reloads_total", APPLIED, 1.0).await;
    database.insert("order", "a", 1).await;
    database.wait_confirmed(database.wal_end().await).await;
    let requests = webhook.requests();
    assert!(requests.iter().any(|it| it.head.contains("Bearer second")), "{requests:?}");

    relay.reload(&settings.clone().with("misspelled", true));
    wait_metric(&relay, "pgoutbox_reloads_total", REFUSED, 1.0).await;
    fs::write(&token_file, "third").unwrap();
    let is_applied = |status: &serde_json::Value| status["reload"]["outcome"] == "applied";
    let status = relay.wait_status("the second rotation", is_applied).await;
    assert!(status["reload"]["refused_since"].is_string(), "{status}");
}

/// The relay inherits a top-level header and a secret. Its own file never changes.
async fn a_reload_applies_an_edit_of_the_extended_file(server: Server) {
    let database = Database::create(server, "extends").await;
    database.create_outbox().await;
    let folder = TempDir::new().unwrap();
    let base = folder.path().join("_base.yaml");
    let write_base = |headers: &str| {
        let text = format!("headers: {headers}\r\nroutes: [{{key: '${{file:key}}'}}]\r\n");
        fs::write(&base, format!("\u{feff}{text}")).unwrap();
    };
    write_base("{region: eu, tenant: none}");
    fs::write(folder.path().join("key"), "first").unwrap();
    let settings = Settings::stdout(&database)
        .with("extends", base.to_str().unwrap())
        .with("headers", json!({"tenant": "acme"}));
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    // The automatic reload for a changed secret must not apply the edit.
    write_base("{region: us}");
    fs::write(folder.path().join("next_key"), "second").unwrap();
    fs::rename(folder.path().join("next_key"), folder.path().join("key")).unwrap();
    wait_metric(&relay, "pgoutbox_reloads_total", APPLIED, 1.0).await;
    database.insert("order", "a", 1).await;
    let event = relay.wait_printed(1).await.remove(0);
    assert_eq!(event["key"], "second");
    assert_eq!(event["headers"]["region"], "eu");
    assert_eq!(event["headers"]["tenant"], "acme");
    database.wait_confirmed(database.wal_end().await).await;

    relay.signal("HUP");
    wait_metric(&relay, "pgoutbox_reloads_total", APPLIED, 2.0).await;
    database.insert("order", "a", 2).await;
    assert_eq!(relay.wait_printed(2).await[1]["headers"]["region"], "us");
    let shown = Relay::subcommand(&settings, "config", &["show"]).stdout;
    let shown = String::from_utf8(shown).unwrap();
    assert!(shown.contains("region: us") && !shown.contains("extends:"), "{shown}");

    // The parser finds the first mistake, and only the table shows the second.
    for (round, headers) in (1_u32..).zip(["{region: [us]}", "{region: '${regoin}'}"]) {
        write_base(headers);
        relay.signal("HUP");
        wait_metric(&relay, "pgoutbox_reloads_total", REFUSED, f64::from(round)).await;
    }
    relay.wait_for_log(&["_base.yaml:1:19:", "`headers.region`"]).await;
    relay.wait_for_log(&["_base.yaml:1:19:", "has no column `regoin`"]).await;

    write_base("{region: [us]}");
    let report = Relay::subcommand(&settings, "config", &["validate"]);
    assert_eq!(report.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&report.stdout).contains("_base.yaml:1:19"), "{report:?}");
}

/// The role's password changes before the password file does. The relay loses its connection in
/// between and halts, and reconnects once the file has the new password.
async fn a_password_that_is_rotated_in_its_file_is_used_without_a_restart(server: Server) {
    let fixture = Fixture::new(server, "rotated").await;
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("password");
    // The role's initial password is `relay`.
    fs::write(&file, "relay\n").unwrap();
    let password = format!("${{file:{}}}", file.display());
    let settings = fixture.settings.clone().with("source.postgres.password", password);
    // Short waits make the relay retry its login at least every 3 s.
    let mut relay = Relay::streaming(&settings.with_short_waits()).await;
    fixture.write_events(1..=1).await;
    fixture.wait_all_confirmed().await;

    let sql = fixture.database.sql();
    let role = fixture.database.name();
    sql.run(&format!("ALTER ROLE {role} PASSWORD 'new'")).await;
    let pid = fixture.database.walsender().await.unwrap().pid;
    sql.run(&format!("SELECT pg_terminate_backend({pid})")).await;
    relay.wait_state("halted").await;
    fixture.write_events(2..=2).await;
    fs::write(&file, "new\n").unwrap();
    fixture.wait_all_confirmed().await;
    relay.wait_state("streaming").await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_count(2);
    assert_eq!(deduplicated_texts(reader.records()), payloads(1..=2));
}

/// The password comes first from a file and then from a command. Rotating it causes no reconnect
/// and no duplicates, the next connection uses the newest password, and the passwords are not
/// logged.
async fn password_rotation_under_load_does_not_end_the_session(server: Server) {
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("password");
    for (key, value) in [
        ("source.postgres.password", json!(format!("${{file:{}}}", file.display()))),
        ("source.postgres.password_command", json!(["cat", file])),
    ] {
        let fixture = Fixture::new(server, "passwords").await;
        let sql = fixture.database.sql();
        let role = fixture.database.name();
        let rotate = async |password: &str| {
            sql.run(&format!("ALTER ROLE {role} PASSWORD '{password}'")).await;
            fs::write(&file, password).unwrap();
        };

        rotate("first").await;
        let mut relay = Relay::streaming(&fixture.settings.clone().with(key, value)).await;
        let walsender_pid = fixture.database.walsender().await.unwrap().pid;
        let load = Workload::endless().start(&fixture.database).await;
        let mut reader = Reader::new(&fixture.topics);
        for round in 1..=10 {
            rotate(&format!("hush {round}")).await;
            reader.read_count(reader.records().len() + 100);
        }

        let history = load.stop().await;
        let report =
            judge_topics(&history, read_all_committed(&history, &mut reader), &fixture.topics);
        report.assert_clean();
        assert_eq!(report.duplicates, 0);
        assert_eq!(fixture.database.walsender().await.unwrap().pid, walsender_pid);
        // No rotation has triggered a reload.
        assert_eq!(relay.counter("pgoutbox_reloads_total", APPLIED).await, 0.0);

        // Force a new connection, which succeeds only with the newest password.
        sql.run(&format!("SELECT pg_terminate_backend({walsender_pid})")).await;
        fixture.write_events(1..=1).await;
        fixture.wait_all_confirmed().await;
        assert_eq!(relay.terminate().await.code(), Some(0));
        assert!(!relay.whole_log().contains("hush"));
    }
}
