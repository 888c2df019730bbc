//! Tokens that clients log in with (SASL OAUTHBEARER), instead of a password.

mod aws;
mod credentials;

use std::env;
use std::ffi::{CString, c_char};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::Method;
use hyper::header::CONTENT_TYPE;
use rdkafka::ClientContext;
use rdkafka::bindings::rd_kafka_oauthbearer_set_token;
use rdkafka::client::Client;
use serde::Deserialize;
use tokio::task::spawn_blocking;

use crate::command;
use crate::config::{
    Credentials, KafkaConfig, KafkaTokens, OidcClient, Secret, SecretCommand, TokenSource,
};
use crate::failure::Failure;
use crate::http_client::{Peer, path_segment};

/// The key that names the command.
const COMMAND: &str = "token_command";

/// How long a token is taken to live that does not say it.
const UNKNOWN_LIFETIME: Duration = Duration::from_secs(300);

#[derive(Clone, Debug)]
pub(super) struct Token {
    value: Secret,
    pub(super) expires: SystemTime,
    extensions: Vec<(String, String)>,
}

/// A token to be used now; `None` if the sink needs none.
pub(super) async fn get(config: &KafkaConfig) -> Result<Option<Token>, Failure> {
    let Some(KafkaTokens { source, extensions }) = &config.tokens else { return Ok(None) };
    let mut token = match source {
        TokenSource::Command(command) => of_command(command.clone()).await,
        TokenSource::Oidc(client) => of_endpoint(client).await,
        TokenSource::MskIam => of_aws(&config.brokers).await,
    }?;
    token.extensions.clone_from(extensions);
    Ok(Some(token))
}

async fn of_command(command: SecretCommand) -> Result<Token, Failure> {
    let printed = spawn_blocking(move || command::run(&command, COMMAND)).await;
    let printed = printed.map_err(|_| Failure::transient("`token_command` was interrupted"))??;
    Token::read(printed.expose()).map_err(|must| {
        Failure::fixable(format!("the output of `{COMMAND}` {must}"))
            .fix("make the command print only the token, or a token endpoint's JSON response")
    })
}

/// Asks by client credentials (RFC 6749, section 4.4).
async fn of_endpoint(client: &OidcClient) -> Result<Token, Failure> {
    let OidcClient { url, id, secret, scope, tls } = client;
    let credentials = Credentials::Password { username: id.clone(), password: secret.clone() };
    let peer = Peer { url, name: "the token endpoint", credentials: Some(&credentials), tls };
    let mut form = "grant_type=client_credentials".to_owned();
    if let Some(scope) = scope {
        form.push_str(&format!("&scope={}", path_segment(scope)));
    }
    let headers = [(CONTENT_TYPE, "application/x-www-form-urlencoded")];
    let answer = peer.exchange(Method::POST, "", &headers, form.into()).await;
    let answer = answer.map_err(|error| {
        Failure::transient(format!("cannot get a token from `{url}`")).cause(error)
    })?;
    let (status, body) = (answer.status(), String::from_utf8_lossy(answer.body()));
    if status.is_success() {
        let read = Token::read(&body);
        return read.map_err(|must| Failure::fixable(format!("the response from `{url}` {must}")));
    }
    let refusal =
        serde_json::from_str(&body).unwrap_or(EndpointRefusal { error: status.to_string() });
    let message = format!("`{url}` did not issue a token to client `{id}`: {}", refusal.error);
    if status.is_server_error() {
        return Err(Failure::transient(message));
    }
    Err(Failure::fixable(message).fix(
        "check `sasl.oauthbearer.client.id`, `sasl.oauthbearer.client.secret` and `sasl.oauthbearer.scope`",
    ))
}

async fn of_aws(brokers: &[String]) -> Result<Token, Failure> {
    let variable = |name: &str| env::var(name).ok();
    let region = brokers.iter().find_map(|broker| aws::region(broker)).map(str::to_owned);
    let region =
        region.or_else(|| variable("AWS_REGION")).or_else(|| variable("AWS_DEFAULT_REGION"));
    let region = region.ok_or_else(|| {
        Failure::fixable("cannot determine the AWS region from the broker host names")
            .fix("set `AWS_REGION`")
    })?;
    let credentials = credentials::find(&variable, &region).await?;
    let now = SystemTime::now();
    Ok(Token {
        value: aws::msk_token(&credentials, &region, now.into()),
        expires: now + aws::LIFETIME,
        extensions: Vec::new(),
    })
}

/// RFC 6749, section 5.2. The error is one of a few words.
#[derive(Deserialize)]
struct EndpointRefusal {
    error: String,
}

/// RFC 6749, section 5.1.
#[derive(Deserialize)]
struct EndpointAnswer {
    access_token: String,
    expires_in: Option<u64>,
}

/// What a token says of itself, if it is a JWT (RFC 7519).
#[derive(Deserialize)]
struct Claims {
    exp: f64,
}

impl Token {
    /// Reads a token endpoint's answer, or a bare token. An error goes on after what the text is.
    fn read(text: &str) -> Result<Self, &'static str> {
        let answer = serde_json::from_str(text)
            .unwrap_or_else(|_| EndpointAnswer { access_token: text.to_owned(), expires_in: None });
        let value = answer.access_token;
        if value.is_empty() || !value.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("is not a valid token");
        }
        let now = SystemTime::now();
        let in_it = || {
            let claims = URL_SAFE_NO_PAD.decode(value.split('.').nth(1)?).ok()?;
            let claims: Claims = serde_json::from_slice(&claims).ok()?;
            let since = Duration::try_from_secs_f64(claims.exp).ok()?;
            SystemTime::UNIX_EPOCH.checked_add(since)
        };
        let given = answer.expires_in.and_then(|left| now.checked_add(Duration::from_secs(left)));
        let expires = given.or_else(in_it).unwrap_or(now + UNKNOWN_LIFETIME);
        if expires <= now {
            return Err("contains an expired token; check for clock skew");
        }
        Ok(Self { value: Secret::new(value), expires, extensions: Vec::new() })
    }

    /// Has the client log in with it from now on.
    #[expect(
        unsafe_code,
        reason = "rdkafka has no safe way for its admin clients, nor for extensions"
    )]
    pub(super) fn hand_to(&self, client: &Client<impl ClientContext>) {
        let pairs = self.extensions.iter().flat_map(|(name, value)| [name, value]);
        let pairs: Result<Vec<CString>, _> =
            pairs.map(|text| CString::new(text.as_str())).collect();
        let (Ok(value), Ok(pairs)) = (CString::new(self.value.expose()), pairs) else { return };
        let mut pairs: Vec<*const c_char> = pairs.iter().map(|text| text.as_ptr()).collect();
        let since = self.expires.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let mut error: [c_char; 256] = [0; 256];
        // SAFETY: the client lives, all texts end with a zero and are copied, and the lengths are those of
        // the arrays.
        let code = unsafe {
            rd_kafka_oauthbearer_set_token(
                client.native_ptr(),
                value.as_ptr(),
                i64::try_from(since.as_millis()).unwrap_or(i64::MAX / 1000),
                c"pgoutbox".as_ptr(),
                pairs.as_mut_ptr(),
                pairs.len(),
                error.as_mut_ptr(),
                error.len(),
            )
        };
        tracing::trace!(?code, "token handed to the client");
    }
}
