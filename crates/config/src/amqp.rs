//! Parses the URLs of a RabbitMQ sink, according to RabbitMQ's "AMQP URI Specification".
//!
//! The form is `amqp://user:password@host:port/vhost?parameter=value`, with each part
//! percent-encoded. A missing path is the virtual host `/`; an empty one (`amqp://host/`) is the
//! virtual host with the empty name. Nothing that could be part of a password is quoted in an
//! error: a password with an unescaped `/`, `?` or `#` ends up in other parts of the URL.

use std::time::Duration;

use amq_protocol::uri::{AMQPScheme, AMQPUri};

use super::{Sasl, Secret, percent_decode};

/// The address of one RabbitMQ server, with the credentials for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AmqpUrl {
    /// The host name or IP address, without the brackets of an IPv6 address.
    pub host: String,
    /// The port, which defaults to 5672, or to 5671 with TLS.
    pub port: u16,
    pub is_tls: bool,
    pub vhost: String,
    pub username: String,
    pub password: Secret,
    /// The SASL mechanism from the query parameter `auth_mechanism`, if it is present.
    pub sasl: Option<Sasl>,
    /// The value of the query parameter `heartbeat`, if it is present.
    pub heartbeat: Option<Duration>,
}

impl AmqpUrl {
    /// Parses a URL. An error is a phrase such as "has no host", which the caller appends to the
    /// name of the setting. It never contains a part of the URL that may be secret.
    pub fn parse(url: &str) -> Result<Self, String> {
        reject_likely_mistakes(url)?;
        // The library ignores an unknown parameter, such as `cacertfile`, and quotes an invalid
        // value, so it does not get the query.
        let (without_query, query) = url.split_once('?').unwrap_or((url, ""));
        let AMQPUri { scheme, authority, vhost, .. } = without_query
            .parse::<AMQPUri>()
            .map_err(|reason| format!("is not a valid AMQP URL: {reason}"))?;
        if authority.port == 0 {
            return Err("has the invalid port 0".to_owned());
        }

        let mut url = Self {
            host: authority.host,
            port: authority.port,
            is_tls: scheme == AMQPScheme::AMQPS,
            vhost,
            username: authority.userinfo.username,
            password: Secret::new(authority.userinfo.password),
            sasl: None,
            heartbeat: None,
        };
        url.apply_query_parameters(query)?;
        Ok(url)
    }

    /// Applies the query parameters `auth_mechanism` and `heartbeat`, and rejects all others.
    fn apply_query_parameters(&mut self, query: &str) -> Result<(), String> {
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').ok_or("has a parameter without a value")?;
            let invalid_value = || format!("has an invalid value for the parameter `{name}`");
            match name {
                "auth_mechanism" => {
                    let mut mechanisms = Sasl::BY_NAME.into_iter();
                    let found = mechanisms.find(|(known, _)| value.eq_ignore_ascii_case(known));
                    let (_, mechanism) = found.ok_or_else(invalid_value)?;
                    self.sasl = Some(mechanism);
                }
                "heartbeat" => {
                    let seconds = value.parse::<u16>().ok().filter(|seconds| *seconds > 0);
                    let seconds = seconds.ok_or_else(invalid_value)?;
                    self.heartbeat = Some(Duration::from_secs(seconds.into()));
                }
                _ => {
                    return Err(format!(
                        "has the unsupported parameter `{name}`: use the sink's configuration \
                         keys instead"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Rejects the URLs that the library would read as another server or password, or quote in its
/// error.
fn reject_likely_mistakes(url: &str) -> Result<(), String> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    if !scheme.eq_ignore_ascii_case("amqp") && !scheme.eq_ignore_ascii_case("amqps") {
        return Err("must begin with `amqp://` or `amqps://`".to_owned());
    }
    if rest.contains('#') {
        return Err("has a `#`, which must be written as `%23`".to_owned());
    }

    let (authority, after_host) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    if after_host.contains('@') {
        let message = "has an `@` after the host: in the username and password, encode `/` as `%2F` \
             and `?` as `%3F`";
        return Err(message.to_owned());
    }
    let path = after_host.split('?').next().unwrap_or_default();
    if path.matches('/').count() > 1 {
        let message = "has a `/` in the virtual host, username or password: encode it as `%2F` (the path \
             for the default virtual host is `/%2F`)";
        return Err(message.to_owned());
    }

    // An empty variable leaves no host, which the library would replace with `localhost`.
    let address = authority.rsplit('@').next().unwrap_or_default();
    if address.is_empty() || address.starts_with(':') {
        return Err("has no host".to_owned());
    }
    percent_decode(rest).map_err(|error| format!("has an invalid escape: {error}"))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts that the URL `text` has the `expected` host, port, virtual host, username and
    /// password.
    #[track_caller]
    fn assert_parses_to(text: &str, expected: (&str, u16, &str, &str, &str)) {
        let url = AmqpUrl::parse(text).unwrap();
        let AmqpUrl { host, port, vhost, username, password, .. } = &url;
        assert_eq!((&**host, *port, &**vhost, &**username, password.expose()), expected, "{text}");
    }

    #[test]
    fn the_examples_of_the_specification_are_parsed() {
        assert_parses_to(
            "amqp://user:pass@host:10000/vhost",
            ("host", 10000, "vhost", "user", "pass"),
        );
        assert_parses_to(
            "amqp://user%61:%61pass@ho%61st:10000/v%2fhost",
            ("hoast", 10000, "v/host", "usera", "apass"),
        );
        assert_parses_to("amqp://:@host/", ("host", 5672, "", "", ""));
        assert_parses_to("amqp://user@host", ("host", 5672, "/", "user", "guest"));
        assert_parses_to("amqp://user:pass@host", ("host", 5672, "/", "user", "pass"));
        assert_parses_to("amqp://host", ("host", 5672, "/", "guest", "guest"));
        assert_parses_to("amqp://host:/vhost", ("host", 5672, "vhost", "guest", "guest"));
        assert_parses_to("amqp://host/", ("host", 5672, "", "guest", "guest"));
        assert_parses_to("amqp://host/%2f", ("host", 5672, "/", "guest", "guest"));
        assert_parses_to("amqp://[::1]", ("::1", 5672, "/", "guest", "guest"));
        assert_parses_to("amqps://[::1]:5673/a", ("::1", 5673, "a", "guest", "guest"));
        assert_parses_to("AMQPS://host", ("host", 5671, "/", "guest", "guest"));
    }

    #[test]
    fn credentials_and_virtual_hosts_can_contain_reserved_characters() {
        assert_parses_to(
            "amqp://us%40er%3a:p%40ss%3Aw%2Frd%3F%23%2525%20%24%C3%A9@host/caf%C3%A9%2F%40%25%3a",
            ("host", 5672, "caf\u{e9}/@%:", "us@er:", "p@ss:w/rd?#%25 $\u{e9}"),
        );
        assert_parses_to("amqp://u:a@b:c+d@host", ("host", 5672, "/", "u", "a@b:c+d"));
    }

    #[test]
    fn the_auth_mechanism_and_heartbeat_parameters_are_applied() {
        let url = AmqpUrl::parse("amqps://host?auth_mechanism=EXTERNAL&heartbeat=5").unwrap();
        assert_eq!(url.sasl, Some(Sasl::External));
        assert_eq!(url.heartbeat, Some(Duration::from_secs(5)));
    }

    #[test]
    fn invalid_urls_are_rejected_without_revealing_secrets() {
        // `hush` stands for a secret, which no error may contain.
        for (text, expected_error) in [
            ("http://u:hush@host", "must begin with"),
            ("u:hush@host", "must begin with"),
            ("amqp://u:hush@/vhost", "no host"),
            ("amqp://u:hush@[::1", "IPv6"),
            ("amqp://u:hush@fe80::1", "port"),
            ("amqp://u:hush@host:0", "port"),
            ("amqp://u:hush@host:+5672", "port"),
            ("amqp://u:hush@host:99999", "port"),
            ("amqp://u:12/hush@host/v", "`@` after the host"),
            ("amqp://u:12?hush@host/v", "`@` after the host"),
            ("amqp://u:12#hush@host/v", "`#`"),
            ("amqp://u:hu/sh", "port"),
            ("amqp://u:hush%2@host", "invalid escape: `%`"),
            ("amqp://hush%ff@host", "a percent-encoded value is not UTF-8"),
            ("amqp://host/hush%zz", "invalid escape: `%`"),
            ("amqp://host/a/hush", "a `/` in the virtual host"),
            ("amqp://u:hush%00@host", "NUL"),
            ("amqp://u:hush@host/v?cacertfile=/a", "`cacertfile`"),
            ("amqp://u:hush@host?heartbeat=hush", "`heartbeat`"),
            ("amqp://u:hush@host?heartbeat=0", "`heartbeat`"),
            ("amqp://u:hush@host?auth_mechanism=hush", "`auth_mechanism`"),
            ("amqp://u:hush@host?hush", "a parameter without a value"),
        ] {
            let error = AmqpUrl::parse(text).unwrap_err();
            assert!(error.contains(expected_error), "{text}: {error}");
            assert!(!error.contains("hush"), "{error}");
        }
        // AMQP limits a name to 255 bytes.
        let long = format!("amqp://host/{}", "v".repeat(256));
        assert!(AmqpUrl::parse(&long).unwrap_err().contains("at most 255 bytes"));
    }
}
