//! Fetches AWS credentials from the credential endpoint of an ECS or EKS container, without the
//! SDK.
//!
//! This is only the fallback for an authorization token that ends with a line break, as in a file
//! written by `echo`. The SDK rejects such a token and offers no way to supply another.

use std::{env, fs};

use aws_credential_types::Credentials;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::{Method, Url};
use serde::Deserialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::identity::Identity;
use crate::config::{AwsIam, TlsFiles};
use crate::net::http_client::{HttpError, HttpOptions, Transport, is_temporary};
use crate::primitives::failure::Failure;

/// What `AWS_CONTAINER_CREDENTIALS_RELATIVE_URI` is relative to.
const ECS_ENDPOINT: &str = "http://169.254.170.2";

const ERROR_CONTEXT: &str = "cannot get the container's AWS credentials";

/// The container's credential endpoint, its authorization token, and the region to sign logins for.
pub(super) struct ContainerEndpoint {
    url: Url,
    token: HeaderValue,
    region: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CredentialsResponse {
    access_key_id: String,
    secret_access_key: String,
    token: String,
    expiration: Option<String>,
}

impl ContainerEndpoint {
    /// Reads the endpoint and its token from the environment. `host_region` is the region in the
    /// host name of the broker or database, if it has one.
    ///
    /// Returns `None` if the URL or the trimmed token is missing or invalid. It also does so if
    /// `iam` names a role to assume, or if neither the arguments nor the environment name a
    /// region, because only the SDK can handle those cases.
    pub(super) fn from_env(iam: &AwsIam, host_region: Option<&str>) -> Option<Self> {
        let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
        let url = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
            .map(|path| format!("{ECS_ENDPOINT}{path}"))
            .or_else(|| variable("AWS_CONTAINER_CREDENTIALS_FULL_URI"))?;

        let token = match variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
            Some(file) => fs::read_to_string(file).ok()?,
            None => variable("AWS_CONTAINER_AUTHORIZATION_TOKEN")?,
        };
        let mut token = HeaderValue::try_from(token.trim_end()).ok()?;
        token.set_sensitive(true);

        let region = host_region.or(iam.region.as_deref()).map(str::to_owned);
        let region =
            region.or_else(|| variable("AWS_REGION")).or_else(|| variable("AWS_DEFAULT_REGION"))?;
        if iam.role.is_some() {
            return None;
        }
        Some(Self { url: url.parse().ok()?, token, region })
    }

    pub(super) async fn fetch_identity(self) -> Result<Identity, Failure> {
        let failed = |error: HttpError| Failure::transient(format!("{ERROR_CONTEXT}: {error}"));
        let options =
            HttpOptions { may_use_proxy: false, redirects: None, ..HttpOptions::default() };
        let server_name_in_errors = "AWS";
        let transport =
            Transport::new(&self.url, server_name_in_errors, &TlsFiles::default(), options)
                .map_err(failed)?;

        let is_repeatable = true;
        let sending = transport
            .send(Method::GET, is_repeatable, |request| request.header(AUTHORIZATION, self.token));
        let response = sending.await.map_err(failed)?;
        let status = response.status();
        if !status.is_success() {
            let failure = if is_temporary(status) { Failure::transient } else { Failure::fixable };
            return Err(failure(format!("{ERROR_CONTEXT}: HTTP status {status}")));
        }

        // Serde's error is discarded, because it may quote the secret keys.
        let keys: CredentialsResponse = serde_json::from_slice(response.body()).map_err(|_| {
            Failure::transient(format!("{ERROR_CONTEXT}: the response is not valid"))
        })?;
        let expiry = keys.expiration.and_then(|it| OffsetDateTime::parse(&it, &Rfc3339).ok());
        let provider_name = "container";
        let credentials = Credentials::new(
            keys.access_key_id,
            keys.secret_access_key,
            Some(keys.token),
            expiry.map(Into::into),
            provider_name,
        );
        Ok(Identity { credentials, region: self.region })
    }
}
