//! Passwords that change while the relay runs: a new one is used by the next connection, and ends none.

use std::fs;
use std::path::Path;

use tokio::task::spawn_blocking;

use super::command;
use crate::config::{PasswordSource, Secret, without_newline};
use crate::primitives::failure::Failure;

/// The password that is in force now. `owner` is the setting that has `password` or `password_command`. It blocks for as
/// long as a command takes.
pub fn look_up(source: &PasswordSource, owner: &str) -> Result<Secret, Failure> {
    match source {
        PasswordSource::Fixed(password) => Ok(password.clone()),
        PasswordSource::File(path) => of_file(path),
        PasswordSource::Command(command) => {
            command::run(command, &format!("{owner}.password_command"))
        }
        PasswordSource::RdsIam { .. } => {
            Err(Failure::configuration(format!("`{owner}` does not support `aws_iam`")))
        }
    }
}

/// The same where nothing may block.
pub async fn wait_for(source: &PasswordSource, owner: &str) -> Result<Secret, Failure> {
    let source = source.clone();
    let owner = owner.to_owned();
    let found = spawn_blocking(move || look_up(&source, &owner)).await;
    found.map_err(|_| Failure::transient("looking up the password was interrupted"))?
}

/// One that is not there now is being replaced.
fn of_file(path: &Path) -> Result<Secret, Failure> {
    let failed = |what| Failure::transient(format!("password file `{}` {what}", path.display()));
    let text = fs::read_to_string(path).map_err(|error| failed("cannot be read").cause(error))?;
    match without_newline(&text) {
        "" => Err(failed("is empty")),
        password => Ok(Secret::new(password)),
    }
}
