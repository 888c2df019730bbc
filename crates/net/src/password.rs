//! Looks up a password from its configured source: a fixed value, a file or a command.
//!
//! Sources and sinks call this module when they connect, so passwords can be rotated while the
//! relay runs. A new password applies to the next connection, and existing connections stay open.
//! If the password is a token, [`jwt_expiry`] tells its user when to look it up again.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use pgoutbox_config::{PasswordSource, Secret, text};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;
use tokio::task::spawn_blocking;

use super::command;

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
#[boxed]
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
    let describe = |what| format!("password file `{}` {what}", path.display());
    let text = text::read(path).map_err(|error| {
        let message = describe("cannot be read");
        match error.kind() {
            ErrorKind::InvalidData => Failure::fixable(message).cause(error),
            _ => Failure::transient(message).cause(error),
        }
    })?;
    match text.trim_ascii_end() {
        "" => Err(Failure::transient(describe("is empty"))),
        password => Ok(Secret::new(password)),
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_primitives::failure::FailureClass;

    use super::*;

    fn read_file_with(content: &[u8]) -> Result<Secret, Failure> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), content).unwrap();
        read_password_file(file.path())
    }

    #[test]
    fn what_an_editor_adds_is_not_a_part_of_the_password() {
        assert_eq!(read_file_with(b"\xEF\xBB\xBFa b \r\n\n").unwrap().expose(), "a b");
        assert_eq!(read_file_with(b"\xFF\xFEa\0\r\0\n\0").unwrap().expose(), "a");
    }

    #[test]
    fn a_password_file_in_another_encoding_needs_a_fix() {
        let failure = read_file_with(b"hush\xE9").unwrap_err();
        assert_eq!(failure.class(), FailureClass::Fixable);
        let message = failure.to_string();
        assert!(
            message.contains("save the file as UTF-8") && !message.contains("hush"),
            "{message}"
        );
    }
}
