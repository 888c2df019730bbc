//! Separates the password from a URL that was given on the command line.
//!
//! Generated configuration files and printed commands show the remaining URL, and name an
//! environment variable in place of the password.

use std::env;

use pgoutbox_config::{AmqpUrl, Secret};
use pgoutbox_primitives::failure::Failure;

#[derive(Debug)]
pub(super) struct RedactedUrl {
    /// The URL without its password, which is safe to print.
    pub(super) url: String,
    /// The password from the original URL, or else from the environment variable.
    pub(super) password: Option<Secret>,
    /// The name of the environment variable for the password, such as `PGPASSWORD`.
    pub(super) password_variable: &'static str,
    had_password_in_url: bool,
}

impl RedactedUrl {
    /// Takes a `url` from which the `password` is already removed. If `password` is `None`, it is
    /// read from the environment variable `variable`.
    pub(super) fn new(url: String, password: Option<&Secret>, variable: &'static str) -> Self {
        let from_environment =
            || env::var(variable).ok().filter(|it| !it.is_empty()).map(Secret::new);
        let had_password_in_url = password.is_some();
        Self {
            url,
            password: password.cloned().or_else(from_environment),
            password_variable: variable,
            had_password_in_url,
        }
    }

    /// Validates the value of `--rabbitmq`, and separates its password.
    pub(super) fn from_rabbitmq(url: &Secret) -> Result<Self, Failure> {
        let parsed = AmqpUrl::parse(url.expose())
            .map_err(|error| Failure::configuration(format!("`--rabbitmq` {error}")))?;

        // Split at the last `@`, as the parser does, because the password may contain one too.
        let url_without_password =
            url.expose().rsplit_once('@').and_then(|(scheme_and_login, address)| {
                let (scheme, login) = scheme_and_login.split_once("://")?;
                let (user, _) = login.split_once(':')?;
                Some(format!("{scheme}://{user}@{address}"))
            });
        // For a URL without a password, the parser supplies RabbitMQ's default, `guest`. Ignore
        // that, so that `AMQP_PASSWORD` applies.
        let password = if url_without_password.is_some() { Some(&parsed.password) } else { None };
        let bare = url_without_password.unwrap_or_else(|| url.expose().to_owned());

        // Percent-encode `$`, because `${` would start a variable in a configuration file.
        Ok(Self::new(bare.replace('$', "%24"), password, "AMQP_PASSWORD"))
    }

    /// Returns the prefix for a printed command, such as `PGPASSWORD=… `. It is empty unless the
    /// URL had a password.
    pub(super) fn password_assignment(&self) -> String {
        if self.had_password_in_url {
            format!("{}=… ", self.password_variable)
        } else {
            String::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_is_separated_from_an_amqp_url() {
        for (url, bare, password) in [
            ("amqp://u:hu%40sh@h/%2f", "amqp://u@h/%2f", Some("hu@sh")),
            ("amqp://u:hu@sh@h:1", "amqp://u@h:1", Some("hu@sh")),
            ("amqp://u@h/a$b", "amqp://u@h/a%24b", None),
            ("amqps://h", "amqps://h", None),
        ] {
            let found = RedactedUrl::from_rabbitmq(&Secret::new(url)).unwrap();
            assert_eq!(found.url, bare);
            assert_eq!(found.password.as_ref().map(Secret::expose), password);
        }
    }
}
