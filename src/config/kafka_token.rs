//! Where Kafka's tokens come from (SASL OAUTHBEARER).
//!
//! The properties are librdkafka's own, but the relay fetches the tokens: librdkafka would need libcurl.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::aws::need_feature;
use super::field::Field;
use super::{AwsIam, ConfigError, Secret, SecretCommand, TlsFiles, http_address};

const PREFIX: &str = "sasl.oauthbearer.";

/// The authorities to trust for the token endpoint, and nothing else.
const CA_FILE: &str = "https.ca.location";

/// Those that there are, after [`PREFIX`].
const KNOWN: [&str; 6] =
    ["method", "token.endpoint.url", "client.id", "client.secret", "scope", "extensions"];

/// How a client gets the tokens that it logs in with.
#[derive(Clone, Debug)]
pub struct KafkaTokens {
    pub source: TokenSource,
    /// What brokers are told beside the token, by name.
    pub extensions: Vec<(String, String)>,
}

#[derive(Clone, Debug)]
pub enum TokenSource {
    Command(SecretCommand),
    /// Client credentials (RFC 6749, section 4.4).
    Oidc(OidcClient),
    /// Signed here, with the credentials that AWS's own programs would find.
    MskIam(AwsIam),
}

#[derive(Clone, Debug)]
pub struct OidcClient {
    /// The token endpoint.
    pub url: String,
    pub id: String,
    pub secret: Secret,
    pub scope: Option<String>,
    pub tls: TlsFiles,
}

/// Whether librdkafka's property `name` is about tokens, and not known here.
pub(super) fn is_refused(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|rest| !KNOWN.contains(&rest))
}

/// Takes what is about tokens out of the `properties` of a sink's `field`. `None`: it logs in in another way.
pub(super) fn tokens(
    field: &Field<'_>,
    command: Option<SecretCommand>,
    iam: Option<AwsIam>,
    properties: &mut BTreeMap<String, Secret>,
) -> Result<Option<KafkaTokens>, ConfigError> {
    let mut of_tokens = BTreeMap::new();
    properties.retain(|name, value| {
        let is_ours = name == CA_FILE || name.starts_with(PREFIX);
        if is_ours {
            of_tokens.insert(name.trim_start_matches(PREFIX).to_owned(), value.clone());
        }
        !is_ours
    });
    let get = |name: &str| of_tokens.get(name).map(|value| value.expose().to_owned());
    let need = |name: &str| {
        get(name).ok_or_else(|| field.invalid(&format!("needs the property `{PREFIX}{name}`")))
    };
    let mechanism = properties.iter_mut().find(|(name, _)| name.starts_with("sasl.mechanism"));
    let mechanism = mechanism.map(|(_, mechanism)| mechanism);
    if iam.is_some() && mechanism.as_deref().map(Secret::expose) != Some("AWS_MSK_IAM") {
        let must = "needs the property `sasl.mechanism: AWS_MSK_IAM` for its `aws_iam`";
        return Err(field.invalid(must));
    }
    let is_oidc = get("method").is_some_and(|method| method.eq_ignore_ascii_case("oidc"));
    let source = match (mechanism.as_deref().map_or("", Secret::expose), command) {
        ("OAUTHBEARER", Some(command)) => TokenSource::Command(command),
        (_, Some(_)) => {
            let must = "needs the property `sasl.mechanism: OAUTHBEARER` for its `token_command`";
            return Err(field.invalid(must));
        }
        ("AWS_MSK_IAM", None) => {
            need_feature(field)?;
            // To the brokers it is a token like any other.
            mechanism.into_iter().for_each(|it| *it = Secret::new("OAUTHBEARER"));
            TokenSource::MskIam(iam.unwrap_or_default())
        }
        ("OAUTHBEARER", None) if is_oidc => {
            let url = need("token.endpoint.url")?;
            if url.parse().ok().as_ref().and_then(http_address).is_none() {
                let must = format!("needs an `https://…` URL in `{PREFIX}token.endpoint.url`");
                return Err(field.invalid(&must));
            }
            let secret = Secret::new(need("client.secret")?);
            let tls = TlsFiles { ca_file: get(CA_FILE).map(PathBuf::from), ..TlsFiles::default() };
            let id = need("client.id")?;
            let scope = get("scope");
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
    let extensions = extensions(&get("extensions").unwrap_or_default()).ok_or_else(|| {
        field.invalid(&format!(
            "needs `NAME=VALUE,…` in its property `{PREFIX}extensions`: names are letters only and \
             not `auth`, and values are ASCII"
        ))
    })?;
    Ok(Some(KafkaTokens { source, extensions }))
}

/// `None` for what librdkafka would refuse together with each token (RFC 7628, section 3.1).
fn extensions(text: &str) -> Option<Vec<(String, String)>> {
    let pair = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let name = name.trim();
        let value = value.trim();
        let is_name = !matches!(name, "" | "auth") && name.chars().all(|c| c.is_ascii_alphabetic());
        let is_value = value.chars().all(|c| c.is_ascii_graphic() || " \t\r\n".contains(c));
        (is_name && is_value).then(|| (name.to_owned(), value.to_owned()))
    };
    text.split(',').filter(|pair| !pair.trim().is_empty()).map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, SinkConfig};

    fn tokens_of(kafka: &str) -> Result<KafkaTokens, String> {
        let source = "source: {postgres: {url: 'postgres://u@h/d', slot: s}}";
        let yaml = format!("{source}\nsinks: {{k: {{kafka: {{brokers: 'b:1', {kafka}}}}}}}");
        let mut config = Config::parse(&yaml, None, &|_| None).map_err(|it| it.to_string())?;
        let SinkConfig::Kafka(kafka) = config.sinks.remove(0).1 else { panic!("{yaml}") };
        Ok(kafka.tokens.unwrap())
    }

    #[test]
    fn extensions_may_have_blanks_but_nothing_that_librdkafka_refuses() {
        let pairs = [("a", "1"), ("bC", "x=y z")].map(|(a, b)| (a.to_owned(), b.to_owned()));
        assert_eq!(extensions("a=1, bC = x=y z, ").unwrap(), pairs);
        for text in ["a", "=1", "a_b=1", "auth=1", "a=\u{e9}"] {
            assert_eq!(extensions(text), None, "{text}");
        }
    }

    #[test]
    fn the_method_may_be_in_capitals() {
        let own =
            ["method: OIDC", "token.endpoint.url: 'https://a'", "client.id: a", "client.secret: b"];
        let own = own.map(|it| format!("{PREFIX}{it}")).join(", ");
        let tokens = tokens_of(&format!("properties: {{sasl.mechanism: OAUTHBEARER, {own}}}"));
        assert!(matches!(tokens.unwrap().source, TokenSource::Oidc(_)));
    }

    #[test]
    fn aws_iam_needs_its_mechanism_and_its_feature() {
        let msk = "properties: {sasl.mechanism: AWS_MSK_IAM}";
        if !cfg!(feature = "aws") {
            return assert!(tokens_of(msk).unwrap_err().contains("lacks the Cargo feature `aws`"));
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
