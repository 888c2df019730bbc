//! Chooses the URL that receives a sink's requests: its own `endpoint`, or else the one that the
//! AWS environment names, or else the region's public endpoint.

use hyper::Uri;
use pgoutbox_config::{AmazonConfig, http_address};
use pgoutbox_net::aws::{ConfiguredUrl, EndpointSettings};
use pgoutbox_primitives::failure::Failure;

use super::region::public_endpoint;

#[derive(Debug)]
pub(super) struct Endpoint {
    pub url: String,
    /// Names the settings of the AWS environment that have selected the URL, if any have.
    origin: Option<String>,
    /// Whether the public endpoint was chosen while an AWS profile file could not be parsed. That
    /// file may name another endpoint.
    is_fallback: bool,
}

impl Endpoint {
    pub(super) fn choose(
        config: &AmazonConfig,
        settings: &EndpointSettings,
        region: &str,
    ) -> Result<Self, Failure> {
        match (&config.endpoint, &settings.url) {
            (Some(url), _) => Ok(Self { url: url.clone(), origin: None, is_fallback: false }),
            (None, Some(url)) => Self::from_environment(url.clone()),
            (None, None) => Self::public(config.service.key(), settings, region),
        }
    }

    /// Tells the operator where the events go, if the AWS environment has decided that. The URL's
    /// path is left out, because it may contain a token.
    pub(super) fn note(&self) -> Option<String> {
        let origin = self.origin.as_ref()?;
        let url: Uri = self.url.parse().ok()?;
        let scheme = url.scheme()?;
        let authority = url.authority()?;
        Some(format!("sends to `{scheme}://{authority}`, because of {origin}"))
    }

    /// Warns if the events may go to AWS by mistake, because a profile file could not be parsed.
    /// That is no error, since a relay with its credentials in the environment does not need the
    /// profile.
    pub(super) fn warning(&self) -> Option<Failure> {
        self.is_fallback.then(|| {
            Failure::fixable(format!(
                "sends to the public endpoint `{}`, because an AWS profile file cannot be parsed \
                 and its endpoint settings are ignored",
                self.url
            ))
            .fix("correct the AWS `config` or `credentials` file and restart, or set the sink's `endpoint`")
        })
    }

    /// Adds to a failure which AWS setting has selected the endpoint, since the configuration file
    /// does not show that.
    pub(super) fn explain(&self, failure: Failure) -> Failure {
        match &self.origin {
            Some(origin) => failure.while_doing(&format!("using the endpoint from {origin}")),
            None => failure,
        }
    }

    fn public(service: &str, settings: &EndpointSettings, region: &str) -> Result<Self, Failure> {
        let url = public_endpoint(service, region, settings).ok_or_else(|| {
            Failure::fixable(format!("`{}` is not an AWS region", region.escape_default()))
                .fix("set `aws_iam.region` to a region such as `eu-west-1`")
        })?;
        let flags = [
            (settings.uses_fips, "`AWS_USE_FIPS_ENDPOINT` (or `use_fips_endpoint` in the profile)"),
            (
                settings.uses_dual_stack,
                "`AWS_USE_DUALSTACK_ENDPOINT` (or `use_dualstack_endpoint` in the profile)",
            ),
        ];
        let names: Vec<&str> =
            flags.into_iter().filter_map(|(is_on, name)| is_on.then_some(name)).collect();
        let origin = (!names.is_empty()).then(|| names.join(" and "));
        Ok(Self { url, origin, is_fallback: settings.has_invalid_profile })
    }

    /// Validates a URL from the AWS environment. An invalid one is an error, because falling back
    /// to the public endpoint could send a test's events to AWS. The error does not quote the URL,
    /// which may contain a password.
    fn from_environment(ConfiguredUrl { text, origin }: ConfiguredUrl) -> Result<Self, Failure> {
        let is_valid = (text.starts_with("http://") || text.starts_with("https://"))
            && !text.contains(['?', '#', '@'])
            && text.parse().is_ok_and(|url| http_address(&url).is_some());
        if !is_valid {
            let message = format!("{origin} is not an HTTP URL without credentials or a query");
            return Err(Failure::fixable(message)
                .fix("write it like `http://localhost:4566`, or set the sink's `endpoint`"));
        }
        Ok(Self { url: text, origin: Some(origin), is_fallback: false })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_note_names_the_setting_but_not_the_path() {
        let text = "http://127.0.0.1:4566/hush".to_owned();
        let url = ConfiguredUrl { text, origin: "`A`".to_owned() };
        let note = Endpoint::from_environment(url).unwrap().note().unwrap();
        assert_eq!(note, "sends to `http://127.0.0.1:4566`, because of `A`");
    }

    #[test]
    fn a_public_endpoint_is_explained_if_the_environment_has_affected_it() {
        let public =
            |settings: EndpointSettings| Endpoint::public("sqs", &settings, "eu-west-1").unwrap();
        let plain = public(EndpointSettings::default());
        assert!(plain.note().is_none() && plain.warning().is_none());

        let fips = public(EndpointSettings { uses_fips: true, ..EndpointSettings::default() });
        let message = fips.explain(Failure::transient("no such host")).to_string();
        assert!(message.contains("`AWS_USE_FIPS_ENDPOINT`"), "{message}");

        let fallback =
            public(EndpointSettings { has_invalid_profile: true, ..EndpointSettings::default() });
        assert!(fallback.warning().unwrap().to_string().contains("cannot be parsed"));
    }

    #[test]
    fn an_invalid_url_in_the_environment_is_named_but_not_quoted() {
        let read = |text: &str| {
            let origin = "`AWS_ENDPOINT_URL`".to_owned();
            Endpoint::from_environment(ConfiguredUrl { text: text.to_owned(), origin })
        };
        for valid in ["http://127.0.0.1:4566", "https://localhost/", "http://[::1]:1/sqs"] {
            assert_eq!(read(valid).unwrap().url, valid);
        }
        for invalid in ["hush:4566", "ftp://hush", "http://me:hush@localhost", "http://hush:x"] {
            let message = read(invalid).unwrap_err().to_string();
            assert!(message.starts_with("`AWS_ENDPOINT_URL` is not"), "{message}");
            assert!(!message.contains("hush"), "{message}");
        }
    }
}
