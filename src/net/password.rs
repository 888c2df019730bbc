//! Looks up a password from its configured source: a fixed value, a file or a command.
//!
//! Sources and sinks call this module when they connect, so passwords can be rotated while the relay runs. A new
//! password applies to the next connection, and existing connections stay open.

use std::fs;
use std::path::Path;

use tokio::task::spawn_blocking;

use super::command;
use crate::config::{PasswordSource, Secret, without_newline};
use crate::primitives::failure::Failure;

/// Returns the current password, and blocks while a command runs. `section` names the part of the configuration
/// that contains `password` or `password_command`, for messages.
pub fn look_up_blocking(source: &PasswordSource, section: &str) -> Result<Secret, Failure> {
    match source {
        PasswordSource::Fixed(password) => Ok(password.clone()),
        PasswordSource::File(path) => read_password_file(path),
        PasswordSource::Command(command) => {
            command::run(command, &format!("{section}.password_command"))
        }
        PasswordSource::RdsIam { .. } => {
            Err(Failure::configuration(format!("`{section}` does not support `aws_iam`")))
        }
    }
}

/// Returns the current password without blocking the async runtime.
pub async fn look_up_async(source: &PasswordSource, section: &str) -> Result<Secret, Failure> {
    let source = source.clone();
    let section = section.to_owned();
    let found = spawn_blocking(move || look_up_blocking(&source, &section)).await;
    found.map_err(|_| Failure::transient("looking up the password was interrupted"))?
}

/// Reads a password file. A missing or empty file is a transient failure, because it is probably being replaced.
fn read_password_file(path: &Path) -> Result<Secret, Failure> {
    let failed = |what| Failure::transient(format!("password file `{}` {what}", path.display()));
    let text = fs::read_to_string(path).map_err(|error| failed("cannot be read").cause(error))?;
    match without_newline(&text) {
        "" => Err(failed("is empty")),
        password => Ok(Secret::new(password)),
    }
}
