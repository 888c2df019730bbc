//! Decides whether a failed connection under `sslmode=prefer` or `allow` gets a second attempt, to
//! the same server but with the other choice of encryption.

use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::{debug, warn};

use crate::settings::{AuthMethod, Host, Settings, SslMode};

/// The SQLSTATEs with which pg_hba.conf (28000) and PgBouncer (08P01) reject a client. A wrong
/// password (28P01) is not tried twice.
const REJECTION_SQLSTATES: [&str; 2] = ["28000", "08P01"];

/// The settings for a second attempt, together with the failure of the first one.
#[derive(Debug)]
pub struct Fallback {
    pub settings: Settings,
    first: Failure,
}

impl Fallback {
    /// Plans the second attempt after a failed TLS handshake. Returns `failure` if the `sslmode`
    /// allows none, or if there is a CA file, whose verdict a plaintext connection would bypass.
    pub fn after_handshake(settings: &Settings, failure: Failure) -> Result<Self, Failure> {
        if settings.encryption.mode != SslMode::Prefer || settings.encryption.root_cert.is_some() {
            return Err(failure);
        }
        warn!(server = %settings, error = %failure, fix = failure.known_fix(), "trying without TLS, as `sslmode=prefer` allows");
        Ok(Self::without_tls(settings, failure))
    }

    /// Plans the second attempt after a failed login. Returns `failure` if no second attempt is
    /// allowed or could help.
    pub fn after_login(
        settings: &Settings,
        was_encrypted: bool,
        failure: Failure,
    ) -> Result<Self, Failure> {
        if !is_rejection(&failure) || matches!(settings.host, Host::Unix(_)) {
            return Err(failure);
        }
        match (settings.encryption.mode, was_encrypted) {
            (SslMode::Prefer, true) => Ok(Self::without_tls(settings, failure)),
            (SslMode::Allow, false) => {
                // `Prefer` makes the second attempt request TLS.
                let mut settings = settings.clone();
                settings.encryption.mode = SslMode::Prefer;
                Ok(Self { settings, first: failure })
            }
            _ => Err(failure),
        }
    }

    /// Chooses the failure to report when both attempts have failed. The failure of the attempt
    /// with TLS is preferred, unless a second attempt without TLS has failed for a more
    /// specific reason than a rejection.
    pub fn failure_to_report(self, second: Failure) -> Failure {
        debug!(first = %self.first, %second, "both attempts failed");
        // A network error, which is transient and has no code, is specific. So is any SQLSTATE but
        // a rejection, which may only mean that the server insists on TLS. A permanent failure
        // without a code is not specific: the client itself has refused, for example to send a
        // cleartext password.
        let is_second_more_specific = match second.error_code() {
            Some(_) => !is_rejection(&second),
            None => second.class() == FailureClass::Transient,
        };
        let second_tried_tls = super::should_request(&self.settings);
        if is_second_more_specific || second_tried_tls { second } else { self.first }
    }

    fn without_tls(settings: &Settings, first: Failure) -> Self {
        let mut settings = settings.clone();
        settings.encryption = settings.encryption.without_tls();
        // This server offers TLS, so it must never receive a cleartext password over an unencrypted
        // connection.
        settings.require_auth = settings.require_auth.without(AuthMethod::Password);
        Self { settings, first }
    }
}

fn is_rejection(failure: &Failure) -> bool {
    failure.error_code().is_some_and(|code| REJECTION_SQLSTATES.contains(&code))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENCRYPTED: bool = true;
    const UNENCRYPTED: bool = false;

    /// Returns the second attempt, if any, after a login under this `sslmode` has failed with the
    /// SQLSTATE `code`.
    fn after_login(mode: &str, was_encrypted: bool, code: &str) -> Option<Fallback> {
        let text = format!("host=db user=relay sslmode={mode}");
        let separate_password = None;
        let settings =
            Settings::parse_with_environment(&text, separate_password, &|_| None).unwrap();
        Fallback::after_login(&settings, was_encrypted, Failure::fixable("first").code(code)).ok()
    }

    #[test]
    fn only_a_rejection_under_prefer_or_allow_is_tried_again() {
        let mode = |fallback: Option<Fallback>| fallback.map(|it| it.settings.encryption.mode);
        assert_eq!(mode(after_login("prefer", ENCRYPTED, "28000")), Some(SslMode::Disable));
        assert_eq!(mode(after_login("allow", UNENCRYPTED, "28000")), Some(SslMode::Prefer));
        assert_eq!(mode(after_login("prefer", UNENCRYPTED, "28000")), None);
        assert_eq!(mode(after_login("prefer", ENCRYPTED, "28P01")), None);
        assert_eq!(mode(after_login("require", ENCRYPTED, "28000")), None);
        assert_eq!(mode(after_login("disable", UNENCRYPTED, "28000")), None);
    }

    #[test]
    fn the_more_specific_failure_is_reported() {
        for (code, expected) in [("28000", "first (28000)"), ("28P01", "second (28P01)")] {
            let fallback = after_login("prefer", ENCRYPTED, "28000").unwrap();
            let failure = fallback.failure_to_report(Failure::fixable("second").code(code));
            assert_eq!(failure.to_string(), expected);
        }
    }
}
