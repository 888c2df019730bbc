//! Parses `sinks.NAME.http`, a sink that sends events as webhooks, and the `path` of its routes.
//!
//! Paths and headers can contain values from rows. The rules here keep such a value from
//! redirecting a request, or from changing its framing or credentials.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use ring::hmac;

use super::addressing::DefaultName;
use super::alerts::parse_endpoint_settings;
use super::field::Field;
use super::percent::percent_encode;
use super::{ConfigError, EndpointConfig, NameRules, TemplateText};

const MAX_PATH_BYTES: usize = 2048;
const MIN_SIGNING_KEY_BYTES: usize = 24;

/// The headers that frame or sign the request. Neither the configuration nor a row may set them.
const PROTOCOL_HEADERS: [&str; 11] = [
    "connection",
    "content-length",
    "expect",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "webhook-id",
    "webhook-signature",
    "webhook-timestamp",
];
/// The headers that choose the receiver or identify the sender. Only the sink's settings may set
/// them, never a row.
const SINK_ONLY_HEADERS: [&str; 8] = [
    "authorization",
    "cookie",
    "forwarded",
    "host",
    "x-method-override",
    "x-original-url",
    "x-real-ip",
    "x-rewrite-url",
];
const SINK_ONLY_HEADER_PREFIXES: [&str; 3] = ["proxy-", "x-forwarded-", "x-http-method"];

#[derive(Clone, Debug)]
pub struct HttpSinkConfig {
    pub endpoint: EndpointConfig,
    /// The headers that are added to every request. Their values are flagged as sensitive, so
    /// `Debug` hides them.
    pub headers: HeaderMap,
    /// The keys with which each request is signed, in the header `webhook-signature`.
    pub signing_keys: Vec<hmac::Key>,
    /// The timeout of one request.
    pub timeout: Duration,
    /// The maximum number of requests in flight.
    pub concurrency: usize,
}

/// The rules for this sink's destinations, which are paths below its URL. A request has no message
/// key.
pub(super) static PATH_RULES: NameRules = NameRules {
    word: "path",
    requirement: "at most 2048 URL characters that begin with `/` or `?`, with no segment that is empty, `.` or `..`, \
                  and no `/` or `\\` from a row",
    is_valid: is_valid_path,
    escape: Some(escape_path_value),
    has_key: false,
    has_partitions: false,
    default: DefaultName::Template("/"),
    read: parse_path_template,
};

impl HttpSinkConfig {
    /// Parses the name of a header that a route or a row sets. Returns `None` if it is invalid or
    /// reserved.
    pub fn event_header(name: &str) -> Option<HeaderName> {
        HeaderName::try_from(name).ok().filter(|name| {
            let name = name.as_str();
            !PROTOCOL_HEADERS.contains(&name)
                && !SINK_ONLY_HEADERS.contains(&name)
                && !SINK_ONLY_HEADER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        })
    }
}

pub(super) fn parse_http_sink(field: &Field<'_>) -> Result<HttpSinkConfig, ConfigError> {
    let fields = field.map_with_keys(&[
        "url",
        "username",
        "password",
        "bearer_token",
        "tls",
        "headers",
        "signing_secrets",
        "timeout",
        "concurrency",
    ])?;
    let url = fields.need("url")?;
    let has_placeholders = url.template()?.literal().is_none();
    if has_placeholders {
        return Err(url.invalid(
            "cannot depend on a row: move that part to the route, as in `path: /${aggregate_type}`",
        ));
    }
    let parse_keys =
        |field: &Field<'_>| field.one_or_more().iter().map(parse_signing_key).collect();
    let example_url = "https://example.com/hooks";
    Ok(HttpSinkConfig {
        endpoint: parse_endpoint_settings(&fields, example_url)?,
        headers: fields.read("headers", parse_headers)?.unwrap_or_default(),
        signing_keys: fields.read("signing_secrets", parse_keys)?.unwrap_or_default(),
        timeout: fields.read_or("timeout", "15s", |field| {
            field.duration_at_least(Duration::from_millis(100))
        })?,
        concurrency: fields.read_or("concurrency", "32", Field::positive_integer)?,
    })
}

fn parse_headers(field: &Field<'_>) -> Result<HeaderMap, ConfigError> {
    let header = |(name, field): (&str, &Field<'_>)| {
        let name = HeaderName::try_from(name)
            .ok()
            .filter(|parsed| !PROTOCOL_HEADERS.contains(&parsed.as_str()));
        let name = name.ok_or_else(|| field.invalid("has an invalid or reserved name"))?;
        let mut value =
            field.treat_as_secret().parse_text("must not contain control characters", |text| {
                HeaderValue::try_from(text).ok()
            })?;
        value.set_sensitive(true);
        Ok((name, value))
    };
    field.map_entries()?.into_iter().map(header).collect()
}

/// Parses a signing secret in the Standard Webhooks format: Base64 with the optional prefix
/// `whsec_`.
fn parse_signing_key(field: &Field<'_>) -> Result<hmac::Key, ConfigError> {
    let requirement = "must be at least 24 bytes in base64: generate one with `echo whsec_$(openssl rand -base64 32)`";
    field.treat_as_secret().parse_text(requirement, |text| {
        let key = STANDARD.decode(text.strip_prefix("whsec_").unwrap_or(text)).ok()?;
        (key.len() >= MIN_SIGNING_KEY_BYTES).then(|| hmac::Key::new(hmac::HMAC_SHA256, &key))
    })
}

/// Parses a route's `path`, and checks its literal text against [`PATH_RULES`].
fn parse_path_template(field: &Field<'_>) -> Result<TemplateText, ConfigError> {
    let written = field.unexpanded_text()?;
    if written.contains("${env:") || written.contains("${file:") {
        return Err(field.invalid(
            "appears in logs, so it cannot use variables or files: move them to the sink's `url`",
        ));
    }
    PATH_RULES.check(field, field.template()?)
}

/// Whether `text` is a path or query that cannot lead outside the sink's URL.
fn is_valid_path(text: &str) -> bool {
    let without_query = text.split('?').next().unwrap_or_default();
    // A server may decode `%2e` to a dot before it resolves `..`.
    let path = without_query.to_ascii_lowercase().replace("%2e", ".");
    text.len() <= MAX_PATH_BYTES
        && text.starts_with(['/', '?'])
        && text.bytes().all(|byte| byte.is_ascii_graphic() && !b"#\\".contains(&byte))
        && !path.contains("//")
        && path.split('/').all(|segment| !matches!(segment, "." | ".."))
}

/// Percent-encodes a column's `value`, which follows `before` in the rendered path.
///
/// Outside the query, it returns `None` for a value that is empty or has a slash or backslash.
/// Encoding a slash is not enough, because nginx and other servers decode it before they match the
/// path.
fn escape_path_value(before: &[u8], value: &[u8]) -> Option<String> {
    let is_one_segment = !value.is_empty() && !value.iter().any(|byte| b"/\\".contains(byte));
    let is_in_query = before.contains(&b'?');
    (is_one_segment || is_in_query).then(|| percent_encode(value))
}
