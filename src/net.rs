//! Clients and credentials that sources and sinks share.

pub mod tls;
pub mod system_roots;
pub mod http_client;
#[cfg(feature = "aws")]
pub mod aws;
pub mod command;
pub mod password;
pub mod registry;
pub mod otlp;

/// Stands in where the feature is off. The configuration refuses the settings that lead here.
#[cfg(not(feature = "aws"))]
pub mod aws {
    use std::future::{Ready, ready};
    use std::time::SystemTime;

    use crate::config::{AwsIam, Secret};
    use crate::primitives::failure::Failure;

    pub fn msk_token(_: &AwsIam, _: &[String]) -> Ready<Result<(Secret, SystemTime), Failure>> {
        absent()
    }

    pub fn rds_tokens(
        _: &AwsIam,
        _: &[(&str, u16)],
        _: &str,
    ) -> Ready<Result<Vec<Secret>, Failure>> {
        absent()
    }

    fn absent<T>() -> Ready<Result<T, Failure>> {
        ready(Err(Failure::configuration("this build lacks the Cargo feature `aws`")))
    }
}
