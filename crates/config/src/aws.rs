//! Parses `aws_iam`, which configures IAM authentication for Amazon MSK, RDS, SQS or SNS. The
//! credentials are not in the configuration: the relay finds them in the same places as the AWS CLI
//! and SDKs.

use super::field::Field;
use super::{ConfigError, Secret};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AwsIam {
    /// The region for servers whose host names do not contain one. `None` uses the region of the
    /// environment.
    pub region: Option<String>,
    /// The role to assume. With `None`, the credentials from the environment are used directly.
    pub role: Option<AwsRole>,
}

/// The parameters of an STS `AssumeRole` request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AwsRole {
    pub arn: String,
    pub external_id: Option<Secret>,
    pub session_name: String,
}

pub(super) fn parse_aws_iam(field: &Field<'_>) -> Result<AwsIam, ConfigError> {
    require_aws_feature(field)?;
    let fields = field.map_with_keys(&["region", "role_arn", "external_id", "session_name"])?;
    let region = fields.read("region", parse_region)?;
    let external_id = fields.read("external_id", Field::secret)?;
    let session_name = fields.read("session_name", parse_session_name)?;
    let role = match fields.read("role_arn", parse_role_arn)? {
        Some(arn) => {
            let session_name = session_name.unwrap_or_else(|| "pgoutbox".to_owned());
            Some(AwsRole { arn, external_id, session_name })
        }
        None if external_id.is_none() && session_name.is_none() => None,
        None => return Err(field.invalid("needs `role_arn` for `external_id` or `session_name`")),
    };
    Ok(AwsIam { region, role })
}

/// Fails at `field`, which asks for IAM authentication, if this build lacks the Cargo feature
/// `aws`.
pub(super) fn require_aws_feature(field: &Field<'_>) -> Result<(), ConfigError> {
    let requirement = "uses AWS IAM, but this build lacks the Cargo feature `aws`: use a release binary, or \
                build with `--features aws`";
    if cfg!(feature = "aws") { Ok(()) } else { Err(field.invalid(requirement)) }
}

fn parse_region(field: &Field<'_>) -> Result<String, ConfigError> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    field.valid_text("must be a region such as `eu-west-1`", |name| {
        !name.is_empty() && name.chars().all(is_allowed)
    })
}

fn parse_role_arn(field: &Field<'_>) -> Result<String, ConfigError> {
    let requirement = "must be a role such as `arn:aws:iam::123456789012:role/relay`";
    field.valid_text(requirement, |arn| arn.starts_with("arn:") && arn.contains(":role/"))
}

/// Parses a session name, which must be a valid `RoleSessionName` for STS.
fn parse_session_name(field: &Field<'_>) -> Result<String, ConfigError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_+=,.@-".contains(c);
    let requirement = "must be 2 to 64 letters, digits and `_+=,.@-`";
    field.valid_text(requirement, |name| {
        (2..=64).contains(&name.len()) && name.chars().all(is_allowed)
    })
}
