//! Parses the `http` section, which configures the relay's own endpoint for metrics, health probes,
//! status and operators' requests.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use super::field::{Field, parse_boolean};
use super::tls::parse_tls;
use super::{ConfigError, Location, Secret, TlsFiles};

/// The variable with the IP address at which Kubernetes probes and Prometheus reach the pod. The
/// Helm chart sets it.
const POD_IP_VARIABLE: &str = "PGOUTBOX_POD_IP";

/// The parsed section, which `config::root` copies into the configuration.
#[derive(Default)]
pub(super) struct HttpSettings {
    /// The address to listen on. `None` disables the endpoint.
    pub(super) listen: Option<SocketAddr>,
    /// The bearer token that replaces the generated one.
    pub(super) token: Option<Secret>,
    pub(super) show_payloads: bool,
    pub(super) tls: Option<HttpTls>,
}

/// The endpoint's PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpTls {
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    /// The CA that CLI commands trust when they connect to the endpoint. They need it only if the
    /// running relay presents a certificate other than the one in `cert_file`.
    pub ca_file: Option<PathBuf>,
}

impl HttpTls {
    /// Returns the TLS settings with which CLI commands connect to the endpoint, without a client
    /// certificate (`identity`).
    ///
    /// Commands connect by IP address, which certificates rarely name, so the usual host name check
    /// would fail. The certificate in `cert_file` is therefore *pinned*, which means that it is
    /// trusted whatever its issuer and host names.
    pub fn client_settings(&self) -> TlsFiles {
        TlsFiles {
            ca_file: self.ca_file.clone(),
            identity: None,
            pinned: Some(self.cert_file.clone()),
        }
    }

    fn read(field: &Field<'_>) -> Result<Self, ConfigError> {
        let TlsFiles { ca_file, identity, .. } = parse_tls(field)?;
        let (cert_file, key_file) =
            identity.ok_or_else(|| field.invalid("needs `cert_file` and `key_file`"))?;
        Ok(Self { cert_file, key_file, ca_file })
    }
}

/// Parses the section, which is either a map or just the value of `listen`.
pub(super) fn parse_http(field: &Field<'_>) -> Result<HttpSettings, ConfigError> {
    if !field.is_map() {
        return Ok(HttpSettings {
            listen: parse_listen_address(field)?,
            ..HttpSettings::default()
        });
    }
    let fields = field.map_with_keys(&["listen", "token", "show_payloads", "tls"])?;
    let token = fields.read("token", Field::bearer_token)?;
    // `choice` also accepts the other spellings of a boolean, such as `yes`.
    let yes_no = [("true", true), ("false", false)];
    let show_payloads = fields.read_or("show_payloads", "false", |field| field.choice(&yes_no))?;
    // In a pod, probes connect to the pod's address, but CLI commands and `kubectl port-forward`
    // connect to loopback. The wildcard address of the pod's IP family serves both.
    let default = match pod_ip(field)? {
        None => "127.0.0.1:7432",
        Some(IpAddr::V4(_)) => "0.0.0.0:7432",
        Some(IpAddr::V6(_)) => "'[::]:7432'",
    };
    Ok(HttpSettings {
        listen: fields.read_or("listen", default, parse_listen_address)?,
        token,
        show_payloads,
        tls: fields.read("tls", HttpTls::read)?,
    })
}

/// Returns the address in [`POD_IP_VARIABLE`], if it is set. `field` only provides access to the
/// environment.
pub(super) fn pod_ip(field: &Field<'_>) -> Result<Option<IpAddr>, ConfigError> {
    let text = (field.context.env)(POD_IP_VARIABLE).filter(|text| !text.is_empty());
    text.map(|text| text.parse()).transpose().map_err(|_| {
        let message = format!("environment variable `{POD_IP_VARIABLE}` must be an IP address");
        ConfigError::invalid(Location::default(), message)
    })
}

/// Parses the listen address. Returns `None` for `off`.
fn parse_listen_address(field: &Field<'_>) -> Result<Option<SocketAddr>, ConfigError> {
    let requirement = "must be `off` or an address and port, as in `127.0.0.1:7432`";
    let wildcard_host =
        if pod_ip(field)?.is_some_and(|ip| ip.is_ipv6()) { "[::]" } else { "0.0.0.0" };
    field.parse_text(requirement, |text| {
        if parse_boolean(text) == Some(false) {
            // The value is valid, and disables the endpoint.
            return Some(None);
        }
        let address = match text.rsplit_once(':')? {
            // In an IPv6 pod, `0.0.0.0` is replaced with `[::]`, because probes could not reach an
            // IPv4 listener there. This case is needed because the Helm chart writes
            // `0.0.0.0`, to stay compatible with older pgoutbox images.
            ("" | "0.0.0.0", port) => format!("{wildcard_host}:{port}"),
            (host, port) if host.eq_ignore_ascii_case("localhost") => format!("127.0.0.1:{port}"),
            _ => text.to_owned(),
        };
        address.parse().ok().map(Some)
    })
}

#[cfg(test)]
mod tests {
    use crate::{Config, ConfigError};

    /// Parses a minimal configuration with the section `http`, without any environment variables.
    fn parse_config(http: &str) -> Result<Config, ConfigError> {
        let file = None;
        Config::parse(&format!("source: {{postgres: {{url: x}}}}\n{http}\n"), file, &|_| None)
    }

    #[test]
    fn a_token_is_read_and_never_shown() {
        let config = parse_config("http: {token: s3cret}").unwrap();
        assert!(config.http_token.as_ref().unwrap().constant_time_eq("s3cret"));
        assert_eq!(config.http_listen, Some("127.0.0.1:7432".parse().unwrap()));
        assert!(!config.redacted_yaml.contains("s3cret"), "{}", config.redacted_yaml);
        assert!(
            config.redacted_yaml.contains("listen: 127.0.0.1:7432"),
            "{}",
            config.redacted_yaml
        );
        let error = parse_config("http: {token: s3 cret}").unwrap_err().to_string();
        assert!(error.contains("`http.token` must contain only visible ASCII"), "{error}");
        assert!(!error.contains("s3"), "{error}");
    }

    #[test]
    fn a_pod_listens_on_its_address_family_unless_the_file_names_an_address() {
        // Returns the listen address that the section `http` yields in a pod whose address is `ip`.
        let listen = |http: &str, ip: &str| {
            let text = format!("source: {{postgres: {{url: x}}}}\n{http}\n");
            let env = |name: &str| (name == super::POD_IP_VARIABLE).then(|| ip.to_owned());
            let file = None;
            Config::parse(&text, file, &env)
                .map(|config| config.http_listen.map(|it| it.to_string()))
        };
        assert_eq!(listen("", "10.0.0.7").unwrap().unwrap(), "0.0.0.0:7432");
        assert_eq!(listen("http: {token: a}", "fd00::7").unwrap().unwrap(), "[::]:7432");
        assert_eq!(listen("http: 127.0.0.1:80", "fd00::7").unwrap().unwrap(), "127.0.0.1:80");
        assert_eq!(listen("http: 0.0.0.0:7432", "fd00::7").unwrap().unwrap(), "[::]:7432");
        assert_eq!(listen("http: false", "fd00::7").unwrap(), None);
        assert!(listen("", "pod").unwrap_err().to_string().contains("must be an IP address"));
    }

    #[test]
    fn an_address_can_be_localhost_or_only_a_port() {
        let listen =
            |text: &str| parse_config(&format!("http:\n  listen: {text}")).map(|it| it.http_listen);
        assert_eq!(listen("localhost:9100").unwrap(), "127.0.0.1:9100".parse().ok());
        assert_eq!(listen(":9100").unwrap(), "0.0.0.0:9100".parse().ok());
        assert_eq!(listen("False").unwrap(), None);
        for wrong in ["9100", "example.com:9100", "localhost", "on"] {
            assert!(listen(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn booleans_accept_all_yaml_spellings() {
        let parse_show_payloads =
            |text: &str| parse_config(&format!("http: {{token: t, show_payloads: {text}}}"));
        for (text, value) in
            [("True", true), ("yes", true), ("ON", true), ("FALSE", false), ("no", false)]
        {
            assert_eq!(parse_show_payloads(text).unwrap().http_shows_payloads, value, "{text}");
        }
        assert!(
            parse_show_payloads("YES").unwrap().redacted_yaml.contains("show_payloads: true\n")
        );
        assert!(parse_show_payloads("maybe").is_err());
    }
}
