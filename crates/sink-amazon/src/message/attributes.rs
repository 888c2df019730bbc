//! Converts an event's headers to the attributes of its SQS or SNS message.
//!
//! A message can have ten attributes. SNS accepts more, but then discards the message for SQS
//! subscriptions with raw delivery. Nine are for the event's own headers. The tenth is for the
//! headers that the relay adds, which share it as a JSON object if necessary. An event that fits
//! therefore also fits as a resend or a dead letter.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pgoutbox_config::{AmazonConfig, AmazonService};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_routing::{ORIGINAL_TARGET_HEADER, RESENT_HEADER, RouteIndex, RoutedEvent};
use pgoutbox_sink::request::invalid_header;
use serde_json::Value;

use super::{Attribute, DataType, poison, valid_text};

const MAX_ATTRIBUTES: usize = 10;

/// The headers that a resend or a Cassandra sweep adds.
const REPETITION_HEADERS: [&str; 3] = [RESENT_HEADER, "pgoutbox-late", "pgoutbox-sweep"];
/// The headers that describe why an event became a dead letter.
const DEAD_LETTER_HEADERS: [&str; 5] = [
    "pgoutbox-reason",
    "pgoutbox-code",
    ORIGINAL_TARGET_HEADER,
    "pgoutbox-lsn",
    "pgoutbox-attempts",
];

/// The attribute that always combines the relay's headers in a dead letter.
const DEAD_LETTER_ATTRIBUTE: &str = "pgoutbox-dead-letter";
/// The attribute that combines the relay's headers in any other message, if they do not fit
/// separately.
const OVERFLOW_ATTRIBUTE: &str = "pgoutbox-headers";

/// Returns the attributes of `event`. A NULL or empty header is left out, because the services
/// cannot represent it.
///
/// A header `NAME:Number` becomes the number attribute `NAME`, and replaces a plain header `NAME`.
/// A route can thus send a header that `headers_from` supplies as a number.
pub(super) fn from_headers(
    event: &RoutedEvent,
    service: AmazonService,
) -> Result<Vec<Attribute<'_>>, Failure> {
    let is_dead_letter = event.route == RouteIndex::DEAD_LETTER;
    let number_names: Vec<&str> =
        event.headers.iter().filter_map(|(name, _)| AmazonConfig::number_attribute(name)).collect();
    let mut attributes = Vec::new();
    let mut relay_headers: Vec<(&str, &str)> = Vec::new();
    for (name, value) in event.headers.iter() {
        let Some(value) = value.filter(|it| !it.is_empty()) else { continue };
        if !AmazonConfig::allows_header(name) {
            return Err(invalid_header(name));
        }
        let is_from_relay = REPETITION_HEADERS.contains(&name)
            || (is_dead_letter && DEAD_LETTER_HEADERS.contains(&name));
        // The relay's headers may become one JSON object, which has room for only one text per
        // name. A repeated name or a value that is not UTF-8 is treated like the event's own
        // headers.
        if is_from_relay
            && relay_headers.iter().all(|(earlier_name, _)| *earlier_name != name)
            && let Ok(text) = str::from_utf8(value)
        {
            relay_headers.push((name, text));
        } else if let Some(name) = AmazonConfig::number_attribute(name) {
            attributes.push(number_attribute(name, value)?);
        } else if !number_names.contains(&name) {
            attributes.push(attribute(name, value, service));
        }
    }
    if attributes.len() > AmazonConfig::MAX_HEADERS {
        return Err(too_many_headers(&attributes));
    }

    if is_dead_letter {
        attributes.push(combine(DEAD_LETTER_ATTRIBUTE, relay_headers, service));
    } else if attributes.len() + relay_headers.len() > MAX_ATTRIBUTES {
        attributes.push(combine(OVERFLOW_ATTRIBUTE, relay_headers, service));
    } else {
        for (name, text) in relay_headers {
            attributes.push(attribute(name, text.as_bytes(), service));
        }
    }
    check_distinct_names(&attributes)?;
    Ok(attributes)
}

/// Builds a string attribute, or a binary one if the service would reject `bytes` as a string.
fn attribute<'a>(name: &'a str, bytes: &'a [u8], service: AmazonService) -> Attribute<'a> {
    let text = valid_text(bytes)
        .filter(|text| service == AmazonService::Sqs || !text.contains(needs_surrogate_pair));
    let value = text.map_or_else(|| Cow::Owned(STANDARD.encode(bytes)), Cow::Borrowed);
    let data_type = if text.is_some() { DataType::String } else { DataType::Binary };
    Attribute { name, value, data_type, value_bytes: bytes.len() }
}

/// SNS rejects a string attribute with a character that needs a surrogate pair in UTF-16. Most
/// emoji need one.
fn needs_surrogate_pair(character: char) -> bool {
    character.len_utf16() > 1
}

/// Builds a number attribute. A value that is not a number is an error, because as a string it
/// would silently fail a subscription's numeric filter policy.
fn number_attribute<'a>(name: &'a str, bytes: &'a [u8]) -> Result<Attribute<'a>, Failure> {
    let is_number = |text: &&str| text.parse::<f64>().is_ok_and(f64::is_finite);
    let text = str::from_utf8(bytes).ok().filter(is_number).ok_or_else(|| {
        poison(format!("the value of header `{name}:Number` is not a number"))
            .code("invalid_header")
            .fix("remove `:Number` from the header's name, or fill it from a numeric column")
    })?;
    let value = Cow::Borrowed(text);
    Ok(Attribute { name, value, data_type: DataType::Number, value_bytes: bytes.len() })
}

/// Builds one attribute that holds `headers` as a JSON object.
fn combine(
    name: &'static str,
    headers: Vec<(&str, &str)>,
    service: AmazonService,
) -> Attribute<'static> {
    let json = headers.into_iter().collect::<Value>().to_string();
    let Attribute { value, data_type, value_bytes, .. } = attribute(name, json.as_bytes(), service);
    Attribute { name, value: Cow::Owned(value.into_owned()), data_type, value_bytes }
}

/// Fails if a name is repeated, because the service would keep only one of its values.
fn check_distinct_names(attributes: &[Attribute<'_>]) -> Result<(), Failure> {
    for (index, Attribute { name, .. }) in attributes.iter().enumerate() {
        if attributes.iter().take(index).any(|earlier| earlier.name == *name) {
            return Err(poison(format!("header `{name}` occurs twice, which SQS and SNS forbid"))
                .code("invalid_header")
                .fix("change the route's `headers` or `headers_from`"));
        }
    }
    Ok(())
}

fn too_many_headers(attributes: &[Attribute<'_>]) -> Failure {
    let count = attributes.len();
    let limit = AmazonConfig::MAX_HEADERS;
    // A row can have hundreds of headers, so only the first are listed.
    let names: Vec<&str> = attributes.iter().take(2 * MAX_ATTRIBUTES).map(|it| it.name).collect();
    let more = if names.len() < count { ", …" } else { "" };
    let names = names.join("`, `");
    poison(format!(
        "the event has {count} headers, but a message for SQS or SNS has room for {limit}: \
         `{names}`{more}"
    ))
    .code("too_many_headers")
    .fix(
        "remove some of the route's `headers` or its `trace_context`, or replace its \
         `headers_from` with one header for the whole column",
    )
}
