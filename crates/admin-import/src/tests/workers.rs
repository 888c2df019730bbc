//! Tests which settings an imported connector inherits from its Kafka Connect worker and from
//! command-line flags.

use super::*;

const STRING_CONVERTER: &str = "org.apache.kafka.connect.storage.StringConverter";
const JSON_CONVERTER: &str = "org.apache.kafka.connect.json.JsonConverter";

/// Builds a request to import the connector in `text`. `worker` is the text of the `--worker` file,
/// or empty for none.
fn request<'a>(text: &'a str, worker: &'a str) -> ImportRequest<'a> {
    let worker = if worker.is_empty() { None } else { Some(Input { text: worker, file: None }) };
    ImportRequest { input: Input { text, file: None }, worker, ..ImportRequest::default() }
}

/// Returns the effective key converter and value converter, each followed by its `schemas.enable`.
/// Unset options are empty.
fn converters(request: &ImportRequest<'_>) -> [String; 4] {
    let connector = request.connector().unwrap();
    [
        "key.converter",
        "key.converter.schemas.enable",
        "value.converter",
        "value.converter.schemas.enable",
    ]
    .map(|name| connector.get(name).map_or_default(|it| it.value.clone()))
}

#[test]
fn converter_options_come_from_where_the_class_is_set() {
    let worker = format!(
        "key.converter={JSON_CONVERTER}\nkey.converter.schemas.enable=true\n\
         value.converter={STRING_CONVERTER}\nvalue.converter.schemas.enable=false"
    );
    // A converter's options come from the same place as its class. The key's class is the worker's,
    // so the connector's option for it is ignored. The value's class is the connector's `Json`,
    // an alias of `JSON_CONVERTER`, so the worker's option for it is ignored.
    let text =
        connector_json(&[("key.converter.schemas.enable", "false"), ("value.converter", "Json")]);
    let mut request = request(&text, &worker);
    assert_eq!(converters(&request), [JSON_CONVERTER, "true", JSON_CONVERTER, ""]);
    let summary = request.connector().unwrap().summary().to_string();
    assert_contains(&summary, "`key.converter.schemas.enable` is ignored");

    // These are `--key-converter`, `--value-converter` and `--header-converter`, which override the
    // worker but not the connector. The flag value `json` implies `schemas.enable=false`.
    request.converters = ["json", "string", "simple"].map(|name| ConverterChoice::parse(name).ok());
    assert_eq!(converters(&request), [JSON_CONVERTER, "false", JSON_CONVERTER, ""]);

    // `--set` overrides the connector too.
    let overrides = [("value.converter".to_owned(), STRING_CONVERTER.to_owned())];
    request.overrides = &overrides;
    assert_eq!(converters(&request), [JSON_CONVERTER, "false", STRING_CONVERTER, ""]);
}

#[test]
fn each_container_image_has_its_own_variables_and_defaults() {
    let compose = |image: &str| {
        format!(
            "services:\n  connect:\n    image: {image}\n    environment:\n      \
             CONNECT_KEY_CONVERTER: {STRING_CONVERTER}\n      CONNECT_KEY_CONVERTER_SCHEMAS_ENABLE: false\n      \
             VALUE_CONVERTER: {STRING_CONVERTER}\n      VALUE_CONVERTER_SCHEMAS_ENABLE: false"
        )
    };
    let inherited_from = |worker: &str| converters(&request(&connector_json(&[]), worker));
    // Debezium's image reads the classes without the prefix `CONNECT_`, and their options with it.
    // It defaults to JSON.
    assert_eq!(
        inherited_from(&compose("quay.io/debezium/connect:3.0")),
        [JSON_CONVERTER, "false", STRING_CONVERTER, ""]
    );
    // Confluent's image reads only the variables with the prefix.
    assert_eq!(
        inherited_from(&compose("confluentinc/cp-kafka-connect")),
        [STRING_CONVERTER, "false", "", ""]
    );
    // Strimzi defaults to JSON.
    assert_eq!(
        inherited_from("kind: KafkaConnect\nspec: {replicas: 1}"),
        [JSON_CONVERTER, "", JSON_CONVERTER, ""]
    );
}

#[test]
fn producer_settings_are_inherited_without_secrets() {
    // `key.converter` is there only so that the text is recognized as a worker's. The SASL password
    // and the private key both contain `hush`. The password also looks like a `username`
    // option, to mislead the JAAS parser.
    let worker = "key.converter=a\nbootstrap.servers=SASL_SSL://k:1, l:2\nsasl.mechanism=GSSAPI\n\
        producer.security.protocol=SASL_SSL\nproducer.sasl.mechanism=PLAIN\nproducer.linger.ms=1\n\
        producer.sasl.jaas.config=x required password = 'a username=hush' username=relay;\n\
        producer.ssl.keystore.key=hush\nproducer.ssl.truststore.type=PEM\n\
        producer.ssl.truststore.location=/ca.pem";
    let text = connector_json(&[("producer.override.linger.ms", "7")]);
    let imported = super::super::debezium(&request(&text, worker)).unwrap();
    assert!(!format!("{imported:?}").contains("hush"));
    assert_contains(&imported.summary.to_string(), "to set: KAFKA_KEY_PEM, KAFKA_PASSWORD\n");

    // `dummy_env` gives those variables arbitrary values. The connector's `linger.ms` of 7 must
    // override the worker's 1.
    let config_path = None;
    let config = Config::parse(&imported.yaml, config_path, &dummy_env).unwrap();
    let (_name, sink) = &config.sinks[0];
    let SinkConfig::Kafka(kafka) = sink else { panic!("{}", imported.yaml) };
    assert_eq!(kafka.brokers, ["k:1", "l:2"]);
    let names = ["linger.ms", "sasl.mechanism", "sasl.username", "ssl.ca.location"];
    assert_eq!(
        names.map(|name| kafka.properties[name].expose()),
        ["7", "PLAIN", "relay", "/ca.pem"]
    );
}

#[test]
fn the_strimzi_cluster_label_selects_the_worker() {
    let worker = |name: &str| {
        format!(
            "kind: KafkaConnect\nmetadata: {{name: {name}}}\nspec:\n  bootstrapServers: {name}:9093\n  \
             tls: {{}}\n  authentication: {{type: scram-sha-512, username: {name}}}\n---\n"
        )
    };
    // The file has the workers `a` and `b`, followed by a connector with these labels.
    let text = |labels: &str| {
        let spec = format!(
            "{{class: PostgresConnector, config: {}}}",
            connector_json(&[]).replace('\n', " ")
        );
        format!("{}{}metadata: {{labels: {{{labels}}}}}\nspec: {spec}", worker("a"), worker("b"))
    };
    let yaml = import_text(&text("strimzi.io/cluster: a"), None).unwrap().yaml;
    for part in ["brokers: a:9093", "SASL_SSL", "SCRAM-SHA-512", "sasl.username: a"] {
        assert_contains(&yaml, part);
    }
    assert_contains(&import_error(&text("")), "several Kafka Connect workers");
}

#[test]
fn a_worker_file_without_the_labeled_cluster_is_refused_with_both_names() {
    let worker = "kind: KafkaConnect\nmetadata: {name: shop-connect}\nspec: {bootstrapServers: k}";
    for (label, fix) in [("${CONNECT_NAME}", "render the template"), ("other", "pass the file")] {
        let text = format!(
            "metadata: {{labels: {{strimzi.io/cluster: '{label}'}}}}\n\
             spec: {{class: PostgresConnector, config: {}}}",
            connector_json(&[]).replace('\n', " ")
        );
        let error = request(&text, worker).connector().unwrap_err().to_string();
        for part in [label, "only `shop-connect`", fix] {
            assert_contains(&error, part);
        }
    }
}

#[test]
fn confluent_cloud_formats_become_converters() {
    let text = connector_json(&[
        ("connector.class", "PostgresCdcSourceV2"),
        ("output.key.format", "STRING"),
    ]);
    // The connector sets no format for values, so they default to JSON without a schema.
    let no_worker = "";
    assert_eq!(
        converters(&request(&text, no_worker)),
        [STRING_CONVERTER, "", JSON_CONVERTER, "false"]
    );
    // The connector's class also implies the security protocol of Confluent Cloud's brokers.
    assert_contains(&import_text(&text, None).unwrap().yaml, "security.protocol: SASL_SSL");
}

#[test]
fn exactly_once_delivery_fails_strict_if_the_connector_or_its_worker_turns_it_on() {
    let summary = |of_connector: &str, of_worker: &str| {
        let text = connector_json(&[("exactly.once.support", of_connector)]);
        let worker = format!("key.converter=a\nexactly.once.source.support={of_worker}");
        super::super::debezium(&request(&text, &worker)).unwrap().summary
    };
    // An empty value counts as not set.
    for (of_connector, of_worker, is_exactly_once) in [
        ("required", "", true),
        ("REQUIRED", "", true),
        ("${MODE}", "", true),
        ("requested", "enabled", true),
        ("", "enabled", true),
        ("requested", "preparing", false),
        ("requested", "", false),
        ("", "", false),
    ] {
        let accepted_differences = [];
        let unaccepted = summary(of_connector, of_worker).unaccepted(&accepted_differences);
        assert_eq!(
            unaccepted.contains("exactly-once"),
            is_exactly_once,
            "{of_connector}, {of_worker}"
        );
    }
    assert_contains(&summary("requested", "").to_string(), "The worker does not enable");
    assert_contains(&summary("required", "").to_string(), "`Read`");
}

#[test]
fn a_worker_file_that_exceeds_a_limit_is_not_called_empty() {
    let options: String = (0..1001).map(|n| format!("    o{n}=1\n")).collect();
    let worker = format!("data:\n  worker.properties: |\n    key.converter=a\n{options}");
    let error = request(&connector_json(&[]), &worker).connector().unwrap_err();
    assert_contains(&error.to_string(), "1000 options");
}
