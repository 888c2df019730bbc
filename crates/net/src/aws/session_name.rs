//! Supplies a constant STS role session name wherever the user's profiles and environment set none.
//!
//! The SDK would derive a name from the time of each lookup. The name is part of the principal, and
//! MSK refuses to re-authenticate a connection as another principal. The SDK has no option for a
//! default name, so the credential lookup gives it an additional, in-memory profile file that sets
//! `role_session_name`.

#![expect(deprecated, reason = "the replacements are in a crate that is not a direct dependency")]

use aws_config::profile::profile_file::{ProfileFileKind, ProfileFiles};
use aws_config::profile::{Profile, ProfileSet};

const SESSION_NAME: &str = "pgoutbox";

/// A profile with one of these keys has its own credentials. The SDK prefers them to a *web
/// identity*, which is a role and an OIDC token that the environment supplies in `AWS_ROLE_ARN` and
/// `AWS_WEB_IDENTITY_TOKEN_FILE`.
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

/// Returns the profile files for the SDK to load: the default files, and an in-memory file that
/// adds the missing session names. `profiles` is the parsed content of the default files.
pub(super) fn profile_files(profiles: &ProfileSet) -> ProfileFiles {
    let lacks_session_name = |profile: &&Profile| {
        profile.get("role_arn").is_some() && profile.get("role_session_name").is_none()
    };
    let unnamed = profiles
        .profiles()
        .filter_map(|name| profiles.get_profile(name))
        .filter(lacks_session_name);
    let no_other_settings = "";
    let sections = unnamed
        .map(|profile| section(profile.name(), no_other_settings))
        .chain(web_identity_section(profiles));
    ProfileFiles::builder()
        .include_default_config_file(true)
        .include_default_credentials_file(true)
        .with_contents(ProfileFileKind::Credentials, sections.collect::<String>())
        .build()
}

/// Returns a section that copies `AWS_ROLE_ARN` and `AWS_WEB_IDENTITY_TOKEN_FILE` into the selected
/// profile, so that the web identity gets the session name too.
///
/// Returns `None` if the environment already names the session, if either variable is unusable, or
/// if the selected profile has its own credentials, which the SDK prefers to these variables.
fn web_identity_section(profiles: &ProfileSet) -> Option<String> {
    let selected = profiles.selected_profile();
    let has_credentials =
        |profile: &Profile| CREDENTIAL_KEYS.iter().any(|key| profile.get(key).is_some());
    if std::env::var_os("AWS_ROLE_SESSION_NAME").is_some()
        || profiles.get_profile(selected).is_some_and(has_credentials)
    {
        return None;
    }
    // A value is not copied if it has a character that could end it early in a profile file.
    let variable =
        |name| std::env::var(name).ok().filter(|it| !it.contains(['\n', '\r', '#', ';']));
    let role = variable("AWS_ROLE_ARN")?;
    let file = variable("AWS_WEB_IDENTITY_TOKEN_FILE")?;
    Some(section(selected, &format!("role_arn = {role}\nweb_identity_token_file = {file}\n")))
}

/// Formats a profile's section with the session name. `settings` holds any further lines.
fn section(profile: &str, settings: &str) -> String {
    format!("[{profile}]\n{settings}role_session_name = {SESSION_NAME}\n")
}
