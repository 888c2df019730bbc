//! Tests the parsing of whole configuration files: the values that valid files yield, and the exact
//! error, with its line and column, that each invalid file gets.
//!
//! A parsed sink or header is a pair of its name and its definition. A placeholder has a name and a
//! list of filters.

use super::field::MIB;
use super::*;

/// Parses `text` as `pgoutbox.yaml`, in an environment that sets only `PASSWORD` and `BROKERS`.
pub(super) fn parse(text: &str) -> Result<Config, String> {
    let env = |name: &str| match name {
        "PASSWORD" => Some("s3cret".to_owned()),
        "BROKERS" => Some("a:9092, b:9093".to_owned()),
        _ => None,
    };
    let file = Some(PathBuf::from("pgoutbox.yaml"));
    Config::parse(text, file, &env).map_err(|error| error.to_string())
}

/// Builds a file from a minimal three-line source, followed by `postgres_lines`, which must be
/// indented by four spaces, and by `top_level_lines`.
pub(super) fn config_text(postgres_lines: &str, top_level_lines: &str) -> String {
    format!(
        "source:\n  postgres:\n    url: postgres://localhost/shop\n{postgres_lines}{top_level_lines}"
    )
}

pub(super) const SLOT_LINE: &str = "    slot: orders\n";
const KAFKA_SINK: &str = "sinks:\n  events: {kafka: {brokers: localhost:9092}}\n";

#[test]
fn the_sink_that_discards_events_is_only_for_tests_and_never_suggested() {
    let parse_sink =
        |sink: &str| parse(&config_text(SLOT_LINE, &format!("sinks: {{a: {sink}}}\n")));
    assert_eq!(parse_sink(r#"{"null": {}}"#).is_ok(), cfg!(feature = "internals"));
    for sink in ["{nul: {}}", "{elsewhere: {}}"] {
        let error = parse_sink(sink).unwrap_err();
        assert!(!error.contains("`null`"), "{error}");
    }
}

#[test]
fn a_file_with_only_a_url_gets_all_defaults() {
    let config = parse("source: {postgres: {url: postgres://localhost/shop}}").unwrap();
    assert_eq!(config.name, "pgoutbox");
    assert_eq!(config.source.postgres().unwrap().url.expose(), "postgres://localhost/shop");
    assert_eq!(config.source.postgres().unwrap().slot, None);
    assert_eq!(config.source.postgres().unwrap().publication, "pgoutbox");
    assert_eq!(config.source.postgres().unwrap().tables, [TableConfig::default()]);
    assert_eq!(config.source.limits().window_bytes, 16 * MIB);
    assert_eq!(config.source.limits().window_events, 15_000);
    assert_eq!(config.source.limits().max_event_size, 16 * MIB);
    assert_eq!(config.monitor.interval, Duration::from_secs(5));

    assert!(matches!(&*config.sinks, [(name, SinkConfig::Stdout)] if name == "stdout"));
    let [route] = &*config.routes else { panic!("one route") };
    assert!(route.matches.is_empty());
    let headers: Vec<&str> = route.headers.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(headers, ["id", "eventType"]);
    let TargetConfig::Topic { topic, key, .. } = &route.target else { panic!("a topic") };
    let key = key.as_ref().unwrap();
    // The default topic, `outbox.event.${aggregate_type}`, has a literal and a placeholder. The key
    // is only `${aggregate_id}`.
    assert_eq!((topic.parts.len(), key.parts.len()), (2, 1));

    assert_eq!(config.on_unmatched, OnUnmatched::Park);
    assert!(matches!(route.refused, RejectionPolicy::Park));
    assert_eq!(
        config.parking,
        ParkingConfig { max_events: 200_000, max_bytes: 1 << 30, max_attempts: None }
    );
    assert_eq!(config.on_halt, OnHalt::Stay);
    assert_eq!(config.grace_period, Duration::from_secs(25));
    assert_eq!(config.http_listen, Some("127.0.0.1:7432".parse().unwrap()));
}

pub(super) const FULL_CONFIG: &str = r#"
name: orders
source:
  postgres:
    url: postgres://relay@db:5432/shop?sslmode=verify-full
    password: ${env:PASSWORD}
    slot: pgoutbox
    publication: Outbox
    tables:
      - table: public.outbox
        columns: {id: event_id, aggregate_type: {value: order}}
        order_by: [tenant, aggregate_id]
      - '"Sales Ops"."OutBox"'
    window: {bytes: 8MiB, events: 100}
    max_event_size: 1MB
    wal_sender_timeout: 30s
sinks:
  events:
    kafka:
      brokers: ${env:BROKERS}
      properties: {compression.type: lz4, linger.ms: 5}
  console: {stdout: {}}
  spare: {stdout: {}}
routes:
  - match: {aggregate_type: payment, event_type: [taken, returned], tenant: {regex: "[a-c]"}}
    sink: console
  - sink: events
    topic: ${env:UNSET:-shop}.${event_type}
    key: ${tenant}/${aggregate_id}
    headers:
      source: shop$$
      position: ${@lsn}
    dead_letter: {topic: shop.dead}
on_unmatched: drop
parking: {max_events: 1000, max_bytes: 64MiB}
on_halt: exit
grace_period: 5s
http: off
monitor: {interval: 1s}
"#;

#[test]
fn a_previous_slot_needs_a_single_relay_with_another_slot() {
    let previous_slot = "    previous_slot: {name: debezium, backlog: copy}\n";
    let parse_with = |lines: &str| parse(&config_text(&format!("{previous_slot}{lines}"), ""));
    for (lines, expected) in [
        ("", "requires `slot`"),
        ("    slot: debezium\n", "must name another slot"),
        ("    slot: orders\n    mode: table\n", "requires `mode: wal`"),
        ("    slot: orders\n    shard: {of: 2}\n", "cannot be combined with `previous_slot`"),
    ] {
        let error = parse_with(lines).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn every_key_is_read() {
    let config = parse(FULL_CONFIG).unwrap();
    assert_eq!(config.name, "orders");
    let source = config.source.postgres().unwrap();
    assert_eq!(source.password, Some(PasswordSource::Fixed(Secret::new("s3cret"))));
    assert_eq!(source.slot.as_deref(), Some("pgoutbox"));
    assert_eq!(source.publication, "Outbox");
    assert_eq!((source.limits.window_bytes, source.limits.window_events), (8 * MIB, 100));
    assert_eq!(source.limits.max_event_size, 1_000_000);
    assert_eq!(source.wal_sender_timeout, Some(Duration::from_secs(30)));
    assert_eq!(config.monitor.interval, Duration::from_secs(1));
    assert_eq!(config.on_unmatched, OnUnmatched::Drop);
    assert_eq!(
        config.parking,
        ParkingConfig { max_events: 1000, max_bytes: 64 << 20, max_attempts: None }
    );
    assert_eq!(config.on_halt, OnHalt::Exit);
    assert_eq!(config.grace_period, Duration::from_secs(5));
    assert_eq!(config.http_listen, None);
    assert_eq!(config.file, Some(PathBuf::from("pgoutbox.yaml")));
}

#[test]
fn tables_keep_their_exact_names_and_columns() {
    let config = parse(FULL_CONFIG).unwrap();
    let [outbox, sales] = &*config.source.postgres().unwrap().tables else { panic!("two tables") };
    assert_eq!(outbox.columns["id"], ColumnConfig::Name("event_id".to_owned()));
    assert_eq!(outbox.columns["aggregate_type"], ColumnConfig::Value("order".to_owned()));
    assert_eq!(outbox.order_by, ["tenant", "aggregate_id"]);
    assert_eq!((sales.schema.as_str(), sales.table.as_str()), ("Sales Ops", "OutBox"));
}

#[test]
fn sinks_keep_the_files_order() {
    let config = parse(FULL_CONFIG).unwrap();
    let names: Vec<&str> = config.sinks.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["events", "console", "spare"]);
    let SinkConfig::Kafka(kafka) = &config.sinks[0].1 else { panic!("kafka") };
    assert_eq!(kafka.brokers, ["a:9092", "b:9093"]);
    assert_eq!(kafka.properties["linger.ms"].expose(), "5");
    // Any Kafka property may hold a secret, so `Debug` hides them all.
    assert_eq!(format!("{:?}", kafka.properties["linger.ms"]), "Secret(…)");
}

#[test]
fn routes_refer_to_sinks_and_keep_their_templates() {
    let config = parse(FULL_CONFIG).unwrap();
    let [first, second] = &*config.routes else { panic!("two routes") };
    // A route refers to its sink by index: `console` is 1, and `events` is 0.
    assert_eq!((first.sink, second.sink), (1, 0));
    let [exact, list, pattern] = &*first.matches else { panic!("three conditions") };
    assert!(matches!(&exact.accepts, MatchConfig::Texts(texts) if *texts == ["payment"]));
    assert!(matches!(&list.accepts, MatchConfig::Texts(texts) if texts.len() == 2));
    let MatchConfig::Regex(regex) = &pattern.accepts else { panic!("regex") };
    assert!(regex.is_match("b") && !regex.is_match("bb"), "whole match");

    let literal = |text: &str| TemplatePart::Literal(text.to_owned());
    let placeholder = |text: &str| TemplatePart::Placeholder(text.to_owned(), Vec::new());
    let TargetConfig::Topic { topic, .. } = &second.target else { panic!("a topic") };
    assert_eq!(topic.parts, [literal("shop."), placeholder("event_type")]);
    // This is where the topic's value begins in `FULL_CONFIG`, whose first line is empty.
    assert_eq!(topic.location, Location::new(28, 12));
    // The configured headers follow the two default ones, `id` and `eventType`. In a template, `$$`
    // is a literal `$`.
    let (name, source) = &second.headers[2];
    assert_eq!((name.as_str(), &*source.parts), ("source", &[literal("shop$")][..]));
    assert_eq!(second.headers[3].1.parts, [placeholder("@lsn")]);
}

#[test]
fn a_scalar_stays_the_text_that_was_written() {
    let config = parse(&config_text("    password: 0012\n", "")).unwrap();
    assert_eq!(
        config.source.postgres().unwrap().password,
        Some(PasswordSource::Fixed(Secret::new("0012")))
    );
    let config = parse(&config_text("    password: 1.10\n", "")).unwrap();
    assert_eq!(
        config.source.postgres().unwrap().password,
        Some(PasswordSource::Fixed(Secret::new("1.10")))
    );
}

#[test]
fn only_an_explicit_null_switches_a_setting_off() {
    let table = |setting: &str| format!("    tables:\n      - table: a.b\n        {setting}\n");
    let route = |setting: &str| format!("routes:\n  - topic: t\n    {setting}\n");
    let files = [
        ("routes[0].key", config_text("", &route("key: VALUE"))),
        ("routes[0].headers.eventType", config_text("", &route("headers: {eventType: VALUE}"))),
        ("columns.aggregate_id", config_text(&table("columns: {aggregate_id: VALUE}"), "")),
        ("former_columns.a", config_text(&table("former_columns:\n          a: VALUE"), "")),
    ];
    for (path, file) in files {
        for null in ["null", "~", "&anchor ~"] {
            parse(&file.replace("VALUE", null)).unwrap();
        }
        for blank in ["", "&anchor "] {
            let error = parse(&file.replace("VALUE", blank)).unwrap_err();
            assert!(error.contains(&format!("{path}` is blank")), "{error}");
        }
    }

    for empty in ["''", "${env:UNSET:-}"] {
        let error = parse(&config_text("", &route(&format!("key: {empty}")))).unwrap_err();
        assert!(error.contains("`routes[0].key` is blank"), "{error}");
    }
    // A blank section has its defaults, so it switches nothing off.
    parse(&config_text("    window:\n", "sinks:\n  out:\n    stdout:\n")).unwrap();
}

#[test]
fn yaml_anchors_and_comments_are_supported() {
    let comments = "# a\n".repeat(200);
    let text = config_text(
        SLOT_LINE,
        "sinks:\n  a: &k {kafka: {brokers: h:1}}\n  b: *k\nroutes:\n  - match: {x: y}\n    sink: a\n  - sink: b\n",
    );
    let config = parse(&format!("{comments}{text}")).unwrap();
    assert!(matches!(&config.sinks[1].1, SinkConfig::Kafka(kafka) if kafka.brokers == ["h:1"]));
}

#[test]
fn exponential_alias_expansion_is_stopped_by_the_value_limit() {
    // Each list holds ten aliases of the previous one, so the last would have 10^8 values.
    let mut text = "a: &a [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    for (name, previous) in ["b", "c", "d", "e", "f", "g", "h"].into_iter().zip("abcdefg".chars()) {
        let aliases = vec![format!("*{previous}"); 10].join(", ");
        text.push_str(&format!("{name}: &{name} [{aliases}]\n"));
    }
    let error = parse(&text).unwrap_err();
    assert!(error.ends_with("the file has more than 100000 values"), "{error}");
}

#[test]
fn nested_anchors_are_stopped_by_the_byte_limit() {
    // The parser keeps a copy of each anchored value, including the path of every item in it, such
    // as `[0][0][5]`. Here that would be 200 copies of 1,000 items, whose paths have about 600
    // bytes each.
    let anchors: String = (0..200).map(|depth| format!("&a{depth} [")).collect();
    let text = format!("{anchors}{}{}", "x, ".repeat(1000), "]".repeat(200));
    let error = parse(&text).unwrap_err();
    assert!(error.ends_with("expand to more than 32 MiB"), "{error}");
}

#[test]
fn http_can_be_off_in_two_ways() {
    let listen = |http: &str| parse(&config_text("", http)).unwrap().http_listen;
    assert_eq!(listen("http: off"), None);
    assert_eq!(listen("http: {listen: off}"), None);
    assert_eq!(listen("http: {listen: '[::]:80'}"), Some("[::]:80".parse().unwrap()));
}

/// Each file in `tests/wrong` contains one common mistake.
#[test]
fn common_mistakes_are_reported_with_their_location_and_a_correction() {
    let files = std::fs::read_dir("../../tests/wrong").unwrap().map(|entry| entry.unwrap().path());
    let shard_flag = None;
    let error = |path: PathBuf| {
        Config::load(&path, shard_flag)
            .expect_err(&path.to_string_lossy())
            .to_string()
            .replace("../../", "")
    };
    let mut errors: Vec<String> = files.map(error).collect();
    errors.sort();
    insta::assert_snapshot!(errors.join("\n"), @r#"
    tests/wrong/alert_metric.yaml:7:7: unknown metric `slot_lag`, did you mean `slot_lag_seconds`?
    tests/wrong/amqp_password.yaml:7:21: `sinks.tasks.rabbitmq.url` has an `@` after the host: in the username and password, encode `/` as `%2F` and `?` as `%3F`
    tests/wrong/broker_without_port.yaml:8:17: `sinks.events.kafka.brokers` must be `host:port`, not `kafka`
    tests/wrong/broker_without_slot.yaml:5:3: sink `events` needs `source.postgres.slot`: without a persistent slot, events written while the relay is stopped would be lost
    tests/wrong/camel_case.yaml:4:5: unknown key `maxEventSize`, did you mean `max_event_size`?
    tests/wrong/column_as_placeholder.yaml:9:16: `routes[0].partition` takes a column name, not a placeholder: write `partition_no`
    tests/wrong/column_role.yaml:7:19: unknown key `aggregatetype`, did you mean `aggregate_type`?
    tests/wrong/create_topics.yaml:9:23: unknown key `replication`, did you mean `replication_factor`?
    tests/wrong/dead_letter_as_text.yaml:9:18: `routes[0].dead_letter` must be a map, not a single value
    tests/wrong/dead_letter_for_rabbitmq.yaml:10:19: `topic` does not apply to sink `tasks`, which takes `exchange` and `routing_key`
    tests/wrong/debezium_option.yaml:5:5: unknown key `publication.name`, did you mean `publication`?
    tests/wrong/drop_with_topic.yaml:11:5: `topic` cannot be combined with `drop: true`
    tests/wrong/duration_without_unit.yaml:5:15: `grace_period` must be a duration, as in `30s`, `250ms` or `5m`
    tests/wrong/extends_itself.yaml:1:10: `extends` names `extends_itself.yaml`, which forms a cycle: a file cannot extend itself
    tests/wrong/extends_list.yaml:1:10: `extends` must be the path of one file, which may extend another
    tests/wrong/extends_missing.yaml:1:10: `extends` names `_base.yaml`, which cannot be read: No such file or directory (os error 2)
    tests/wrong/extends_misspelled.yaml:1:1: unknown key `extend`, did you mean `extends`?
    tests/wrong/extends_variable.yaml:1:10: `extends` must be a path without `${…}`
    tests/wrong/headers_as_list.yaml:4:10: `headers` must be a map, not a list
    tests/wrong/indentation.yaml:3:3: unknown key `url`, expected one of: `postgres`, `cassandra`
    tests/wrong/look_ahead.yaml:9:33: `routes[0].match.event_type.regex` uses lookahead or lookbehind, which is not supported: match the events to exclude in an earlier route
    tests/wrong/mark_with_policy.yaml:6:63: `source.postgres.tables[0].on_update` must be `ignore` when `mark` is set, because the relay updates the status column
    tests/wrong/omit_used_as_key.yaml:9:12: `routes[0].omit[0]` removes `payload.email`, but the route also sends `payload.email`: remove one of them
    tests/wrong/omit_without_column.yaml:9:12: `routes[0].omit[0]` must name a member of what the route sends: start it with `payload.`
    tests/wrong/partition_for_rabbitmq.yaml:9:5: `partition` does not apply to sink `tasks`, which takes `exchange` and `routing_key`
    tests/wrong/placeholder.yaml:9:19: unknown placeholder `@tabel`, did you mean `@table`?
    tests/wrong/placeholder_in_braces.yaml:9:41: not valid YAML: while parsing a flow mapping, did not find expected ',' or '}' (inside `[…]` and `{…}`, put `"…"` around `${…}`)
    tests/wrong/policy.yaml:6:43: `source.postgres.tables[0].on_update` must be `ignore`, `warn` or `halt`
    tests/wrong/property_of_the_relay.yaml:9:20: `acks` cannot be set: all in-sync replicas must acknowledge an event
    tests/wrong/queue_for_rabbitmq.yaml:9:5: `queue` does not apply to sink `tasks`, which takes `exchange` and `routing_key`
    tests/wrong/queue_missing.yaml:1:1: `routes` is missing: sink `tasks` needs a queue, as in `routes: [{queue: events.fifo}]`
    tests/wrong/refused.yaml:9:14: unknown value of `routes[0].refused` `parked`, did you mean `park`?
    tests/wrong/refused_with_dead_letter.yaml:10:5: `dead_letter` conflicts with `refused: drop`: remove one of them
    tests/wrong/retention_with_policy.yaml:8:9: `retention` deletes rows, so `on_delete` must be `ignore`
    tests/wrong/route_never_reached.yaml:10:5: `routes[1]` is unreachable: the route on line 9 matches every event; to send an event to both destinations, add a second relay (see docs/many-relays.md)
    tests/wrong/routes_missing.yaml:1:1: `routes` is missing: it is required to assign events to sinks
    tests/wrong/sink_misspelled.yaml:11:11: unknown sink `event`, did you mean `events`?
    tests/wrong/size.yaml:5:21: `source.postgres.window.bytes` must be a size, as in `8MiB` or `16MB`
    tests/wrong/tab.yaml:2:2: not valid YAML: tabs disallowed within this context (block indentation)
    tests/wrong/table_name.yaml:5:14: `source.postgres.tables[0]` must have double quotes around `OutBox`, as in SQL: `"OutBox"`
    tests/wrong/timestamp.yaml:9:16: `routes[0].timestamp` must be `auto`, `commit`, `broker` or `{column: NAME}`
    tests/wrong/topic_for_rabbitmq.yaml:9:5: `topic` does not apply to sink `tasks`, which takes `exchange` and `routing_key`
    tests/wrong/twice.yaml:10:1: duplicate key `on_halt`, first defined on line 8
    tests/wrong/variable.yaml:5:15: environment variable `PGOUTBOX_NOT_SET` is not set
    tests/wrong/word.yaml:5:15: unknown value of `on_unmatched` `dropp`, did you mean `drop`?
    "#);
}

#[test]
fn an_invalid_file_gets_one_error_with_its_location() {
    let kafka = |properties: &str| {
        let sinks = "sinks:\n  events:\n    kafka:\n      brokers: h:1\n      properties:\n";
        config_text(SLOT_LINE, &format!("{sinks}        {properties}\n"))
    };
    let routes = |routes: &str| config_text(SLOT_LINE, &format!("{KAFKA_SINK}routes:\n{routes}\n"));
    // Each case is a file and its error, which begins with `line:column`. The lines given to
    // `config_text` start on line 4, those given to `routes` on line 8, and those given to
    // `kafka` on line 10.
    let cases: Vec<(String, &str)> = vec![
        // The structure of the file.
        (String::new(), "1:1: `source` is missing"),
        ("- a\n".into(), "1:1: `the file` must be a map, not a list"),
        ("source: [\n".into(), "1:9: not valid YAML: unclosed bracket '['"),
        (
            "source: {}\n---\nsource: {}\n".into(),
            "3:1: the file must contain only one YAML document",
        ),
        ("name: !secret x\n".into(), "1:7: unsupported YAML tag `!secret`"),
        ("source: {postgres: {password: x}}".into(), "1:20: `source.postgres.url` is missing"),
        // Keys.
        (config_text("    slotname: x\n", ""), "4:5: unknown key `slotname`, did you mean `slot`?"),
        (config_text("", "sink: x\n"), "4:1: unknown key `sink`, did you mean `sinks`?"),
        (config_text("", "colour: x\n"), "4:1: unknown key `colour`"),
        (
            config_text("    slot: a\n    slot: b\n", ""),
            "5:5: duplicate key `slot`, first defined on line 4",
        ),
        (
            config_text(SLOT_LINE, "sinks:\n  a: {stdout: {}}\n  a: {stdout: {}}\n"),
            "7:3: duplicate key `a`, first defined on line 6",
        ),
        (
            config_text(
                "    tables:\n      - table: public.outbox\n        columns: {agregate_type: x}\n",
                "",
            ),
            "6:19: unknown key `agregate_type`, did you mean `aggregate_type`?",
        ),
        // Unsupported features.
        (config_text("", "delivery: {}\n"), "4:1: `delivery` is not supported yet"),
        (
            routes("  - sink: [events, tasks]"),
            "8:11: a route can have only one sink: to deliver to another, run a second relay with its own slot (see docs/many-relays.md)",
        ),
        (
            config_text(SLOT_LINE, "sinks: {e: {kafka: {brokers: h:1, delivery: exactly_once}}}\n"),
            "5:35: `delivery` is not supported yet",
        ),
        // Types and ranges.
        (
            "source: {postgres: {url: [a]}}".into(),
            "1:26: `source.postgres.url` must be a single value, not a list",
        ),
        ("source: postgres://localhost".into(), "1:9: `source` must be a map, not a single value"),
        (config_text("    url2:\n", ""), "4:5: unknown key `url2`, did you mean `url`?"),
        (
            config_text("    slot:\n", ""),
            "4:9: `source.postgres.slot` must be a single value, not empty",
        ),
        (
            config_text("    tables: public.outbox\n", ""),
            "4:13: `source.postgres.tables` must be a list, not a single value",
        ),
        (
            config_text("    tables: []\n", ""),
            "4:13: `source.postgres.tables` must list at least one table unless `messages` is set",
        ),
        (
            config_text("    window: {bytes: 512KiB}\n", ""),
            "4:21: `source.postgres.window.bytes` must be from 1MiB to 1024GiB",
        ),
        (
            config_text("    window: {events: 0}\n", ""),
            "4:22: `source.postgres.window.events` must be a positive integer",
        ),
        (
            config_text("    wal_sender_timeout: 30\n", ""),
            "4:25: `source.postgres.wal_sender_timeout` must be a duration, as in `30s`, `250ms` or `5m`",
        ),
        (
            config_text("    wal_sender_timeout: 10ms\n", ""),
            "4:25: `source.postgres.wal_sender_timeout` must be at least 1s",
        ),
        (
            config_text("    wal_sender_timeout: 25d\n", ""),
            "4:25: `source.postgres.wal_sender_timeout` must be at most 24d",
        ),
        (
            config_text("    receipt_retention: 100000000d\n", ""),
            "4:24: `source.postgres.receipt_retention` must be at most 100000d",
        ),
        (
            config_text("    slot: Orders\n", ""),
            "4:11: `source.postgres.slot` must be 1 to 63 lower-case letters, digits and `_`",
        ),
        (
            config_text("", "name: a b\n"),
            "4:7: `name` must be 1 to 54 letters, digits, `_`, `-` and `.`",
        ),
        (config_text("", "on_halt: 7\n"), "4:10: `on_halt` must be `stay` or `exit`"),
        (
            config_text("", "http: {listen: localhost}\n"),
            "4:16: `http.listen` must be `off` or an address and port, as in `127.0.0.1:7432`",
        ),
        // Tables.
        (
            config_text("    tables: [outbox]\n", ""),
            "4:14: `source.postgres.tables[0]` must be schema-qualified, as in `public.outbox`",
        ),
        (
            config_text("    tables: [public.a, '\"public\".\"a\"']\n", ""),
            "4:24: `source.postgres.tables[1]` is a table that is already listed",
        ),
        (
            config_text("    tables: [{table: a.b, columns: {id: {value: x}}}]\n", ""),
            "4:41: `source.postgres.tables[0].columns.id` must be a column, not a constant",
        ),
        // Expansion.
        (
            config_text("    password: ${env:}\n", ""),
            "4:15: `${env:…}` needs the name of an environment variable",
        ),
        (
            config_text("    password: 'x${file:/nonexistent/secret}'\n", ""),
            "4:17: file `/nonexistent/secret` cannot be read: No such file or directory (os error 2)",
        ),
        (
            config_text("    publication: a${b}\n", ""),
            "4:19: only `${env:NAME}`, `${env:NAME:-default}` and `${file:PATH}` are allowed here; write a literal `${` as `${$}{`",
        ),
        (config_text("    publication: a${b\n", ""), "4:19: `${` has no closing `}`"),
        (routes("  - topic: a.${}"), "8:14: `${}` has no column name"),
        (routes("  - topic: a.${b"), "8:14: `${` has no closing `}`"),
        // Routes and their conditions.
        (
            config_text(
                SLOT_LINE,
                "sinks: {a: {stdout: }, b: {stdout: }}\nroutes:\n  - topic: x\n",
            ),
            "7:5: `routes[0].sink` is missing: with several sinks, each route must name one; add `sink: a` or `sink: b`",
        ),
        (routes("  []"), "8:3: `routes` must contain at least one route"),
        (
            routes("  - match: {}"),
            "8:12: `routes[0].match` must name a column; without `match`, a route matches every event",
        ),
        (
            routes("  - match: {event_type: {regex: 'a)|(b'}}"),
            "8:33: `routes[0].match.event_type.regex` is not a valid regular expression: unopened group",
        ),
        (
            routes("  - match: {event_type: {regexp: x}}"),
            "8:26: unknown key `regexp`, did you mean `regex`?",
        ),
        (
            routes("  - match: {event_type: []}"),
            "8:25: `routes[0].match.event_type` must list at least one value",
        ),
        // Sinks.
        (config_text(SLOT_LINE, "sinks: {}\n"), "5:8: `sinks` must define at least one sink"),
        (
            config_text(SLOT_LINE, "sinks: {a b: {stdout: {}}}\n"),
            "5:9: invalid sink name `a b`: use only letters, digits, `_`, `-` and `.`",
        ),
        (
            config_text(SLOT_LINE, "sinks: {a: {}}\n"),
            "5:12: `sinks.a` must have exactly one of the keys `kafka`, `rabbitmq`, `http`, `nats`, `sqs`, `sns`, `stdout`",
        ),
        (
            config_text(SLOT_LINE, "sinks: {a: {kafkaa: {}}}\n"),
            "5:13: unknown key `kafkaa`, did you mean `kafka`?",
        ),
        (
            config_text(SLOT_LINE, "sinks: {a: {kafka: {}}}\n"),
            "5:20: `sinks.a.kafka.brokers` is missing",
        ),
        (
            kafka("message.timeout.ms: 1"),
            "10:9: `message.timeout.ms` cannot be set: the relay retries each event until it is acknowledged",
        ),
        (
            kafka("bootstrap.servers: h:1"),
            "10:9: `bootstrap.servers` cannot be set: set the sink's `brokers` instead",
        ),
        (
            kafka("sasl.mechanism: GSSAPI"),
            "10:25: `sinks.events.kafka.properties.sasl.mechanism` cannot be GSSAPI, which is not supported",
        ),
        (
            kafka("sasl.mechanisms: OAUTHBEARER"),
            "8:7: `sinks.events.kafka` uses OAUTHBEARER, which requires a `token_command` or the property `sasl.oauthbearer.method: oidc`",
        ),
        (
            kafka("security.protocol: SASL_SSL"),
            "10:9: `sinks.events.kafka.properties` needs `sasl.mechanism` when `security.protocol` uses SASL",
        ),
    ];
    for (text, expected) in cases {
        let error = parse(&text).expect_err(&text);
        assert_eq!(error, format!("pgoutbox.yaml:{expected}"), "\n{text}");
    }
}

#[test]
fn no_error_shows_a_secret() {
    let secrets = [
        config_text("    password: {hunter2: x}\n", ""),
        config_text("    password: [hunter2]\n", ""),
        config_text("    password: hunter2${x}\n", ""),
        config_text("    password: \"hunter2\n", ""),
        "source: {postgres: {url: 'postgres://a:hunter2@b/${c}'}}".to_owned(),
    ];
    for text in &secrets {
        let error = parse(text).unwrap_err();
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn an_unreadable_file_is_named() {
    let shard_flag = None;
    let error = Config::load(Path::new("/nonexistent/pgoutbox.yaml"), shard_flag).unwrap_err();
    insta::assert_snapshot!(error, @"/nonexistent/pgoutbox.yaml: cannot be read: No such file or directory (os error 2)");
    assert_eq!(
        pgoutbox_primitives::failure::Failure::from(error).class(),
        pgoutbox_primitives::failure::FailureClass::Configuration
    );
}

#[test]
fn every_example_in_the_connectors_folder_parses_without_environment_variables() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../connectors");
    let files = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let yaml = files.filter(|path| path.extension().is_some_and(|extension| extension == "yaml"));
    let read = |path: PathBuf| {
        let text = std::fs::read_to_string(&path).unwrap();
        Config::parse(&text, Some(path), &|_| None).unwrap()
    };
    // The folder has 18 YAML files. Checking the count keeps the test from passing without reading
    // them.
    assert_eq!(yaml.map(read).count(), 18);
}

pub(super) const RABBITMQ_CONFIG: &str = r#"
source: {postgres: {url: postgres://localhost/shop, slot: orders}}
sinks:
  events: {kafka: {brokers: localhost:9092}}
  tasks:
    rabbitmq:
      url: ["amqps://relay:x@one/%2f", "amqps://two:5672/shop"]
      username: us@er
      password: ${env:PASSWORD}
      tls: {ca_file: ca.pem, cert_file: /tls/me.pem, key_file: /tls/me.key}
      sasl: external
      heartbeat: 20s
      confirm_timeout: 1m
      max_unsettled_per_key: 32
      max_message_size: 16MiB
      management: {url: "https://one:15671/", username: watcher, password: hush}
routes:
  - match: {aggregate_type: payment}
    sink: tasks
    exchange: payments
    routing_key: ${event_type}.${@xid}
  - {match: {aggregate_type: refund}, sink: tasks}
  - {match: {aggregate_type: task}, sink: tasks, exchange: "", routing_key: work}
  - sink: events
"#;

#[test]
fn every_key_of_a_rabbitmq_sink_is_read() {
    let file = Some(PathBuf::from("/etc/pgoutbox.yaml"));
    // Every environment variable is set, except the relay's own, which would override settings.
    let config = Config::parse(RABBITMQ_CONFIG, file, &|name| {
        (!name.starts_with("PGOUTBOX_")).then(|| "s3cret".to_owned())
    })
    .unwrap();
    let SinkConfig::RabbitMq(rabbitmq) = &config.sinks[1].1 else { panic!("rabbitmq") };
    let [one, two] = &*rabbitmq.servers else { panic!("two servers") };
    let host_port_and_vhost =
        |server: &AmqpUrl| (server.host.clone(), server.port, server.vhost.clone());
    // 5671 is the default port of `amqps`.
    assert_eq!(host_port_and_vhost(one), ("one".to_owned(), 5671, "/".to_owned()));
    assert_eq!(host_port_and_vhost(two), ("two".to_owned(), 5672, "shop".to_owned()));
    for server in [one, two] {
        assert!(server.is_tls);
        assert_eq!((&*server.username, server.password.expose()), ("us@er", "s3cret"));
    }
    assert_eq!(rabbitmq.sasl, Sasl::External);
    // A relative path is resolved against the directory of the configuration file.
    assert_eq!(rabbitmq.tls.ca_file.as_deref(), Some(Path::new("/etc/ca.pem")));
    let (certificate, key) = rabbitmq.tls.identity.as_ref().unwrap();
    assert_eq!((&**certificate, &**key), (Path::new("/tls/me.pem"), Path::new("/tls/me.key")));
    assert_eq!(rabbitmq.heartbeat, Duration::from_secs(20));
    assert_eq!(rabbitmq.confirm_timeout, Duration::from_secs(60));
    assert_eq!(rabbitmq.max_unsettled_per_key, 32);
    assert_eq!(rabbitmq.max_message_size, Some(16 * MIB));
    let management = rabbitmq.management.as_ref().unwrap();
    assert_eq!(management.url, "https://one:15671");
    assert_eq!(management.username, "watcher");
    assert_eq!(management.password, PasswordSource::Fixed(Secret::new("hush")));
    assert!(!format!("{config:?}").contains("s3cret"));
}

#[test]
fn a_route_to_rabbitmq_has_an_exchange_and_a_routing_key() {
    let config = parse(RABBITMQ_CONFIG).unwrap();
    let literal = |text: &str| TemplatePart::Literal(text.to_owned());
    let placeholder = |text: &str| TemplatePart::Placeholder(text.to_owned(), Vec::new());
    // Returns the template parts of the exchange and of the routing key, for the route with this
    // index in `RABBITMQ_CONFIG`.
    let parts = |index: usize| match &config.routes[index].target {
        TargetConfig::Exchange { exchange, routing_key } => {
            (exchange.parts.clone(), routing_key.parts.clone())
        }
        other => panic!("{other:?}"),
    };
    let key = vec![placeholder("event_type"), literal("."), placeholder("@xid")];
    assert_eq!(parts(0), (vec![literal("payments")], key));
    // Route 1 sets neither, so it gets Debezium Server's defaults: an exchange that is named like
    // the topic, and an empty routing key.
    let default = vec![literal("outbox.event."), placeholder("aggregate_type")];
    assert_eq!(parts(1), (default, vec![]), "as Debezium Server has it");
    assert_eq!(parts(2), (vec![], vec![literal("work")]));
    assert!(matches!(config.routes[3].target, TargetConfig::Topic { .. }));
}

#[test]
fn a_rabbitmq_sink_with_only_a_url_gets_all_defaults() {
    let config =
        parse(&config_text(SLOT_LINE, "sinks: {tasks: {rabbitmq: {url: amqp://h}}}\n")).unwrap();
    let SinkConfig::RabbitMq(rabbitmq) = &config.sinks[0].1 else { panic!("rabbitmq") };
    assert_eq!(rabbitmq.sasl, Sasl::Plain);
    assert_eq!(rabbitmq.heartbeat, Duration::from_secs(10));
    assert_eq!((rabbitmq.max_unsettled_per_key, rabbitmq.max_message_size), (1, None));
    assert!(rabbitmq.management.is_none());
    assert!(matches!(config.routes[0].target, TargetConfig::Exchange { .. }));
}

#[test]
fn an_invalid_rabbitmq_sink_or_route_is_rejected_with_its_location() {
    // Each closure builds a file in which its argument is on line 7. `tls` adds settings to a sink
    // whose URL uses TLS.
    let sink = |keys: &str| {
        config_text(SLOT_LINE, &format!("sinks:\n  tasks:\n    rabbitmq: {{{keys}}}\n"))
    };
    let url = |url: &str| sink(&format!("url: \"{url}\""));
    let tls = |keys: &str| sink(&format!("url: amqps://h, {keys}"));
    let route = |keys: &str| {
        let sinks = "sinks: {tasks: {rabbitmq: {url: amqp://h}}, events: {stdout: {}}}\n";
        config_text(SLOT_LINE, &format!("{sinks}routes:\n  - {{{keys}}}\n"))
    };
    for (text, expected) in [
        (
            config_text("", "sinks: {tasks: {rabbitmq: {url: amqp://h}}}\n"),
            "4:9: sink `tasks` needs `source.postgres.slot`: without a persistent slot, events written while the relay is stopped would be lost",
        ),
        (sink(""), "7:15: `sinks.tasks.rabbitmq.url` is missing"),
        (
            sink("url: []"),
            "7:21: `sinks.tasks.rabbitmq.url` must name a server, as in `amqp://localhost`",
        ),
        (
            url("amqp://u:s3cret@h/a/b"),
            "7:21: `sinks.tasks.rabbitmq.url` has a `/` in the virtual host, username or password: encode it as `%2F` (the path for the default virtual host is `/%2F`)",
        ),
        (
            sink("url: [amqp://a, http://b]"),
            "7:32: `sinks.tasks.rabbitmq.url[1]` must begin with \
          `amqp://` or `amqps://`",
        ),
        (
            sink("url: amqp://h, pasword: s3cret"),
            "7:31: unknown key `pasword`, did you mean `password`?",
        ),
        (
            sink("url: amqp://h, tls: {ca_file: a}"),
            "7:36: `sinks.tasks.rabbitmq.tls` needs a `url` \
          that begins with `amqps://`",
        ),
        (
            tls("tls: {cert_file: a}"),
            "7:37: `sinks.tasks.rabbitmq.tls` needs `cert_file` and \
          `key_file`, or neither",
        ),
        (
            tls("sasl: external"),
            "7:38: `sinks.tasks.rabbitmq.sasl` uses client certificate authentication, which requires `tls.cert_file` and `tls.key_file`",
        ),
        (
            tls("sasl: plian"),
            "7:38: unknown value of `sinks.tasks.rabbitmq.sasl` `plian`, did you \
          mean `plain`?",
        ),
        (
            tls("heartbeat: 1500ms"),
            "7:43: `sinks.tasks.rabbitmq.heartbeat` must be whole seconds, at \
          most 65535",
        ),
        (
            tls("max_unsettled_per_key: 0"),
            "7:55: `sinks.tasks.rabbitmq.max_unsettled_per_key` must be a positive integer",
        ),
        (
            tls("max_message_size: 1GiB"),
            "7:50: `sinks.tasks.rabbitmq.max_message_size` must be from \
          1KiB to 512MiB",
        ),
        (
            tls("management: {url: \"http://u:s3cret@h\"}"),
            "7:50: `sinks.tasks.rabbitmq.management.url` must not contain `@`: set credentials with `username` and `password`",
        ),
        (
            tls("management: {url: h:15672}"),
            "7:50: `sinks.tasks.rabbitmq.management.url` must be a URL such as `http://localhost:15672`",
        ),
        (
            route("sink: tasks, topic: x"),
            "7:19: `topic` does not apply to sink `tasks`, which takes `exchange` and `routing_key`",
        ),
        (
            route("sink: tasks, exchange: x, key: x"),
            "7:32: `key` does not apply to sink `tasks`, which takes `exchange` and `routing_key`",
        ),
        (
            route("sink: events, exchange: x"),
            "7:20: `exchange` does not apply to sink `events`, which takes `topic` and `key`",
        ),
        (
            route("sink: events, routing_key: x"),
            "7:20: `routing_key` does not apply to sink `events`, which takes `topic` and `key`",
        ),
        (
            route("sink: tasks, exchnage: x"),
            "7:19: unknown key `exchnage`, did you mean `exchange`?",
        ),
        (
            route("sink: tasks, exchange: \"\""),
            "7:29: `routes[0].exchange` is the default exchange, which requires a queue name as `routing_key`",
        ),
    ] {
        let error = parse(&text).unwrap_err();
        let without_file_name = error.strip_prefix("pgoutbox.yaml:").unwrap_or(&error);
        assert_eq!(without_file_name, expected, "{text}");
        assert!(!error.contains("s3cret"), "{error}");
    }
}

#[test]
fn polling_or_an_explicit_gather_or_linger_disables_adaptive_batching() {
    // Returns whether the relay chooses the batching delay itself, given these source settings and
    // Kafka properties.
    let adapts = |source: &str, properties: &str| {
        let text = format!(
            "source: {{postgres: {{url: x, slot: s, {source}}}}}\n\
             sinks: {{k: {{kafka: {{brokers: 'b:1', properties: {{{properties}}}}}}}}}"
        );
        let file = None;
        let config = Config::parse(&text, file, &|_| None).unwrap();
        config.source.postgres().unwrap().batches_adaptively
            && config.sinks[0].1.batches_adaptively()
    };
    assert!(adapts("", "") && adapts("gather: auto", "compression.type: lz4"));
    assert!(!adapts("gather: 5ms", "") && !adapts("mode: table", ""));
    assert!(!adapts("", "linger.ms: 0") && !adapts("", "queue.buffering.max.ms: 5"));
}

#[test]
fn max_delay_is_divided_among_reader_pause_sink_delay_and_client_linger() {
    // Returns the WAL reader's pause (the setting `gather`), the sink's batching delay and the
    // Kafka client's linger.
    let delays_in_micros = |max_delay: &str, gather: &str| {
        let text = format!(
            "source: {{postgres: {{url: x, slot: s, gather: {gather}}}}}\n\
             sinks: {{k: {{kafka: {{brokers: 'b:1'}}}}}}\nmax_delay: {max_delay}"
        );
        let file = None;
        let config = Config::parse(&text, file, &|_| None).unwrap();
        let gather = config.source.postgres().unwrap().batch_delay;
        [gather, config.max_sink_delay(), config.client_linger()].map(|it| it.as_micros())
    };
    // The reader takes up to 8 ms, the client up to 0.5 ms, and the sink gets the rest.
    assert_eq!(delays_in_micros("40ms", "auto"), [8000, 31_500, 500]);
    assert_eq!(delays_in_micros("3ms", "auto"), [3000, 0, 0]);
    assert_eq!(delays_in_micros("0ms", "auto"), [0, 0, 0]);
    // An explicit `gather` disables the client's linger.
    let [_, _, client_linger] = delays_in_micros("40ms", "0ms");
    assert_eq!(client_linger, 0);
}

#[test]
fn kafka_duplicates_are_prevented_unless_that_is_turned_off() {
    for (key, expected) in [("", true), (", prevent_duplicates: false", false)] {
        let sinks = format!("sinks:\n  events: {{kafka: {{brokers: b:9092{key}}}}}\n");
        let (_, sink) = parse(&config_text(SLOT_LINE, &sinks)).unwrap().sinks.remove(0);
        let SinkConfig::Kafka(kafka) = sink else { panic!("not a Kafka sink") };
        assert_eq!(kafka.prevent_duplicates, expected, "{key}");
    }
}

#[test]
fn kafka_requests_are_merged_unless_that_is_turned_off() {
    for (key, expected) in [("", true), (", merge_requests: false", false)] {
        let sinks = format!("sinks:\n  events: {{kafka: {{brokers: b:9092{key}}}}}\n");
        let (_, sink) = parse(&config_text(SLOT_LINE, &sinks)).unwrap().sinks.remove(0);
        assert!(matches!(sink, SinkConfig::Kafka(it) if it.merge_requests == expected), "{key}");
    }
}

#[test]
fn min_producers_is_between_one_and_max_producers() {
    let read = |keys: &str| {
        let sinks = format!("sinks:\n  events: {{kafka: {{brokers: b:9092, {keys}}}}}\n");
        parse(&config_text(SLOT_LINE, &sinks))
    };
    // By default, `min_producers` is 1 and `max_producers` is 8.
    for (keys, expected) in [("max_producers: 1", 1), ("min_producers: 8", 8)] {
        let (_, sink) = read(keys).unwrap().sinks.remove(0);
        assert!(matches!(sink, SinkConfig::Kafka(it) if it.min_producers == expected), "{keys}");
    }
    for (keys, expected) in [
        ("min_producers: 0", "must be a positive integer"),
        ("min_producers: 9", "min_producers` must not exceed `max_producers`, which is 8"),
        ("min_producers: 3, max_producers: 2", "which is 2"),
    ] {
        let error = read(keys).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
