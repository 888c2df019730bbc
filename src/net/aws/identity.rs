//! Who the relay is to AWS: the SDK's default credential chain, then the configured role.

use std::env;
use std::time::{Duration, SystemTime};

use aws_config::profile::ProfileSet;
use aws_config::sts::AssumeRoleProvider;
use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_credential_types::Credentials;
use aws_credential_types::provider::ProvideCredentials as _;
use tokio::time::timeout;

use super::connector::Connector;
use super::refusal::failure;
use super::session_name;
use crate::config::{AwsIam, AwsRole};
use crate::primitives::failure::Failure;

/// For the whole lookup, with the SDK's retries.
const PATIENCE: Duration = Duration::from_secs(30);

pub(super) struct Identity {
    pub(super) credentials: Credentials,
    pub(super) region: String,
}

impl Identity {
    /// `of_host` is the region in the server's name, if it has one.
    pub(super) async fn find(iam: &AwsIam, of_host: Option<&str>) -> Result<Self, Failure> {
        let found = timeout(PATIENCE, Box::pin(Self::look_up(iam, of_host))).await;
        let found = found.map_err(|_| {
            let seconds = PATIENCE.as_secs();
            Failure::transient(format!("cannot get AWS credentials: timed out after {seconds} s"))
        })??;
        if found.credentials.expiry().is_some_and(|expiry| expiry <= SystemTime::now()) {
            return Err(Failure::transient("the AWS credentials have expired")
                .fix("renew them at their source, and check for clock skew"));
        }
        Ok(found)
    }

    async fn look_up(iam: &AwsIam, of_host: Option<&str>) -> Result<Self, Failure> {
        let connector = Connector::default();
        let mut loader =
            aws_config::defaults(BehaviorVersion::latest()).http_client(connector.clone());
        let (disk, variables, files) = Default::default();
        // The chain reports a file that is invalid.
        if let Ok(profiles) = aws_config::profile::load(&disk, &variables, &files, None).await {
            check_profile(&profiles)?;
            loader = loader.profile_files(session_name::profile_files(&profiles));
        }
        if let Some(region) = of_host.or(iam.region.as_deref()) {
            loader = loader.region(Region::new(region.to_owned()));
        }
        let sdk = Box::pin(loader.load()).await;
        let region = sdk.region().map(ToString::to_string).ok_or_else(|| {
            Failure::fixable("cannot determine the AWS region from the host names")
                .fix("set `aws_iam.region` or `AWS_REGION`")
        })?;
        let chain = sdk.credentials_provider();
        let chain = chain.ok_or_else(|| Failure::definite("AWS's SDK has no credential chain"))?;
        let own = chain.provide_credentials().await.map_err(|error| {
            let fix = "check the `AWS_*` environment variables, the AWS profile and the role's trust policy";
            failure(&error, connector.last_was_temporary(), "cannot get AWS credentials", fix)
        })?;
        let credentials = match &iam.role {
            Some(role) => Box::pin(assume(role, own, &sdk, &connector)).await?,
            None => own,
        };
        Ok(Self { credentials, region })
    }
}

async fn assume(
    role: &AwsRole,
    own: Credentials,
    sdk: &SdkConfig,
    connector: &Connector,
) -> Result<Credentials, Failure> {
    let AwsRole { arn, external_id, session_name } = role;
    let mut builder = AssumeRoleProvider::builder(arn).configure(sdk).session_name(session_name);
    if let Some(id) = external_id {
        builder = builder.external_id(id.expose());
    }
    let provider = builder.build_from_provider(own).await;
    provider.provide_credentials().await.map_err(|error| {
        let fix = "allow `sts:AssumeRole` for the relay's own identity in the role's trust policy, and \
                   check `aws_iam.external_id`";
        failure(&error, connector.last_was_temporary(), &format!("cannot assume role `{arn}`"), fix)
    })
}

/// Without any profile file the SDK ignores `AWS_PROFILE`, and would fall back to the instance's role: another identity.
fn check_profile(profiles: &ProfileSet) -> Result<(), Failure> {
    let is_set = |name| env::var(name).ok().filter(|value| !value.is_empty());
    match (is_set("AWS_PROFILE"), is_set("AWS_ACCESS_KEY_ID")) {
        (Some(name), None) if profiles.get_profile(&name).is_none() => {
            // A web identity precedes the instance's role, and was preferred to any profile before 0.3.0.
            if is_set("AWS_WEB_IDENTITY_TOKEN_FILE").is_some() {
                tracing::warn!(
                    profile = name,
                    "the profile in `AWS_PROFILE` does not exist; trying the web identity"
                );
                return Ok(());
            }
            Err(Failure::fixable(format!("AWS profile `{name}` does not exist"))
                .fix("correct `AWS_PROFILE`, or set `AWS_CONFIG_FILE` to the file that defines it"))
        }
        _ => Ok(()),
    }
}
