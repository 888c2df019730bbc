//! Converts an event to a JetStream publish request for the NATS sink, and interprets the reply.
//!
//! An event counts as delivered only if the reply names a stream and the positive sequence number
//! at which it is stored.

use async_nats::header::NATS_MESSAGE_ID;
use async_nats::{HeaderMap, HeaderName, HeaderValue, Request};
use pgoutbox_config::NatsConfig;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink::request::{Reply, invalid_header};
use serde::Deserialize;

use super::streams::ApiError;

// These are values of JetStream's `err_code`.
const MESSAGE_TOO_LARGE: u32 = 10054;
const HEADERS_TOO_LARGE: u32 = 10097;
const ACCOUNT_RESOURCES_EXCEEDED: u32 = 10002;
const INSUFFICIENT_RESOURCES: u32 = 10023;
/// The stream could not store the message, typically because it is full.
const STREAM_STORE_FAILED: u32 = 10077;

/// JetStream's reply to a publish. A reply that cannot be parsed is treated like one without any
/// field.
#[derive(Default, Deserialize)]
struct PublishAck {
    stream: Option<String>,
    /// The message's sequence number in the stream. It is 0 if the stream discards the message as
    /// a duplicate of an earlier attempt that it never stored. NATS 2.10 does that after it
    /// has refused the earlier attempt because it was full.
    seq: Option<u64>,
    error: Option<ApiError>,
}

/// Builds the request for an event. Headers with a null value are left out, and an invalid or
/// reserved (`Nats-*`) one is an error. A stream discards the message if it has seen
/// `deduplication_id` within a period called its *duplicate window*.
pub(super) fn publish_request(
    event: &RoutedEvent,
    deduplication_id: &str,
) -> Result<Request, Failure> {
    let mut headers = HeaderMap::new();
    for (name, value) in event.headers.iter() {
        let Some(value) = value else { continue };
        if let Ok(text) = str::from_utf8(value)
            && let Ok(header_value) = text.parse::<HeaderValue>()
            && let Ok(header_name) = name.parse::<HeaderName>()
            && NatsConfig::allows_header(name)
        {
            headers.append(header_name, header_value);
        } else {
            return Err(invalid_header(name));
        }
    }

    headers.insert(NATS_MESSAGE_ID, deduplication_id);
    Ok(Request::new().headers(headers).payload(event.value.clone().unwrap_or_default()))
}

/// Interprets the reply to a publish on `subject`.
pub(super) fn parse_reply(subject: &str, payload: &[u8]) -> Reply {
    match serde_json::from_slice(payload).unwrap_or_default() {
        PublishAck { error: Some(ApiError { err_code, description }), .. } => {
            let (class, fix) = match err_code {
                MESSAGE_TOO_LARGE => (FailureClass::Poison, "raise the stream's `max_msg_size`"),
                HEADERS_TOO_LARGE => (FailureClass::Poison, "send less than 64 KiB of headers"),
                // The stream, account or server is full. That is no fault of the event, so it is
                // retried until there is room.
                ACCOUNT_RESOURCES_EXCEEDED | INSUFFICIENT_RESOURCES | STREAM_STORE_FAILED => (
                    FailureClass::Transient,
                    "consume messages, or raise the limits of the stream, account or server",
                ),
                _ => (FailureClass::Transient, "check the NATS server's log; the relay keeps retrying"),
            };
            let message = format!("JetStream rejected the event for `{subject}`: {description}");
            Reply::Failed(Failure::new(class, message).code(format!("JS_{err_code}")).fix(fix))
        }
        PublishAck { stream: Some(_), seq: Some(1..), .. } => Reply::Accepted,
        PublishAck { stream: Some(_), seq: Some(0), .. } => Reply::unconfirmed(
            Failure::transient(format!("the stream for `{subject}` knows the event's ID, but has not stored it"))
                .fix("wait for the stream's duplicate window to pass; NATS 2.10 remembers IDs that a full stream has refused, so upgrade the server"),
        ),
        _ => {
            let failure = Failure::transient(format!(
                "the reply on `{subject}` is not a JetStream acknowledgement"
            ));
            Reply::unconfirmed(failure.fix("stop the subscriber that replies on this subject"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fix_for_a_duplicate_that_is_not_stored_names_the_duplicate_window() {
        let reply = parse_reply("s", br#"{"stream":"S","seq":0,"duplicate":true}"#);
        assert!(
            matches!(reply, Reply::Failed(it) if it.known_fix().unwrap().contains("duplicate window"))
        );
    }

    #[test]
    fn only_a_streams_acknowledgement_settles_an_event() {
        let settles = |text: &str| matches!(parse_reply("s", text.as_bytes()), Reply::Accepted);
        assert!(settles(r#"{"stream":"S","seq":7,"duplicate":true}"#));
        for other in [
            "",
            "+OK",
            "{}",
            r#"{"stream":"S","seq":0,"duplicate":true}"#,
            r#"{"stream":"S","seq":7,"error":{}}"#,
        ] {
            assert!(!settles(other), "{other}");
        }
    }
}
