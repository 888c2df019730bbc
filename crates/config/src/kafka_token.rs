//! Parses the settings that say how a Kafka sink obtains its tokens for SASL OAUTHBEARER.
//!
//! The settings use librdkafka's property names. librdkafka would need libcurl to fetch tokens, so
//! the relay fetches them itself. The token properties are therefore removed before the sink's
//! other properties are passed to librdkafka.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::aws::require_aws_feature;
use super::field::Field;
use super::{AwsIam, ConfigError, Secret, SecretCommand, TlsFiles, http_address};

const PREFIX: &str = "sasl.oauthbearer.";

/// The property that names the CA certificates for the token endpoint. It does not apply to the
/// brokers.
const CA_FILE_PROPERTY: &str = "https.ca.location";

/// The token properties that the relay supports, without their [`PREFIX`].
const SUPPORTED_PROPERTIES: [&str; 6] =
    ["method", "token.endpoint.url", "client.id", "client.secret", "scope", "extensions"];

/// How a client gets the tokens that it logs in with.
#[derive(Clone, Debug)]
pub struct KafkaTokens {
    pub source: TokenSource,
    /// The SASL extensions, as names and values, that are sent to the brokers with each token.
    pub extensions: Vec<(String, String)>,
}

#[derive(Clone, Debug)]
pub enum TokenSource {
    /// A program prints the token.
    Command(SecretCommand),
    /// The relay requests the token with the OAuth client credentials grant (RFC 6749, section
    /// 4.4).
    Oidc(OidcClient),
    /// The relay signs a token for Amazon MSK itself, with the AWS credentials from its
    /// environment.
    MskIam(AwsIam),
}

/// The relay's identity as an OAuth client, and the endpoint from which it requests tokens.
#[derive(Clone, Debug)]
pub struct OidcClient {
    /// The token endpoint.
    pub url: String,
    pub id: String,
    pub secret: Secret,
    pub scope: Option<String>,
    pub tls: TlsFiles,
}

/// Whether `name` is one of librdkafka's token properties that the relay does not support.
pub(super) fn is_unsupported_property(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|rest| !SUPPORTED_PROPERTIES.contains(&rest))
}

/// Removes the token settings from a Kafka sink's `properties`, and combines them with its
/// `token_command` and `aws_iam`. Returns `None` if the sink does not authenticate with tokens.
/// Errors point to `field`, the sink's section.
pub(super) fn extract_token_settings(
    field: &Field<'_>,
    command: Option<SecretCommand>,
    iam: Option<AwsIam>,
    properties: &mut BTreeMap<String, Secret>,
) -> Result<Option<KafkaTokens>, ConfigError> {
    let mut token_properties = BTreeMap::new();
    properties.retain(|name, value| {
        let is_token_property = name == CA_FILE_PROPERTY || name.starts_with(PREFIX);
        if is_token_property {
            token_properties.insert(name.trim_start_matches(PREFIX).to_owned(), value.clone());
        }
        !is_token_property
    });
    let optional_property =
        |name: &str| token_properties.get(name).map(|value| value.expose().to_owned());
    let required_property = |name: &str| {
        optional_property(name)
            .ok_or_else(|| field.invalid(&format!("needs the property `{PREFIX}{name}`")))
    };

    // `starts_with` finds both `sasl.mechanism` and its alias `sasl.mechanisms`. The value is
    // mutable, because it is replaced for MSK.
    let mechanism = properties.iter_mut().find(|(name, _)| name.starts_with("sasl.mechanism"));
    let mechanism = mechanism.map(|(_, mechanism)| mechanism);
    if iam.is_some() && mechanism.as_deref().map(Secret::expose) != Some("AWS_MSK_IAM") {
        let requirement = "needs the property `sasl.mechanism: AWS_MSK_IAM` for its `aws_iam`";
        return Err(field.invalid(requirement));
    }

    let is_oidc =
        optional_property("method").is_some_and(|method| method.eq_ignore_ascii_case("oidc"));
    let source = match (mechanism.as_deref().map_or("", Secret::expose), command) {
        ("OAUTHBEARER", Some(command)) => TokenSource::Command(command),
        (_, Some(_)) => {
            let requirement =
                "needs the property `sasl.mechanism: OAUTHBEARER` for its `token_command`";
            return Err(field.invalid(requirement));
        }
        ("AWS_MSK_IAM", None) => {
            require_aws_feature(field)?;
            // librdkafka does not know `AWS_MSK_IAM`. The brokers accept its token through
            // OAUTHBEARER.
            if let Some(mechanism) = mechanism {
                *mechanism = Secret::new("OAUTHBEARER");
            }
            TokenSource::MskIam(iam.unwrap_or_default())
        }
        ("OAUTHBEARER", None) if is_oidc => {
            let url = required_property("token.endpoint.url")?;
            let is_valid_url = url.parse().is_ok_and(|uri| http_address(&uri).is_some());
            if !is_valid_url {
                let requirement =
                    format!("needs an `https://…` URL in `{PREFIX}token.endpoint.url`");
                return Err(field.invalid(&requirement));
            }
            let secret = Secret::new(required_property("client.secret")?);
            let tls = TlsFiles {
                ca_file: optional_property(CA_FILE_PROPERTY).map(PathBuf::from),
                ..TlsFiles::default()
            };
            let id = required_property("client.id")?;
            let scope = optional_property("scope");
            TokenSource::Oidc(OidcClient { url, id, secret, scope, tls })
        }
        ("OAUTHBEARER", None) => {
            return Err(field.invalid(&format!(
                "uses OAUTHBEARER, which requires a `token_command` or the property \
                 `{PREFIX}method: oidc`"
            )));
        }
        _ => return Ok(None),
    };

    let extensions = parse_extensions(&optional_property("extensions").unwrap_or_default())
        .ok_or_else(|| {
            field.invalid(&format!(
                "needs `NAME=VALUE,…` in its property `{PREFIX}extensions`: names are letters only and \
             not `auth`, and values are ASCII"
        ))
        })?;
    Ok(Some(KafkaTokens { source, extensions }))
}

/// Parses SASL extensions of the form `NAME=VALUE,…`. Returns `None` if they violate RFC 7628,
/// section 3.1, because librdkafka would then reject every token.
fn parse_extensions(text: &str) -> Option<Vec<(String, String)>> {
    let parse_pair = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let name = name.trim();
        let value = value.trim();
        let is_valid_name =
            !matches!(name, "" | "auth") && name.chars().all(|c| c.is_ascii_alphabetic());
        let is_valid_value = value.chars().all(|c| c.is_ascii_graphic() || " \t\r\n".contains(c));
        (is_valid_name && is_valid_value).then(|| (name.to_owned(), value.to_owned()))
    };
    text.split(',').filter(|pair| !pair.trim().is_empty()).map(parse_pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, SinkConfig};

    /// Parses a Kafka sink that has the YAML entries `kafka`, and returns its token settings.
    fn tokens_of(kafka: &str) -> Result<KafkaTokens, String> {
        let source = "source: {postgres: {url: 'postgres://u@h/d', slot: s}}";
        let yaml = format!("{source}\nsinks: {{k: {{kafka: {{brokers: 'b:1', {kafka}}}}}}}");
        let config_path = None;
        let mut config =
            Config::parse(&yaml, config_path, &|_variable| None).map_err(|it| it.to_string())?;
        let (_name, sink) = config.sinks.remove(0);
        let SinkConfig::Kafka(kafka) = sink else { panic!("{yaml}") };
        Ok(kafka.tokens.unwrap())
    }

    #[test]
    fn extensions_are_trimmed_and_invalid_ones_are_rejected() {
        let pairs = [("a", "1"), ("bC", "x=y z")].map(|(a, b)| (a.to_owned(), b.to_owned()));
        assert_eq!(parse_extensions("a=1, bC = x=y z, ").unwrap(), pairs);
        for text in ["a", "=1", "a_b=1", "auth=1", "a=\u{e9}"] {
            assert_eq!(parse_extensions(text), None, "{text}");
        }
    }

    #[test]
    fn the_oidc_method_is_case_insensitive() {
        let properties =
            ["method: OIDC", "token.endpoint.url: 'https://a'", "client.id: a", "client.secret: b"];
        let properties = properties.map(|it| format!("{PREFIX}{it}")).join(", ");
        let tokens =
            tokens_of(&format!("properties: {{sasl.mechanism: OAUTHBEARER, {properties}}}"));
        assert!(matches!(tokens.unwrap().source, TokenSource::Oidc(_)));
    }

    #[test]
    fn aws_iam_requires_its_sasl_mechanism_and_cargo_feature() {
        let msk = "properties: {sasl.mechanism: AWS_MSK_IAM}";
        if !cfg!(feature = "aws") {
            assert!(tokens_of(msk).unwrap_err().contains("lacks the Cargo feature `aws`"));
            return;
        }
        for (kafka, expected) in [
            ("aws_iam: {}".to_owned(), "`sasl.mechanism: AWS_MSK_IAM`"),
            (format!("{msk}, aws_iam: {{external_id: a}}"), "needs `role_arn`"),
            (format!("{msk}, aws_iam: {{role_arn: relay}}"), "must be a role such as"),
            (format!("{msk}, aws_iam: {{region: a/b}}"), "must be a region"),
        ] {
            let error = tokens_of(&kafka).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
