//! Looks up a password from its configured source: a fixed value, a file or a command.
//!
//! Sources and sinks call this module when they connect, so passwords can be rotated while the
//! relay runs. A new password applies to the next connection, and existing connections stay open.
//! If the password is a token, [`jwt_expiry`] tells its user when to look it up again.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;
use tokio::task::spawn_blocking;

use super::command;
use crate::config::{PasswordSource, Secret, without_newline};
use crate::primitives::failure::Failure;

/// Returns the current password, and blocks while a command runs. `section` names the part of the
/// configuration that contains `password` or `password_command`, for messages.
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

/// Returns the time in the token's `exp` claim, or `None` unless it is a JSON Web Token with that
/// claim.
pub fn jwt_expiry(token: &str) -> Option<SystemTime> {
    // The format is `header.payload.signature`.
    let payload = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Claims = serde_json::from_slice(&payload).ok()?;
    let since_epoch = Duration::try_from_secs_f64(claims.exp).ok()?;
    SystemTime::UNIX_EPOCH.checked_add(since_epoch)
}

/// The claims of a JSON Web Token (RFC 7519).
#[derive(Deserialize)]
struct Claims {
    /// The expiry time, in seconds since the Unix epoch.
    exp: f64,
}

/// Reads a password file. A missing or empty file is a transient failure, because it is probably
/// being replaced.
fn read_password_file(path: &Path) -> Result<Secret, Failure> {
    let failed = |what| Failure::transient(format!("password file `{}` {what}", path.display()));
    let text = fs::read_to_string(path).map_err(|error| failed("cannot be read").cause(error))?;
    match without_newline(&text) {
        "" => Err(failed("is empty")),
        password => Ok(Secret::new(password)),
    }
}
