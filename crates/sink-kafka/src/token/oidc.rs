//! Fetches a Kafka client's token from an OAuth endpoint, with the client credentials grant (RFC
//! 6749, section 4.4).
//!
//! The parent module calls this for each renewal. A failure names the endpoint without the secrets
//! that its URL may hold.

use hyper::StatusCode;
use pgoutbox_config::{Credentials, OidcClient};
use pgoutbox_net::http_client::{HttpError, Peer, is_temporary};
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

use super::Token;

/// A token endpoint's error response (RFC 6749, section 5.2).
#[derive(Deserialize)]
struct EndpointRefusal {
    /// A standard error code, such as `invalid_client`.
    error: String,
}

/// Requests a new token from the endpoint, with the client's ID and secret as the credentials.
pub(super) async fn fetch_token(client: &OidcClient) -> Result<Token, Failure> {
    let OidcClient { url, id, secret, scope, tls } = client;
    let credentials = Credentials::Password { username: id.clone(), password: secret.clone() };
    let endpoint = Peer { url, name: "the token endpoint", credentials: Some(&credentials), tls };
    let mut form = vec![("grant_type", "client_credentials")];
    if let Some(scope) = scope.as_deref() {
        form.push(("scope", scope));
    }

    let url = redact_url(url);
    let response = endpoint.post_form(&form).await.map_err(|error| request_failure(&url, error))?;
    let status = response.status();
    let body = String::from_utf8_lossy(response.body());
    if !status.is_success() {
        return Err(error_response_failure(&url, id, status, &body));
    }
    Token::parse(&body).map_err(|problem| {
        Failure::fixable(format!("the response from `{url}` {problem}"))
            .fix("check `sasl.oauthbearer.token.endpoint.url`")
    })
}

/// Describes a request that got no usable HTTP response.
fn request_failure(url: &str, error: HttpError) -> Failure {
    let message = format!("cannot get a token from `{url}`");
    match error {
        // The HTTP client has refused to follow a redirect, so an operator must correct the URL.
        HttpError::Redirect(_) => Failure::fixable(message),
        HttpError::Tls(_) => Failure::transient(message)
            .fix("if the endpoint uses a private CA, set the property `https.ca.location`"),
        _ => Failure::transient(message),
    }
    .cause(error)
}

/// Describes a response with an error status. `id` is the OAuth client ID.
fn error_response_failure(url: &str, id: &str, status: StatusCode, body: &str) -> Failure {
    let reason = serde_json::from_str::<EndpointRefusal>(body);
    let reason = reason.map_or_else(|_| status.to_string(), |it| it.error);
    let message = format!("`{url}` did not issue a token to client `{id}`: {reason}");
    match status {
        _ if is_temporary(status) || status == StatusCode::REQUEST_TIMEOUT => Failure::transient(message),
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => {
            Failure::fixable(message).fix("check `sasl.oauthbearer.token.endpoint.url`")
        }
        _ => Failure::fixable(message).fix(
            "check `sasl.oauthbearer.client.id`, `sasl.oauthbearer.client.secret` and `sasl.oauthbearer.scope`",
        ),
    }
}

/// Returns `url` without its user name, password and query, which may be secret.
fn redact_url(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let rest = rest.split('?').next().unwrap_or_default();
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    format!("{scheme}://{}{path}", authority.rsplit('@').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use pgoutbox_primitives::failure::FailureClass;

    use super::*;

    #[test]
    fn a_busy_endpoint_is_a_transient_failure_that_does_not_blame_the_credentials() {
        for (status, class) in [
            (429, FailureClass::Transient),
            (503, FailureClass::Transient),
            (401, FailureClass::Fixable),
        ] {
            let failure =
                error_response_failure("u", "relay", StatusCode::from_u16(status).unwrap(), "{}");
            assert_eq!(failure.class(), class);
            // Only the 401 comes with a fix, which tells the operator to check the credentials.
            let is_unauthorized = status == 401;
            assert_eq!(failure.known_fix().is_some(), is_unauthorized);
        }
    }

    #[test]
    fn a_url_is_shown_without_its_secrets() {
        assert_eq!(
            redact_url("https://a:hush@login:443/token?key=hush"),
            "https://login:443/token"
        );
    }
}
