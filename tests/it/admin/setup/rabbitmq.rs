//! Tests what `check` reports about RabbitMQ's exchanges, bindings and queues before any event is
//! sent.
//!
//! `EXCHANGE` is the exchange of the catch-all route. The JSON passed to `create_exchange` and
//! `create_queue` has their AMQP arguments. `bind` takes an exchange, a queue and a binding key.

use serde_json::json;

use super::{CheckReport, check, init};
use crate::support::{Database, EXCHANGE, QueueKind, Rabbit, RabbitVersion, Settings};

on_rabbitmq!(
    check_reports_unbound_routing_keys_and_queues_that_drop_messages,
    check_reports_what_it_cannot_verify_without_the_management_api,
    check_reads_every_page_and_follows_alternate_exchanges,
    check_follows_routes_and_dead_letters_while_the_outbox_is_empty,
    check_names_a_header_that_is_bound_with_a_number,
);

async fn check_reports_unbound_routing_keys_and_queues_that_drop_messages(version: RabbitVersion) {
    let fixture = Fixture::new(version, "bound").await;
    // `check` derives three routing keys from these rows. The fourth is the constant `work` of the
    // first route.
    for event_type in ["made", "made", "lost", "stored"] {
        fixture.insert(event_type).await;
    }
    fixture.rabbit.create_exchange(EXCHANGE, "topic", json!({}));
    let rabbit = &fixture.rabbit;
    rabbit.create_queue("small", QueueKind::Classic, json!({"x-max-length": 5}));
    rabbit.create_queue("kept", QueueKind::Quorum, json!({"x-dead-letter-exchange": "late"}));
    rabbit.create_queue("work", QueueKind::Classic, json!({"x-message-ttl": 1000}));
    rabbit.bind(EXCHANGE, "small", "payment.made");
    // `*` is a wildcard only as a whole word, so `payment.stored` matches only the second of these
    // patterns.
    rabbit.bind(EXCHANGE, "kept", "payment.st*");
    rabbit.bind(EXCHANGE, "kept", "*.stored");

    let report = check(&fixture.settings).await;
    let unroutable_error = format!(
        "sink `tasks` no queue is bound to exchange `{EXCHANGE}` for the routing key `payment.lost`: \
         the broker would return these events as unroutable"
    );
    assert_eq!(report.findings("error"), [unroutable_error]);
    assert_eq!(
        queue_warnings(&report),
        [
            "sink `tasks` queue `kept` drops its dead letters: its dead letter exchange `late` does \
             not exist",
            "sink `tasks` queue `small` drops its oldest message when it is full (`x-overflow` is \
             `drop-head`, the default)",
            "sink `tasks` queue `work` drops expired messages (`x-message-ttl`) and has no \
             dead letter exchange",
        ]
    );
    let binding_finding = "sink `tasks` 3 of 4 routing keys are bound to queues: kept, small, work";
    assert!(report.findings("ok").contains(&binding_finding.to_owned()), "{report:?}");

    // This pattern also matches `payment.lost`.
    rabbit.bind(EXCHANGE, "kept", "payment.#");
    let report = check(&fixture.settings).await;
    assert_eq!(report.findings("error"), [] as [&str; 0]);
}

async fn check_reports_what_it_cannot_verify_without_the_management_api(version: RabbitVersion) {
    let fixture = Fixture::new(version, "unknown").await;
    // The missing exchange is an error, because `run` would not start without it.
    let report = check(&fixture.settings).await;
    let missing = report.findings("error");
    assert!(missing.iter().any(|line| line.contains(EXCHANGE)), "{missing:?}");

    fixture.rabbit.create_exchange(EXCHANGE, "topic", json!({}));
    let report = check(&fixture.without_management).await;
    assert_eq!(report.findings("error"), [] as [&str; 0]);
    // A finding with the severity `ok` and a fix is printed as a note.
    let fix = report.expect_finding_and_get_fix("ok", &["bindings and queues are not checked"]);
    assert!(fix.contains("`management: {url: …}`"), "{fix}");

    // Without credentials for the management API, `check` uses the relay's user, who has no access
    // to it.
    let api = json!({"url": fixture.rabbit.node().management.url()});
    let as_relay_user = fixture.without_management.with("sinks.tasks.rabbitmq.management", api);
    let report = check(&as_relay_user).await;
    let fix = report
        .expect_finding_and_get_fix("warning", &["is not authorized to read the management API"]);
    assert!(fix.contains("rabbitmqctl set_user_tags"), "{fix}");
}

async fn check_reads_every_page_and_follows_alternate_exchanges(version: RabbitVersion) {
    let fixture = Fixture::new(version, "pages").await;
    fixture.insert("made").await;
    let rabbit = &fixture.rabbit;
    // These 500 exchanges fill the first page of the management API's listing.
    let exchange = |n| json!({"name": format!("a{n}"), "type": "direct", "durable": false, "auto_delete": false, "arguments": {}});
    let exchanges: Vec<_> = (0..500).map(exchange).collect();
    rabbit
        .node()
        .management
        .post(&["definitions", rabbit.name()], &json!({"exchanges": exchanges}));
    rabbit.create_exchange(EXCHANGE, "topic", json!({"alternate-exchange": "the/rest"}));
    rabbit.create_exchange("the/rest", "fanout", json!({}));
    rabbit.create_queue("rest", QueueKind::Classic, json!({}));
    // The fixture's first route needs this queue.
    rabbit.create_queue("work", QueueKind::Classic, json!({}));
    rabbit.bind("the/rest", "rest", "");

    let report = check(&fixture.settings).await;
    assert_eq!(report.findings("error"), [] as [&str; 0]);
    assert!(
        report.findings("ok").iter().any(|line| line.contains("bound to queues: rest")),
        "{report:?}"
    );
}

async fn check_follows_routes_and_dead_letters_while_the_outbox_is_empty(version: RabbitVersion) {
    let fixture = Fixture::new(version, "empty").await;
    let rabbit = &fixture.rabbit;
    rabbit.create_exchange(EXCHANGE, "topic", json!({}));
    rabbit.create_queue("work", QueueKind::Classic, json!({}));
    let expiring = json!({"x-message-ttl": 1000, "x-dead-letter-exchange": "dead"});
    rabbit.create_queue("mail", QueueKind::Classic, expiring);
    rabbit.bind(EXCHANGE, "mail", "order.*");
    let report = check(&fixture.settings).await;
    report.expect_finding_and_get_fix("warning", &["queue `mail`", "`dead` does not exist"]);
    report.expect_finding_and_get_fix("ok", &["route 2", "are not checked"]);

    rabbit.create_exchange("dead", "fanout", json!({}));
    let report = check(&fixture.settings).await;
    report.expect_finding_and_get_fix("warning", &["queue `mail`", "`dead` has no queue"]);

    rabbit.create_queue("small", QueueKind::Classic, json!({"x-max-length": 5}));
    rabbit.bind("dead", "small", "");
    let warnings = queue_warnings(&check(&fixture.settings).await);
    let [warning] = &warnings[..] else { panic!("{warnings:#?}") };
    assert!(warning.contains("queue `small` drops its oldest message"), "{warning}");
}

async fn check_names_a_header_that_is_bound_with_a_number(version: RabbitVersion) {
    let fixture = Fixture::new(version, "headers").await;
    let rabbit = &fixture.rabbit;
    rabbit.create_exchange(EXCHANGE, "headers", json!({}));
    rabbit.create_queue("work", QueueKind::Classic, json!({}));
    let binding = json!({"routing_key": "", "arguments": {"version": 2}});
    let path = ["bindings", rabbit.name(), "e", EXCHANGE, "q", "work"];
    rabbit.node().management.post(&path, &binding);

    let report = check(&fixture.settings).await;
    let fix = report.expect_finding_and_get_fix("warning", &["`version`", "headers as text"]);
    assert!(fix.contains(r#"`"2"`"#), "{fix}");
}

fn queue_warnings(report: &CheckReport) -> Vec<String> {
    let warnings = report.findings("warning").into_iter();
    warnings.filter(|line| line.starts_with("sink `tasks` queue")).collect()
}

/// An initialized outbox and an empty virtual host. No relay is running.
struct Fixture {
    /// The configuration with the administrator's credentials for the management API.
    settings: Settings,
    without_management: Settings,
    database: Database,
    rabbit: Rabbit,
}

impl Fixture {
    /// Creates the fixture. `name_hint` becomes part of the names of the database and the virtual
    /// host.
    async fn new(version: RabbitVersion, name_hint: &str) -> Self {
        let database = Database::create(version.postgres(), name_hint).await;
        database.create_outbox().await;
        let rabbit = Rabbit::create(version, name_hint);
        let api = json!({
            "url": rabbit.node().management.url(), "username": "guest", "password": "guest",
        });
        let routes = json!([
            {"match": {"aggregate_type": "task"}, "exchange": "", "routing_key": "work"},
            {"exchange": EXCHANGE, "routing_key": "${aggregate_type}.${event_type}"},
        ]);
        let without_management = Settings::rabbit(&database, &rabbit).with("routes", routes);
        let settings = without_management.clone().with("sinks.tasks.rabbitmq.management", api);
        init(&database, &settings, &[]).await;
        database.sql().run("GRANT SELECT ON outbox TO PUBLIC").await;
        Self { settings, without_management, database, rabbit }
    }

    /// Inserts an event whose routing key is `payment.{event_type}`.
    async fn insert(&self, event_type: &str) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             VALUES ('payment', 'a', '{event_type}', '{{}}')"
        );
        self.database.sql().run(&insert).await;
    }
}
