//! Tests that `pgoutbox import` finds a connector in every supported file format, and handles files
//! with several or none.
//!
//! The inputs are built from `BASE_OPTIONS`, a small connector for the table `shop.events`. It sets
//! `plugin.name` to `pgoutput`, and has no name, so the relay is named after its `topic.prefix`,
//! `shop`. `connector_json` formats this connector as a JSON object, with one option per line.

use super::*;

fn base_options_as_yaml(indent: usize) -> String {
    format_base_options_with(&[], "\n", |name, value| format!("{:indent$}{name}: {value}", ""))
}

fn indented(text: &str, indent: usize) -> String {
    text.lines().map(|line| format!("{:indent$}{line}\n", "")).collect()
}

/// Returns the environment variable that sets the option `name` in Debezium Server.
fn variable(name: &str) -> String {
    let prefix = if name.starts_with("transforms") { "DEBEZIUM" } else { "DEBEZIUM_SOURCE" };
    reference::variable_for(prefix, name)
}

/// Returns the value that the import reads from `text` for the option `name`, or an empty string if
/// there is none.
fn parsed_option(text: &str, name: &str) -> String {
    let request = ImportRequest { input: Input { text, file: None }, ..ImportRequest::default() };
    let connector = request.connector().unwrap_or_else(|error| panic!("{error}\n{text}"));
    connector.get(name).map_or_default(|it| it.value.clone())
}

#[test]
fn every_file_format_gives_the_same_configuration() {
    let json = connector_json(&[]);
    let named = format!(r#"{{"name": "shop", "config": {json}}}"#);
    let strimzi = format!(
        "kind: KafkaConnector\nmetadata: {{name: shop}}\nspec:\n  class: PostgresConnector\n  config:\n{}",
        base_options_as_yaml(4)
    );
    let properties =
        format_base_options_with(&[], "\n", |name, value| format!("{name} = {value} "));
    let variables = |line: &dyn Fn(String, &str) -> String| {
        format_base_options_with(&[], "\n", |name, value| line(variable(name), value))
    };
    let (_, connector_class) = BASE_OPTIONS[0];

    let forms = [
        // JSON can have other line endings, wrappers, duplicates, comments and trailing commas.
        named.replace('\n', "\r\n\t"),
        format!(r#"{{"shop": {{"status": {{}}, "info": {named}}}}}"#),
        format!("[{named}] // one\n{named}"),
        format!("// The shop.\n{named}").replace('\n', "\r"),
        format!("[{named},\n]"),
        // These are Kubernetes manifests.
        format!("kind: Secret\ndata: !Ref x\n---\n{strimzi}\n---\n"),
        format!("kind: List\nitems:\n  -\n{}", indented(&strimzi, 4)),
        format!("kind: ConfigMap\ndata:\n  c.properties: |\n{}", indented(&properties, 4)),
        format!("kind: ConfigMap\ndata:\n  c.json: |\n{}", indented(&named, 4)),
        // The options come from a YAML merge key, and the map's own `plugin.name` must override
        // the merged one. The anchor `x` therefore has a wrong `plugin.name`. It also has
        // `name: shop` in place of the class, so that it is not a connector itself.
        format!(
            "x: &x\n{}\n  plugin.name: a\nconfig: {{<<: *x, plugin.name: pgoutput, connector.class: Postgres}}",
            base_options_as_yaml(2)
                .replace("connector.class", "name")
                .replace(connector_class, "shop")
                .replace("  plugin.name: pgoutput\n", "")
        ),
        // Debezium Server's variables can be set by a `.env` file, Compose or Kubernetes.
        variables(&|name, value| format!("export {name}=\"{value}\"")),
        format!(
            "services:\n  a:\n    environment:\n{}",
            variables(&|name, value| format!("      - {name}={value}"))
        ),
        format!(
            "env:\n{}",
            variables(&|name, value| format!("  - {{name: {name}, value: {value}}}"))
        ),
    ];

    let expected = import_text(&json, NO_FILE).unwrap().yaml;
    assert_contains(&expected, "table: shop.events\n");
    for form in forms {
        let imported =
            import_text(&form, NO_FILE).unwrap_or_else(|error| panic!("{error}\n{form}"));
        assert_eq!(imported.yaml, expected, "{form}");
    }
}

#[test]
fn the_error_for_another_form_names_the_readable_ones_and_the_export_command() {
    let json = connector_json(&[]);
    let exports = format_base_options_with(&[], "\n", |name, value| {
        format!("export {}={value}", variable(name))
    });
    for text in [
        format!("#!/bin/sh\n{exports}\n./run.sh"),
        format!("HOST=connect\ncurl -d '{json}' $HOST/connectors"),
        "#!/bin/sh\ncurl -d @c.json host/connectors".to_owned(),
        format!("# Setup\n\nRegister the connector:\n\n```json\n{json}\n```\n"),
        format!("POST http://host/connectors\n\n{json}"),
        "CREATE SOURCE CONNECTOR a WITH ('connector.class' = 'PostgresConnector');".to_owned(),
        "class A {\n  put(\"connector.class\", x);\n}".to_owned(),
    ] {
        let error = import_error(&text);
        assert_contains(&error, "reads only JSON, YAML, Java properties and files of environment");
        assert_contains(&error, "`curl HOST:8083/connectors/NAME`");
    }
}

#[test]
fn a_backslash_in_an_environment_file_is_not_an_escape() {
    let text = format_base_options_with(&[("slot.name", r"a\user")], "\n", |name, value| {
        format!("{}={value}", variable(name))
    });
    assert_eq!(parsed_option(&text, "slot.name"), r"a\user");
}

#[test]
fn debezium_server_environment_overrides_its_properties() {
    let properties = format_base_options_with(&[("sink.type", "rabbitmq")], "\n", |name, value| {
        format!("    debezium.{}{name}={value}", if name.contains("sink") { "" } else { "source." })
    });
    let text = format!(
        "data:\n  application.properties: |\n    %prod.debezium.source.topic.prefix=p\n\
         \x20   %dev.debezium.source.topic.prefix=d\n{properties}\n---\nenv:\n  \
         - {{name: DEBEZIUM_SINK_RABBITMQ_ROUTINGKEY, value: $(KEY).a}}\n  \
         - {{name: DEBEZIUM_SOURCE_DATABASE_USER, valueFrom: {{secretKeyRef: {{}}}}}}"
    );
    assert_eq!(parsed_option(&text, "sink.rabbitmq.routingKey"), "${env:KEY}.a");
    // Debezium Server runs with the Quarkus profile `prod`, so that entry overrides the plain one,
    // and the `%dev` entry is ignored.
    assert_eq!(parsed_option(&text, "topic.prefix"), "p");
    assert_eq!(parsed_option(&text, "database.user"), "${env:DEBEZIUM_SOURCE_DATABASE_USER}");
}

#[test]
fn a_debezium_operator_resource_is_imported() {
    let text = "kind: DebeziumServer\nspec:\n  sink: {type: kafka, config: {producer.bootstrap.servers: k:1}}\n  \
                source: {class: PostgresConnector, config: {}}\n  \
                transforms: [{type: EventRouter, config: {route.by.field: kind}}]";
    let yaml = import_text(text, NO_FILE).unwrap().yaml;
    assert_contains(&yaml, "brokers: k:1");
    assert_contains(&yaml, "aggregate_type: kind");
}

#[test]
fn one_of_several_connectors_must_be_chosen() {
    let [a, b] = ["a", "b"].map(|name| connector_json(&[("name", name), ("slot.name", name)]));
    let sink = r#"{"name": "s", "connector.class": "x.JdbcSinkConnector"}"#;
    let text = format!("[{sink}, {a}, {b}]");
    assert_eq!(
        import_error(&text),
        "the file has 2 PostgreSQL outbox connectors; pass a name or number to `--connector`: \
         1 `s` (JdbcSinkConnector), 2 `a` (outbox), 3 `b` (outbox)"
    );

    // This runs the import with `--connector <name>`.
    let chosen = |name| {
        let input = Input { text: &text, file: None };
        super::super::debezium(&ImportRequest {
            input,
            connector: Some(name),
            ..ImportRequest::default()
        })
    };
    assert_contains(&chosen("b").unwrap().yaml, "slot: b\n");
    assert_contains(&chosen("2").unwrap().yaml, "slot: a\n");
    assert_contains(&chosen("c").unwrap_err().to_string(), "no connector `c`");

    // The JSON list around `b` is never closed, which leaves `a` as the only outbox connector. The
    // error is on the last line, 27, because the keys take 4 lines and the sink 1, and `a` and `b`
    // take 11 each: the nine base options, and their own two.
    let [sink, a, b] = [sink, &a, &format!("[{b},")].map(|json| indented(json, 4));
    let config_map = format!("data:\n  sink: |-\n{sink}  a: |-\n{a}  b: |-\n{b}");
    let imported = import_text(&config_map, NO_FILE).unwrap();
    assert_contains(&imported.summary.to_string(), "`a` was imported");
    assert_contains(&imported.summary.to_string(), "was skipped: 27:");
}

#[test]
fn the_error_for_a_file_without_a_connector_names_the_cause() {
    for (text, cause) in [
        ("", "is empty"),
        ("\n{\"connector.class\": 1 2}", "2:23: not valid JSON"),
        ("connector.class=x\nslot.name=a\\user", "2:1: `\\u` must be followed by"),
        ("[\"orders\"]", "names or states, but no options"),
        ("{\"error_code\": 404}", "error response"),
        ("spec:\n  {{- if .Values.a }}\n  class: x\n", "helm template"),
        ("; connector.class=x", "commented out"),
        ("key.converter=a.B", "pass it to `--worker`"),
    ] {
        assert_contains(&import_error(text), cause);
    }
}

#[test]
fn a_quoted_value_in_a_properties_file_is_named_as_the_cause() {
    for quoted in ["connector.class", "transforms", "transforms.outbox.type"] {
        for quote in ['"', '\''] {
            let text = format_base_options_with(&[], "\n", |name, value| match name == quoted {
                true => format!("{name}={quote}{value}{quote}"),
                false => format!("{name}={value}"),
            });
            assert_contains(&import_error(&text), &format!("`{quoted}` is in quotes"));
        }
    }
}

#[test]
fn input_that_exceeds_a_size_limit_is_rejected() {
    let options: String = (0..1001).map(|n| format!("o{n}=1\n")).collect();
    // This pattern matches 2^26 table names.
    let tables = format!("s.t{}", "(a|b)".repeat(26));
    let deeply_embedded =
        (0..6).fold(connector_json(&[]), |inner, _| format!("inner: |\n{}", indented(&inner, 2)));
    for (text, limit) in [
        (deeply_embedded, "more than 5 levels"),
        (format!("[{}1]", "1,".repeat(200_000)), "00000 values"),
        (format!("connector.class=x\n{options}"), "1000 options"),
        (format!("[{}1]", r#"{"connector.class": "x"},"#.repeat(1001)), "1000 connectors"),
        (connector_json(&[("table.include.list", &tables)]), "4096 names"),
        (connector_json(&[("slot.name", &"a".repeat(300_000))]), "256 KiB"),
        (connector_json(&[("predicates.p.pattern", &"(a)".repeat(2000))]), "4 KiB"),
        (connector_json(&[("transforms", &"a,".repeat(101))]), "100 entries"),
    ] {
        assert_contains(&import_error(&text), limit);
    }
}
