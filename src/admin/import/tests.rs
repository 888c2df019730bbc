//! Whole connectors, and what becomes of them; what is wrong with others, and where.

use std::fs;
use std::path::{Path, PathBuf};

mod forms;
mod encodings;
mod options;
mod workers;

use super::*;
use crate::config::{ColumnConfig, SourceConfig};
use crate::config::{Config, SinkConfig, TokenSource};

/// The import of `text` without flags.
fn debezium(text: &str, file: Option<&Path>) -> Result<Imported, ConfigError> {
    super::debezium(&ImportRequest { input: Input { text, file }, ..ImportRequest::default() })
}

/// The options of a small connector.
const BASE: [(&str, &str); 9] = [
    ("connector.class", "io.debezium.connector.postgresql.PostgresConnector"),
    ("database.hostname", "db"),
    ("database.user", "relay"),
    ("database.dbname", "shop"),
    ("topic.prefix", "shop"),
    ("plugin.name", "pgoutput"),
    ("table.include.list", "shop.events"),
    ("transforms", "outbox"),
    ("transforms.outbox.type", "io.debezium.transforms.outbox.EventRouter"),
];

/// [`BASE`] and `more`, each option as `line` writes it.
fn written(more: &[(&str, &str)], separator: &str, line: impl Fn(&str, &str) -> String) -> String {
    let lines: Vec<_> = BASE.iter().chain(more).map(|(name, value)| line(name, value)).collect();
    lines.join(separator)
}

fn json(more: &[(&str, &str)]) -> String {
    format!("{{{}}}", written(more, ",\n", |name, value| format!("{name:?}: {value:?}")))
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in:\n{text}");
}

/// The error that `text` is refused with.
fn refusal(text: &str) -> String {
    debezium(text, None).unwrap_err().to_string()
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/admin/import/examples")
}

/// The configuration that is made of an example.
fn imported(name: &str) -> String {
    let text = fs::read_to_string(folder().join(name)).unwrap();
    debezium(&text, Some(Path::new(name))).unwrap().yaml
}

/// What each example shows.
const EXAMPLES: [&str; 6] = [
    // The connector that articles have, with its old names and its password.
    "article.json",
    // The options alone, and a slot of another plugin.
    "bare.json",
    // Most of what EventRouter can do, and references to secrets.
    "strimzi.yaml",
    // Kafka Connect's own answer; the connector has other tables and transforms too.
    "rest.json",
    "kafka.properties",
    "rabbitmq.properties",
];

#[test]
fn a_connector_becomes_a_short_file_that_says_what_is_different() {
    for name in EXAMPLES {
        insta::with_settings!({
            snapshot_path => "examples/imported",
            prepend_module_to_snapshot => false,
            omit_expression => true,
        }, { insta::assert_snapshot!(name, imported(name)) });
    }
}

/// What every file is read with.
fn env(name: &str) -> Option<String> {
    let value = if name == "KAFKA_BROKERS" { "k:9092" } else { "x" };
    (!name.starts_with("PGOUTBOX_")).then(|| value.to_owned())
}

#[test]
fn what_is_written_is_a_configuration_without_secrets() {
    for name in EXAMPLES {
        let yaml = imported(name);
        assert!(!yaml.contains("hunter2"), "{name}");
        let read = Config::parse(&yaml, None, &env);
        assert!(read.is_ok(), "{name}: {}\n{yaml}", read.unwrap_err());
    }
}

/// What decides about an event's record, as text without places in the file.
fn essence(config: &Config) -> String {
    let Config { source, routes, .. } = config.postgres().unwrap();
    let tables: Vec<_> = source.kinds().collect();
    let text = format!("{:#?}", (&source.slot, &source.publication, tables, routes));
    // The import names Debezium's column, and an example its role.
    let text = text.replace("\"type\"", "\"event_type\"");
    regex::Regex::new(r"(?s)location: Location \{.*?\}")
        .unwrap()
        .replace_all(&text, "")
        .into_owned()
}

#[test]
fn a_connector_becomes_its_twin() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("connectors");
    let mut twins = 0;
    for entry in fs::read_dir(folder.join("debezium")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let yaml = debezium(&fs::read_to_string(&path).unwrap(), Some(&path)).unwrap().yaml;
        let imported = Config::parse(&yaml, None, &env).map_err(|error| error.to_string());
        let file = folder.join(name).with_extension("yaml");
        let twin = fs::read_to_string(&file).unwrap();
        let mut twin = Config::parse(&twin, None, &|_| None).unwrap();
        // Debezium has no such thing.
        twin.routes.iter_mut().for_each(|route| route.headers_from = None);
        // The examples are plain: they omit what the import spells out.
        let mut imported = imported.unwrap();
        imported.routes.iter_mut().for_each(|it| it.message.converters = Default::default());
        imported.routes.iter_mut().for_each(|it| it.trace_context = None);
        let is_default = |role: &String, column: &mut ColumnConfig| {
            *column == ColumnConfig::Name(role.replace('_', ""))
        };
        for config in [&mut imported, &mut twin] {
            let SourceConfig::Postgres(source) = &mut config.source else { unreachable!() };
            let messages = source.messages.iter_mut().map(|it| &mut it.table);
            for table in source.tables.iter_mut().chain(messages) {
                table.columns.retain(|role, column| !is_default(role, column));
            }
        }
        assert_eq!(essence(&imported), essence(&twin), "{name}\n{yaml}");
        twins += 1;
    }
    assert_eq!(twins, 5);
}

/// A connector whose options are these besides what every one has.
fn with(options: &[(&str, &str)]) -> Result<String, String> {
    let mut all = vec![
        ("connector.class", "io.debezium.connector.postgresql.PostgresConnector"),
        ("transforms", "outbox"),
        ("transforms.outbox.type", "io.debezium.transforms.outbox.EventRouter"),
    ];
    for (name, value) in options {
        all.retain(|(known, _)| known != name);
        all.push((name, value));
    }
    let lines: Vec<String> =
        all.iter().map(|(name, value)| format!("  {name:?}: {value:?}")).collect();
    let text = format!("{{\n{}\n}}\n", lines.join(",\n"));
    debezium(&text, Some(Path::new("c.json"))).map(|it| it.yaml).map_err(|error| error.to_string())
}

#[test]
fn a_broken_connector_gets_one_error_with_its_place() {
    let text = |text: &str| debezium(text, Some(Path::new("c.json"))).unwrap_err().to_string();
    let mut errors = vec![
        text("{\n  \"name\": \"a\"\n  \"config\": {}\n}"),
        text("{\"name\": \"a\", \"config\": {}}"),
    ];
    let placement = "transforms.outbox.table.fields.additional.placement";
    let regex = "transforms.outbox.route.topic.regex";
    let replacement = "transforms.outbox.route.topic.replacement";
    let wrong = [
        ("connector.class", "io.debezium.connector.mysql.MySqlConnector"),
        ("transforms", "unwrap"),
        (regex, "(?=a)b"),
        (regex, "a)("),
        (replacement, "x.${routeByValue}"),
        (placement, "type:headr:eventType"),
        (placement, "type"),
        ("table.include.list", "outbox"),
        ("sink.type", "kinesis"),
        ("producer.override.sasl.mechanism", "GSSAPI"),
    ];
    errors.extend(wrong.map(|option| with(&[option]).unwrap_err()));
    insta::assert_snapshot!(errors.join("\n"), @r"
    c.json:3:3: not valid JSON: expected `,` or `}`
    c.json: `connector.class` is missing: this is not a Debezium configuration
    c.json:4:22: `connector.class` is `io.debezium.connector.mysql.MySqlConnector`: only the PostgreSQL connector `io.debezium.connector.postgresql.PostgresConnector` is supported
    c.json:4:17: `transforms` has no `io.debezium.transforms.outbox.EventRouter`: the connector does general change data capture (CDC), but pgoutbox publishes only outbox events
    c.json:5:42: `transforms.outbox.route.topic.regex` uses lookahead or lookbehind, which is not supported: match the events to exclude in an earlier route
    c.json:5:42: `transforms.outbox.route.topic.regex` is not a valid regular expression: unopened group
    c.json:5:48: unknown group in `transforms.outbox.route.topic.replacement`: `routeByValue`, did you mean `routedByValue`?
    c.json:5:58: unknown placement in `transforms.outbox.table.fields.additional.placement`: `headr`, did you mean `header`?
    c.json:5:58: `transforms.outbox.table.fields.additional.placement` must list entries such as `type:header:eventType`, not `type`
    c.json:5:25: `table.include.list` has `outbox`, which cannot be converted to names such as `public.outbox`: list the names with `--set table.include.list=…`
    c.json:5:16: `sink.type` is `kinesis`, but the import converts only `kafka` and `rabbitmq`: import with `--set sink.type=`, and replace the sink; pgoutbox also has `nats` and `http`
    c.json:5:39: `producer.override.sasl.mechanism` is `GSSAPI`: pgoutbox supports PLAIN, SCRAM-SHA-256, SCRAM-SHA-512, OAUTHBEARER, AWS_MSK_IAM
    ");
}

#[test]
fn a_login_by_token_becomes_ours() {
    let jaas = r#"x.OAuthBearerLoginModule required clientId="relay" clientSecret="hush" scope="kafka"
        extension_logicalCluster="lkc-1" extension_identityPoolId="pool-1";"#;
    let of = |options: &[(&str, &str)]| {
        let options: Vec<_> = options
            .iter()
            .map(|(name, value)| (format!("producer.override.{name}"), *value))
            .collect();
        let mut options: Vec<_> = options.iter().map(|(name, value)| (&**name, *value)).collect();
        options.push(("database.hostname", "db"));
        let yaml = with(&options).unwrap();
        assert!(!yaml.contains("hush"), "{yaml}");
        let config = Config::parse(&yaml, None, &env).map_err(|error| format!("{error}\n{yaml}"));
        let SinkConfig::Kafka(kafka) = config.unwrap().sinks.remove(0).1 else { panic!("{yaml}") };
        kafka.tokens.unwrap()
    };
    let protocol = ("security.protocol", "SASL_SSL");
    let mechanism = "sasl.mechanism";
    let oauth = [protocol, (mechanism, "OAUTHBEARER"), ("sasl.jaas.config", jaas)];
    let url = ("sasl.oauthbearer.token.endpoint.url", "https://login.example.com/token");
    let tokens = of(&[&oauth[..], &[url]].concat());
    let TokenSource::Oidc(client) = tokens.source else { panic!("{tokens:?}") };
    assert_eq!((&*client.id, client.scope.as_deref()), ("relay", Some("kafka")));
    assert_eq!(tokens.extensions.len(), 2, "{:?}", tokens.extensions);
    assert!(matches!(of(&oauth).source, TokenSource::Command(_)));
    if cfg!(feature = "aws") {
        let role = |options: &[(&str, &str)]| match of(options).source {
            TokenSource::MskIam(iam) => iam.role.map(|role| (role.arn, role.session_name)),
            other => panic!("{other:?}"),
        };
        assert_eq!(role(&[protocol, (mechanism, "AWS_MSK_IAM")]), None);
        let jaas = r#"x required awsRoleArn="arn:aws:iam::1:role/a" awsRoleSessionName="shop";"#;
        let jaas = ("sasl.jaas.config", jaas);
        let expected = Some(("arn:aws:iam::1:role/a".to_owned(), "shop".to_owned()));
        assert_eq!(role(&[protocol, (mechanism, "AWS_MSK_IAM"), jaas]), expected);
        let class = ("sasl.login.callback.handler.class", "x.IAMOAuthBearerLoginCallbackHandler");
        assert_eq!(role(&[protocol, (mechanism, "OAUTHBEARER"), class, jaas]), expected);
    }
}

/// Every option of EventRouter, the connector and Debezium Server, old names too.
const OPTIONS: &str = include_str!("options.txt");

#[test]
fn no_option_of_debezium_is_unknown() {
    for option in OPTIONS.split_whitespace() {
        let yaml = with(&[("snapshot.mode", "initial"), (option, "1")]).unwrap_or_default();
        assert!(!yaml.contains(": unknown"), "{option}");
    }
    assert!(with(&[("slot.naem", "x")]).unwrap().ends_with("# - slot.naem: unknown\n"));
}
