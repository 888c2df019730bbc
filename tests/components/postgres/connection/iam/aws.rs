//! Mocks STS, the container credentials endpoint and the instance metadata service for the
//! `aws_iam` tests.
//!
//! Each access key ID names its source, so that a test can tell which credentials the relay used.
//! Every secret contains `hush`, which the tests search for in the relay's output. All functions
//! return an HTTP status and a body.

use serde_json::json;

const FAR_FUTURE: &str = "2999-01-01T00:00:00Z";

/// Returns the response to the raw text of an HTTP request.
pub(super) fn respond(request: &str) -> (u16, String) {
    let has = |text: &str| request.contains(text);
    let path = request.split(' ').nth(1).unwrap_or_default();
    match path {
        // These are STS requests. The role names `denied` and `throttled` select an error.
        "/" if has("role%2Fdenied") => {
            sts_error(403, "AccessDenied", "not authorized to assume it")
        }
        "/" if has("role%2Fthrottled") => sts_error(400, "Throttling", "Rate exceeded"),
        "/" if has("Action=AssumeRoleWithWebIdentity&") && has("WebIdentityToken=hush-token") => {
            sts_credentials("AssumeRoleWithWebIdentity", "WEB")
        }
        "/" if has("Action=AssumeRole&") => sts_credentials("AssumeRole", "ASSUMED"),
        // These paths serve as container credentials endpoints.
        "/pod" if has("authorization: hush-token") => json_credentials("POD", FAR_FUTURE),
        "/expired" => json_credentials("OLD", "2001-01-01T00:00:00Z"),
        "/busy" => (429, String::new()),
        // These paths belong to the instance metadata service. They return a session token, the
        // role's name and its credentials.
        "/latest/api/token" => (200, "hush-token".to_owned()),
        "/latest/meta-data/iam/security-credentials/" => (200, "relay".to_owned()),
        "/latest/meta-data/iam/security-credentials/relay" => {
            json_credentials("INSTANCE", FAR_FUTURE)
        }
        _ => (403, String::new()),
    }
}

fn json_credentials(access_key_id: &str, expiration: &str) -> (u16, String) {
    let keys = json!({
        "AccessKeyId": access_key_id,
        "SecretAccessKey": "hush",
        "Token": "hush-session",
        "Expiration": expiration,
    });
    (200, keys.to_string())
}

fn sts_credentials(action: &str, access_key_id: &str) -> (u16, String) {
    let keys = format!(
        "<AccessKeyId>{access_key_id}</AccessKeyId><SecretAccessKey>hush</SecretAccessKey>\
         <SessionToken>hush-session</SessionToken><Expiration>{FAR_FUTURE}</Expiration>"
    );
    let result = format!("<{action}Result><Credentials>{keys}</Credentials></{action}Result>");
    (200, format!("<{action}Response>{result}</{action}Response>"))
}

fn sts_error(status: u16, code: &str, message: &str) -> (u16, String) {
    let error = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
    (status, format!("<ErrorResponse>{error}</ErrorResponse>"))
}
