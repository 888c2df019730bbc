//! The second attempt of `sslmode=prefer` and `allow`: the same server, with the other choice of encryption.

use tracing::{debug, warn};

use crate::postgres::client::settings::{AuthMethod, Host, Settings, SslMode};
use crate::primitives::failure::{Class, Failure};

/// How pg_hba.conf and PgBouncer turn a client away. A wrong password (28P01) is not tried twice.
const REJECTIONS: [&str; 2] = ["28000", "08P01"];

/// A second attempt, and why the first one failed.
#[derive(Debug)]
pub struct Fallback {
    pub settings: Settings,
    first: Failure,
}

impl Fallback {
    /// After a failed handshake; gives `failure` back if there is no second attempt.
    pub fn after_handshake(settings: &Settings, failure: Failure) -> Result<Self, Failure> {
        if settings.encryption.mode != SslMode::Prefer {
            return Err(failure);
        }
        warn!(server = %settings, error = %failure, fix = failure.known_fix(), "trying without TLS, as `sslmode=prefer` allows");
        Ok(Self::without_tls(settings, failure))
    }

    /// After a failed login; gives `failure` back if there is no second attempt.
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
                let mut settings = settings.clone();
                settings.encryption.mode = SslMode::Prefer;
                Ok(Self { settings, first: failure })
            }
            _ => Err(failure),
        }
    }

    /// The failure to report if this attempt fails too: that of the attempt with TLS, unless the server answered the
    /// other one with something more specific than a rejection.
    pub fn failure(self, second: Failure) -> Failure {
        debug!(first = %self.first, %second, "both attempts failed");
        let says_more = match second.peer_code() {
            Some(_) => !is_rejection(&second),
            None => second.class() == Class::Transient,
        };
        if says_more || super::is_wanted(&self.settings) { second } else { self.first }
    }

    fn without_tls(settings: &Settings, first: Failure) -> Self {
        let mut settings = settings.clone();
        settings.encryption = settings.encryption.none();
        // A server that offers TLS never gets the password in clear text without it.
        settings.require_auth = settings.require_auth.without(AuthMethod::Password);
        Self { settings, first }
    }
}

fn is_rejection(failure: &Failure) -> bool {
    failure.peer_code().is_some_and(|code| REJECTIONS.contains(&code))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(mode: &str, was_encrypted: bool, code: &str) -> Option<Fallback> {
        let text = format!("host=db user=relay sslmode={mode}");
        let settings = Settings::complete(&text, None, &|_| None).unwrap();
        Fallback::after_login(&settings, was_encrypted, Failure::fixable("first").code(code)).ok()
    }

    #[test]
    fn only_a_rejection_under_prefer_or_allow_is_tried_again() {
        let mode = |fallback: Option<Fallback>| fallback.map(|it| it.settings.encryption.mode);
        assert_eq!(mode(after("prefer", true, "28000")), Some(SslMode::Disable));
        assert_eq!(mode(after("allow", false, "28000")), Some(SslMode::Prefer));
        assert_eq!(mode(after("prefer", false, "28000")), None);
        assert_eq!(mode(after("prefer", true, "28P01")), None);
        assert_eq!(mode(after("require", true, "28000")), None);
        assert_eq!(mode(after("disable", false, "28000")), None);
    }

    #[test]
    fn the_more_specific_failure_is_reported() {
        for (code, expected) in [("28000", "first (28000)"), ("28P01", "second (28P01)")] {
            let fallback = after("prefer", true, "28000").unwrap();
            let failure = fallback.failure(Failure::fixable("second").code(code));
            assert_eq!(failure.to_string(), expected);
        }
    }
}
