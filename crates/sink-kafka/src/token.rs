//! Obtains the tokens with which Kafka clients authenticate under SASL OAUTHBEARER, and gives them
//! to librdkafka.
//!
//! A token comes from a configured command, an OAuth token endpoint, or AWS IAM for Amazon MSK. The
//! `login` module decides when to renew it. No token appears in an error or a log line.

/// Fetches a token from an OAuth token endpoint.
mod oidc;

use std::ffi::{CString, c_char};
use std::time::{Duration, SystemTime};

use pgoutbox_config::{AwsIam, KafkaConfig, KafkaTokens, Secret, SecretCommand, TokenSource};
use pgoutbox_net::password::jwt_expiry;
use pgoutbox_net::{aws, command};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use rdkafka::ClientContext;
use rdkafka::bindings::rd_kafka_oauthbearer_set_token;
use rdkafka::client::Client;
use rdkafka::types::RDKafkaRespErr;
use serde::Deserialize;
use serde_json::Value;
use tokio::task::spawn_blocking;

const COMMAND_KEY: &str = "token_command";

/// The assumed lifetime of a token that has neither `expires_in` nor an `exp` claim.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(300);

#[derive(Clone, Debug)]
pub(super) struct Token {
    value: Secret,
    pub(super) expires: SystemTime,
    /// The names and values of the SASL extensions to send with the token.
    extensions: Vec<(String, String)>,
}

/// Fetches a new token from the configured source. Returns `None` if the sink does not use tokens.
pub(super) async fn get(config: &KafkaConfig) -> Result<Option<Token>, Failure> {
    let Some(KafkaTokens { source, extensions }) = &config.tokens else { return Ok(None) };
    let mut token = match source {
        TokenSource::Command(command) => fetch_from_command(command.clone()).await,
        TokenSource::Oidc(client) => oidc::fetch_token(client).await,
        TokenSource::MskIam(iam) => fetch_from_aws(iam, &config.brokers).await,
    }?;
    // The SASL extensions come from the configuration, so each source above leaves them empty.
    token.extensions.clone_from(extensions);
    Ok(Some(token))
}

async fn fetch_from_command(command: SecretCommand) -> Result<Token, Failure> {
    let printed = spawn_blocking(move || command::run(&command, COMMAND_KEY)).await;
    let printed = printed.map_err(|_| Failure::transient("`token_command` was interrupted"))??;
    Token::parse(printed.expose()).map_err(|problem| {
        Failure::fixable(format!("the output of `{COMMAND_KEY}` {problem}"))
            .fix("make the command print only the token, or a token endpoint's JSON response")
    })
}

async fn fetch_from_aws(iam: &AwsIam, brokers: &[String]) -> Result<Token, Failure> {
    let (value, expires) = aws::msk_token(iam, brokers).await?;
    Ok(Token { value, expires, extensions: Vec::new() })
}

/// A token endpoint's successful response (RFC 6749, section 5.1).
#[derive(Deserialize)]
struct EndpointAnswer {
    access_token: String,
    /// The lifetime in seconds. It is a number, or a string from Microsoft Entra's v1 endpoint and
    /// from managed identities.
    #[serde(default)]
    expires_in: Value,
}

impl EndpointAnswer {
    /// Parses a JSON response, or wraps a bare token. Other text that looks like JSON or HTML is an
    /// error: it may hold other secrets, which must not be sent to a broker as a token.
    fn parse(text: &str) -> Result<Self, &'static str> {
        // Skip a byte order mark.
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

impl Token {
    /// Parses a token endpoint's response, or a bare token. The error completes a sentence whose
    /// subject the caller supplies, such as "the response".
    fn parse(text: &str) -> Result<Self, &'static str> {
        let answer = EndpointAnswer::parse(text)?;
        let lifetime = answer.lifetime();
        let value = answer.access_token;
        if value.is_empty() || !value.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("is not a valid token");
        }

        let now = SystemTime::now();
        let stated_expiry = lifetime.and_then(|lifetime| now.checked_add(lifetime));
        let expires =
            stated_expiry.or_else(|| jwt_expiry(&value)).unwrap_or(now + DEFAULT_LIFETIME);
        if expires <= now {
            return Err("contains an expired token; check for clock skew");
        }
        Ok(Self { value: Secret::new(value), expires, extensions: Vec::new() })
    }

    /// Makes `client` use this token for its future logins. If librdkafka refuses the token, this
    /// logs a warning.
    ///
    /// It calls librdkafka directly, because the `rdkafka` crate can neither give a token to an
    /// admin client nor send SASL extensions.
    #[expect(
        unsafe_code,
        reason = "rdkafka has no safe way for its admin clients, nor for extensions"
    )]
    pub(super) fn apply_to(&self, client: &Client<impl ClientContext>) {
        // librdkafka takes the extensions as one array of alternating names and values.
        let names_and_values = self.extensions.iter().flat_map(|(name, value)| [name, value]);
        let extensions: Result<Vec<CString>, _> =
            names_and_values.map(|text| CString::new(text.as_str())).collect();
        // These conversions fail only for a string with a NUL byte.
        let Ok(value) = CString::new(self.value.expose()) else { return };
        let Ok(extensions) = extensions else { return };
        let mut extension_pointers: Vec<*const c_char> =
            extensions.iter().map(|text| text.as_ptr()).collect();

        let since_epoch = self.expires.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        // The fallback is divided by 1000 because librdkafka converts the value to microseconds,
        // which must not overflow.
        let expires_ms = i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX / 1000);
        // librdkafka requires a principal name, but the broker takes the client's identity from the
        // token.
        let principal = c"pgoutbox";
        let mut error: [c_char; 256] = [0; 256];
        // SAFETY: the client outlives the call, all strings are NUL-terminated and are copied by
        // librdkafka, and the lengths are those of the arrays.
        let code = unsafe {
            rd_kafka_oauthbearer_set_token(
                client.native_ptr(),
                value.as_ptr(),
                expires_ms,
                principal.as_ptr(),
                extension_pointers.as_mut_ptr(),
                extension_pointers.len(),
                error.as_mut_ptr(),
                error.len(),
            )
        };

        // Do not log the text in `error`, because it may quote the token.
        if code != RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR {
            let has_expired = self.expires <= SystemTime::now();
            log::warn!(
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
        // With `null`, the token gets `DEFAULT_LIFETIME`.
        for (lifetime, seconds) in
            [("3599", 3599), ("\"3599\"", 3599), ("3599.0", 3599), ("null", 300)]
        {
            let before = SystemTime::now();
            let token =
                Token::parse(&format!(r#"{{"access_token":"abc","expires_in":{lifetime}}}"#));
            let token = token.unwrap();
            let remaining = Duration::from_secs(seconds);
            assert_eq!(token.value.expose(), "abc");
            assert!(
                (before + remaining..=SystemTime::now() + remaining).contains(&token.expires),
                "{lifetime}"
            );
        }
    }

    #[test]
    fn json_without_a_valid_access_token_is_not_taken_for_a_bare_token() {
        for text in
            [r#"{"token":"a"}"#, r#"{"access_token":1}"#, r#"{"access_token":"a""#, r#"["a"]"#]
        {
            Token::parse(text).unwrap_err();
        }
        assert_eq!(Token::parse("a.b.c\n").unwrap().value.expose(), "a.b.c");
    }
}
