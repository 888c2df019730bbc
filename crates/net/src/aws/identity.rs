//! Looks up the AWS credentials and the region with which the relay signs its MSK and RDS tokens,
//! and its SQS and SNS requests.
//!
//! The credentials come from the SDK's default credential chain. If `aws_iam` names a role, they
//! are then used to assume that role.

use std::env;
use std::time::{Duration, SystemTime};

use aws_config::profile::ProfileSet;
use aws_config::sts::AssumeRoleProvider;
use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_credential_types::Credentials;
use aws_credential_types::provider::ProvideCredentials as _;
use pgoutbox_config::{AwsIam, AwsRole};
use pgoutbox_primitives::failure::Failure;
use tokio::time::timeout;

use super::connector::Connector;
use super::sdk_error::credentials_failure;
use super::session_name;

/// The time limit for the whole lookup, including the SDK's retries.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Identity {
    pub(super) credentials: Credentials,
    pub(super) region: String,
}

impl Identity {
    /// Looks up the identity within [`LOOKUP_TIMEOUT`], and rejects expired credentials.
    ///
    /// `host_region` is the region in the server's host name, if it has one. It overrides the
    /// configured region.
    pub(super) async fn find(iam: &AwsIam, host_region: Option<&str>) -> Result<Self, Failure> {
        let found = timeout(LOOKUP_TIMEOUT, Box::pin(Self::load_with_sdk(iam, host_region))).await;
        let found = found.map_err(|_| {
            let seconds = LOOKUP_TIMEOUT.as_secs();
            Failure::transient(format!("cannot get AWS credentials: timed out after {seconds} s"))
        })??;
        if found.credentials.expiry().is_some_and(|expiry| expiry <= SystemTime::now()) {
            return Err(expired_failure());
        }
        Ok(found)
    }

    async fn load_with_sdk(iam: &AwsIam, host_region: Option<&str>) -> Result<Self, Failure> {
        // The SDK sends its HTTP requests through this connector. The SDK's errors usually hide the
        // HTTP status, so `connector.last_was_temporary()` tells whether the last request failed
        // transiently, as after a timeout or throttling.
        let connector = Connector::default();
        let mut loader =
            aws_config::defaults(BehaviorVersion::latest()).http_client(connector.clone());
        // These defaults are the real file system, the process's environment and the standard
        // profile files.
        let (file_system, environment, files) = Default::default();
        let profile_override = None;
        // An invalid profile file is ignored here, because the credential chain reports it below.
        if let Ok(profiles) =
            aws_config::profile::load(&file_system, &environment, &files, profile_override).await
        {
            check_profile(&profiles)?;
            // MSK refuses to re-authenticate a connection under another session name, so the name
            // must be constant.
            loader = loader.profile_files(session_name::profile_files(&profiles));
        }
        if let Some(region) = host_region.or(iam.region.as_deref()) {
            loader = loader.region(Region::new(region.to_owned()));
        }
        let sdk = Box::pin(loader.load()).await;
        let region = sdk.region().map(ToString::to_string).ok_or_else(|| {
            Failure::fixable("cannot determine the AWS region")
                .fix("set `aws_iam.region` or `AWS_REGION`")
        })?;

        let chain = sdk.credentials_provider();
        let chain = chain.ok_or_else(|| Failure::definite("AWS's SDK has no credential chain"))?;
        let base_credentials = chain.provide_credentials().await.map_err(|error| {
            let fix = "check the `AWS_*` environment variables, the AWS profile and the role's trust policy";
            credentials_failure(&error, connector.last_was_temporary(), "cannot get AWS credentials", fix)
        })?;
        let credentials = match &iam.role {
            Some(role) => Box::pin(assume_role(role, base_credentials, &sdk, &connector)).await?,
            None => base_credentials,
        };
        Ok(Self { credentials, region })
    }
}

pub(super) fn expired_failure() -> Failure {
    Failure::transient("the AWS credentials have expired")
        .fix("renew them at their source, and check for clock skew")
}

/// Exchanges `base_credentials` for those of `role`. `connector` must be the HTTP client of `sdk`,
/// because a failure is classified by whether that client's last request failed transiently.
async fn assume_role(
    role: &AwsRole,
    base_credentials: Credentials,
    sdk: &SdkConfig,
    connector: &Connector,
) -> Result<Credentials, Failure> {
    let AwsRole { arn, external_id, session_name } = role;
    let mut builder = AssumeRoleProvider::builder(arn).configure(sdk).session_name(session_name);
    if let Some(id) = external_id {
        builder = builder.external_id(id.expose());
    }
    let provider = builder.build_from_provider(base_credentials).await;
    provider.provide_credentials().await.map_err(|error| {
        let fix = "allow `sts:AssumeRole` for the relay's own identity in the role's trust policy, and \
                   check `aws_iam.external_id`";
        credentials_failure(&error, connector.last_was_temporary(), &format!("cannot assume role `{arn}`"), fix)
    })
}

/// Fails if `AWS_PROFILE` names a profile that does not exist, unless the environment has access
/// keys.
///
/// Without any profile file, the SDK would ignore `AWS_PROFILE` and silently log in with the EC2
/// instance's role.
fn check_profile(profiles: &ProfileSet) -> Result<(), Failure> {
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    match (variable("AWS_PROFILE"), variable("AWS_ACCESS_KEY_ID")) {
        (Some(name), None) if profiles.get_profile(&name).is_none() => {
            let fix = "correct or unset `AWS_PROFILE`, or set `AWS_CONFIG_FILE` to the file that defines it";
            Err(Failure::fixable(format!("AWS profile `{name}` does not exist")).fix(fix))
        }
        _ => Ok(()),
    }
}
