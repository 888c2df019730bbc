//! `sinks.NAME.http`, and the `path` of its routes.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use ring::hmac;

use super::alerts::endpoint_settings;
use super::field::Field;
use super::percent::percent_encode;
use super::{ConfigError, EndpointConfig, NameRules, TemplateText};

/// Headers that frame or sign the request.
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
/// Headers that choose the receiver or identify the sender. Only the sink may set them, never a row.
const SINK_HEADERS: [&str; 8] = [
    "authorization",
    "cookie",
    "forwarded",
    "host",
    "x-method-override",
    "x-original-url",
    "x-real-ip",
    "x-rewrite-url",
];
const SINK_HEADER_PREFIXES: [&str; 3] = ["proxy-", "x-forwarded-", "x-http-method"];

#[derive(Clone, Debug)]
pub struct HttpSinkConfig {
    pub endpoint: EndpointConfig,
    /// The values are marked as sensitive.
    pub headers: HeaderMap,
    pub signing_keys: Vec<hmac::Key>,
    pub timeout: Duration,
    pub concurrency: usize,
}

pub(super) static PATH: NameRules = NameRules {
    word: "path",
    requirement: "at most 2048 URL characters that begin with `/` or `?`, with no segment that is empty, `.` or `..`, \
                  and no `/` or `\\` from a row",
    is_valid: is_path,
    escape: Some(escape),
    has_key: false,
    default: Some("/"),
    read: path,
};

impl HttpSinkConfig {
    /// The parsed name, if an event may have this header.
    pub fn event_header(name: &str) -> Option<HeaderName> {
        HeaderName::try_from(name).ok().filter(|name| {
            let name = name.as_str();
            !PROTOCOL_HEADERS.contains(&name)
                && !SINK_HEADERS.contains(&name)
                && !SINK_HEADER_PREFIXES.iter().any(|it| name.starts_with(it))
        })
    }
}

pub(super) fn http_sink(field: &Field<'_>) -> Result<HttpSinkConfig, ConfigError> {
    let fields = field.fields(&[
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
    if url.template()?.literal().is_none() {
        return Err(url.invalid(
            "cannot depend on a row: move that part to the route, as in `path: /${aggregate_type}`",
        ));
    }
    let keys = |field: &Field<'_>| field.one_or_more().iter().map(signing_key).collect();
    Ok(HttpSinkConfig {
        endpoint: endpoint_settings(&fields, "https://example.com/hooks")?,
        headers: fields.read("headers", headers)?.unwrap_or_default(),
        signing_keys: fields.read("signing_secrets", keys)?.unwrap_or_default(),
        timeout: fields.read_or("timeout", "15s", |it| it.duration(Duration::from_millis(100)))?,
        concurrency: fields.read_or("concurrency", "32", Field::count)?,
    })
}

fn headers(field: &Field<'_>) -> Result<HeaderMap, ConfigError> {
    let header = |(name, field): (&str, &Field<'_>)| {
        let name =
            HeaderName::try_from(name).ok().filter(|it| !PROTOCOL_HEADERS.contains(&it.as_str()));
        let name = name.ok_or_else(|| field.invalid("has an invalid or reserved name"))?;
        let mut value = field
            .hidden()
            .parsed("must not contain control characters", |it| HeaderValue::try_from(it).ok())?;
        value.set_sensitive(true);
        Ok((name, value))
    };
    field.named()?.into_iter().map(header).collect()
}

fn signing_key(field: &Field<'_>) -> Result<hmac::Key, ConfigError> {
    let must = "must be at least 24 bytes in base64: generate one with `echo whsec_$(openssl rand -base64 32)`";
    field.hidden().parsed(must, |text| {
        let key = STANDARD.decode(text.strip_prefix("whsec_").unwrap_or(text)).ok()?;
        (key.len() >= 24).then(|| hmac::Key::new(hmac::HMAC_SHA256, &key))
    })
}

fn path(field: &Field<'_>) -> Result<TemplateText, ConfigError> {
    let written = field.scalar()?;
    if written.contains("${env:") || written.contains("${file:") {
        return Err(field.invalid(
            "appears in logs, so it cannot use variables or files: move them to the sink's `url`",
        ));
    }
    PATH.check(field, field.template()?)
}

fn is_path(text: &str) -> bool {
    let path = text.split('?').next().unwrap_or_default().to_ascii_lowercase().replace("%2e", ".");
    text.len() <= 2048
        && text.starts_with(['/', '?'])
        && text.bytes().all(|byte| byte.is_ascii_graphic() && !b"#\\".contains(&byte))
        && !path.contains("//")
        && path.split('/').all(|segment| !matches!(segment, "." | ".."))
}

/// Encoding a slash is not enough: nginx and others decode it before they match the path.
fn escape(before: &[u8], value: &[u8]) -> Option<String> {
    let is_one_segment = !value.is_empty() && !value.iter().any(|byte| b"/\\".contains(byte));
    (is_one_segment || before.contains(&b'?')).then(|| percent_encode(value))
}
