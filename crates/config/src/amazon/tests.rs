//! Tests the settings of SQS and SNS sinks, and the routes that they refuse.

use crate::tests::{SLOT_LINE, config_text, parse};
use crate::{AmazonConfig, AmazonService, Config};

const SQS: &str = "sqs: {}";

fn parse_route(sink: &str, route: &str) -> Result<Config, String> {
    parse(&config_text(SLOT_LINE, &format!("sinks: {{a: {{{sink}}}}}\nroutes: [{{{route}}}]\n")))
}

#[track_caller]
fn assert_refused(sink: &str, route: &str, expected: &str) {
    let error = parse_route(sink, route).unwrap_err();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn defaults_are_shown() {
    let config =
        parse_route(SQS, "queue: '${aggregate_type}.fifo', dead_letter: {queue: dead}").unwrap();
    for setting in ["timeout: 15s", "concurrency: 320", "body: text", "queue: dead"] {
        assert!(config.redacted_yaml.contains(setting), "{}", config.redacted_yaml);
    }
}

#[test]
fn invalid_sink_settings_are_refused() {
    assert_refused("sns: {}", "topic: a", "`sinks.a.sns.account` is missing");
    assert_refused("sqs: {region: eu-west-1}", "queue: a", "belongs in `aws_iam`");
    assert_refused("sns: {account: 12}", "topic: a", "12 digits");
    assert_refused("sqs: {endpoint: 'http://127.0.0.1/1/a'}", "queue: a", "or a path");
    // An unquoted account ID keeps its leading zero, and so has 12 digits.
    parse_route("sns: {account: 012345678901}", "topic: a").unwrap();
}

#[test]
fn routes_that_the_service_cannot_carry_are_refused() {
    for (route, expected) in [
        ("", "`routes[0]` needs `queue`"),
        ("topic: a", "which takes `queue` and `key`"),
        ("queue: 'a.${id}'", "must be 1 to 80"),
        ("queue: a, partition: n", "`partition` does not apply"),
        ("queue: a, dead_letter: {queue: a.dead}", "must be 1 to 80"),
        ("queue: a, empty_payload: tombstone", "must be `keep`"),
        ("queue: a, headers: {AWS.x: b}", "invalid, or reserved"),
        ("queue: a, headers: {'AWS.x:Number': b}", "invalid, or reserved"),
        ("queue: 'arn:aws:sqs:eu-west-1:123456789012:a'", "use its last part"),
        ("queue: 'http://127.0.0.1/123456789012/a'", "use its last part"),
    ] {
        assert_refused(SQS, route, expected);
    }
}

#[cfg(feature = "schemas")]
#[test]
fn binary_values_need_base64() {
    for route in [
        "queue: a, schema: {registry: 'http://127.0.0.1', subject: a}",
        "queue: a, avro: {registry: 'http://127.0.0.1', value: {subject: a}}",
    ] {
        assert_refused(SQS, route, "set `body: base64`");
        parse_route("sqs: {body: base64}", route).unwrap();
    }
}

/// The header `id:Number` sends `id` as a numeric attribute. It replaces the default header `id`,
/// so the two count as one. This route thus has just the nine headers that are allowed: the eight
/// that it lists, and the default header `eventType`.
#[test]
fn a_number_does_not_count_beside_the_header_that_it_replaces() {
    let headers = "a: x, b: x, c: x, d: x, e: x, f: x, g: x, 'id:Number': '${id}'";
    parse_route(SQS, &format!("queue: a, headers: {{{headers}}}")).unwrap();
}

/// A binary CloudEvent has its attributes in headers, which reach the limit of nine. A structured
/// one has them in its body.
#[test]
fn a_tenth_header_fits_only_in_a_structured_cloudevent() {
    let route = |settings: &str| format!("queue: a, cloudevents: {{source: s{settings}}}");
    parse_route(SQS, &route("")).unwrap();
    assert_refused(SQS, &route(", extensions: {a: b}"), "sends 10 headers");
    assert_refused(SQS, &(route("") + ", trace_context: trace"), "sends 10 headers");
    parse_route(SQS, &route(", extensions: {a: b}, mode: structured")).unwrap();
}

#[test]
fn the_fifo_suffix_counts_towards_the_length_of_a_name() {
    // With the five characters of `.fifo`, these stems reach the limits of 80 and 256.
    for (service, longest_stem) in [(AmazonService::Sqs, 75), (AmazonService::Sns, 251)] {
        let accepts_stem =
            |length| (service.name_rules().is_valid)(&("a".repeat(length) + ".fifo"));
        assert!(accepts_stem(longest_stem));
        assert!(!accepts_stem(longest_stem + 1));
        assert!(!accepts_stem(0));
    }
}

#[test]
fn attribute_names_follow_the_rules_of_both_services() {
    for name in ["id", "content-type", "ce_id", "a.b", "awsome"] {
        assert!(AmazonConfig::allows_header(name), "{name}");
    }
    for name in ["", ".a", "a.", "a..b", "a b", "é", "aMazon.a", &"a".repeat(257)] {
        assert!(!AmazonConfig::allows_header(name), "{name}");
    }
}
