//! `aws_iam`: logins to Amazon MSK or RDS with the credentials that AWS's own programs would find.

use super::field::Field;
use super::{ConfigError, Secret};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AwsIam {
    /// For servers whose names do not contain it; `None` is the region of the environment.
    pub region: Option<String>,
    /// Assumed with those credentials.
    pub role: Option<AwsRole>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AwsRole {
    pub arn: String,
    pub external_id: Option<Secret>,
    pub session_name: String,
}

pub(super) fn aws_iam(field: &Field<'_>) -> Result<AwsIam, ConfigError> {
    need_feature(field)?;
    let fields = field.fields(&["region", "role_arn", "external_id", "session_name"])?;
    let region = fields.read("region", region)?;
    let external_id = fields.read("external_id", Field::secret)?;
    let session_name = fields.read("session_name", session_name)?;
    let role = match fields.read("role_arn", role_arn)? {
        Some(arn) => {
            let session_name = session_name.unwrap_or_else(|| "pgoutbox".to_owned());
            Some(AwsRole { arn, external_id, session_name })
        }
        None if external_id.is_none() && session_name.is_none() => None,
        None => return Err(field.invalid("needs `role_arn` for `external_id` or `session_name`")),
    };
    Ok(AwsIam { region, role })
}

/// Refuses `field`, which asks for an IAM login, in a build that has none.
pub(super) fn need_feature(field: &Field<'_>) -> Result<(), ConfigError> {
    let must = "uses AWS IAM, but this build lacks the Cargo feature `aws`: use a release binary, or \
                build with `--features aws`";
    if cfg!(feature = "aws") { Ok(()) } else { Err(field.invalid(must)) }
}

fn region(field: &Field<'_>) -> Result<String, ConfigError> {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    field.valid_text("must be a region such as `eu-west-1`", |it| {
        !it.is_empty() && it.chars().all(plain)
    })
}

fn role_arn(field: &Field<'_>) -> Result<String, ConfigError> {
    let must = "must be a role such as `arn:aws:iam::123456789012:role/relay`";
    field.valid_text(must, |arn| arn.starts_with("arn:") && arn.contains(":role/"))
}

/// STS's rule for `RoleSessionName`.
fn session_name(field: &Field<'_>) -> Result<String, ConfigError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_+=,.@-".contains(c);
    let must = "must be 2 to 64 letters, digits and `_+=,.@-`";
    field.valid_text(must, |name| (2..=64).contains(&name.len()) && name.chars().all(plain))
}
