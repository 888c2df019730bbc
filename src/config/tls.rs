//! `tls`, wherever it stands: files in PEM form.

use std::path::PathBuf;

use super::ConfigError;
use super::field::{Field, Fields};

/// A relative path starts at the configuration file's directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The only authorities to trust; `None` are the system's.
    pub ca_file: Option<PathBuf>,
    /// The client's certificate, followed by its chain, and the key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// A certificate that the server may present, whatever its issuer and names.
    pub pinned: Option<PathBuf>,
}

pub(super) fn tls(field: &Field<'_>) -> Result<TlsFiles, ConfigError> {
    tls_files(&field.fields(&["ca_file", "cert_file", "key_file"])?)
}

pub(super) fn tls_files(fields: &Fields<'_>) -> Result<TlsFiles, ConfigError> {
    let path = |field: &Field<'_>| Ok(field.expander.base.join(field.filled_text()?));
    let ca_file = fields.read("ca_file", path)?;
    let identity = match (fields.read("cert_file", path)?, fields.read("key_file", path)?) {
        (Some(certificate), Some(key)) => Some((certificate, key)),
        (None, None) => None,
        _ => return Err(fields.field.invalid("needs `cert_file` and `key_file`, or neither")),
    };
    Ok(TlsFiles { ca_file, identity, pinned: None })
}
