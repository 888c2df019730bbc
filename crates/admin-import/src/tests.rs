//! Tests `pgoutbox import` with complete connectors: the configurations that it generates, and the
//! errors that it reports. The submodules share the helper functions in this file:
//!
//! - `forms` tests the file formats in which a connector can be given.
//! - `encodings` tests Avro converters, and the differences from Debezium that fail `--strict`.
//! - `options` tests the options for tables, ordering, column masks and connections.
//! - `other_sinks` tests a Debezium Server whose sink is not converted.
//! - `workers` tests the settings that a connector inherits from its Kafka Connect worker and from
//!   flags.

use std::fs;
use std::path::{Path, PathBuf};

mod forms;
mod encodings;
mod options;
mod other_sinks;
mod workers;

use pgoutbox_config::{ColumnConfig, SourceConfig};
use pgoutbox_config::{Config, SinkConfig, TokenSource};

use super::*;

/// Imports `text` without any flags. `file` is the path to show in errors.
fn import_text(text: &str, file: Option<&Path>) -> Result<Imported, ConfigError> {
    super::debezium(&ImportRequest { input: Input { text, file }, ..ImportRequest::default() })
}

/// The `file` argument for a text that was not read from a file. Its errors show no path.
const NO_FILE: Option<&Path> = None;

/// The same for `Config::parse`.
const NO_CONFIG_FILE: Option<PathBuf> = None;

const BASE_OPTIONS: [(&str, &str); 9] = [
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

/// Formats each of [`BASE_OPTIONS`] and `more` with `line`, which takes a name and a value, and
/// joins the results.
fn format_base_options_with(
    more: &[(&str, &str)],
    separator: &str,
    line: impl Fn(&str, &str) -> String,
) -> String {
    let lines: Vec<_> =
        BASE_OPTIONS.iter().chain(more).map(|(name, value)| line(name, value)).collect();
    lines.join(separator)
}

/// Returns a JSON connector with [`BASE_OPTIONS`], followed by `more`, which take precedence.
fn connector_json(more: &[(&str, &str)]) -> String {
    format!(
        "{{{}}}",
        format_base_options_with(more, ",\n", |name, value| format!("{name:?}: {value:?}"))
    )
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in:\n{text}");
}

fn import_error(text: &str) -> String {
    import_text(text, NO_FILE).unwrap_err().to_string()
}

fn examples_folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/examples")
}

fn import_example(name: &str) -> String {
    let text = fs::read_to_string(examples_folder().join(name)).unwrap();
    import_text(&text, Some(Path::new(name))).unwrap().yaml
}

/// The files in the examples folder. Where they have a literal password, it is `hunter2`.
const EXAMPLES: [&str; 6] = [
    // This is a typical connector from a blog post, with deprecated option names and a literal
    // password.
    "article.json",
    // This has only the options, without `config` around them, and its slot does not use pgoutput.
    "bare.json",
    // This uses most of the EventRouter's features, and references to secrets.
    "strimzi.yaml",
    // This is a response of Kafka Connect's REST API. The connector has other tables and
    // transforms too.
    "rest.json",
    "kafka.properties",
    "rabbitmq.properties",
];

#[test]
fn imported_examples_match_their_snapshots() {
    for name in EXAMPLES {
        insta::with_settings!({
            snapshot_path => "examples/imported",
            prepend_module_to_snapshot => false,
            omit_expression => true,
        }, { insta::assert_snapshot!(name, import_example(name)) });
    }
}

/// Gives every environment variable a dummy value, except pgoutbox's own, so that a generated
/// configuration loads.
fn dummy_env(name: &str) -> Option<String> {
    let value = if name == "KAFKA_BROKERS" { "k:9092" } else { "x" };
    (!name.starts_with("PGOUTBOX_")).then(|| value.to_owned())
}

#[test]
fn imported_examples_are_valid_and_contain_no_secrets() {
    for name in EXAMPLES {
        let yaml = import_example(name);
        assert!(!yaml.contains("hunter2"), "{name}");
        let read = Config::parse(&yaml, NO_CONFIG_FILE, &dummy_env);
        assert!(read.is_ok(), "{name}: {}\n{yaml}", read.unwrap_err());
    }
}

/// Formats the settings that determine an event's record, without their line numbers, so that they
/// can be compared.
fn comparable_settings(config: &Config) -> String {
    let Config { source, routes, .. } = config.postgres().unwrap();
    let tables: Vec<_> = source.table_configs().collect();
    let text = format!("{:#?}", (&source.slot, &source.publication, tables, routes));
    // The import refers to Debezium's column `type`, whereas the files in `connectors` use its
    // role, `event_type`.
    let text = text.replace("\"type\"", "\"event_type\"");
    regex::Regex::new(r"(?s)location: Location \{.*?\}")
        .unwrap()
        .replace_all(&text, "")
        .into_owned()
}

/// Each connector in `connectors/debezium` has an equivalent pgoutbox configuration of the same
/// name in `connectors`.
#[test]
fn imported_connectors_match_their_equivalent_configurations() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../connectors");
    let mut compared_connectors = 0;
    for entry in fs::read_dir(folder.join("debezium")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let yaml = import_text(&fs::read_to_string(&path).unwrap(), Some(&path)).unwrap().yaml;
        let imported =
            Config::parse(&yaml, NO_CONFIG_FILE, &dummy_env).map_err(|error| error.to_string());
        let file = folder.join(name).with_extension("yaml");
        let expected = fs::read_to_string(&file).unwrap();
        let mut expected = Config::parse(&expected, NO_CONFIG_FILE, &|_| None).unwrap();

        // Debezium has no equivalent of `headers_from`, which takes additional headers from a
        // column.
        for route in &mut expected.routes {
            route.headers_from = None;
        }
        // The configurations in `connectors` omit the converters, the trace context and the default
        // columns, which the import spells out.
        let mut imported = imported.unwrap();
        for route in &mut imported.routes {
            route.message.converters = Default::default();
            route.trace_context = None;
        }
        // Debezium's default column for the role `aggregate_id` is `aggregateid`, and so on.
        let is_default = |role: &String, column: &mut ColumnConfig| {
            *column == ColumnConfig::Name(role.replace('_', ""))
        };
        for config in [&mut imported, &mut expected] {
            let SourceConfig::Postgres(source) = &mut config.source else { unreachable!() };
            let messages = source.messages.iter_mut().map(|it| &mut it.table);
            for table in source.tables.iter_mut().chain(messages) {
                table.columns.retain(|role, column| !is_default(role, column));
            }
        }

        assert_eq!(
            comparable_settings(&imported),
            comparable_settings(&expected),
            "{name}\n{yaml}"
        );
        compared_connectors += 1;
    }
    assert_eq!(compared_connectors, 5);
}

/// Imports a connector that has only its class, an EventRouter and `options`. Returns the YAML or
/// the error message.
fn import_minimal_connector(options: &[(&str, &str)]) -> Result<String, String> {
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
    import_text(&text, Some(Path::new("c.json")))
        .map(|it| it.yaml)
        .map_err(|error| error.to_string())
}

#[test]
fn an_invalid_connector_gets_one_error_with_its_location() {
    let error_of =
        |text: &str| import_text(text, Some(Path::new("c.json"))).unwrap_err().to_string();
    let mut errors = vec![
        error_of("{\n  \"name\": \"a\"\n  \"config\": {}\n}"),
        error_of("{\"name\": \"a\", \"config\": {}}"),
    ];
    let placement = "transforms.outbox.table.fields.additional.placement";
    let regex = "transforms.outbox.route.topic.regex";
    let replacement = "transforms.outbox.route.topic.replacement";
    let invalid_options = [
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
    errors.extend(invalid_options.map(|option| import_minimal_connector(&[option]).unwrap_err()));
    insta::assert_snapshot!(errors.join("\n"), @r"
    c.json:3:3: not valid JSON: expected `,` or `}`
    c.json: `connector.class` is missing, and the import reads only JSON, YAML, Java properties and files of environment variables: import the output of `curl HOST:8083/connectors/NAME`
    c.json:4:22: `connector.class` is `io.debezium.connector.mysql.MySqlConnector`: only the PostgreSQL connector `io.debezium.connector.postgresql.PostgresConnector` is supported
    c.json:4:17: `transforms` has no `io.debezium.transforms.outbox.EventRouter`, which the import needs: pgoutbox publishes outbox events, and does no general change data capture (CDC). If the table is an outbox, start with `pgoutbox init --example --url URL --table TABLE`, and write the route by hand: see docs/debezium-import.md#an-outbox-without-the-eventrouter
    c.json:5:42: `transforms.outbox.route.topic.regex` uses lookahead or lookbehind, which is not supported: match the events to exclude in an earlier route
    c.json:5:42: `transforms.outbox.route.topic.regex` is not a valid regular expression: unopened group
    c.json:5:48: unknown group in `transforms.outbox.route.topic.replacement`: `routeByValue`, did you mean `routedByValue`?
    c.json:5:58: unknown placement in `transforms.outbox.table.fields.additional.placement`: `headr`, did you mean `header`?
    c.json:5:58: `transforms.outbox.table.fields.additional.placement` must list entries such as `type:header:eventType`, not `type`
    c.json:5:25: `table.include.list` has `outbox`, which cannot be converted to names such as `public.outbox`: list the names with `--set table.include.list=…`
    c.json:5:16: `sink.type` is `kinesis`, but the import converts only `kafka` and `rabbitmq`: import with `--set sink.type=`, and replace the sink; pgoutbox also has `nats`, `sqs`, `sns` and `http`
    c.json:5:39: `producer.override.sasl.mechanism` is `GSSAPI`: pgoutbox supports PLAIN, SCRAM-SHA-256, SCRAM-SHA-512, OAUTHBEARER, AWS_MSK_IAM
    ");
}

#[test]
fn an_alias_in_another_case_is_named_as_the_cause() {
    let error = import_minimal_connector(&[("transforms", "Outbox")]).unwrap_err();
    assert!(error.contains("lists `Outbox`") && error.contains("write `outbox`"), "{error}");
}

#[test]
fn a_port_that_is_not_an_integer_becomes_a_variable() {
    let options = [("database.hostname", "db"), ("database.port", "5432.0")];
    let yaml = import_minimal_connector(&options).unwrap();
    assert!(yaml.contains("@db:${env:PGPORT}/"), "{yaml}");
}

#[test]
fn oauth_and_aws_iam_logins_are_imported() {
    let jaas = r#"x.OAuthBearerLoginModule required clientId="relay" clientSecret="hush" scope="kafka"
        extension_logicalCluster="lkc-1" extension_identityPoolId="pool-1";"#;
    // Imports these producer properties, checks that the secret is not copied, and returns the
    // sink's token settings.
    let import_token_settings = |options: &[(&str, &str)]| {
        let options: Vec<_> = options
            .iter()
            .map(|(name, value)| (format!("producer.override.{name}"), *value))
            .collect();
        let mut options: Vec<_> = options.iter().map(|(name, value)| (&**name, *value)).collect();
        options.push(("database.hostname", "db"));
        let yaml = import_minimal_connector(&options).unwrap();
        assert!(!yaml.contains("hush"), "{yaml}");
        let config = Config::parse(&yaml, NO_CONFIG_FILE, &dummy_env)
            .map_err(|error| format!("{error}\n{yaml}"));
        let (_name, sink) = config.unwrap().sinks.remove(0);
        let SinkConfig::Kafka(kafka) = sink else { panic!("{yaml}") };
        kafka.tokens.unwrap()
    };

    let protocol = ("security.protocol", "SASL_SSL");
    let mechanism = "sasl.mechanism";
    let oauth = [protocol, (mechanism, "OAUTHBEARER"), ("sasl.jaas.config", jaas)];
    let url = ("sasl.oauthbearer.token.endpoint.url", "https://login.example.com/token");
    let tokens = import_token_settings(&[&oauth[..], &[url]].concat());
    let TokenSource::Oidc(client) = tokens.source else { panic!("{tokens:?}") };
    assert_eq!((&*client.id, client.scope.as_deref()), ("relay", Some("kafka")));
    // These are the two `extension_…` options in `jaas`.
    assert_eq!(tokens.extensions.len(), 2, "{:?}", tokens.extensions);

    // Without a token endpoint, the user must supply a command.
    assert!(matches!(import_token_settings(&oauth).source, TokenSource::Command(_)));

    // An IAM login is selected by its mechanism or by its callback handler, and may assume a role.
    if cfg!(feature = "aws") {
        let role = |options: &[(&str, &str)]| match import_token_settings(options).source {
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

/// The names of all options of the EventRouter, the connector and Debezium Server, including
/// deprecated ones.
const OPTIONS: &str = include_str!("options.txt");

#[test]
fn no_option_of_debezium_is_unknown() {
    for option in OPTIONS.split_whitespace() {
        // The generated file lists each unknown option as `NAME: unknown`. An option that rejects
        // the dummy value `1` is evidently known, so an error is treated as an empty file.
        let yaml = import_minimal_connector(&[("snapshot.mode", "initial"), (option, "1")])
            .unwrap_or_default();
        assert!(!yaml.contains(": unknown"), "{option}");
    }
    assert!(
        import_minimal_connector(&[("slot.naem", "x")])
            .unwrap()
            .ends_with("# - slot.naem: unknown\n")
    );
}

#[test]
fn unlimited_retention_of_new_topics_is_imported() {
    // For the first two options, -1 selects the broker's default, so they are omitted. For the
    // retention, it means unlimited.
    let connector = connector_json(&[
        ("topic.creation.default.partitions", "-1"),
        ("topic.creation.default.replication.factor", "-1"),
        ("topic.creation.default.retention.ms", "-1"),
    ]);
    let yaml = import_text(&connector, NO_FILE).unwrap().yaml;
    let config = Config::parse(&yaml, NO_CONFIG_FILE, &dummy_env).unwrap();
    let Some((_, SinkConfig::Kafka(kafka))) = config.sinks.first() else { panic!("{yaml}") };

    let topics = kafka.create_topics.as_ref().unwrap();
    assert_eq!(topics.partitions, None);
    assert_eq!(topics.replication_factor, None);
    assert_eq!(topics.config.get("retention.ms").unwrap(), "-1");
}

/// The mode may be written in lower or upper case.
#[test]
fn sslmode_allow_omits_the_root_certificate_in_either_case() {
    // With `allow`, the JDBC driver ignores the root certificate, whereas libpq would use it to
    // verify the server.
    for mode in ["allow", "ALLOW"] {
        let connector =
            connector_json(&[("database.sslmode", mode), ("database.sslrootcert", "/ca.pem")]);
        let yaml = import_text(&connector, NO_FILE).unwrap().yaml;
        assert_contains(&yaml, "sslmode=allow");
        assert!(!yaml.contains("&sslrootcert="), "{yaml}");
    }
}
