//! Parses the URL, credentials and TLS settings of an HTTP server. The alert receivers,
//! `alerts.alertmanager` and `alerts.webhook`, share this format with the HTTP sink and the schema
//! registries.
//!
//! Only the scheme, host and port of an address are ever shown: user, password, path and query may
//! each be a secret.

use hyper::Uri;

use crate::field::{Field, Fields};
use crate::tls::parse_tls;
use crate::{ConfigError, Secret, TlsFiles, percent_decode};

/// An HTTP server that receives alerts.
#[derive(Clone, Debug)]
pub struct ReceiverConfig {
    pub kind: ReceiverKind,
    /// The URL without the user and password.
    pub url: Secret,
    /// The part of the URL that is safe to show: `http://host:port`.
    pub address: String,
    pub credentials: Option<Credentials>,
    /// The certificate files for `https`, which are read again for every connection.
    pub tls: TlsFiles,
}

/// An HTTP server, and the credentials with which the relay authenticates to it.
#[derive(Clone, Debug)]
pub struct EndpointConfig {
    /// The full URL, such as `http://host:port/path`, without the user and password.
    pub url: Secret,
    /// The part of the URL that is safe to show: `http://host:port`.
    pub address: String,
    pub credentials: Option<Credentials>,
    /// The certificate files for `https`.
    pub tls: TlsFiles,
}

/// The format in which a receiver accepts alerts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiverKind {
    Alertmanager,
    /// The receiver accepts pgoutbox's own JSON format.
    Webhook,
}

/// The credentials in the `Authorization` header of an HTTP request.
#[derive(Clone, Debug)]
pub enum Credentials {
    /// The request uses the `Basic` scheme.
    Password { username: String, password: Secret },
    /// The request uses the `Bearer` scheme.
    Token(Secret),
}

impl ReceiverKind {
    /// Returns the name that metrics and logs use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Alertmanager => "alertmanager",
            Self::Webhook => "webhook",
        }
    }
}

pub(super) fn parse_receiver(
    field: &Field<'_>,
    kind: ReceiverKind,
) -> Result<ReceiverConfig, ConfigError> {
    let example_url = "http://alertmanager:9093";
    let endpoint = parse_endpoint(field, example_url)?;
    let EndpointConfig { url, address, credentials, tls } = endpoint;
    Ok(ReceiverConfig { kind, url, address, credentials, tls })
}

/// Parses an endpoint, which is either a URL or a map with `url`, credentials and `tls`. The error
/// for an invalid URL suggests `example_url`.
pub(crate) fn parse_endpoint(
    field: &Field<'_>,
    example_url: &str,
) -> Result<EndpointConfig, ConfigError> {
    if !field.is_map() {
        let (url, address, credentials) = parse_url(field, example_url)?;
        return Ok(EndpointConfig { url, address, credentials, tls: TlsFiles::default() });
    }
    parse_endpoint_settings(
        &field.map_with_keys(&["url", "username", "password", "bearer_token", "tls"])?,
        example_url,
    )
}

/// Parses the keys of an endpoint from a map that may also have other keys. Explicit credentials
/// override those in the URL.
pub(crate) fn parse_endpoint_settings(
    fields: &Fields<'_>,
    example_url: &str,
) -> Result<EndpointConfig, ConfigError> {
    let (url, address, url_credentials) = parse_url(fields.need("url")?, example_url)?;
    let credentials = parse_credentials(fields.field, fields)?.or(url_credentials);
    let tls = fields.read("tls", parse_tls)?.unwrap_or_default();
    if let Some(tls) = fields.get("tls")
        && !address.starts_with("https://")
    {
        return Err(tls.invalid("needs a `url` that begins with `https://`"));
    }
    Ok(EndpointConfig { url, address, credentials, tls })
}

/// Parses `username` and `password`, or `bearer_token`, from `fields`, which are the entries of the
/// map `field`.
fn parse_credentials(
    field: &Field<'_>,
    fields: &Fields<'_>,
) -> Result<Option<Credentials>, ConfigError> {
    let username = fields.read("username", Field::non_empty_text)?;
    let password = fields.read("password", Field::secret)?;
    let token = fields.read("bearer_token", Field::bearer_token)?;
    match (username, password, token) {
        (None, None, None) => Ok(None),
        (Some(username), Some(password), None) => {
            Ok(Some(Credentials::Password { username, password }))
        }
        (None, None, Some(token)) => Ok(Some(Credentials::Token(token))),
        _ => Err(field.invalid("takes `username` and `password`, or `bearer_token`")),
    }
}

/// Parses a URL, and returns the `url`, `address` and `credentials` of an [`EndpointConfig`], in
/// that order.
fn parse_url(
    field: &Field<'_>,
    example_url: &str,
) -> Result<(Secret, String, Option<Credentials>), ConfigError> {
    let text = field.text()?;
    let invalid = || field.invalid(&format!("must be a URL such as `{example_url}`"));
    let (scheme, rest) = text.split_once("://").ok_or_else(invalid)?;
    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (userinfo, host) = match authority.rsplit_once('@') {
        Some((userinfo, host)) => (Some(userinfo), host),
        None => (None, authority),
    };

    let address = format!("{scheme}://{host}");
    let url = format!("{address}{path}");
    let has_valid_characters = url.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
    let is_valid = url.parse().is_ok_and(|url| http_address(&url).is_some());
    if !has_valid_characters || !is_valid || !["http", "https"].contains(&scheme) {
        return Err(invalid());
    }

    let credentials = userinfo.map(|userinfo| parse_userinfo(field, userinfo)).transpose()?;
    let has_path_or_query = url.trim_end_matches('/') != address;
    if has_path_or_query || credentials.is_some() {
        // These parts may be secret, so tell `config show` to print the address and redact the
        // rest.
        let visible_prefix = format!("{address}/");
        field.context.annotations.record_secret(field, &visible_prefix);
    }
    Ok((Secret::new(url), address, credentials))
}

/// Decodes the `user:password` part of the URL in `field`.
fn parse_userinfo(field: &Field<'_>, userinfo: &str) -> Result<Credentials, ConfigError> {
    let invalid =
        || field.invalid("has credentials that are not a percent-encoded `user:password`");
    let (username, password) = userinfo.split_once(':').ok_or_else(invalid)?;
    let username = percent_decode(username).map_err(|_| invalid())?;
    let password = percent_decode(password).map_err(|_| invalid())?;
    Ok(Credentials::Password { username, password: Secret::new(password) })
}

/// Returns `(is_tls, host, port)` for a connection to `url`, or `None` if its host or port is
/// invalid.
pub fn http_address(url: &Uri) -> Option<(bool, &str, u16)> {
    let authority = url.authority()?;
    let host = url.host()?;
    let is_tls = url.scheme_str() == Some("https");
    let port = match url.port_u16() {
        Some(port) => port,
        // The authority has more than a host, but no numeric port, as in `host:x`.
        None if authority != host => return None,
        None if is_tls => 443,
        None => 80,
    };
    // An IPv6 address is in brackets.
    let host = host.trim_matches(['[', ']']);
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_' | ':');
    let is_valid = port > 0 && !host.is_empty() && host.chars().all(is_allowed);
    is_valid.then_some((is_tls, host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_address_returns_the_tls_flag_host_and_port() {
        let check = |url: &str, expected| {
            let url: Uri = url.parse().unwrap();
            assert_eq!(http_address(&url), expected, "{url}");
        };
        check("http://one:15672", Some((false, "one", 15672)));
        check("https://one/rabbit", Some((true, "one", 443)));
        check("http://[::1]:15672", Some((false, "::1", 15672)));
        check("http://[::1]", Some((false, "::1", 80)));
        check("http://one:x", None);
        check("http://one:0", None);
    }
}
