//! Formats connection settings as a URL, or in a short form for messages. Neither contains a
//! password.

use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::{fmt, iter};

use pgoutbox_net::http_client::encode_url_component;
use tokio_postgres::config::ChannelBinding;

use super::{DEFAULT_CONNECT_TIMEOUT, Encryption, Host, Settings, SslMode, TlsVersion};
use crate::required_role::RequiredRole;

impl Settings {
    /// Returns the host and port of each server, in the order of the connection string.
    pub fn servers(&self) -> impl Iterator<Item = (&Host, u16)> {
        let others = self.other_hosts.iter().map(|(host, port)| (host, *port));
        iter::once((&self.host, self.port)).chain(others)
    }

    fn comma_separated_ports(&self) -> String {
        self.servers().map(|(_, port)| port.to_string()).collect::<Vec<_>>().join(",")
    }

    /// Returns a URL that parses to the same settings, except for the passwords. Parameters with
    /// default values are left out.
    pub fn url(&self) -> String {
        // If any server is a Unix socket, all hosts go into the query.
        let has_socket = self.servers().any(|(host, _)| matches!(host, Host::Unix(_)));
        let (authority, mut parameters) = if has_socket {
            let hosts = self.servers().map(|(host, _)| encode_url_component(&host.to_string()));
            let hosts = hosts.collect::<Vec<_>>().join(",");
            let ports = self.comma_separated_ports();
            (String::new(), vec![("host", hosts), ("port", ports)])
        } else {
            let host_and_port = |(host, port): (&Host, u16)| match host.to_string() {
                host if host.parse::<Ipv6Addr>().is_ok() => format!("[{host}]:{port}"),
                host => format!("{}:{port}", encode_url_component(&host)),
            };
            (self.servers().map(host_and_port).collect::<Vec<_>>().join(","), vec![])
        };

        let has_several_hosts = !self.other_hosts.is_empty();
        if self.required_role != RequiredRole::default_for(has_several_hosts) {
            parameters.push(("target_session_attrs", self.required_role.name().to_owned()));
        }
        if let Some(name) = &self.application_name {
            parameters.push(("application_name", encode_url_component(name)));
        }
        if let Some(options) = &self.options {
            parameters.push(("options", encode_url_component(options)));
        }
        parameters.extend(self.encryption.non_default_parameters());
        parameters
            .extend(self.require_auth.non_default_value().map(|methods| ("require_auth", methods)));
        parameters.extend(self.keepalive.non_default_parameters());
        parameters
            .extend(self.passfile.as_deref().map(|file| ("passfile", percent_encode_path(file))));
        if self.connect_timeout != DEFAULT_CONNECT_TIMEOUT {
            parameters.push(("connect_timeout", self.connect_timeout.as_secs().to_string()));
        }

        let parameters: Vec<_> =
            parameters.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let user = encode_url_component(&self.user);
        let database = encode_url_component(&self.dbname);
        let query_separator = if parameters.is_empty() { "" } else { "?" };
        format!("postgres://{user}@{authority}/{database}{query_separator}{}", parameters.join("&"))
    }
}

fn percent_encode_path(path: &Path) -> String {
    encode_url_component(&path.to_string_lossy())
}

impl Encryption {
    /// Returns the key and percent-encoded value of each TLS parameter that differs from its
    /// default, except `sslpassword`.
    fn non_default_parameters(&self) -> Vec<(&'static str, String)> {
        let mut parameters = Vec::new();
        if self.mode != SslMode::Prefer {
            parameters.push(("sslmode", self.mode.name().to_owned()));
        }
        parameters.extend(
            self.root_cert.as_deref().map(|root| ("sslrootcert", percent_encode_path(root))),
        );
        parameters.extend(self.crl.as_deref().map(|file| ("sslcrl", percent_encode_path(file))));
        parameters
            .extend(self.crl_directory.as_deref().map(|it| ("sslcrldir", percent_encode_path(it))));
        if let Some(identity) = &self.identity {
            let certificate = percent_encode_path(&identity.certificate);
            let key = percent_encode_path(&identity.key);
            parameters.extend([("sslcert", certificate), ("sslkey", key)]);
        }
        if self.min_version == TlsVersion::V1_3 {
            parameters.push(("ssl_min_protocol_version", "TLSv1.3".to_owned()));
        }
        if self.max_version == TlsVersion::V1_2 {
            parameters.push(("ssl_max_protocol_version", "TLSv1.2".to_owned()));
        }
        if !self.sends_sni {
            parameters.push(("sslsni", "0".to_owned()));
        }
        if self.is_direct {
            parameters.push(("sslnegotiation", "direct".to_owned()));
        }
        let binding = match self.channel_binding {
            ChannelBinding::Disable => Some("disable"),
            ChannelBinding::Require => Some("require"),
            _ => None,
        };
        if let Some(binding) = binding {
            parameters.push(("channel_binding", binding.to_owned()));
        }
        parameters
    }
}

/// Formats the settings for messages as `host:port/dbname`, with commas between several servers.
impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (host, port)) in self.servers().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            match host {
                Host::Tcp(host) if host.contains(':') => write!(f, "{comma}[{host}]:{port}")?,
                host => write!(f, "{comma}{host}:{port}")?,
            }
        }
        write!(f, "/{}", self.dbname)
    }
}

impl Host {
    /// Returns whether this is a loopback address or a Unix socket, whose traffic cannot be
    /// intercepted on the network.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Tcp(host) => {
                host == "localhost"
                    || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
            }
            Self::Unix(_) => true,
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(host) => f.write_str(host),
            Self::Unix(directory) => directory.display().fmt(f),
        }
    }
}
