//! Implements `pgoutbox config test`, which routes sample rows with the relay's own router, and
//! compares each message with the test's `expect` section. It works offline.
//!
//! The submodule `row` turns a test's sample row into the event that the source would read.

mod row;

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use pgoutbox_config::route_test::{RouteTest, SampleKind, SampleValue};
use pgoutbox_config::{Config, ConfigError, Inspection};
use pgoutbox_outbox::Transaction;
use pgoutbox_routing::{Destination, Routed, RoutedEvent, Router};
use pgoutbox_schema::RecordPart;
use serde::Serialize;
use serde_json::Value;

#[derive(Debug, Serialize)]
pub struct TestResult {
    pub file: String,
    pub name: String,
    pub line: u32,
    /// The expectations that were not met. The test has passed if there are none.
    pub differences: Vec<FieldDifference>,
}

#[derive(Debug, Serialize)]
pub struct FieldDifference {
    pub field: String,
    /// Here and in `actual`, `None` means that the field is null or absent.
    pub expected: Option<String>,
    pub actual: Option<String>,
}

/// Returns the configuration from an `inspection`. Fails if the configuration is invalid, or if
/// routing depends on an unavailable variable or file.
pub fn routing_config(inspection: Inspection) -> Result<Config, ConfigError> {
    let affects_routing = |path: &str| {
        let sections = [
            "routes",
            "headers",
            "on_unmatched",
            "source.postgres.tables",
            "source.postgres.messages",
        ];
        // The tests never contact a schema registry, so its settings may remain unresolved. Each
        // string below is part of a setting's path, as `].schema.` is of those under
        // `routes[0].schema`.
        let registry_settings = ["].schema.", ".avro.registry", ".json_schema.registry"];
        sections.iter().any(|section| path.starts_with(section))
            && !registry_settings.iter().any(|setting| path.contains(setting))
    };
    let unresolved = inspection.unresolved.into_iter().filter(|value| affects_routing(&value.path));
    let unresolved = unresolved.map(|value| {
        ConfigError::invalid(value.location, format!("{}, and routing depends on it", value.reason))
    });
    match inspection.errors.into_iter().chain(unresolved).next() {
        Some(error) => Err(error.in_files(&inspection.file_paths)),
        None => inspection.config.ok_or_else(|| {
            ConfigError::invalid(Default::default(), "the configuration is incomplete")
        }),
    }
}

/// Runs one test from `file`. Unmet expectations are part of the result, and an error means that
/// the test itself is invalid.
pub fn run(config: &Config, file: &Path, test: &RouteTest) -> Result<TestResult, ConfigError> {
    let event = row::event(&config.source, test)?;
    let transaction = Transaction {
        commit_time_micros: event.created_at_micros().unwrap_or(0),
        ..Transaction::default()
    };

    // This holds the decoded form of an Avro key or value, under the name `key` or `value`.
    let mut decoded = BTreeMap::new();
    // `outcome` is the word that `expect.outcome` must match, `detail` explains it in a failure,
    // and `actual` has the message's fields.
    let (outcome, detail, actual) = match Router::new(config).route(event, &transaction) {
        Routed::Deliver(event) => {
            require_local_schemas(config, &event, test)?;
            for part in [RecordPart::Key, RecordPart::Value] {
                if let Some(json) = event.avro_as_json(&config.routes, part) {
                    decoded.insert(part.name(), unquoted(json));
                }
            }

            (
                "delivered",
                format!("to `{}`", Destination::label(&event.destination.name())),
                message_fields(config, &event),
            )
        }
        Routed::Dropped(_, route) => {
            // A route's ID holds its index in `config.routes`, but this message counts from 1.
            let route_number = u32::from(route.0) + 1;
            ("dropped", format!("by route {route_number}"), BTreeMap::new())
        }
        Routed::Unmatched(_) => ("dropped", "by `on_unmatched`".to_owned(), BTreeMap::new()),
        Routed::Undeliverable(poison) => {
            ("undeliverable", poison.reason.to_string(), BTreeMap::new())
        }
    };

    let (expected_outcomes, expected_fields): (Vec<_>, Vec<_>) =
        test.expected.iter().partition(|it| it.name == "outcome");
    let expected_outcome =
        expected_outcomes.first().and_then(|it| it.text.as_deref()).unwrap_or("delivered");
    let mut differences = Vec::new();
    if expected_outcome == outcome {
        for expected in expected_fields {
            let Some(difference) = compare(expected, actual.get(&expected.name)) else { continue };
            // An Avro key or value whose bytes differ can still match by its decoded form.
            match decoded.get(&*expected.name) {
                Some(decoded) => differences.extend(compare(expected, Some(decoded))),
                None => differences.push(difference),
            }
        }
    } else {
        differences.push(FieldDifference {
            field: "outcome".to_owned(),
            expected: Some(expected_outcome.to_owned()),
            actual: Some(format!("{outcome}: {detail}")),
        });
    }

    Ok(TestResult {
        file: file.display().to_string(),
        name: test.name.clone(),
        line: test.location.line,
        differences,
    })
}

/// Fails if the event's route has a schema that is only in a registry. A test must not pass because
/// a schema was skipped.
fn require_local_schemas(
    config: &Config,
    event: &RoutedEvent,
    test: &RouteTest,
) -> Result<(), ConfigError> {
    let route_index = usize::from(event.route.0);
    let route = config.routes.get(route_index);
    // Parsing loads only the schemas from files, so `subjects` is `None` for one in a registry.
    let needs_registry = route.is_some_and(|route| {
        route.avro.iter().any(|avro| avro.subjects.is_none())
            || route.json_schema.iter().any(|schema| schema.subjects.is_none())
    });
    if needs_registry {
        let message = format!(
            "`routes[{}]` has a schema that is only in a registry, and `config test` works offline: give it a `file`",
            event.route.0
        );
        return Err(ConfigError::invalid(test.location, message));
    }
    Ok(())
}

/// Returns the contents of a JSON string, and any other JSON value unchanged.
fn unquoted(json: String) -> Bytes {
    serde_json::from_str::<String>(&json).unwrap_or(json).into()
}

/// Returns the parts of a message that are not null, by their names in `expect`.
fn message_fields(config: &Config, event: &RoutedEvent) -> BTreeMap<String, Bytes> {
    let text = |text: &str| Some(Bytes::copy_from_slice(text.as_bytes()));
    let sink_index = usize::from(event.sink.0);
    let sink = config.sinks.get(sink_index);
    let destination = match &event.destination {
        Destination::Topic(topic) => {
            // Depending on the sink, the field is named `topic`, `queue`, `subject` or `path`.
            Vec::from_iter(sink.map(|(_, sink)| (sink.destination_word(), text(topic))))
        }
        Destination::Exchange { exchange, routing_key } => {
            vec![("exchange", text(exchange)), ("routing_key", text(routing_key))]
        }
    };
    let standard_fields = [
        ("sink", sink.and_then(|(name, _)| text(name))),
        ("key", event.key.clone()),
        ("partition", event.partition.map(|it| it.to_string().into())),
        ("value", event.value.clone()),
    ];
    let standard_fields = standard_fields
        .into_iter()
        .chain(destination)
        .map(|(name, value)| (name.to_owned(), value));
    let headers =
        event.headers.iter().map(|(name, value)| (format!("headers.{name}"), value.cloned()));
    standard_fields.chain(headers).filter_map(|(name, value)| Some((name, value?))).collect()
}

/// Returns the difference, or `None` if the values match. An expected JSON value is compared
/// structurally. Other text must equal the actual bytes, or their `\x…` hexadecimal form.
fn compare(expected: &SampleValue, actual: Option<&Bytes>) -> Option<FieldDifference> {
    let json = |text: &[u8]| serde_json::from_slice::<Value>(text).ok();
    let is_equal = match (&expected.text, actual) {
        (Some(text), Some(actual)) if expected.kind == SampleKind::Json => {
            json(actual).is_some_and(|it| Some(it) == json(text.as_bytes()))
        }
        (Some(text), Some(actual)) => actual == text || row::hex(actual) == *text,
        (text, actual) => text.is_none() && actual.is_none(),
    };
    let actual =
        actual.map(|bytes| str::from_utf8(bytes).map_or_else(|_| row::hex(bytes), str::to_owned));
    (!is_equal).then(|| FieldDifference {
        field: expected.name.clone(),
        expected: expected.text.clone(),
        actual,
    })
}

#[cfg(test)]
mod tests {

    use pgoutbox_config::route_test::parse;

    use super::*;

    const ROW: &str = "{id: 7, aggregate_type: order, aggregate_id: a, paid: true, created_at: '2026-01-01T01:00:00+01:00', payload: {total: '1', n: 1}}";

    /// Tests [`ROW`] with one route. Returns the names of the fields that differ from `expect`, or
    /// the error message.
    fn differences(route: &str, expect: &str) -> Result<Vec<String>, String> {
        let text = format!("source: {{postgres: {{url: '${{env:URL}}'}}}}\nroutes: [{route}]");
        let inspection =
            Inspection::from_text(&text, Path::new("a.yaml"), /* env */ &|_| None);
        let result = routing_config(inspection).and_then(|config| {
            let tests = parse(&format!("tests:\n- {{name: a, row: {ROW},\n   expect: {expect}}}"))?;
            run(&config, Path::new(""), &tests[0])
        });
        let result = result.map_err(|error| error.to_string())?;
        Ok(result.differences.into_iter().map(|it| it.field).collect())
    }

    #[test]
    fn each_part_of_a_message_is_compared() {
        let route = "{match: {paid: true}, headers: {at: '${created_at|epoch_ms}'}}";
        // 1767225600000 is the row's `created_at` in Unix milliseconds. The sink, topic, key and
        // `id` header are the defaults, and `b: null` expects that there is no header `b`.
        let right = "{sink: stdout, topic: outbox.event.order, key: a, headers: {id: 7, at: 1767225600000, b: null}, value: {n: 1, total: '1'}}";
        assert_eq!(differences(route, right), Ok(vec![]));
        assert_eq!(differences(route, r#"{value: '{"n": 1, "total": "1"}'}"#), Ok(vec![]));
        let wrong = "{sink: b, topic: b, key: null, value: {n: 1, total: 1}, headers: {id: 8}}";
        assert_eq!(
            differences(route, wrong).unwrap(),
            ["sink", "topic", "key", "value", "headers.id"]
        );
    }

    #[test]
    fn subjects_and_paths_are_compared_under_their_own_names() {
        for (sink, key, template, name) in [
            ("nats: {servers: h}", "subject", "a.${id}", "a.7"),
            #[cfg(feature = "aws")]
            ("sqs: {}", "queue", "a-${id}", "a-7"),
            ("http: {url: 'http://h'}", "path", "/${id}", "/7"),
        ] {
            let source = "source: {postgres: {url: 'postgres://u@h/d', slot: s}}";
            let text =
                format!("{source}\nsinks: {{s: {{{sink}}}}}\nroutes: [{{{key}: '{template}'}}]");
            let config = Config::parse(&text, /* file */ None, /* env */ &|_| None).unwrap();
            let tests = format!(
                "tests: [{{name: a, row: {ROW}, expect: {{{key}: {name}, topic: {name}}}}}]"
            );
            let result = run(&config, Path::new(""), &parse(&tests).unwrap()[0]).unwrap();
            // The destination matches under the sink's own word for it, but not as `topic`.
            assert_eq!(Vec::from_iter(result.differences.iter().map(|it| &it.field)), ["topic"]);
        }
    }

    #[test]
    fn a_row_must_be_delivered_unless_the_test_says_otherwise() {
        assert_eq!(differences("{drop: true}", "{key: null}").unwrap(), ["outcome"]);
        // By default, a row that matches no route is undeliverable.
        assert_eq!(differences("{match: {paid: false}}", "{outcome: undeliverable}"), Ok(vec![]));
    }

    #[test]
    fn an_invalid_test_or_an_unset_routing_variable_is_an_error() {
        // `3:13` is the line and column of `topics` in the test file that `differences` builds.
        assert_eq!(
            differences("{}", "{topics: a}").unwrap_err(),
            "3:13: unknown key `topics`, did you mean `topic`?"
        );
        assert!(differences("{}", "{}").unwrap_err().contains("must contain an expectation"));
        assert!(
            differences("{topic: '${env:STAGE}.a'}", "{key: a}")
                .unwrap_err()
                .contains("`STAGE` is not set")
        );
    }
}
