//! Environment variables that may be set for other PostgreSQL clients. If the relay cannot honor one, it warns and
//! ignores it, as releases before 0.3.0 ignored them all. In a connection string, the same value is an error.

use std::collections::BTreeMap;
use std::path::Path;

use super::{AuthMethods, Encryption, keys};
use crate::postgres::client::defaults;
use crate::primitives::failure::Failure;

/// The keys that these variables set.
const OPTIONAL: [&str; 10] = [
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

/// The variables to ignore, each with its warning. `values` are the effective settings if none is ignored.
pub(super) fn unusable(
    values: &BTreeMap<String, String>,
    environment: &dyn Fn(&str) -> Option<String>,
) -> BTreeMap<&'static str, Failure> {
    let value = |key: &str| values.get(key).map(String::as_str).filter(|it| !it.is_empty());
    let judge = |key| {
        let name = defaults::variable(key)?;
        let text = environment(name).filter(|text| value(key) == Some(text))?;
        let reason = check_alone(key, &text).and_then(|()| check_with_others(key, &text, &value));
        let message = format!("ignoring the environment variable `{name}`: {}", reason.err()?);
        Some((name, Failure::configuration(message).fix(format!("unset `{name}` for the relay"))))
    };
    OPTIONAL.into_iter().filter_map(judge).collect()
}

fn check_alone(key: &str, text: &str) -> Result<(), Failure> {
    keys::check(key, text)?;
    match key {
        "require_auth" => AuthMethods::parse(text).map(drop),
        _ => Encryption::parse(|it| (it == key).then_some(text)).map(drop),
    }
}

fn check_with_others<'a>(
    key: &str,
    text: &str,
    value: &dyn Fn(&str) -> Option<&'a str>,
) -> Result<(), Failure> {
    let mode = value("sslmode").unwrap_or("prefer");
    let has_roots = value("sslrootcert").is_some() || mode.starts_with("verify-");
    let is = |text: Option<&str>, version| text.is_some_and(|it| it.eq_ignore_ascii_case(version));
    let reason = match key {
        "sslcrl" | "sslcrldir" if !has_roots => "a certificate revocation list requires a CA file",
        "sslcrl" | "sslcrldir" if !Path::new(text).exists() => "the path does not exist",
        "ssl_max_protocol_version" if is(Some(text), "TLSv1.2") => {
            if is(value("ssl_min_protocol_version"), "TLSv1.3") {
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

    fn with(rest: &str, name: &str, value: &str) -> Option<Settings> {
        let environment = |it: &str| (it == name).then(|| value.to_owned());
        Settings::complete(&format!("host=h user=u {rest}"), None, &environment).ok()
    }

    #[test]
    fn a_variable_that_cannot_be_honored_is_ignored_with_one_warning() {
        for (rest, name, value) in [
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
            let settings = with(rest, name, value).unwrap();
            assert_eq!(Some(&settings), with(rest, "UNRELATED", "").as_ref(), "{name}");
            let warnings = settings.clone().warnings.take();
            assert!(matches!(&*warnings, [it] if it.to_string().contains(name)), "{warnings:?}");
            assert!(settings.warnings.take().is_empty());
        }
    }

    #[test]
    fn a_variable_that_can_be_honored_applies() {
        let settings = with("sslmode=require", "PGSSLMAXPROTOCOLVERSION", "TLSv1.2").unwrap();
        assert!(settings.url().contains("ssl_max_protocol_version=TLSv1.2"));
        assert!(settings.warnings.take().is_empty());
    }

    #[test]
    fn the_same_value_in_the_connection_string_is_refused() {
        assert_eq!(with("gssencmode=require", "PGGSSENCMODE", "require"), None);
    }
}
