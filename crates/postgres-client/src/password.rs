//! Fetches the current password before each connection, so that credentials can rotate without a
//! restart.
//!
//! The password can come from a file or a command, or be an AWS IAM token. SQL sessions fetch it
//! asynchronously, and replication connections use the blocking variant.

use std::thread;

use pgoutbox_config::{AwsIam, PasswordSource, Secret};
use pgoutbox_net::{aws, password};
use pgoutbox_primitives::failure::Failure;
use tokio::runtime;

use super::{Host, Settings};

/// The section of the configuration that has the password settings. Error messages name it.
const CONFIG_SECTION: &str = "source.postgres";

impl Settings {
    /// Builds the failure for a server that asks for a password although none is configured.
    pub fn missing_password_failure(&self) -> Failure {
        Failure::fixable(format!(
            "role `{}` requires a password, but none is configured",
            self.user
        ))
        .fix(
            "set the environment variable `PGPASSWORD`, or add the password to the URL; \
             `source.postgres.password` also works, but not for a role given with `--url`",
        )
    }

    /// Returns a copy of the settings with the current password. This blocks while a password
    /// command runs or AWS responds.
    pub fn with_current_password_blocking(&self) -> Result<Self, Failure> {
        match &self.password_source {
            None => Ok(self.clone()),
            Some(PasswordSource::RdsIam { iam, .. }) => {
                block_on_own_thread(with_iam_tokens(self, iam))
            }
            Some(source) => Ok(Self {
                password: Some(password::look_up_blocking(source, CONFIG_SECTION)?),
                ..self.clone()
            }),
        }
    }

    /// Returns the IAM token for `self.host` and `self.port`, or `None` if IAM is not used or no
    /// token was fetched yet.
    pub fn iam_token(&self) -> Option<Secret> {
        let Some(PasswordSource::RdsIam { tokens, .. }) = &self.password_source else {
            return None;
        };
        let Host::Tcp(host) = &self.host else { return None };
        tokens.get(&(host.clone(), self.port)).cloned()
    }
}

/// Returns a copy of `settings` with the current password from their password source, if they have
/// one.
pub(super) async fn with_current_password(settings: &Settings) -> Result<Settings, Failure> {
    match &settings.password_source {
        None => Ok(settings.clone()),
        Some(PasswordSource::RdsIam { iam, .. }) => Box::pin(with_iam_tokens(settings, iam)).await,
        Some(source) => {
            let password = password::look_up_async(source, CONFIG_SECTION).await?;
            Ok(Settings { password: Some(password), ..settings.clone() })
        }
    }
}

/// Returns a copy of `settings` with a new token for each server, since a token is valid for one
/// host, port and user.
async fn with_iam_tokens(settings: &Settings, iam: &AwsIam) -> Result<Settings, Failure> {
    let servers = settings.servers().map(|(host, port)| match host {
        Host::Tcp(host) => Ok((host.as_str(), port)),
        Host::Unix(_) => Err(Failure::configuration(format!(
            "`{CONFIG_SECTION}.aws_iam` cannot be used with a Unix socket"
        ))
        .fix("use the database's endpoint as the host")),
    });
    let servers = servers.collect::<Result<Vec<_>, _>>()?;

    let tokens = aws::rds_tokens(iam, &servers, &settings.user).await?;
    // The first server's token becomes the password. A connection to another server looks up its
    // own with `iam_token`.
    let password = tokens.first().cloned();
    let servers = servers.into_iter().map(|(host, port)| (host.to_owned(), port));
    let source = PasswordSource::RdsIam { iam: iam.clone(), tokens: servers.zip(tokens).collect() };
    Ok(Settings { password, password_source: Some(source), ..settings.clone() })
}

/// Blocks until `signing`, the future that creates the IAM tokens, completes. It runs on a thread
/// and a runtime of its own, because `block_on` panics if the caller is already inside a runtime.
fn block_on_own_thread(
    signing: impl Future<Output = Result<Settings, Failure>> + Send,
) -> Result<Settings, Failure> {
    let interrupted = || Failure::transient("signing the IAM token was interrupted");
    let run = || {
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| interrupted().cause(error))?;
        let signed = runtime.block_on(signing);
        // Dropping the runtime instead would wait for a DNS lookup that hangs.
        runtime.shutdown_background();
        signed
    };
    thread::scope(|scope| {
        let spawned = thread::Builder::new().spawn_scoped(scope, run);
        let signer = spawned.map_err(|error| interrupted().cause(error))?;
        signer.join().map_err(|_| interrupted())?
    })
}
