//! `require_auth`: the ways in which a server may ask who the client is.

use crate::primitives::failure::Failure;

/// libpq's names. The relay knows the first four methods.
const NAMES: [&str; 7] = ["none", "password", "md5", "scram-sha-256", "gss", "sspi", "oauth"];

/// In the order of [`NAMES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthMethod {
    /// The server lets the client in without a request, as with `trust` or `cert`.
    None,
    Password,
    Md5,
    Scram,
}

/// Whether each of [`NAMES`] is allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthMethods([bool; NAMES.len()]);

impl AuthMethods {
    pub const ALL: Self = Self([true; NAMES.len()]);

    /// A list of the allowed methods, or of the forbidden ones with a `!` before each.
    pub(super) fn parse(list: &str) -> Result<Self, Failure> {
        let is_negated = list.starts_with('!');
        let prefix = if is_negated { "!" } else { "" };
        let listed =
            NAMES.map(|name| list.split(',').any(|it| it.strip_prefix(prefix) == Some(name)));
        if listed.iter().filter(|is_listed| **is_listed).count() != list.split(',').count() {
            return Err(Failure::configuration(format!(
                "`require_auth` must list distinct methods out of {}, either all or none with `!`",
                NAMES.join(", ")
            )));
        }
        Ok(Self(listed.map(|is_listed| is_listed != is_negated)))
    }

    #[must_use]
    pub fn without(mut self, method: AuthMethod) -> Self {
        if let Some(is_allowed) = self.0.get_mut(method as usize) {
            *is_allowed = false;
        }
        self
    }

    /// Judges the server's request, before it is answered.
    pub fn check(self, method: AuthMethod) -> Result<(), Failure> {
        if self.0.get(method as usize) == Some(&true) {
            return Ok(());
        }
        let what = match method {
            AuthMethod::None => "did not request authentication",
            AuthMethod::Password => "requests the password in clear text",
            AuthMethod::Md5 => "requests MD5 authentication",
            AuthMethod::Scram => "requests SCRAM authentication",
        };
        Err(Failure::fixable(format!("the server {what}, which `require_auth` forbids")).fix(
            "change this role's method in pg_hba.conf, or `require_auth` (`PGREQUIREAUTH` in the \
             environment)",
        ))
    }

    /// The value that says the same, unless all are allowed.
    pub(super) fn unusual(self) -> Option<String> {
        let allowed = NAMES.into_iter().zip(self.0).filter(|(_, is_allowed)| *is_allowed);
        let allowed: Vec<_> = allowed.map(|(name, _)| name).collect();
        match allowed.len() {
            0 => Some(NAMES.map(|name| format!("!{name}")).join(",")),
            count => (count < NAMES.len()).then(|| allowed.join(",")),
        }
    }
}
