//! Gives role sessions a constant name where the environment names none.
//!
//! The SDK would derive a name from the time of each lookup. The name is part of the principal, and MSK refuses to
//! re-authenticate a connection as another principal. The SDK has no option for the default, so it is supplied as an
//! additional profile file.

#![expect(deprecated, reason = "the replacements are in a crate that is not a direct dependency")]

use aws_config::profile::profile_file::{ProfileFileKind, ProfileFiles};
use aws_config::profile::{Profile, ProfileSet};

const SESSION_NAME: &str = "pgoutbox";

/// A profile with one of these takes precedence over the web identity variables.
const CREDENTIAL_KEYS: [&str; 12] = [
    "aws_access_key_id",
    "aws_secret_access_key",
    "aws_session_token",
    "credential_process",
    "credential_source",
    "login_session",
    "role_arn",
    "source_profile",
    "sso_account_id",
    "sso_session",
    "sso_start_url",
    "web_identity_token_file",
];

/// The default files, followed by the missing session names. `profiles` is the content of the former.
pub(super) fn profile_files(profiles: &ProfileSet) -> ProfileFiles {
    let is_unnamed =
        |it: &&Profile| it.get("role_arn").is_some() && it.get("role_session_name").is_none();
    let unnamed =
        profiles.profiles().filter_map(|name| profiles.get_profile(name)).filter(is_unnamed);
    let sections = unnamed.map(|it| section(it.name(), "")).chain(web_identity(profiles));
    ProfileFiles::builder()
        .include_default_config_file(true)
        .include_default_credentials_file(true)
        .with_contents(ProfileFileKind::Credentials, sections.collect::<String>())
        .build()
}

/// The web identity variables as the selected profile, if the credential chain would use them without a session name.
fn web_identity(profiles: &ProfileSet) -> Option<String> {
    let selected = profiles.selected_profile();
    let has_credentials = |it: &Profile| CREDENTIAL_KEYS.iter().any(|key| it.get(key).is_some());
    if std::env::var_os("AWS_ROLE_SESSION_NAME").is_some()
        || profiles.get_profile(selected).is_some_and(has_credentials)
    {
        return None;
    }
    // These characters could end a value in a profile file.
    let variable =
        |name| std::env::var(name).ok().filter(|it| !it.contains(['\n', '\r', '#', ';']));
    let role = variable("AWS_ROLE_ARN")?;
    let file = variable("AWS_WEB_IDENTITY_TOKEN_FILE")?;
    Some(section(selected, &format!("role_arn = {role}\nweb_identity_token_file = {file}\n")))
}

fn section(profile: &str, settings: &str) -> String {
    format!("[{profile}]\n{settings}role_session_name = {SESSION_NAME}\n")
}
