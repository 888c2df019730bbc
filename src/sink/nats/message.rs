//! An event as a JetStream message, and the meaning of the reply.

use async_nats::header::NATS_MESSAGE_ID;
use async_nats::{HeaderMap, HeaderName, HeaderValue, Request};
use serde::Deserialize;

use super::streams::ApiError;
use crate::config::NatsConfig;
use crate::primitives::failure::{Class, Failure};
use crate::routing::RoutedEvent;
use crate::sink::request::{Reply, invalid_header};

#[derive(Default, Deserialize)]
struct PublishAck {
    stream: Option<String>,
    seq: Option<u64>,
    error: Option<ApiError>,
}

pub(super) fn request(event: &RoutedEvent, id: &str) -> Result<Request, Failure> {
    let mut headers = HeaderMap::new();
    for (name, value) in event.headers.iter().filter_map(|(name, value)| Some((name, value?))) {
        let value = str::from_utf8(value).ok().and_then(|it| it.parse::<HeaderValue>().ok());
        let valid =
            name.parse::<HeaderName>().ok().zip(value).filter(|_| NatsConfig::allows_header(name));
        let (name, value) = valid.ok_or_else(|| invalid_header(name))?;
        headers.append(name, value);
    }
    headers.insert(NATS_MESSAGE_ID, id);
    Ok(Request::new().headers(headers).payload(event.value.clone().unwrap_or_default()))
}

pub(super) fn reply(subject: &str, payload: &[u8]) -> Reply {
    match serde_json::from_slice(payload).unwrap_or_default() {
        PublishAck { error: Some(ApiError { err_code, description }), .. } => {
            // A full stream is backpressure: if nothing else flows, its events wait in the source.
            let (class, fix) = match err_code {
                10054 => (Class::Poison, "raise the stream's `max_msg_size`, or skip the event"),
                10097 => (Class::Poison, "send less than 64 KiB of headers, or skip the event"),
                10002 | 10023 | 10077 => (
                    Class::Transient,
                    "consume messages, or raise the limits of the stream, account or server",
                ),
                _ => (Class::Transient, "check the NATS server's log; the relay keeps retrying"),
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
    fn a_pending_duplicate_names_the_duplicate_window() {
        let reply = reply("s", br#"{"stream":"S","seq":0,"duplicate":true}"#);
        assert!(
            matches!(reply, Reply::Failed(it) if it.known_fix().unwrap().contains("duplicate window"))
        );
    }

    #[test]
    fn only_a_streams_acknowledgement_settles_an_event() {
        let settles = |text: &str| matches!(reply("s", text.as_bytes()), Reply::Accepted);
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
