//! Tokens for Amazon MSK: a signed URL that would ask for `kafka-cluster:Connect` (AWS, "Signature Version 4",
//! "Add the signature to the query string").

use std::fmt::Write as _;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::{digest, hmac};
use time::OffsetDateTime;

use super::credentials::AwsCredentials;
use crate::config::Secret;
use crate::net::http_client::path_segment;

/// How long brokers take a token.
pub(super) const LIFETIME: Duration = Duration::from_secs(900);

/// The region in the name of one of Amazon's brokers, as in `b-1.shop.x1.c2.kafka.eu-west-1.amazonaws.com:9098`.
pub(super) fn region(broker: &str) -> Option<&str> {
    let (name, _) = broker.split_once(".amazonaws.com")?;
    let (name, region) = name.rsplit_once('.')?;
    (name.ends_with(".kafka") || name.ends_with(".kafka-serverless")).then_some(region)
}

/// The token that a broker in `region` takes.
pub(super) fn msk_token(credentials: &AwsCredentials, region: &str, now: OffsetDateTime) -> Secret {
    let request = Request {
        host: &format!("kafka.{region}.amazonaws.com"),
        parameters: &[("Action", "kafka-cluster:Connect")],
        region,
        service: "kafka-cluster",
        lifetime: LIFETIME,
    };
    let url = format!("{}&User-Agent=pgoutbox", request.sign(credentials, now));
    Secret::new(URL_SAFE_NO_PAD.encode(url))
}

/// A GET without a body.
struct Request<'a> {
    host: &'a str,
    parameters: &'a [(&'a str, &'a str)],
    region: &'a str,
    service: &'a str,
    lifetime: Duration,
}

impl Request<'_> {
    /// Its URL, with the signature.
    fn sign(&self, credentials: &AwsCredentials, now: OffsetDateTime) -> String {
        let Self { host, region, service, .. } = self;
        let day = format!("{:04}{:02}{:02}", now.year(), u8::from(now.month()), now.day());
        let time = format!("{day}T{:02}{:02}{:02}Z", now.hour(), now.minute(), now.second());
        let scope = format!("{day}/{region}/{service}/aws4_request");
        let (credential, lifetime) =
            (format!("{}/{scope}", credentials.id), self.lifetime.as_secs().to_string());
        let mut parameters = vec![
            ("X-Amz-Algorithm", "AWS4-HMAC-SHA256"),
            ("X-Amz-Credential", &credential),
            ("X-Amz-Date", &time),
            ("X-Amz-Expires", &lifetime),
            ("X-Amz-SignedHeaders", "host"),
        ];
        parameters.extend(self.parameters);
        let session = credentials.session.as_ref().map(Secret::expose);
        parameters.extend(session.map(|session| ("X-Amz-Security-Token", session)));
        parameters.sort_unstable();
        let encode =
            |(name, value): (&str, &str)| format!("{}={}", path_segment(name), path_segment(value));
        let query = parameters.into_iter().map(encode).collect::<Vec<_>>().join("&");
        let canonical = format!("GET\n/\n{query}\nhost:{host}\n\nhost\n{}", hash(""));
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hash(&canonical));
        let key = format!("AWS4{}", credentials.secret.expose()).into_bytes();
        let key = [&day, *region, *service, "aws4_request"]
            .into_iter()
            .fold(key, |key, part| sign(&key, part));
        format!("https://{host}/?{query}&X-Amz-Signature={}", hex(&sign(&key, &text)))
    }
}

fn sign(key: &[u8], text: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}

fn hash(text: &str) -> String {
    hex(digest::digest(&digest::SHA256, text.as_bytes()).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        // A `String` takes whatever is written.
        write!(text, "{byte:02x}").ok();
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2015-08-30T12:36:00Z, as in AWS's own vectors.
    fn then() -> OffsetDateTime {
        OffsetDateTime::from_unix_timestamp(1_440_938_160).unwrap()
    }

    fn credentials() -> AwsCredentials {
        AwsCredentials {
            id: "AKIDEXAMPLE".to_owned(),
            secret: Secret::new("wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY"),
            session: None,
        }
    }

    #[test]
    fn signatures_are_those_that_aws_publishes() {
        let request = |parameters| Request {
            host: "example.amazonaws.com",
            parameters,
            region: "us-east-1",
            service: "service",
            lifetime: Duration::from_secs(3600),
        };
        let session = "6e86291e8372ff2a2260956d9b8aae1d763fbf315fa00fa31553b73ebf194267";
        let parameters = [("Param2", "value2"), ("Param1", "value1")];
        for (test, parameters, session, signature) in [
            (
                "get-vanilla-query-order-key-case",
                &parameters[..],
                None,
                "86012e2c9ad4d77369f5d81c11f75158aae4f895a085212cc6d3f923d300bed5",
            ),
            (
                "get-vanilla-with-session-token",
                &[],
                Some(Secret::new(session)),
                "7ff2b50b376cb4d151970630573d6291dc128cc5c2a12ffb237f73cc53f67b6c",
            ),
        ] {
            let credentials = AwsCredentials { session, ..credentials() };
            let url = request(parameters).sign(&credentials, then());
            assert!(url.ends_with(&format!("&X-Amz-Signature={signature}")), "{test}: {url}");
        }
    }

    #[test]
    fn the_region_is_in_the_names_of_amazons_brokers() {
        assert_eq!(region("b-1.shop.x1.c2.kafka.eu-west-1.amazonaws.com:9098"), Some("eu-west-1"));
        let serverless = "boot-x1.c1.kafka-serverless.cn-north-1.amazonaws.com.cn:9098";
        assert_eq!(region(serverless), Some("cn-north-1"));
        assert_eq!(region("kafka.example.com:9098"), None);
    }

    #[test]
    fn a_token_is_a_signed_url_that_lives_for_a_quarter_of_an_hour() {
        let session = Some(Secret::new("a/session+token=="));
        let credentials = AwsCredentials { session, ..credentials() };
        let token = msk_token(&credentials, "eu-west-1", then());
        let url = String::from_utf8(URL_SAFE_NO_PAD.decode(token.expose()).unwrap()).unwrap();
        let (url, signature) = url.split_once("&X-Amz-Signature=").unwrap();
        assert_eq!(
            url,
            "https://kafka.eu-west-1.amazonaws.com/?Action=kafka-cluster%3AConnect\
             &X-Amz-Algorithm=AWS4-HMAC-SHA256\
             &X-Amz-Credential=AKIDEXAMPLE%2F20150830%2Feu-west-1%2Fkafka-cluster%2Faws4_request\
             &X-Amz-Date=20150830T123600Z&X-Amz-Expires=900\
             &X-Amz-Security-Token=a%2Fsession%2Btoken%3D%3D&X-Amz-SignedHeaders=host"
        );
        let (signature, agent) = signature.split_once('&').unwrap();
        assert_eq!((signature.len(), agent), (64, "User-Agent=pgoutbox"));
    }
}
