//! `password`, `password_command` and `aws_iam` of a database or a broker.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::aws::aws_iam;
use super::command::command;
use super::field::{Field, Fields};
use super::{AwsIam, ConfigError, Secret, SecretCommand};

/// Where a password comes from. One that may change is looked up for each connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PasswordSource {
    Fixed(Secret),
    File(PathBuf),
    Command(SecretCommand),
    /// Only for PostgreSQL.
    RdsIam {
        iam: AwsIam,
        /// By host and port; empty until a connection attempt signs them.
        tokens: BTreeMap<(String, u16), Secret>,
    },
}

/// [`password`], or `aws_iam` instead.
pub(super) fn password_or_iam(fields: &Fields<'_>) -> Result<Option<PasswordSource>, ConfigError> {
    let password = password(fields)?;
    let iam = fields.read("aws_iam", aws_iam)?;
    match fields.get("aws_iam") {
        Some(field) if iam.is_some() && password.is_some() => {
            Err(field.invalid("cannot be combined with `password` or `password_command`"))
        }
        _ => {
            Ok(password.or(iam.map(|iam| PasswordSource::RdsIam { iam, tokens: BTreeMap::new() })))
        }
    }
}

pub(super) fn password(fields: &Fields<'_>) -> Result<Option<PasswordSource>, ConfigError> {
    let given = fields.read("password", secret_and_file)?;
    let fixed = given
        .map(|(secret, file)| file.map_or(PasswordSource::Fixed(secret), PasswordSource::File));
    let command = fields.read("password_command", command)?.map(PasswordSource::Command);
    match fields.get("password_command") {
        Some(field) if fixed.is_some() => Err(field.invalid("cannot be combined with `password`")),
        _ => Ok(fixed.or(command)),
    }
}

/// A secret, and the file that has it, if the value is nothing else. Who gets the file reads it again whenever the secret
/// is needed, so the relay need not start again when it changes.
pub(super) fn secret_and_file(field: &Field<'_>) -> Result<(Secret, Option<PathBuf>), ConfigError> {
    let secret = field.secret()?;
    let file = field.scalar()?.strip_prefix("${file:").and_then(|rest| rest.strip_suffix('}'));
    let file = file.filter(|path| !path.contains('}'));
    let file = file.and_then(|_| field.expander.inputs.borrow_mut().pop());
    Ok((secret, file.map(|it| it.path().to_owned())))
}
