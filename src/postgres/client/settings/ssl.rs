//! What the `ssl…` keys of a connection string mean.

use std::path::PathBuf;

use tokio_postgres::config::ChannelBinding;

use crate::config::Secret;
use crate::primitives::failure::Failure;

/// `sslrootcert` with this value stands for the operating system's authorities.
const SYSTEM: &str = "system";

/// How a connection is encrypted, and who is believed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encryption {
    /// Of no effect on a unix socket, where PostgreSQL has no TLS.
    pub mode: SslMode,
    /// A PEM file, read at every connect. Without one, `verify-ca` and `verify-full` trust the system's CAs.
    pub root_cert: Option<PathBuf>,
    /// Certificate revocation lists, read at every connect: a PEM file, and a directory after `openssl rehash`.
    pub crl: Option<PathBuf>,
    pub crl_directory: Option<PathBuf>,
    pub identity: Option<ClientIdentity>,
    pub min_version: TlsVersion,
    pub max_version: TlsVersion,
    /// Whether the handshake names the host (SNI).
    pub sends_name: bool,
    /// TLS begins at once, without asking the server first: from PostgreSQL 17 on.
    pub is_direct: bool,
    /// Whether a login by SCRAM must be bound to the server's certificate.
    pub channel_binding: ChannelBinding,
}

/// The client's own certificate and its key: PEM files, read at every connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// For a key that is encrypted.
    pub key_password: Option<Secret>,
}

impl Encryption {
    /// From the values of a connection string.
    pub(super) fn parse<'a>(value: impl Fn(&str) -> Option<&'a str>) -> Result<Self, Failure> {
        let root = value("sslrootcert");
        let mode = ssl_mode_in_force(value("sslmode").map(ssl_mode).transpose()?, root)?;
        let min_version = min_version(value("ssl_min_protocol_version"))?;
        Ok(Self {
            mode,
            root_cert: root.filter(|root| *root != SYSTEM).map(PathBuf::from),
            crl: value("sslcrl").map(PathBuf::from),
            crl_directory: value("sslcrldir").map(PathBuf::from),
            identity: identity(&value)?,
            min_version,
            max_version: max_version(value("ssl_max_protocol_version"), min_version)?,
            sends_name: match value("sslsni") {
                None | Some("1") => true,
                Some("0") => false,
                Some(_) => return Err(Failure::configuration("`sslsni` must be 0 or 1")),
            },
            is_direct: value("sslnegotiation").map_or(Ok(false), |it| is_direct(it, mode))?,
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

    pub(super) fn warning(&self) -> Option<Failure> {
        let message = "`sslmode=verify-ca` without a CA file accepts any server that has a \
                       certificate from one of the system's CAs";
        let warning = Failure::configuration(message)
            .fix("use `sslmode=verify-full`, or set `sslrootcert=/path/to/ca.pem`");
        (self.mode == SslMode::VerifyCa && self.root_cert.is_none()).then_some(warning)
    }

    pub(in crate::postgres::client) fn checks_revocation(&self) -> bool {
        self.crl.is_some() || self.crl_directory.is_some()
    }

    /// For a unix socket, and for a second attempt without TLS.
    #[must_use]
    pub fn none(&self) -> Self {
        Self { mode: SslMode::Disable, is_direct: false, ..self.clone() }
    }
}

/// libpq's `sslmode`, with libpq's meaning (PostgreSQL manual, "SSL Support").
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SslMode {
    Disable,
    /// Plain, or TLS if the server rejects that.
    Allow,
    /// TLS, or plain if the server lacks or rejects that. These two only warn about a chain that a root file does not verify.
    #[default]
    Prefer,
    /// TLS or nothing; the certificate is not verified.
    Require,
    /// The certificate must descend from a trusted root.
    VerifyCa,
    /// And it must be issued for the host's name.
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

/// The relay knows no version below 1.2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsVersion {
    V1_2,
    V1_3,
}

/// libpq's own exceptions: a root file makes `require` verify the chain, and `system`, whose roots
/// vouch for any server, is of use only together with the name.
fn ssl_mode_in_force(mode: Option<SslMode>, root: Option<&str>) -> Result<SslMode, Failure> {
    match (mode, root) {
        (None | Some(SslMode::VerifyFull), Some(SYSTEM)) => Ok(SslMode::VerifyFull),
        (_, Some(SYSTEM)) => {
            Err(Failure::configuration("`sslrootcert=system` requires `sslmode=verify-full`"))
        }
        (Some(SslMode::Require), Some(_)) => Ok(SslMode::VerifyCa),
        (mode, _) => Ok(mode.unwrap_or_default()),
    }
}

fn ssl_mode(value: &str) -> Result<SslMode, Failure> {
    if let Some(mode) = SslMode::ALL.into_iter().find(|mode| mode.name() == value) {
        return Ok(mode);
    }
    let names = SslMode::ALL.map(SslMode::name).join(", ");
    Err(Failure::configuration(format!("`sslmode` must be one of {names}")))
}

fn identity<'a>(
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

fn min_version(value: Option<&str>) -> Result<TlsVersion, Failure> {
    match value.map(str::to_ascii_lowercase).as_deref() {
        None | Some("tlsv1" | "tlsv1.1" | "tlsv1.2") => Ok(TlsVersion::V1_2),
        Some("tlsv1.3") => Ok(TlsVersion::V1_3),
        _ => Err(Failure::configuration("`ssl_min_protocol_version` must be TLSv1.2 or TLSv1.3")),
    }
}

fn max_version(value: Option<&str>, min: TlsVersion) -> Result<TlsVersion, Failure> {
    match value.map(str::to_ascii_lowercase).as_deref() {
        None | Some("tlsv1.3") => Ok(TlsVersion::V1_3),
        Some("tlsv1.2") if min == TlsVersion::V1_2 => Ok(min),
        _ => Err(Failure::configuration(
            "`ssl_max_protocol_version` must be TLSv1.2 or TLSv1.3, and not below \
             `ssl_min_protocol_version`",
        )),
    }
}

/// Whether TLS begins without a question. As in libpq, a server that has none then gets no other chance.
fn is_direct(value: &str, mode: SslMode) -> Result<bool, Failure> {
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
