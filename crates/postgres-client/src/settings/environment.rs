//! Names the environment variable behind a rejected setting, which the user would otherwise look
//! for in the connection string.

use std::collections::BTreeMap;

use pgoutbox_config::conninfo::Pairs;
use pgoutbox_primitives::failure::Failure;

use crate::defaults;

/// Adds the variable's name to `failure` if the rejected value came from one. By convention, such a
/// failure begins with the key in backticks.
///
/// `explicit` has the pairs of the connection string, and `values` the effective value of each key.
pub(super) fn name_variable(
    failure: Failure,
    explicit: &Pairs,
    values: &BTreeMap<String, String>,
    environment: &dyn Fn(&str) -> Option<String>,
) -> Failure {
    let message = failure.to_string();
    let key = message.strip_prefix('`').and_then(|rest| rest.split(['`', '=']).next());
    let Some(key) = key else { return failure };
    let Some(variable) = defaults::variable_for_key(key) else { return failure };

    let is_explicit = explicit.iter().any(|(explicit_key, _)| explicit_key == key);
    let is_in_effect = environment(variable).is_some_and(|text| values.get(key) == Some(&text));
    if is_explicit || !is_in_effect {
        return failure;
    }
    failure.while_doing(&format!("cannot honor the environment variable `{variable}`")).fix(
        format!("correct `{variable}`, or unset it for pgoutbox if it is meant for other clients"),
    )
}

#[cfg(test)]
mod tests {
    use pgoutbox_primitives::failure::FailureClass;

    use super::super::Settings;
    use super::*;

    /// Parses a connection string that ends in `parameters`, with only the variable `name` set.
    fn parse_with_variable(parameters: &str, name: &str, value: &str) -> Result<Settings, Failure> {
        let environment = |requested: &str| (requested == name).then(|| value.to_owned());
        let password = None;
        let text = format!("host=h user=u {parameters}");
        Settings::parse_with_environment(&text, password, &environment)
    }

    #[test]
    fn a_variable_that_cannot_be_honored_is_an_error_that_names_it() {
        for (name, value) in [
            ("PGGSSENCMODE", "require"),
            ("PGREQUIREPEER", "postgres"),
            ("PGSSLCERTMODE", "require"),
            ("PGMINPROTOCOLVERSION", "3.2"),
            ("PGHOSTADDR", "127.0.0.1"),
            ("PGREQUIREAUTH", "scram-sha256"),
            ("PGSSLSNI", "yes"),
            ("PGSSLMAXPROTOCOLVERSION", "TLSv1.1"),
            ("PGSSLMODE", "always"),
            ("PGSSLNEGOTIATION", "direct"),
            ("PGCHANNELBINDING", "required"),
        ] {
            let failure = parse_with_variable("", name, value).unwrap_err();
            assert_eq!(failure.class(), FailureClass::Configuration);
            assert!(failure.to_string().contains(name), "{failure}");
            assert!(failure.known_fix().unwrap().contains(name), "{failure:?}");
        }
    }

    #[test]
    fn a_variable_has_the_effect_of_its_parameter() {
        for (parameter, name, value) in [
            ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", "TLSv1.2"),
            ("sslcrl", "PGSSLCRL", "/missing"),
            ("sslcrldir", "PGSSLCRLDIR", "/"),
        ] {
            let expected = parse_with_variable(&format!("{parameter}={value}"), "UNRELATED", "");
            assert_eq!(parse_with_variable("", name, value).unwrap(), expected.unwrap(), "{name}");
        }
    }

    #[test]
    fn the_connection_string_overrides_a_variable() {
        parse_with_variable("gssencmode=disable", "PGGSSENCMODE", "require").unwrap();

        let failure =
            parse_with_variable("gssencmode=require", "PGGSSENCMODE", "require").unwrap_err();
        assert_eq!(failure.known_fix(), Some("remove it from the connection string"));
    }
}
