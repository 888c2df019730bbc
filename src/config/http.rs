//! `http`: the relay's endpoint for metrics, probes, status and an operator's requests.

use std::net::SocketAddr;

use super::field::Field;
use super::{ConfigError, Secret};

/// Address, token, and whether the page shows payloads.
type Http = (Option<SocketAddr>, Option<Secret>, bool);

/// `off`, or a map with `listen: off` or an address, a `token`, and `show_payloads`.
pub(super) fn http(field: &Field<'_>) -> Result<Http, ConfigError> {
    if !field.is_map() {
        return Ok((listen(field)?, None, false));
    }
    let fields = field.fields(&["listen", "token", "show_payloads"])?;
    let token = fields.read("token", Field::bearer_token)?;
    let yes_no = [("true", true), ("false", false)];
    let show_payloads = fields.read_or("show_payloads", "false", |f| f.choice(&yes_no))?;
    Ok((fields.read_or("listen", "127.0.0.1:7432", listen)?, token, show_payloads))
}

fn listen(field: &Field<'_>) -> Result<Option<SocketAddr>, ConfigError> {
    let must = "must be `off` or an address and port, as in `127.0.0.1:7432`";
    field.parsed(must, |text| match text {
        "off" => Some(None),
        address => address.parse().ok().map(Some),
    })
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, ConfigError};

    fn read(http: &str) -> Result<Config, ConfigError> {
        Config::parse(&format!("source: {{postgres: {{url: x}}}}\n{http}\n"), None, &|_| None)
    }

    #[test]
    fn a_token_is_read_and_never_shown() {
        let config = read("http: {token: s3cret}").unwrap();
        assert!(config.http_token.as_ref().unwrap().is("s3cret"));
        assert_eq!(config.http_listen, Some("127.0.0.1:7432".parse().unwrap()));
        assert!(!config.shown.contains("s3cret"), "{}", config.shown);
        assert!(config.shown.contains("listen: 127.0.0.1:7432"), "{}", config.shown);
        let error = read("http: {token: s3 cret}").unwrap_err().to_string();
        assert!(error.contains("`http.token` must be of visible ASCII"), "{error}");
        assert!(!error.contains("s3"), "{error}");
    }
}
