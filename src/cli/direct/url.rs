//! A URL whose password is kept apart: files and messages name a variable of the environment in its place.

use std::env;

use crate::config::{AmqpUrl, Secret};
use crate::primitives::failure::Failure;

#[derive(Debug)]
pub(super) struct BareUrl {
    /// Without a password.
    pub(super) url: String,
    /// From the URL, or else from the environment.
    pub(super) password: Option<Secret>,
    pub(super) variable: &'static str,
    is_typed: bool,
}

impl BareUrl {
    /// A URL that came with this `password`, if with any.
    pub(super) fn new(url: String, password: Option<&Secret>, variable: &'static str) -> Self {
        let known = || env::var(variable).ok().filter(|it| !it.is_empty()).map(Secret::new);
        let is_typed = password.is_some();
        Self { url, password: password.cloned().or_else(known), variable, is_typed }
    }

    pub(super) fn of_rabbitmq(url: &Secret) -> Result<Self, Failure> {
        let parsed = AmqpUrl::parse(url.expose())
            .map_err(|error| Failure::configuration(format!("`--rabbitmq` {error}")))?;
        // The last `@`, as it is read.
        let login = url.expose().rsplit_once('@');
        let parts = login.and_then(|(login, place)| {
            let (scheme, login) = login.split_once("://")?;
            let (user, _) = login.split_once(':')?;
            Some(format!("{scheme}://{user}@{place}"))
        });
        let password = parts.is_some().then_some(&parsed.password);
        let bare = parts.unwrap_or_else(|| url.expose().to_owned());
        // In a file `${` would mean something.
        Ok(Self::new(bare.replace('$', "%24"), password, "AMQP_PASSWORD"))
    }

    /// What a command needs in front of it.
    pub(super) fn password_assignment(&self) -> String {
        if self.is_typed { format!("{}=… ", self.variable) } else { String::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_kept_apart() {
        for (url, bare, password) in [
            ("amqp://u:hu%40sh@h/%2f", "amqp://u@h/%2f", Some("hu@sh")),
            ("amqp://u:hu@sh@h:1", "amqp://u@h:1", Some("hu@sh")),
            ("amqp://u@h/a$b", "amqp://u@h/a%24b", None),
            ("amqps://h", "amqps://h", None),
        ] {
            let found = BareUrl::of_rabbitmq(&Secret::new(url)).unwrap();
            assert_eq!(found.url, bare);
            assert_eq!(found.password.as_ref().map(Secret::expose), password);
        }
    }
}
