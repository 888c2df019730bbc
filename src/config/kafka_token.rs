//! Where Kafka's tokens come from (SASL OAUTHBEARER).
//!
//! The properties are librdkafka's own, but the relay gets the tokens by itself: librdkafka would need another
//! HTTP client for that.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::field::Field;
use super::{ConfigError, Secret, SecretCommand, TlsFiles, http_address};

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
    MskIam,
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
    let source = match (mechanism.as_deref().map_or("", Secret::expose), command) {
        ("OAUTHBEARER", Some(command)) => TokenSource::Command(command),
        (_, Some(_)) => {
            let must = "needs the property `sasl.mechanism: OAUTHBEARER` for its `token_command`";
            return Err(field.invalid(must));
        }
        ("AWS_MSK_IAM", None) => {
            // To the brokers it is a token like any other.
            mechanism.into_iter().for_each(|it| *it = Secret::new("OAUTHBEARER"));
            TokenSource::MskIam
        }
        ("OAUTHBEARER", None) if get("method").is_some_and(|method| method == "oidc") => {
            let url = need("token.endpoint.url")?;
            if url.parse().ok().as_ref().and_then(http_address).is_none() {
                let must = format!("needs an `https://…` URL in `{PREFIX}token.endpoint.url`");
                return Err(field.invalid(&must));
            }
            let secret = Secret::new(need("client.secret")?);
            let tls = TlsFiles { ca_file: get(CA_FILE).map(PathBuf::from), identity: None };
            let (id, scope) = (need("client.id")?, get("scope"));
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
    let pairs = get("extensions").unwrap_or_default();
    let pairs = pairs.split(',').filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('='));
    let extensions =
        pairs.map(|pair| pair.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let extensions = extensions.collect::<Option<_>>();
    let extensions = extensions.ok_or_else(|| {
        field.invalid(&format!("needs `NAME=VALUE,…` in its property `{PREFIX}extensions`"))
    })?;
    Ok(Some(KafkaTokens { source, extensions }))
}
