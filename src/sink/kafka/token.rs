//! Tokens that clients log in with (SASL OAUTHBEARER), instead of a password.

mod oidc;

use std::ffi::{CString, c_char};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rdkafka::ClientContext;
use rdkafka::bindings::rd_kafka_oauthbearer_set_token;
use rdkafka::client::Client;
use rdkafka::types::RDKafkaRespErr;
use serde::Deserialize;
use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::config::{AwsIam, KafkaConfig, KafkaTokens, Secret, SecretCommand, TokenSource};
use crate::net::{aws, command};
use crate::primitives::failure::Failure;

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
        TokenSource::Oidc(client) => oidc::token(client).await,
        TokenSource::MskIam(iam) => of_aws(iam, &config.brokers).await,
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

async fn of_aws(iam: &AwsIam, brokers: &[String]) -> Result<Token, Failure> {
    let (value, expires) = aws::msk_token(iam, brokers).await?;
    Ok(Token { value, expires, extensions: Vec::new() })
}

/// RFC 6749, section 5.1.
#[derive(Deserialize)]
struct EndpointAnswer {
    access_token: String,
    /// A number, or a string from Microsoft Entra's v1 endpoint and from managed identities.
    #[serde(default)]
    expires_in: Value,
}

impl EndpointAnswer {
    /// What looks like JSON is never taken for a token: it may hold other secrets.
    fn read(text: &str) -> Result<Self, &'static str> {
        let text = text.trim_start_matches('\u{feff}').trim();
        match text.chars().next() {
            Some('{') => {
                serde_json::from_str(text).map_err(|_| "is not JSON with an `access_token`")
            }
            Some('[' | '"' | '<') => Err("is not a valid token"),
            _ => Ok(Self { access_token: text.to_owned(), expires_in: Value::Null }),
        }
    }

    fn lifetime(&self) -> Option<Duration> {
        let seconds =
            self.expires_in.as_f64().or_else(|| self.expires_in.as_str()?.parse().ok())?;
        Duration::try_from_secs_f64(seconds).ok()
    }
}

/// What a token says of itself, if it is a JWT (RFC 7519).
#[derive(Deserialize)]
struct Claims {
    exp: f64,
}

impl Token {
    /// Reads a token endpoint's answer, or a bare token. An error goes on after what the text is.
    fn read(text: &str) -> Result<Self, &'static str> {
        let answer = EndpointAnswer::read(text)?;
        let lifetime = answer.lifetime();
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
        let given = lifetime.and_then(|left| now.checked_add(left));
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
        // librdkafka's own text may quote the token.
        if code != RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR {
            let has_expired = self.expires <= SystemTime::now();
            tracing::warn!(
                ?code,
                "the Kafka client refused the {}token",
                if has_expired { "expired " } else { "" }
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lifetime_may_be_a_number_or_a_string() {
        for (lifetime, seconds) in
            [("3599", 3599), ("\"3599\"", 3599), ("3599.0", 3599), ("null", 300)]
        {
            let before = SystemTime::now();
            let token =
                Token::read(&format!(r#"{{"access_token":"abc","expires_in":{lifetime}}}"#));
            let token = token.unwrap();
            let left = Duration::from_secs(seconds);
            assert_eq!(token.value.expose(), "abc");
            assert!(
                (before + left..=SystemTime::now() + left).contains(&token.expires),
                "{lifetime}"
            );
        }
    }

    #[test]
    fn json_is_never_a_token() {
        for text in
            [r#"{"token":"a"}"#, r#"{"access_token":1}"#, r#"{"access_token":"a""#, r#"["a"]"#]
        {
            Token::read(text).unwrap_err();
        }
        assert_eq!(Token::read("a.b.c\n").unwrap().value.expose(), "a.b.c");
    }
}
