//! `alerts.alertmanager` and `alerts.webhook`.
//!
//! Only the scheme, host and port of an address are ever shown: user, password, path and query may each
//! be a secret.

use hyper::Uri;

use crate::config::field::{Field, Fields};
use crate::config::tls::tls;
use crate::config::{ConfigError, Secret, TlsFiles, percent_decode};

/// Where alerts are sent by HTTP.
#[derive(Clone, Debug)]
pub struct ReceiverConfig {
    pub kind: ReceiverKind,
    /// `http://host:port/path`, without user and password.
    pub url: Secret,
    /// `http://host:port`: the part that may be shown.
    pub address: String,
    pub credentials: Option<Credentials>,
    /// Files for `https`; to be read at every connection.
    pub tls: TlsFiles,
}

/// An HTTP server, and how to be let in.
#[derive(Clone, Debug)]
pub struct EndpointConfig {
    /// `http://host:port/path`, without user and password.
    pub url: Secret,
    /// `http://host:port`: the part that may be shown.
    pub address: String,
    pub credentials: Option<Credentials>,
    /// Files for `https`; to be read at every connection.
    pub tls: TlsFiles,
}

/// What a receiver understands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiverKind {
    Alertmanager,
    /// JSON of our own.
    Webhook,
}

/// What an HTTP request is authorized by.
#[derive(Clone, Debug)]
pub enum Credentials {
    /// `Authorization: Basic …`.
    Password { username: String, password: Secret },
    /// `Authorization: Bearer …`.
    Token(Secret),
}

impl ReceiverKind {
    /// The name in the metrics and the log.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Alertmanager => "alertmanager",
            Self::Webhook => "webhook",
        }
    }
}

pub(super) fn receiver(
    field: &Field<'_>,
    kind: ReceiverKind,
) -> Result<ReceiverConfig, ConfigError> {
    let endpoint = endpoint(field, "http://alertmanager:9093")?;
    let EndpointConfig { url, address, credentials, tls } = endpoint;
    Ok(ReceiverConfig { kind, url, address, credentials, tls })
}

/// A URL like the `example`, or a map with `url`, credentials and `tls`.
pub(in crate::config) fn endpoint(
    field: &Field<'_>,
    example: &str,
) -> Result<EndpointConfig, ConfigError> {
    if !field.is_map() {
        let (url, address, credentials) = url(field, example)?;
        return Ok(EndpointConfig { url, address, credentials, tls: TlsFiles::default() });
    }
    endpoint_settings(
        &field.fields(&["url", "username", "password", "bearer_token", "tls"])?,
        example,
    )
}

/// The same keys in a map that may have others.
pub(in crate::config) fn endpoint_settings(
    fields: &Fields<'_>,
    example: &str,
) -> Result<EndpointConfig, ConfigError> {
    let (url, address, of_url) = url(fields.need("url")?, example)?;
    let credentials = credentials(fields.field, fields)?.or(of_url);
    let tls = fields.read("tls", tls)?.unwrap_or_default();
    if let Some(tls) = fields.get("tls")
        && !address.starts_with("https://")
    {
        return Err(tls.invalid("needs a `url` that begins with `https://`"));
    }
    Ok(EndpointConfig { url, address, credentials, tls })
}

fn credentials(field: &Field<'_>, fields: &Fields<'_>) -> Result<Option<Credentials>, ConfigError> {
    let username = fields.read("username", Field::filled_text)?;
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

/// The URL without its credentials, the part of it that may be shown, and the credentials.
fn url(
    field: &Field<'_>,
    example: &str,
) -> Result<(Secret, String, Option<Credentials>), ConfigError> {
    let text = field.text()?;
    let wrong = || field.invalid(&format!("must be a URL such as `{example}`"));
    let (scheme, rest) = text.split_once("://").ok_or_else(wrong)?;
    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (login, host) = match authority.rsplit_once('@') {
        Some((login, host)) => (Some(login), host),
        None => (None, authority),
    };
    let address = format!("{scheme}://{host}");
    let url = format!("{address}{path}");
    let is_plain = url.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
    let is_valid = url.parse().is_ok_and(|url| http_address(&url).is_some());
    if !is_plain || !is_valid || !["http", "https"].contains(&scheme) {
        return Err(wrong());
    }
    let credentials = login.map(|login| credentials_of_url(field, login)).transpose()?;
    if url.trim_end_matches('/') != address || credentials.is_some() {
        field.expander.notes.secret(field, &format!("{address}/"));
    }
    Ok((Secret::new(url), address, credentials))
}

fn credentials_of_url(field: &Field<'_>, login: &str) -> Result<Credentials, ConfigError> {
    let wrong = || field.invalid("has credentials that are not a percent-encoded `user:password`");
    let (username, password) = login.split_once(':').ok_or_else(wrong)?;
    let username = percent_decode(username).map_err(|_| wrong())?;
    let password = percent_decode(password).map_err(|_| wrong())?;
    Ok(Credentials::Password { username, password: Secret::new(password) })
}

/// Whether `url` asks for TLS, and the host and port to connect to; `None` if these are not valid.
pub(crate) fn http_address(url: &Uri) -> Option<(bool, &str, u16)> {
    let authority = url.authority()?;
    let host = url.host()?;
    let is_tls = url.scheme_str() == Some("https");
    let port = match url.port_u16() {
        Some(port) => port,
        // What follows the host is not a port.
        None if authority != host => return None,
        None if is_tls => 443,
        None => 80,
    };
    let host = host.trim_matches(['[', ']']);
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_' | ':');
    let is_valid = port > 0 && !host.is_empty() && host.chars().all(is_plain);
    is_valid.then_some((is_tls, host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_says_where_to_connect() {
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
