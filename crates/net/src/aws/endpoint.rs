//! Reads the environment variables and profile settings with which Amazon's SDKs choose a service's
//! endpoint.
//!
//! A variable takes precedence over the profile, and a service's own setting over the general one.
//! An empty value counts as unset.

use std::env;

use aws_config::profile::ProfileSet;
use aws_runtime::env_config::property::PropertiesKey;
use pgoutbox_primitives::boxed;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct EndpointSettings {
    /// The URL that replaces the public endpoint, regardless of `uses_fips` and `uses_dual_stack`.
    pub url: Option<ConfiguredUrl>,
    pub uses_fips: bool,
    /// Whether to use the public endpoint that has IPv6 addresses too.
    pub uses_dual_stack: bool,
    /// Whether a profile file cannot be parsed, so that only the variables were read.
    pub has_invalid_profile: bool,
}

/// An endpoint's URL as the user has written it. It is not validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfiguredUrl {
    pub text: String,
    /// Names the setting for a message, as in "`AWS_ENDPOINT_URL`".
    pub origin: String,
}

impl EndpointSettings {
    /// Reads the settings for `service`, which is `sqs` or `sns`. Like the SDK, it continues
    /// without a profile file that cannot be parsed.
    #[boxed]
    pub async fn load(service: &str) -> Self {
        // These defaults are the real file system, the process's environment and the standard
        // profile files.
        let (file_system, environment, files) = Default::default();
        let profile_override = None;
        let loading =
            aws_config::profile::load(&file_system, &environment, &files, profile_override);
        // The error is discarded, because it may quote a line with a secret key.
        let profiles = Box::pin(loading).await.ok();
        Self::read(service, |name| env::var(name).ok(), profiles.as_ref())
    }

    fn read(
        service: &str,
        variable: impl Fn(&str) -> Option<String>,
        profiles: Option<&ProfileSet>,
    ) -> Self {
        let in_profile = |key: &str| profiles?.get(key).map(str::to_owned);
        // The variable of each flag is named after its key in the profile.
        let is_on = |key: &str| {
            let name = format!("AWS_{}", key.to_ascii_uppercase());
            let value = variable(&name).filter(|it| !it.is_empty()).or_else(|| in_profile(key));
            value.is_some_and(|it| it.eq_ignore_ascii_case("true"))
        };

        let service_variable = format!("AWS_ENDPOINT_URL_{}", service.to_ascii_uppercase());
        let candidates = [
            (variable(&service_variable), format!("`{service_variable}`")),
            (variable("AWS_ENDPOINT_URL"), "`AWS_ENDPOINT_URL`".to_owned()),
            (
                profiles.and_then(|profiles| url_in_services_section(profiles, service)),
                format!("the `endpoint_url` of `{service}` in the AWS profile's `services`"),
            ),
            (in_profile("endpoint_url"), "the AWS profile's `endpoint_url`".to_owned()),
        ];
        let url = candidates.into_iter().find_map(|(text, origin)| {
            Some(ConfiguredUrl { text: text.filter(|it| !it.is_empty())?, origin })
        });
        Self {
            url: url.filter(|_| !is_on("ignore_configured_endpoint_urls")),
            uses_fips: is_on("use_fips_endpoint"),
            uses_dual_stack: is_on("use_dualstack_endpoint"),
            has_invalid_profile: profiles.is_none(),
        }
    }
}

/// Returns the service's URL in the section `[services NAME]` that the selected profile names.
fn url_in_services_section(profiles: &ProfileSet, service: &str) -> Option<String> {
    let key = PropertiesKey::builder()
        .section_key("services")
        .section_name(profiles.get("services")?)
        .property_name(service)
        .sub_property_name("endpoint_url")
        .build()
        .ok()?;
    profiles.other_sections().get(&key).cloned()
}

#[cfg(test)]
mod tests {
    use aws_runtime::env_config::file::{EnvConfigFileKind, EnvConfigFiles};

    use super::*;

    const PROFILE: &str = "\
[default]
endpoint_url = http://profile.invalid
use_fips_endpoint = true
services = local

[services local]
sqs =
  endpoint_url = http://section.invalid
";

    /// Reads the settings from [`PROFILE`] and these `variables`, and nothing from the host.
    async fn read(service: &str, variables: &[(&str, &str)]) -> EndpointSettings {
        let files =
            EnvConfigFiles::builder().with_contents(EnvConfigFileKind::Config, PROFILE).build();
        let (file_system, environment) = Default::default();
        let profile = Some("default".into());
        let loading = aws_config::profile::load(&file_system, &environment, &files, profile);
        let profiles = Box::pin(loading).await.unwrap();
        let variable = |name: &str| {
            variables.iter().find(|(known, _)| *known == name).map(|(_, text)| (*text).to_owned())
        };
        EndpointSettings::read(service, variable, Some(&profiles))
    }

    #[tokio::test]
    async fn a_variable_precedes_the_profile_and_one_service_precedes_all() {
        let for_all = ("AWS_ENDPOINT_URL", "http://all.invalid");
        let for_sqs = ("AWS_ENDPOINT_URL_SQS", "http://sqs.invalid");
        for (service, variables, host) in [
            ("sqs", vec![for_all, for_sqs], "sqs"),
            ("sns", vec![for_all, for_sqs], "all"),
            ("sqs", vec![for_all, ("AWS_ENDPOINT_URL_SQS", "")], "all"),
            ("sqs", vec![], "section"),
            ("sns", vec![], "profile"),
        ] {
            let url = read(service, &variables).await.url.unwrap();
            assert_eq!(url.text, format!("http://{host}.invalid"));
        }
    }

    #[tokio::test]
    async fn variables_override_the_flags_of_the_profile() {
        assert!(read("sqs", &[]).await.uses_fips);
        let variables = [
            ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true"),
            ("AWS_USE_FIPS_ENDPOINT", "false"),
            ("AWS_USE_DUALSTACK_ENDPOINT", "True"),
        ];
        let expected = EndpointSettings { uses_dual_stack: true, ..EndpointSettings::default() };
        assert_eq!(read("sqs", &variables).await, expected);
    }
}
