//! Looks up a password in libpq's password file, `~/.pgpass` by default (PostgreSQL manual, "The
//! Password File"). It is used for each connection that has no other password.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{env, fs, io};

use pgoutbox_config::{Secret, text};
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::shell;

use super::settings::{Host, Settings};

/// The default directories of the server's Unix socket. A connection through one of them matches
/// `localhost` in the file.
const DEFAULT_SOCKET_DIRECTORIES: [&str; 2] = ["/var/run/postgresql", "/tmp"];

/// The permission bits that give the group or other users access to a file.
const GROUP_AND_WORLD_ACCESS: u32 = 0o077;

/// Returns the password for the first server of `settings`. The file is read on each call, so that
/// changes take effect. As in libpq, it is ignored if other users have access to it.
pub(super) fn password(settings: &Settings) -> Option<Secret> {
    let default_path = || Some(env::home_dir()?.join(".pgpass"));
    let path = settings.passfile.clone().or_else(default_path)?;
    match read_private_file(&path) {
        Ok(text) => find(&text, settings),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            let fix = unusable_file_fix(&path, &error);
            warn!(path = %path.display(), %error, fix, "ignoring the password file");
            None
        }
    }
}

fn read_private_file(path: &Path) -> io::Result<String> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    if metadata.permissions().mode() & GROUP_AND_WORLD_ACCESS != 0 {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the file has group or world access",
        ));
    }
    text::read(path)
}

fn unusable_file_fix(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            format!("`{}`", shell::command(["chmod", "0600", &path.to_string_lossy()]))
        }
        io::ErrorKind::InvalidData => "save the file as UTF-8".to_owned(),
        _ => "check that the path names a regular file".to_owned(),
    }
}

/// Returns the password of the first line in `text` that matches `settings`. A line is
/// `host:port:database:user:password`, and `*` matches any value. The password is the whole rest
/// of the line, whereas libpq ends it at an unescaped colon.
pub(super) fn find(text: &str, settings: &Settings) -> Option<Secret> {
    let host = match &settings.host {
        Host::Unix(path)
            if DEFAULT_SOCKET_DIRECTORIES
                .iter()
                .any(|default_path| path == Path::new(default_path)) =>
        {
            "localhost".to_owned()
        }
        host => host.to_string(),
    };
    let wanted = [&host, &settings.port.to_string(), &settings.dbname, &settings.user];
    let password_of = |line| {
        let mut rest = line;
        for value in wanted {
            rest = strip_matching_field(rest, value)?;
        }
        Some(Secret::new(unescape(rest)))
    };
    text.lines().filter(|line| !line.starts_with('#')).find_map(password_of)
}

/// Returns what follows the first field of `line` and its colon, if that field matches `value`.
/// Only a bare `*` is a wildcard: `\*` stands for an asterisk.
fn strip_matching_field<'a>(line: &'a str, value: &str) -> Option<&'a str> {
    let mut is_escaped = false;
    let (field, rest) = line.split_once(|char| {
        let ends_field = char == ':' && !is_escaped;
        is_escaped = char == '\\' && !is_escaped;
        ends_field
    })?;
    (field == "*" || unescape(field) == value).then_some(rest)
}

/// Replaces each backslash and the next character with that character.
fn unescape(field: &str) -> String {
    let mut text = String::new();
    let mut chars = field.chars();
    while let Some(char) = chars.next() {
        match char {
            '\\' => text.extend(chars.next()),
            char => text.push(char),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn password_for(text: &str, url: &str) -> Option<String> {
        let settings = Settings::parse(url, /* password */ None).unwrap();
        find(text, &settings).map(|password| password.expose().to_owned())
    }

    #[test]
    fn the_first_matching_line_supplies_the_password() {
        // The lines are a comment, a malformed line, an exact entry, an entry for any host with the
        // escaped password `t:w\o:`, a catch-all for the host `a`, an entry for the escaped
        // address `::1`, and one for `localhost`.
        let file = "# a:5432:d:u:no\nbroken\na:5433:d:u:one\n*:5432:d:u:t\\:w\\\\o:\na:*:*:*:three\n\
                    \\:\\:1:5432:d:u:six\nlocalhost:5432:d:v:local";
        assert_eq!(password_for(file, "postgres://u@a:5433/d").as_deref(), Some("one"));
        assert_eq!(password_for(file, "postgres://u@a/d").as_deref(), Some("t:w\\o:"));
        assert_eq!(password_for(file, "postgres://u@a/e").as_deref(), Some("three"));
        assert_eq!(
            password_for(file, "postgres://v@/d?host=/var/run/postgresql").as_deref(),
            Some("local")
        );
        assert_eq!(password_for(file, "postgres://u@b/e"), None);
    }

    #[test]
    fn an_escaped_asterisk_matches_only_an_asterisk() {
        let file =
            "\\*:*:*:*:host\n*:\\*:*:*:port\n*:*:\\*:*:database\n*:*:*:\\*:user\n*:*:*:*:any";
        assert_eq!(password_for(file, "host=a dbname=d user=u").as_deref(), Some("any"));
        assert_eq!(password_for(file, "host=a dbname=* user=u").as_deref(), Some("database"));
        assert_eq!(password_for(file, "host=a dbname=d user=*").as_deref(), Some("user"));
    }

    #[test]
    fn only_an_unescaped_colon_before_the_password_ends_a_field() {
        let file = r"*:*:d\:1:u\\:a:b\:c";
        let url = "postgres://u%5C@a/d%3A1";
        assert_eq!(password_for(file, url).as_deref(), Some("a:b:c"));
    }

    #[test]
    fn a_file_that_other_users_can_read_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("passwords");
        fs::write(&file, "*:*:*:*:hush").unwrap();
        let url = format!("host=a user=u passfile={}", file.display());
        let settings = Settings::parse(&url, /* password */ None).unwrap();
        for (mode, is_used) in [(0o600, true), (0o640, false), (0o604, false)] {
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(password(&settings).is_some(), is_used, "{mode:o}");
        }
    }

    #[test]
    fn the_fix_for_an_unusable_file_matches_the_cause() {
        let fix_for = |path: &Path| unusable_file_fix(path, &read_private_file(path).unwrap_err());
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(fix_for(dir.path()), "check that the path names a regular file");

        let file = dir.path().join("passwords");
        fs::write(&file, b"*:*:*:*:\xff").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(fix_for(&file), format!("`chmod 0600 {}`", file.display()));

        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(fix_for(&file), "save the file as UTF-8");
    }
}
