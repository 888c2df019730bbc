//! Rejects a route whose messages SQS and SNS cannot carry. Such a route fails when the file is
//! loaded, instead of parking every event.
//!
//! The sink checks the limits that depend on the row, such as the size and the headers of
//! `headers_from`.

use pgoutbox_schema::RecordPart;

use crate::field::Fields;
use crate::{AmazonConfig, BodyEncoding, CloudEventsMode, ConfigError, RouteConfig};

/// Checks `route`, which was parsed from `fields`, against the limits of its `sink`.
pub(crate) fn check_route(
    fields: &Fields<'_>,
    route: &RouteConfig,
    sink_name: &str,
    sink: &AmazonConfig,
) -> Result<(), ConfigError> {
    if route.message.makes_tombstones {
        let requirement = format!(
            "must be `keep`, because sink `{sink_name}` cannot send a message without a body"
        );
        return Err(fields.need("empty_payload")?.invalid(&requirement));
    }
    if route.avro(RecordPart::Key).is_some() {
        let requirement = format!(
            "cannot have `key`, because sink `{sink_name}` uses the key only as the message group"
        );
        return Err(fields.need("avro")?.invalid(&requirement));
    }
    if sink.body == BodyEncoding::Text
        && let Some(encoding) = fields.get("avro").or_else(|| fields.get("schema"))
    {
        let requirement =
            format!("produces binary values: set `body: base64` in sink `{sink_name}`");
        return Err(encoding.invalid(&requirement));
    }

    let header_count = fixed_header_count(route);
    if header_count > AmazonConfig::MAX_HEADERS {
        let headers = describe_headers(route);
        let requirement = format!(
            "sends {header_count} headers ({headers}), but sink `{sink_name}` allows {}: remove some, or send them in the body as `extensions` \
             of `cloudevents` with `mode: structured`",
            AmazonConfig::MAX_HEADERS
        );
        return Err(fields.field.invalid(&requirement));
    }
    Ok(())
}

/// Counts the headers that the route's settings give to an event whose columns all have values.
fn fixed_header_count(route: &RouteConfig) -> usize {
    let mut count = sent_header_names(route).len();
    if let Some(cloudevents) = &route.message.cloudevents {
        count += match cloudevents.mode {
            // The two further headers are the time and the content type, which `attributes` lacks.
            CloudEventsMode::Headers(_) => cloudevents.attributes.len() + 2,
            // Only the content type is a header.
            CloudEventsMode::Value => 1,
        };
    }

    if adds_traceparent(route) {
        count += 1;
    }
    count
}

/// Returns the names in the route's `headers`, without those that are not sent. A header
/// `NAME:Number` is sent as the numeric attribute `NAME`, and so replaces a plain header of that
/// name.
fn sent_header_names(route: &RouteConfig) -> Vec<&str> {
    let names = || route.headers.iter().map(|(name, _)| name.as_str());
    let numbers: Vec<&str> = names().filter_map(AmazonConfig::number_attribute).collect();
    names().filter(|name| !numbers.contains(name)).collect()
}

/// Lists the headers that [`fixed_header_count`] counts.
fn describe_headers(route: &RouteConfig) -> String {
    let mut names: Vec<String> =
        sent_header_names(route).iter().map(|name| format!("`{name}`")).collect();
    if adds_traceparent(route) {
        names.push("`traceparent`".to_owned());
    }
    if route.message.cloudevents.is_some() {
        names.push(format!("{} from `cloudevents`", fixed_header_count(route) - names.len()));
    }
    names.join(", ")
}

/// Whether the route's trace context adds a `traceparent` header. Its other headers, `tracestate`
/// and `baggage`, depend on the row and are not counted.
fn adds_traceparent(route: &RouteConfig) -> bool {
    route.trace_context.is_some() && route.headers.iter().all(|(name, _)| name != "traceparent")
}
