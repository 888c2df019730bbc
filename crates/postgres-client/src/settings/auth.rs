//! Implements libpq's `require_auth`, which restricts the authentication methods that a server may
//! request. A login checks the server's request against it before sending any credentials.

use pgoutbox_primitives::failure::Failure;

/// The names of the methods in `require_auth`. The relay implements only the first four.
const NAMES: [&str; 7] = ["none", "password", "md5", "scram-sha-256", "gss", "sspi", "oauth"];

/// An authentication method that the relay implements. Its discriminant is its index in [`NAMES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthMethod {
    /// The server requests no credentials, as with `trust` or `cert`.
    None,
    Password,
    Md5,
    Scram,
}

/// The set of allowed methods, with one flag for each entry of [`NAMES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthMethods([bool; NAMES.len()]);

impl AuthMethods {
    pub const ALL: Self = Self([true; NAMES.len()]);

    /// Parses a comma-separated list of the allowed methods, or of the forbidden ones with a `!`
    /// before each.
    pub(super) fn parse(list: &str) -> Result<Self, Failure> {
        let is_negated = list.starts_with('!');
        let prefix = if is_negated { "!" } else { "" };
        let listed =
            NAMES.map(|name| list.split(',').any(|entry| entry.strip_prefix(prefix) == Some(name)));

        // An entry is not counted if it is unknown, repeated, or breaks the rule that either all
        // entries or none have a `!`.
        let recognized_count = listed.iter().filter(|is_listed| **is_listed).count();
        if recognized_count != list.split(',').count() {
            return Err(Failure::configuration(format!(
                "`require_auth` must list distinct methods out of {}, either all or none with `!`",
                NAMES.join(", ")
            )));
        }
        let allowed = if is_negated { listed.map(|is_listed| !is_listed) } else { listed };
        Ok(Self(allowed))
    }

    #[must_use]
    pub fn without(mut self, method: AuthMethod) -> Self {
        if let Some(is_allowed) = self.0.get_mut(method as usize) {
            *is_allowed = false;
        }
        self
    }

    /// Fails if the `method` that the server requests is forbidden. Call this before answering the
    /// request.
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

    /// Formats the set as a value of `require_auth`. Returns `None` for the default, which allows
    /// all methods.
    pub(super) fn non_default_value(self) -> Option<String> {
        let allowed = NAMES.into_iter().zip(self.0).filter(|(_, is_allowed)| *is_allowed);
        let allowed: Vec<_> = allowed.map(|(name, _)| name).collect();
        match allowed.len() {
            // An empty value would count as unset, so forbid each method instead.
            0 => Some(NAMES.map(|name| format!("!{name}")).join(",")),
            count => (count < NAMES.len()).then(|| allowed.join(",")),
        }
    }
}
