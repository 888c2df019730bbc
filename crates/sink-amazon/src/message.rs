//! Converts an event to a message for SQS or SNS, and checks the limits of both services before
//! anything is sent.
//!
//! An event that breaks a limit is poison, and is never shortened to fit. No failure quotes a
//! payload or a header's value. The submodule `attributes` converts the headers.

mod attributes;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pgoutbox_config::{AmazonConfig, BodyEncoding};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_routing::RoutedEvent;
use ring::digest::{SHA256, digest};

/// The highest size limit that a queue or topic can have.
pub(super) const MAX_MESSAGE_BYTES: usize = 1024 * 1024;

const MAX_GROUP_ID_BYTES: usize = 128;

/// One entry of a batch.
#[derive(Debug)]
pub(super) struct Message<'a> {
    pub body: Cow<'a, str>,
    /// At most ten attributes, with distinct names.
    pub attributes: Vec<Attribute<'a>>,
    /// The `MessageGroupId`, or `None` unless the destination is a FIFO queue or topic.
    pub group_id: Option<Cow<'a, str>>,
    /// The `MessageDeduplicationId`, or `None` unless the destination is FIFO.
    pub deduplication_id: Option<&'a str>,
}

/// A message attribute, which carries a header.
#[derive(Debug)]
pub(super) struct Attribute<'a> {
    pub name: &'a str,
    /// The value to send, which for a binary attribute is in Base64.
    pub value: Cow<'a, str>,
    pub data_type: DataType,
    /// The length of the value before any encoding.
    value_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DataType {
    String,
    Number,
    Binary,
}

impl<'a> Message<'a> {
    pub(super) fn new(
        config: &AmazonConfig,
        event: &'a RoutedEvent,
        deduplication_id: &'a str,
    ) -> Result<Self, Failure> {
        let is_fifo = AmazonConfig::is_fifo(&event.destination.name());
        let message = Self {
            body: body(event.value.as_deref().unwrap_or_default(), config.body)?,
            attributes: attributes::from_headers(event, config.service)?,
            group_id: is_fifo.then(|| group_id(event.key.as_deref(), deduplication_id)),
            deduplication_id: is_fifo.then_some(deduplication_id),
        };
        check_size(message.size(), config.body)?;
        Ok(message)
    }

    /// Returns the bytes that count toward the size limits: the body, and the name, type and value
    /// of each attribute.
    pub(super) fn size(&self) -> usize {
        self.body.len() + self.attributes.iter().map(Attribute::size).sum::<usize>()
    }
}

impl DataType {
    /// Returns the type's name in a request.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::String => "String",
            Self::Number => "Number",
            Self::Binary => "Binary",
        }
    }
}

impl Attribute<'_> {
    fn size(&self) -> usize {
        self.name.len() + self.data_type.name().len() + self.value_bytes
    }
}

fn body(value: &[u8], encoding: BodyEncoding) -> Result<Cow<'_, str>, Failure> {
    if value.is_empty() {
        return Err(poison("the payload is NULL or empty, but SQS and SNS require a message body")
            .code("empty_body")
            .fix("wrap the payload with the route's `value: {payload: '${payload}'}`"));
    }
    match encoding {
        BodyEncoding::Text => valid_text(value).map(Cow::Borrowed).ok_or_else(|| {
            poison("the payload is not UTF-8, or has a character that SQS and SNS forbid")
                .code("invalid_body")
                .fix("set the sink's `body: base64` and decode every message in the consumers")
        }),
        BodyEncoding::Base64 => {
            // Checking the encoded length first avoids encoding a value that cannot fit.
            check_size(value.len().div_ceil(3) * 4, encoding)?;
            Ok(Cow::Owned(STANDARD.encode(value)))
        }
    }
}

fn check_size(bytes: usize, encoding: BodyEncoding) -> Result<(), Failure> {
    if bytes <= MAX_MESSAGE_BYTES {
        return Ok(());
    }
    let unit = if encoding == BodyEncoding::Base64 { "bytes in Base64" } else { "bytes" };
    Err(poison(format!(
        "the message has {bytes} {unit}, but SQS and SNS accept at most {MAX_MESSAGE_BYTES}"
    ))
    .code("message_too_large")
    .fix("route the event to a sink that accepts larger messages"))
}

/// Returns the ID of the *message group*, within which a FIFO queue or topic keeps the order. The
/// ID must never change between releases. A key that is not a valid group ID is replaced by its
/// SHA-256 in hexadecimal, and an event without a key gets a message group of its own.
fn group_id<'a>(key: Option<&'a [u8]>, deduplication_id: &'a str) -> Cow<'a, str> {
    let Some(key) = key else { return Cow::Borrowed(deduplication_id) };
    if (1..=MAX_GROUP_ID_BYTES).contains(&key.len()) && key.iter().all(u8::is_ascii_graphic) {
        return String::from_utf8_lossy(key);
    }
    Cow::Owned(hex::encode(digest(&SHA256, key)))
}

/// Returns `bytes` as text if both services allow all its characters, which are those of XML 1.0.
fn valid_text(bytes: &[u8]) -> Option<&str> {
    let is_allowed = |character: char| matches!(character, '\t' | '\n' | '\r' | ' '..='\u{FFFD}' | '\u{10000}'..);
    str::from_utf8(bytes).ok().filter(|text| text.chars().all(is_allowed))
}

fn poison(message: impl Into<String>) -> Failure {
    Failure::new(FailureClass::Poison, message)
}
