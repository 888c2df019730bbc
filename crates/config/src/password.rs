//! Parses `password`, `password_command` and `aws_iam`, the mutually exclusive ways to supply a
//! password. The parsers of the databases and the brokers share this module.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::aws::parse_aws_iam;
use super::command::parse_secret_command;
use super::field::{Field, Fields};
use super::{AwsIam, ConfigError, Secret, SecretCommand};

/// Where a password comes from. Every source but `Fixed` is looked up for each connection, so that
/// the password can be rotated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PasswordSource {
    Fixed(Secret),
    File(PathBuf),
    Command(SecretCommand),
    /// The password is an IAM authentication token for Amazon RDS. This applies only to PostgreSQL.
    RdsIam {
        iam: AwsIam,
        /// The signed token for each host and port. The map is empty after parsing, and is filled
        /// in for a connection attempt.
        tokens: BTreeMap<(String, u16), Secret>,
    },
}

/// Parses `password`, `password_command` or `aws_iam`. Returns `None` if none of them is set.
pub(super) fn parse_password_or_iam(
    fields: &Fields<'_>,
) -> Result<Option<PasswordSource>, ConfigError> {
    let password = parse_password(fields)?;
    let iam = fields.read("aws_iam", parse_aws_iam)?;
    if iam.is_some()
        && password.is_some()
        && let Some(field) = fields.get("aws_iam")
    {
        return Err(field.invalid("cannot be combined with `password` or `password_command`"));
    }
    let from_iam = iam.map(|iam| PasswordSource::RdsIam { iam, tokens: BTreeMap::new() });
    Ok(password.or(from_iam))
}

/// Parses `password` or `password_command`. Returns `None` if neither is set.
pub(super) fn parse_password(fields: &Fields<'_>) -> Result<Option<PasswordSource>, ConfigError> {
    let fixed_or_file = match fields.read("password", parse_secret_and_path)? {
        Some((_, Some(path))) => Some(PasswordSource::File(path)),
        Some((secret, None)) => Some(PasswordSource::Fixed(secret)),
        None => None,
    };
    let command =
        fields.read("password_command", parse_secret_command)?.map(PasswordSource::Command);
    match fields.get("password_command") {
        Some(field) if fixed_or_file.is_some() => {
            Err(field.invalid("cannot be combined with `password`"))
        }
        _ => Ok(fixed_or_file.or(command)),
    }
}

/// Parses a secret. If the value is exactly one `${file:PATH}`, it also returns that file's path.
///
/// The caller must then read the file again whenever it needs the secret. The relay normally
/// watches every referenced file, and reloads when one changes. This file is removed from the
/// watched files, because rotating its secret needs no reload.
pub(super) fn parse_secret_and_path(
    field: &Field<'_>,
) -> Result<(Secret, Option<PathBuf>), ConfigError> {
    let secret = field.secret()?;
    let path =
        field.unexpanded_text()?.strip_prefix("${file:").and_then(|rest| rest.strip_suffix('}'));
    // Another `}` means that the first reference ends earlier, as in `${file:a}${file:b}`.
    let is_single_reference = path.is_some_and(|path| !path.contains('}'));
    if !is_single_reference {
        return Ok((secret, None));
    }

    // Reading the secret above appended its file to the watched files.
    let file = field.context.watched_files.borrow_mut().pop();
    Ok((secret, file.map(|file| file.path().to_owned())))
}
