//! What the `ssl…` keys of a connection string mean.

use std::path::PathBuf;

use tokio_postgres::config::ChannelBinding;

use crate::config::Secret;
use crate::failure::Failure;

/// `sslrootcert` with this value stands for the operating system's authorities.
const SYSTEM: &str = "system";

/// How a connection is encrypted, and who is believed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encryption {
    /// Of no effect on a unix socket, where PostgreSQL has no TLS.
    pub mode: SslMode,
    /// A PEM file, read at every connect; `None` for the operating system's authorities.
    pub root_cert: Option<PathBuf>,
    pub identity: Option<ClientIdentity>,
    pub only_tls13: bool,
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
        let identity = match (value("sslcert"), value("sslkey")) {
            (Some(certificate), Some(key)) => Some(ClientIdentity {
                certificate: certificate.into(),
                key: key.into(),
                key_password: value("sslpassword").map(Secret::new),
            }),
            (None, None) => None,
            _ => return Err(Failure::configuration("`sslcert` and `sslkey` must be set together")),
        };
        Ok(Self {
            mode,
            root_cert: root.filter(|root| *root != SYSTEM).map(PathBuf::from),
            identity,
            only_tls13: value("ssl_min_protocol_version").map_or(Ok(false), wants_tls13)?,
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

    /// For a unix socket.
    #[must_use]
    pub fn none(&self) -> Self {
        Self { mode: SslMode::Disable, is_direct: false, ..self.clone() }
    }
}

/// libpq's `sslmode`, with libpq's meaning (PostgreSQL manual, "SSL Support").
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SslMode {
    Disable,
    /// TLS without verification if the server offers it, plain otherwise.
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
    const ALL: [Self; 5] =
        [Self::Disable, Self::Prefer, Self::Require, Self::VerifyCa, Self::VerifyFull];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Disable => "disable",
            Self::Prefer => "prefer",
            Self::Require => "require",
            Self::VerifyCa => "verify-ca",
            Self::VerifyFull => "verify-full",
        }
    }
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
    if value == "allow" {
        return Err(
            Failure::configuration("`sslmode=allow` is not supported").fix("use `sslmode=prefer`")
        );
    }
    let names = SslMode::ALL.map(SslMode::name).join(", ");
    Err(Failure::configuration(format!("`sslmode` must be one of {names}")))
}

/// Whether only TLS 1.3 will do; the relay knows no version below 1.2.
fn wants_tls13(value: &str) -> Result<bool, Failure> {
    match value {
        "TLSv1" | "TLSv1.1" | "TLSv1.2" => Ok(false),
        "TLSv1.3" => Ok(true),
        _ => Err(Failure::configuration("`ssl_min_protocol_version` must be TLSv1.2 or TLSv1.3")),
    }
}

/// Whether TLS begins without a question. As in libpq, a server that has none then gets no other chance.
fn is_direct(value: &str, mode: SslMode) -> Result<bool, Failure> {
    match (value, mode) {
        ("postgres", _) => Ok(false),
        ("direct", SslMode::Disable | SslMode::Prefer) => Err(Failure::configuration(
            "`sslnegotiation=direct` requires `sslmode=require` or stricter",
        )),
        ("direct", _) => Ok(true),
        _ => Err(Failure::configuration("`sslnegotiation` must be postgres or direct")),
    }
}
