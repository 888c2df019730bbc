//! Parses and validates the TLS keys of a connection string, such as `sslmode`. They have the same
//! meaning as in libpq.

use std::path::PathBuf;

use pgoutbox_config::Secret;
use pgoutbox_primitives::failure::Failure;
use tokio_postgres::config::ChannelBinding;

/// The value of `sslrootcert` that selects the operating system's CAs.
const SYSTEM_CAS: &str = "system";

/// The TLS settings of a connection: whether it is encrypted, and which certificates it trusts and
/// presents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encryption {
    /// The effective `sslmode`. It does not apply to a Unix socket, where PostgreSQL has no TLS.
    pub mode: SslMode,
    /// The PEM file of trusted CAs, read for every connection. Without one, `verify-ca` and
    /// `verify-full` trust the system's CAs.
    pub root_cert: Option<PathBuf>,
    /// A PEM file of certificate revocation lists, read for every connection.
    pub crl: Option<PathBuf>,
    /// A directory of such lists that was prepared with `openssl rehash`.
    pub crl_directory: Option<PathBuf>,
    pub identity: Option<ClientIdentity>,
    pub min_version: TlsVersion,
    pub max_version: TlsVersion,
    /// Whether the handshake names the host (SNI).
    pub sends_sni: bool,
    /// Whether the handshake starts without an SSLRequest (`sslnegotiation=direct`), which needs
    /// PostgreSQL 17 or later.
    pub is_direct: bool,
    /// Whether a login by SCRAM must be bound to the server's certificate.
    pub channel_binding: ChannelBinding,
}

/// The client's own certificate and its key: PEM files, read at every connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The password that decrypts the key, if it is encrypted.
    pub key_password: Option<Secret>,
}

impl Encryption {
    /// Parses the TLS settings. `value` looks up a key of the connection string.
    pub(super) fn parse<'a>(value: impl Fn(&str) -> Option<&'a str>) -> Result<Self, Failure> {
        let root = value("sslrootcert");
        let configured_mode = value("sslmode").map(parse_ssl_mode).transpose()?;
        let mode = effective_ssl_mode(configured_mode, root)?;
        let min_version = parse_min_version(value("ssl_min_protocol_version"))?;
        Ok(Self {
            mode,
            root_cert: root.filter(|root| *root != SYSTEM_CAS).map(PathBuf::from),
            crl: value("sslcrl").map(PathBuf::from),
            crl_directory: value("sslcrldir").map(PathBuf::from),
            identity: parse_client_identity(&value)?,
            min_version,
            max_version: parse_max_version(value("ssl_max_protocol_version"), min_version)?,
            sends_sni: match value("sslsni") {
                None | Some("1") => true,
                Some("0") => false,
                Some(_) => return Err(Failure::configuration("`sslsni` must be 0 or 1")),
            },
            is_direct: match value("sslnegotiation") {
                Some(negotiation) => is_direct_negotiation(negotiation, mode)?,
                None => false,
            },
            channel_binding: match value("channel_binding") {
                None | Some("prefer") => ChannelBinding::Prefer,
                Some("disable") => ChannelBinding::Disable,
                Some("require") => ChannelBinding::Require,
                Some(_) => {
                    let message = "`channel_binding` must be one of disable, prefer, require";
                    return Err(Failure::configuration(message));
                }
            },
        })
    }

    /// Returns a warning if `verify-ca` relies on the system's CAs, which proves almost nothing
    /// about the server.
    pub(super) fn warning(&self) -> Option<Failure> {
        let message = "`sslmode=verify-ca` without a CA file accepts any server that has a \
                       certificate from one of the system's CAs";
        let warning = Failure::configuration(message)
            .fix("use `sslmode=verify-full`, or set `sslrootcert=/path/to/ca.pem`");
        (self.mode == SslMode::VerifyCa && self.root_cert.is_none()).then_some(warning)
    }

    pub(crate) fn checks_revocation(&self) -> bool {
        self.crl.is_some() || self.crl_directory.is_some()
    }

    /// Returns a copy with TLS disabled, for a Unix socket or for a second attempt without TLS.
    #[must_use]
    pub fn without_tls(&self) -> Self {
        Self { mode: SslMode::Disable, is_direct: false, ..self.clone() }
    }
}

/// libpq's `sslmode`, with libpq's meaning (PostgreSQL manual, "SSL Support").
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SslMode {
    Disable,
    /// Connects without TLS, and retries with TLS if the server rejects that.
    Allow,
    /// Connects with TLS, and falls back to plaintext if the server lacks or rejects it.
    #[default]
    Prefer,
    /// Requires TLS, but does not verify the certificate.
    Require,
    /// Requires a certificate that chains to a trusted CA.
    VerifyCa,
    /// Requires a certificate that chains to a trusted CA and matches the host name.
    VerifyFull,
}

impl SslMode {
    const ALL: [Self; 6] =
        [Self::Disable, Self::Allow, Self::Prefer, Self::Require, Self::VerifyCa, Self::VerifyFull];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Disable => "disable",
            Self::Allow => "allow",
            Self::Prefer => "prefer",
            Self::Require => "require",
            Self::VerifyCa => "verify-ca",
            Self::VerifyFull => "verify-full",
        }
    }
}

/// A supported version of TLS. The relay does not support versions below 1.2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsVersion {
    V1_2,
    V1_3,
}

/// Adjusts the configured `sslmode` to `root`, the value of `sslrootcert`, as libpq does. A CA file
/// turns `require` into `verify-ca`. `system` needs `verify-full`, because anyone can get a
/// certificate from a public CA.
fn effective_ssl_mode(mode: Option<SslMode>, root: Option<&str>) -> Result<SslMode, Failure> {
    match (mode, root) {
        (None | Some(SslMode::VerifyFull), Some(SYSTEM_CAS)) => Ok(SslMode::VerifyFull),
        (_, Some(SYSTEM_CAS)) => {
            Err(Failure::configuration("`sslrootcert=system` requires `sslmode=verify-full`"))
        }
        (Some(SslMode::Require), Some(_)) => Ok(SslMode::VerifyCa),
        (mode, _) => Ok(mode.unwrap_or_default()),
    }
}

fn parse_ssl_mode(value: &str) -> Result<SslMode, Failure> {
    if let Some(mode) = SslMode::ALL.into_iter().find(|mode| mode.name() == value) {
        return Ok(mode);
    }
    let names = SslMode::ALL.map(SslMode::name).join(", ");
    Err(Failure::configuration(format!("`sslmode` must be one of {names}")))
}

/// Returns the client's certificate and key, or `None` if they are unset or disabled by
/// `sslcertmode`.
fn parse_client_identity<'a>(
    value: impl Fn(&str) -> Option<&'a str>,
) -> Result<Option<ClientIdentity>, Failure> {
    match (value("sslcertmode").unwrap_or("allow"), value("sslcert"), value("sslkey")) {
        ("disable", ..) | ("allow", None, None) => Ok(None),
        ("allow", Some(certificate), Some(key)) => Ok(Some(ClientIdentity {
            certificate: certificate.into(),
            key: key.into(),
            key_password: value("sslpassword").map(Secret::new),
        })),
        ("allow", ..) => Err(Failure::configuration("`sslcert` and `sslkey` must be set together")),
        _ => Err(Failure::configuration("`sslcertmode` is supported only as allow, disable")
            .fix("remove it from the connection string")),
    }
}

/// Parses `ssl_min_protocol_version`. A minimum below TLS 1.2 is accepted, and raised to 1.2.
fn parse_min_version(value: Option<&str>) -> Result<TlsVersion, Failure> {
    match value.map(str::to_ascii_lowercase).as_deref() {
        None | Some("tlsv1" | "tlsv1.1" | "tlsv1.2") => Ok(TlsVersion::V1_2),
        Some("tlsv1.3") => Ok(TlsVersion::V1_3),
        _ => Err(Failure::configuration("`ssl_min_protocol_version` must be TLSv1.2 or TLSv1.3")),
    }
}

fn parse_max_version(value: Option<&str>, min: TlsVersion) -> Result<TlsVersion, Failure> {
    match value.map(str::to_ascii_lowercase).as_deref() {
        None | Some("tlsv1.3") => Ok(TlsVersion::V1_3),
        Some("tlsv1.2") if min == TlsVersion::V1_2 => Ok(min),
        _ => Err(Failure::configuration(
            "`ssl_max_protocol_version` must be TLSv1.2 or TLSv1.3, and not below \
             `ssl_min_protocol_version`",
        )),
    }
}

/// Parses `sslnegotiation`, and returns whether it is `direct`. As in libpq, direct TLS has no
/// fallback to plaintext, so `mode` must require TLS.
fn is_direct_negotiation(value: &str, mode: SslMode) -> Result<bool, Failure> {
    match (value, mode) {
        ("postgres", _) => Ok(false),
        ("direct", SslMode::Disable | SslMode::Allow | SslMode::Prefer) => {
            Err(Failure::configuration(
                "`sslnegotiation=direct` requires `sslmode=require` or stricter",
            ))
        }
        ("direct", _) => Ok(true),
        _ => Err(Failure::configuration("`sslnegotiation` must be postgres or direct")),
    }
}
