//! An event as a request, signed as in the Standard Webhooks specification.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use reqwest::{Client, RequestBuilder};
use ring::hmac;

use crate::config::{Credentials, HttpSinkConfig};
use crate::net::http_client::join;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::routing::{Content, RoutedEvent};
use crate::sink::request::invalid_header;

pub(super) fn request(
    client: &Client,
    config: &HttpSinkConfig,
    event: &RoutedEvent,
    id: &str,
) -> Result<RequestBuilder, Failure> {
    let path = event.destination.name();
    let url = join(config.endpoint.url.expose(), if path == "/" { "" } else { &path });
    let url = url.map_err(|error| Failure::fixable(error.to_string()))?;
    let body = event.value.clone().unwrap_or_default();
    let now = Timestamp::now().as_micros() / 1_000_000;
    let mut request = client
        .post(url)
        .headers(headers(config, event)?)
        .header("webhook-id", id)
        .header("webhook-timestamp", now);
    if !config.signing_keys.is_empty() {
        let signatures = config.signing_keys.iter().map(|key| signature(key, id, now, &body));
        request = request.header("webhook-signature", Vec::from_iter(signatures).join(" "));
    }
    let request = match &config.endpoint.credentials {
        Some(Credentials::Password { username, password }) => {
            request.basic_auth(username, Some(password.expose()))
        }
        Some(Credentials::Token(token)) => request.bearer_auth(token.expose()),
        None => request,
    };
    // The client would omit the length of an empty body, which some servers require.
    Ok(request.header("content-length", body.len()).body(body))
}

/// The sink's headers replace the event's.
fn headers(config: &HttpSinkConfig, event: &RoutedEvent) -> Result<HeaderMap, Failure> {
    let mut headers = HeaderMap::new();
    for (name, value) in event.headers.iter().filter_map(|(name, value)| Some((name, value?))) {
        let valid = HttpSinkConfig::event_header(name)
            .zip(HeaderValue::from_maybe_shared(value.clone()).ok());
        let (name, value) = valid.ok_or_else(|| invalid_header(name))?;
        // Names ignore case, and the route's headers precede those of `headers_from`.
        headers.entry(name).or_insert(value);
    }
    let media_type =
        headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static(event.content.media_type()));
    // Receivers would otherwise assume US-ASCII or Latin-1.
    if event.content == Content::Text && *media_type == Content::Text.media_type() {
        *media_type = HeaderValue::from_static("text/plain; charset=utf-8");
    }
    headers.extend(config.headers.clone());
    Ok(headers)
}

fn signature(key: &hmac::Key, id: &str, timestamp: i64, body: &[u8]) -> String {
    let mut mac = hmac::Context::with_key(key);
    mac.update(format!("{id}.{timestamp}.").as_bytes());
    mac.update(body);
    format!("v1,{}", STANDARD.encode(mac.sign()))
}
