//! Provides the network code that sources, sinks and commands share: TLS, outgoing HTTP, password
//! lookups, AWS logins, schema registries and the export of OpenTelemetry spans.
//!
//! `command` runs the external commands that print a password or token, and `system_roots` loads
//! the system's CA certificates. `linger` keeps a sink's closed socket from delivering events.
//!
//! A *transient* failure ends by itself, and a *fixable* one needs an operator (see
//! [`FailureClass`](pgoutbox_primitives::failure::FailureClass)).

pub mod tls;
pub mod system_roots;
pub mod http_client;
#[cfg(feature = "aws")]
pub mod aws;
pub mod command;
pub mod linger;
pub mod password;
pub mod registry;
pub mod otlp;

/// Replaces the AWS logins in a build without the feature `aws`. Every function fails, but none
/// should be reached, because such a build rejects the `aws_iam` settings.
#[cfg(not(feature = "aws"))]
pub mod aws {
    use std::future::{Ready, ready};
    use std::time::SystemTime;

    use pgoutbox_config::{AwsIam, Secret};
    use pgoutbox_primitives::failure::Failure;

    /// Stands in for the function that returns an Amazon MSK login token, and the time when it
    /// expires.
    pub fn msk_token(
        _iam: &AwsIam,
        _brokers: &[String],
    ) -> Ready<Result<(Secret, SystemTime), Failure>> {
        missing_feature()
    }

    /// Stands in for the function that returns an Amazon RDS login token for each host and port.
    pub fn rds_tokens(
        _iam: &AwsIam,
        _servers: &[(&str, u16)],
        _user: &str,
    ) -> Ready<Result<Vec<Secret>, Failure>> {
        missing_feature()
    }

    fn missing_feature<T>() -> Ready<Result<T, Failure>> {
        ready(Err(Failure::configuration("this build lacks the Cargo feature `aws`")))
    }
}
