//! Parses the `tls` setting of outgoing connections, such as those to sinks and schema registries.
//!
//! The setting only names PEM files, which the client reads when it connects.

use std::path::PathBuf;

use super::ConfigError;
use super::field::{Field, Fields};

/// The PEM files of a TLS client. Relative paths are resolved against the directory of the file
/// that has them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The only CAs to trust. With `None`, the system's CAs are trusted.
    pub ca_file: Option<PathBuf>,
    /// The file with the client's certificate and its chain, and the file with its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// A server certificate that is trusted whatever its issuer and host names. Commands use this
    /// to reach the relay's own HTTP endpoint.
    pub pinned: Option<PathBuf>,
}

/// Parses a `tls` map that may contain only the three file settings.
pub(super) fn parse_tls(field: &Field<'_>) -> Result<TlsFiles, ConfigError> {
    tls_files(&field.map_with_keys(&["ca_file", "cert_file", "key_file"])?)
}

/// Reads the three file settings from a map whose keys the caller has already checked.
pub(super) fn tls_files(fields: &Fields<'_>) -> Result<TlsFiles, ConfigError> {
    let path = |field: &Field<'_>| Ok(field.resolve_path(&field.non_empty_text()?));
    let ca_file = fields.read("ca_file", path)?;
    let identity = match (fields.read("cert_file", path)?, fields.read("key_file", path)?) {
        (Some(certificate), Some(key)) => Some((certificate, key)),
        (None, None) => None,
        _ => return Err(fields.field.invalid("needs `cert_file` and `key_file`, or neither")),
    };
    Ok(TlsFiles { ca_file, identity, pinned: None })
}
