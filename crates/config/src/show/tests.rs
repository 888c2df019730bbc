//! Tests that the output of `config show` includes the defaults, can be parsed again, and reveals
//! no secret.
//!
//! Every secret in these tests is `hush`, so that a leak is easy to detect. The command prints
//! `Config::redacted_yaml`.

use serde_json::Value;

use crate::Config;
use crate::tests::{FULL_CONFIG, RABBITMQ_CONFIG, SLOT_LINE, config_text, parse};

#[test]
fn the_output_includes_the_defaults() {
    let config = parse("source: {postgres: {url: postgres://localhost/shop}}").unwrap();
    insta::assert_snapshot!(config.redacted_yaml, @r#"
    name: pgoutbox
    source:
      postgres:
        url: postgres://localhost/shop
        mode: wal
        poll_interval: 1s
        publication: pgoutbox
        origin: any
        large_transactions: spill
        wal_budget: auto
        on_slot_lost: halt
        tables:
        - public.outbox
        window:
          bytes: 16MiB
          events: 15000
        max_event_size: 16MiB
        gather: auto
        receipts: auto
        receipt_retention: 1d
        audit_budget: 12GiB
    sinks:
      stdout:
        stdout: {}
    routes:
    - topic: outbox.event.${aggregate_type}
      key: ${aggregate_id}
      headers:
        id: ${id}
        eventType: ${event_type}
      refused: park
      timestamp: auto
      empty_payload: keep
    on_unmatched: park
    parking:
      max_events: 200000
      max_bytes: 1GiB
    on_halt: stay
    grace_period: 25s
    max_delay: 40ms
    http:
      listen: 127.0.0.1:7432
      show_payloads: false
    monitor:
      interval: 5s
      all_slots: false
    alerts:
      repeat: 1m
      runbooks: docs/runbooks
      defaults: "on"
    "#);
}

#[test]
fn parsing_the_output_yields_the_same_output() {
    // These are the complete sample configurations of the parser's own tests.
    for text in [FULL_CONFIG, RABBITMQ_CONFIG] {
        let shown = parse(text).unwrap().redacted_yaml;
        assert_eq!(parse(&shown).unwrap().redacted_yaml, shown);
    }
}

/// Each default in the tables of docs/configuration.md must equal the one that `config show`
/// prints.
#[test]
fn the_documented_defaults_match_the_parser() {
    /// Returns the first value at `path`, in which `NAME` matches any key of a map, and `[]` any
    /// item of a list.
    fn find<'a>(value: &'a Value, path: &[&str]) -> Option<&'a Value> {
        match path {
            [] => Some(value),
            ["NAME", rest @ ..] => value.as_object()?.values().find_map(|child| find(child, rest)),
            ["[]", rest @ ..] => value.as_array()?.iter().find_map(|child| find(child, rest)),
            [key, rest @ ..] => find(value.get(key)?, rest),
        }
    }

    // The configuration has every kind of sink and route, so that all their defaults appear. Those
    // of a table's settings appear only if `tables` does not have its own default.
    let shown = ["", "    tables: [{table: a.b}]\n"].map(|tables| {
        let text = config_text(
            &format!("{SLOT_LINE}    messages: [{{prefix: a}}]\n{tables}"),
            "sinks: {a: {kafka: {brokers: h:1}}, b: {rabbitmq: {url: amqp://h}}, \
             c: {http: {url: http://h}}, d: {nats: {servers: h}}, e: {sqs: {}}}\n\
             routes: [{match: {x: y}, sink: a}, {match: {x: c}, sink: c}, {match: {x: d}, sink: d}, \
             {match: {x: e}, sink: e, queue: q}, {sink: b}]\n",
        );
        serde_saphyr::from_str::<Value>(&parse(&text).unwrap().redacted_yaml).unwrap()
    });

    // A table row is checked if its first two cells, the key and the default, are each a single
    // code span.
    let documentation = std::fs::read_to_string("../../docs/configuration.md").unwrap();
    let mut checked = 0;
    for row in documentation.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split(" | ").collect();
        let code_span = |cell: &str| {
            let text = cell.trim_start_matches("| ").strip_prefix('`')?.strip_suffix('`')?;
            (!text.contains('`')).then(|| text.to_owned())
        };
        let (Some(key), Some(default)) = (code_span(cells[0]), code_span(cells[1])) else {
            continue;
        };
        // This makes `[]` a path segment of its own, so `routes[].key` is split into `routes`, `[]`
        // and `key`.
        let path = key.replace("[]", ".[]");
        let segments: Vec<_> = path.split('.').collect();
        let found = shown.iter().find_map(|value| find(value, &segments));
        assert_eq!(found, Some(&serde_saphyr::from_str(&default).unwrap()), "{key}");
        checked += 1;
    }
    // A change in the table's format must not let the test pass without checking anything.
    assert!(checked > 15, "only {checked} rows");
}

/// The secrets are written as literals, as variables, as defaults of variables, and within URLs.
#[test]
fn the_output_contains_no_secret() {
    let env = |name: &str| match name {
        "URL" => Some("postgres://relay:hush@db/shop".to_owned()),
        "SECRET" => Some("hush".to_owned()),
        _ => None,
    };
    let text = r#"
source: {postgres: {url: "${env:URL}", password: "${env:SECRET}", slot: s}}
sinks:
  events:
    kafka:
      brokers: ["k:9092"]
      properties: {sasl.mechanism: PLAIN, sasl.username: me, sasl.password: hush, ssl.key.pem: hush}
  tasks:
    rabbitmq:
      url: ["amqps://relay:hush@one/%2f", "amqps://relay:${env:SECRET}@two"]
      password: hush
      management: {url: "http://one:15672", username: me, password: "${env:UNSET:-hush}"}
routes: [{sink: events}]
alerts:
  alertmanager: [{url: "http://am:9093", username: me, password: hush}, "http://me:hush@am:9093"]
  webhook: {url: "https://hooks.example.com/hush?key=hush", bearer_token: hush}
"#;
    let shown = Config::parse(text, /* file */ None, &env).unwrap().redacted_yaml;
    assert!(!shown.contains("hush"), "{shown}");
    let hidden = shown.lines().filter(|line| line.contains("***") || line.contains("${env:"));
    insta::assert_snapshot!(hidden.map(str::trim).collect::<Vec<_>>().join("\n"), @r#"
    url: postgres://relay:***@db/shop
    password: ${env:SECRET}
    sasl.password: "***"
    ssl.key.pem: "***"
    - amqps://relay:***@one/%2f
    - amqps://relay:***@two
    password: "***"
    password: "***"
    password: "***"
    - http://am:9093/***
    url: https://hooks.example.com/***
    bearer_token: "***"
    "#);

    for url in ["host=db user=me password = 'hush'", "postgres://me@db/shop?password=hush"] {
        let config = parse(&format!("source: {{postgres: {{url: \"{url}\"}}}}")).unwrap();
        assert!(!config.redacted_yaml.contains("hush"), "{}", config.redacted_yaml);
    }
}

#[test]
fn passwords_in_other_drivers_connection_strings_are_hidden() {
    for url in [
        "Host=db;Username=relay;Password=hush",
        "Host=db; PWD = hush;Username=relay",
        "Psw=hush;Host=db",
        "jdbc:postgresql://db/shop?user=relay&password=hush",
        "postgresql+psycopg://relay:hush@db/shop",
    ] {
        let text = format!("source: {{postgres: {{url: '{url}'}}}}");
        let shown =
            Config::parse(&text, /* file */ None, /* env */ &|_| None).unwrap().redacted_yaml;
        assert!(!shown.contains("hush"), "{shown}");
    }
}

#[test]
fn the_digest_ignores_only_secrets_and_the_settings_of_one_instance() {
    // Instances compare their configurations by `digest`. They may differ in `http` and
    // `alerts.labels`, so it ignores those. It also ignores whether a default is written out, as
    // with `max_delay: 40ms`.
    let digest = |password: &str, settings: &str| {
        let text = format!(
            "{{source: {{postgres: {{url: 'postgres://me:{password}@db/shop'}}}}, {settings}}}"
        );
        Config::parse(&text, /* file */ None, /* env */ &|_| None).unwrap().digest
    };
    let original = digest("hush", "http: {listen: '127.0.0.1:1'}");
    assert_eq!(digest("rotated", "http: {listen: '127.0.0.1:2'}"), original);
    assert_eq!(digest("hush", "max_delay: 40ms"), original);
    assert_ne!(digest("hush", "max_rate: 5"), original);
    assert_ne!(digest("hush", "monitor: {interval: 7s}"), original);

    let labeled = digest("hush", "alerts: {labels: {host: a}}");
    assert_eq!(labeled, original);
    assert_eq!(digest("hush", "alerts: {labels: {host: b, zone: c}}"), labeled);
    assert_ne!(digest("hush", "alerts: {labels: {host: a}, runbooks: 'https://wiki/a'}"), labeled);
}
