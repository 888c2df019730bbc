//! Finds the libpq environment variables that the relay cannot honor, so that `Settings` can ignore
//! them with a warning.
//!
//! They may be meant for other PostgreSQL clients, and releases before 0.3.0 ignored them all, so
//! they must not prevent a start. In a connection string, the same value is an error.

use std::collections::BTreeMap;
use std::path::Path;

use super::{AuthMethods, Encryption, keys};
use crate::postgres::client::defaults;
use crate::primitives::failure::Failure;

/// The connection keys whose environment variables may be ignored.
const IGNORABLE_KEYS: [&str; 10] = [
    "gssencmode",
    "hostaddr",
    "min_protocol_version",
    "require_auth",
    "requirepeer",
    "ssl_max_protocol_version",
    "sslcertmode",
    "sslcrl",
    "sslcrldir",
    "sslsni",
];

/// Returns the names of the variables to ignore, each with its warning. `values` has the value that
/// each connection key would have if no variable were ignored, and `environment` looks up a
/// variable.
pub(super) fn unusable_variables(
    values: &BTreeMap<String, String>,
    environment: &dyn Fn(&str) -> Option<String>,
) -> BTreeMap<&'static str, Failure> {
    let value = |key: &str| values.get(key).map(String::as_str).filter(|it| !it.is_empty());
    let mut warnings = BTreeMap::new();
    for key in IGNORABLE_KEYS {
        let Some(name) = defaults::variable_for_key(key) else { continue };
        let Some(text) = environment(name) else { continue };
        // A variable does not matter if the connection string or the service file overrides it with
        // another value.
        let is_in_effect = value(key) == Some(text.as_str());
        if !is_in_effect {
            continue;
        }

        let checked = check_value(key, &text).and_then(|()| check_conflicts(key, &text, &value));
        if let Err(reason) = checked {
            let message = format!("ignoring the environment variable `{name}`: {reason}");
            let warning =
                Failure::configuration(message).fix(format!("unset `{name}` for the relay"));
            warnings.insert(name, warning);
        }
    }
    warnings
}

/// Fails if `text` is not a supported value of `key`, whatever the other settings are.
fn check_value(key: &str, text: &str) -> Result<(), Failure> {
    keys::check(key, text)?;
    match key {
        "require_auth" => AuthMethods::parse(text).map(drop),
        // Parse the TLS settings as if only this key were set.
        _ => Encryption::parse(|requested_key| (requested_key == key).then_some(text)).map(drop),
    }
}

/// Fails if `text`, the value of `key`, names a missing path or conflicts with the other settings,
/// which `value` looks up.
fn check_conflicts<'a>(
    key: &str,
    text: &str,
    value: &dyn Fn(&str) -> Option<&'a str>,
) -> Result<(), Failure> {
    let mode = value("sslmode").unwrap_or("prefer");
    let has_trusted_cas = value("sslrootcert").is_some() || mode.starts_with("verify-");
    let is_version =
        |text: Option<&str>, version| text.is_some_and(|text| text.eq_ignore_ascii_case(version));
    let reason = match key {
        "sslcrl" | "sslcrldir" if !has_trusted_cas => {
            "a certificate revocation list requires a CA file"
        }
        "sslcrl" | "sslcrldir" if !Path::new(text).exists() => "the path does not exist",
        // A maximum of TLS 1.2 is unsafe with `prefer`, which falls back to plaintext.
        // `sslrootcert=system` removes that risk, because it changes the default to `verify-full`.
        "ssl_max_protocol_version" if is_version(Some(text), "TLSv1.2") => {
            if is_version(value("ssl_min_protocol_version"), "TLSv1.3") {
                "it is below `ssl_min_protocol_version`"
            } else if mode == "prefer" && value("sslrootcert") != Some("system") {
                "with `sslmode=prefer`, a server that requires TLS 1.3 would be used without TLS"
            } else {
                return Ok(());
            }
        }
        _ => return Ok(()),
    };
    Err(Failure::configuration(reason))
}

#[cfg(test)]
mod tests {
    use super::super::Settings;

    /// Parses a connection string that ends in `parameters`, with only the variable `name` set.
    /// Returns `None` if it is rejected.
    fn parse_with_variable(parameters: &str, name: &str, value: &str) -> Option<Settings> {
        let environment = |requested: &str| (requested == name).then(|| value.to_owned());
        let password = None;
        Settings::parse_with_environment(
            &format!("host=h user=u {parameters}"),
            password,
            &environment,
        )
        .ok()
    }

    #[test]
    fn a_variable_that_cannot_be_honored_is_ignored_with_one_warning() {
        for (parameters, name, value) in [
            ("", "PGGSSENCMODE", "require"),
            ("", "PGREQUIREPEER", "postgres"),
            ("", "PGSSLCERTMODE", "require"),
            ("", "PGMINPROTOCOLVERSION", "3.2"),
            ("", "PGHOSTADDR", "127.0.0.1"),
            ("", "PGREQUIREAUTH", "kerberos"),
            ("", "PGSSLSNI", "yes"),
            ("", "PGSSLMAXPROTOCOLVERSION", "TLSv1.2"),
            ("sslmode=require", "PGSSLMAXPROTOCOLVERSION", "TLSv1.1"),
            ("sslmode=require", "PGSSLCRLDIR", "/"),
            ("sslmode=verify-full", "PGSSLCRL", "/nonexistent"),
        ] {
            let settings = parse_with_variable(parameters, name, value).unwrap();
            // The comparison of settings ignores their warnings.
            let without_variable = parse_with_variable(parameters, "UNRELATED", "");
            assert_eq!(Some(&settings), without_variable.as_ref(), "{name}");
            let warnings = settings.clone().warnings.take();
            assert!(
                matches!(&*warnings, [warning] if warning.to_string().contains(name)),
                "{warnings:?}"
            );
            // Clones share their warnings, so each warning is logged only once.
            assert!(settings.warnings.take().is_empty());
        }
    }

    #[test]
    fn a_variable_that_can_be_honored_applies() {
        let settings =
            parse_with_variable("sslmode=require", "PGSSLMAXPROTOCOLVERSION", "TLSv1.2").unwrap();
        assert!(settings.url().contains("ssl_max_protocol_version=TLSv1.2"));
        assert!(settings.warnings.take().is_empty());
    }

    #[test]
    fn the_same_value_in_the_connection_string_is_refused() {
        assert_eq!(parse_with_variable("gssencmode=require", "PGGSSENCMODE", "require"), None);
    }
}
