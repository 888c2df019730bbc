//! Builds the webhook sink's HTTP request for an event, and signs it as the Standard Webhooks
//! specification describes.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use pgoutbox_config::{Credentials, HttpSinkConfig};
use pgoutbox_net::http_client::join_url;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::{ContentKind, RoutedEvent};
use pgoutbox_sink::request::invalid_header;
use reqwest::{Client, RequestBuilder};
use ring::hmac;

/// Builds the `POST` for an event. Its destination is a path, which is appended to the sink's URL.
pub(super) fn request(
    client: &Client,
    config: &HttpSinkConfig,
    event: &RoutedEvent,
    deduplication_id: &str,
) -> Result<RequestBuilder, Failure> {
    let path = event.destination.name();
    // The path `/` means the sink's URL itself, without an added slash.
    let suffix: &str = if path == "/" { "" } else { &path };
    let url = join_url(config.endpoint.url.expose(), suffix);
    let url = url.map_err(|error| Failure::fixable(error.to_string()))?;

    let body = event.value.clone().unwrap_or_default();
    let unix_seconds = Timestamp::now().as_micros() / 1_000_000;
    let mut request = client
        .post(url)
        .headers(headers(config, event)?)
        .header("webhook-id", deduplication_id)
        .header("webhook-timestamp", unix_seconds);
    if !config.signing_keys.is_empty() {
        let signatures = config
            .signing_keys
            .iter()
            .map(|key| signature(key, deduplication_id, unix_seconds, &body));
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

/// Returns the event's headers, a content type, and the sink's configured headers, which override
/// the others.
fn headers(config: &HttpSinkConfig, event: &RoutedEvent) -> Result<HeaderMap, Failure> {
    let mut headers = HeaderMap::new();
    for (name, value) in event.headers.iter() {
        // HTTP cannot represent a NULL value.
        let Some(value) = value else { continue };
        // `header_name` is `None` if the name is invalid in HTTP, or is reserved for the protocol
        // or for the sink's own headers.
        let header_name = HttpSinkConfig::event_header(name);
        let header_value = HeaderValue::from_maybe_shared(value.clone());
        let (Some(header_name), Ok(header_value)) = (header_name, header_value) else {
            return Err(invalid_header(name));
        };
        // Names that differ only in case collide here, and the first wins. An event lists the
        // headers that its route configures before those that come from a column of its row
        // (`headers_from`), so a row cannot override the route.
        headers.entry(header_name).or_insert(header_value);
    }

    let media_type =
        headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static(event.content.media_type()));
    // Receivers would otherwise assume US-ASCII or Latin-1.
    if event.content == ContentKind::Text && *media_type == ContentKind::Text.media_type() {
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
