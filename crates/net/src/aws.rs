//! Creates the IAM tokens with which the Kafka sink logs in to Amazon MSK, and the PostgreSQL
//! client to RDS.
//!
//! A token is a presigned URL, which this process signs. A *credential lookup* gets credentials
//! from a *provider* of AWS's SDK, such as the environment, a profile or the instance's role. Each
//! login has its own lookup, so nothing is cached that could expire. The SQS and SNS sinks instead
//! sign every request, with a [`Signer`] from their [`CredentialCache`].
//!
//! - [`identity`] looks up the credentials with AWS's SDK.
//! - [`connector`] is the SDK's HTTP client.
//! - [`session_name`] supplies the name of an STS role session.
//! - [`endpoint`] reads which endpoint the environment selects for SQS or SNS.

mod connector;
mod sdk_error;
mod session_name;
mod identity;
mod signature;
mod signer;
mod cache;
mod endpoint;

use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
pub use cache::CredentialCache;
pub use endpoint::{ConfiguredUrl, EndpointSettings};
use identity::Identity;
use pgoutbox_config::{AwsIam, Secret};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use signature::TOKEN_LIFETIME;
pub use signer::Signer;

use super::http_client::encode_url_component;

/// Returns a token for the MSK cluster of these `brokers`, and the time when it expires.
#[boxed]
pub async fn msk_token(iam: &AwsIam, brokers: &[String]) -> Result<(Secret, SystemTime), Failure> {
    let region = brokers.iter().find_map(|broker| region_of(broker));
    sign_msk_token(&Identity::find(iam, region).await?, SystemTime::now())
}

/// Returns one token for each host and port in `servers`, in their order. A token serves as
/// `user`'s password.
#[boxed]
pub async fn rds_tokens(
    iam: &AwsIam,
    servers: &[(&str, u16)],
    user: &str,
) -> Result<Vec<Secret>, Failure> {
    let region = servers.iter().find_map(|(host, _)| region_of(host));
    let identity = Identity::find(iam, region).await?;
    let now = SystemTime::now();
    servers.iter().map(|(host, port)| sign_rds_token(&identity, host, *port, user, now)).collect()
}

/// Returns an MSK token and the time when it expires.
fn sign_msk_token(identity: &Identity, now: SystemTime) -> Result<(Secret, SystemTime), Failure> {
    let Identity { credentials, region } = identity;
    let url = format!("https://kafka.{region}.amazonaws.com/?Action=kafka-cluster%3AConnect");
    let url = signature::presign(&url, credentials, region, "kafka-cluster", TOKEN_LIFETIME, now)?;
    // A token stops working when the credentials that signed it expire.
    let expires =
        credentials.expiry().map_or(now + TOKEN_LIFETIME, |it| it.min(now + TOKEN_LIFETIME));
    Ok((Secret::new(URL_SAFE_NO_PAD.encode(url + "&User-Agent=pgoutbox")), expires))
}

fn sign_rds_token(
    identity: &Identity,
    host: &str,
    port: u16,
    user: &str,
    now: SystemTime,
) -> Result<Secret, Failure> {
    // The hosts of an Aurora global database are in different regions, so each token is signed for
    // its own host's region.
    let region = region_of(host).unwrap_or(&identity.region);
    // An IPv6 address needs brackets in a URL.
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let url =
        format!("https://{host}:{port}/?Action=connect&DBUser={}", encode_url_component(user));
    let url =
        signature::presign(&url, &identity.credentials, region, "rds-db", TOKEN_LIFETIME, now)?;
    Ok(Secret::new(url.trim_start_matches("https://")))
}

/// Extracts the region from the host name of an MSK broker or RDS database.
fn region_of(host: &str) -> Option<&str> {
    let (name, _) = host.split_once(".amazonaws.com")?;
    // The last two labels, read from the right, are the service and the region. Their order depends
    // on the service, and for RDS on whether the region is in China. The endpoint of a global
    // database names no region.
    let mut labels = name.rsplit('.');
    match (labels.next()?, labels.next()?) {
        ("rds", "global") => None,
        ("rds", region) | (region, "rds" | "kafka" | "kafka-serverless") => Some(region),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use aws_credential_types::Credentials;

    use super::*;

    fn unix_time(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    /// This is 2015-08-30T12:36:00Z, the time in AWS's own test vectors.
    const SIGNED_AT_SECONDS: u64 = 1_440_938_160;

    const NO_SESSION_TOKEN: Option<&str> = None;
    const NO_EXPIRY: Option<SystemTime> = None;

    /// Returns the example credentials of AWS's test vectors, for the region `us-east-1`.
    fn identity(session_token: Option<&str>, expiry: Option<SystemTime>) -> Identity {
        let secret = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";
        let session_token = session_token.map(str::to_owned);
        let credentials = Credentials::new("AKIDEXAMPLE", secret, session_token, expiry, "test");
        Identity { credentials, region: "us-east-1".to_owned() }
    }

    /// The cases are `get-vanilla-query-order-key-case` and `get-vanilla-with-session-token` from
    /// AWS's test suite for Signature Version 4.
    #[test]
    fn signatures_are_those_that_aws_publishes() {
        let session_token = "6e86291e8372ff2a2260956d9b8aae1d763fbf315fa00fa31553b73ebf194267";
        for (query, session_token, signature) in [
            (
                "?Param2=value2&Param1=value1",
                None,
                "86012e2c9ad4d77369f5d81c11f75158aae4f895a085212cc6d3f923d300bed5",
            ),
            (
                "",
                Some(session_token),
                "7ff2b50b376cb4d151970630573d6291dc128cc5c2a12ffb237f73cc53f67b6c",
            ),
        ] {
            let Identity { credentials, region } = identity(session_token, NO_EXPIRY);
            let url = format!("https://example.amazonaws.com/{query}");
            // The test vectors are valid for an hour, which is longer than our tokens.
            let hour = 4 * TOKEN_LIFETIME;
            let url = signature::presign(
                &url,
                &credentials,
                &region,
                "service",
                hour,
                unix_time(SIGNED_AT_SECONDS),
            );
            assert!(url.unwrap().contains(&format!("&X-Amz-Signature={signature}")), "{query}");
        }
    }

    #[test]
    fn the_region_is_extracted_from_msk_and_rds_host_names() {
        for (host, region) in [
            ("b-1.shop.x1.c2.kafka.eu-west-1.amazonaws.com:9098", Some("eu-west-1")),
            ("boot-x1.c1.kafka-serverless.cn-north-1.amazonaws.com.cn:9098", Some("cn-north-1")),
            ("shop.cluster-x1.us-east-2.rds.amazonaws.com", Some("us-east-2")),
            ("shop.x1.rds.cn-north-1.amazonaws.com.cn", Some("cn-north-1")),
            ("kafka.example.com:9098", None),
            ("shop.global-x1.global.rds.amazonaws.com", None),
        ] {
            assert_eq!(region_of(host), region, "{host}");
        }
    }

    #[test]
    fn an_msk_token_is_a_signed_url_that_expires_with_its_credentials() {
        let (token, expires) =
            sign_msk_token(&identity(Some("a/b+c="), NO_EXPIRY), unix_time(SIGNED_AT_SECONDS))
                .unwrap();
        let url = String::from_utf8(URL_SAFE_NO_PAD.decode(token.expose()).unwrap()).unwrap();
        for part in [
            "https://kafka.us-east-1.amazonaws.com/?Action=kafka-cluster%3AConnect&",
            "&X-Amz-Credential=AKIDEXAMPLE%2F20150830%2Fus-east-1%2Fkafka-cluster%2Faws4_request&",
            "&X-Amz-Expires=900&",
            "&X-Amz-Security-Token=a%2Fb%2Bc%3D&",
        ] {
            assert!(url.contains(part), "{url}");
        }
        // A token is valid for `TOKEN_LIFETIME`, unless its credentials expire sooner.
        assert_eq!(expires, unix_time(SIGNED_AT_SECONDS + 900));
        let (_, expires) = sign_msk_token(
            &identity(NO_SESSION_TOKEN, Some(unix_time(SIGNED_AT_SECONDS + 60))),
            unix_time(SIGNED_AT_SECONDS),
        )
        .unwrap();
        assert_eq!(expires, unix_time(SIGNED_AT_SECONDS + 60));
    }

    /// The expected signature was computed with an independent implementation of Signature
    /// Version 4.
    #[test]
    fn an_rds_token_is_for_one_host_port_and_user() {
        let host = "shop.x1.eu-west-1.rds.amazonaws.com";
        let token = sign_rds_token(
            &identity(NO_SESSION_TOKEN, NO_EXPIRY),
            host,
            5432,
            "a b@c",
            unix_time(SIGNED_AT_SECONDS),
        )
        .unwrap();
        let token = token.expose();
        assert!(token.starts_with(&format!("{host}:5432/?Action=connect&DBUser=a%20b%40c&")));
        assert!(token.contains("%2Feu-west-1%2Frds-db%2F"), "{token}");
        assert!(
            token.contains(
                "X-Amz-Signature=6d829fe81ca002737373c146a253a362ac79ec88dee726c21955dd918c6d89b2"
            ),
            "{token}"
        );
    }
}
