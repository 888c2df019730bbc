//! The password in libpq's password file (PostgreSQL manual, "The Password File").

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{env, fs, io};

use tracing::warn;

use super::settings::{Host, Settings};
use crate::config::Secret;
use crate::primitives::shell;

/// Where a server of the list has its socket unless somebody says otherwise; the file calls that `localhost`.
const USUAL_DIRECTORIES: [&str; 2] = ["/var/run/postgresql", "/tmp"];

/// The password for the first server of `settings`. The file is read each time, so that it may change. As with
/// libpq, one that others may read does not count.
pub(super) fn password(settings: &Settings) -> Option<Secret> {
    let usual = || Some(env::home_dir()?.join(".pgpass"));
    let path = settings.passfile.clone().or_else(usual)?;
    match read(&path) {
        Ok(text) => find(&text, settings),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            let fix = format!("`{}`", shell::command(["chmod", "0600", &path.to_string_lossy()]));
            warn!(path = %path.display(), %error, fix, "ignoring the password file");
            None
        }
    }
}

fn read(path: &Path) -> io::Result<String> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    if metadata.permissions().mode() & 0o077 != 0 {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the file has group or world access",
        ));
    }
    fs::read_to_string(path)
}

/// The password in the first line that fits: `host:port:database:user:password`, where `*` fits anything.
pub(super) fn find(text: &str, settings: &Settings) -> Option<Secret> {
    let host = match &settings.host {
        Host::Unix(path) if USUAL_DIRECTORIES.iter().any(|usual| path == Path::new(usual)) => {
            "localhost".to_owned()
        }
        host => host.to_string(),
    };
    let wanted = [&host, &settings.port.to_string(), &settings.dbname, &settings.user];
    let lines = text.lines().filter(|line| !line.starts_with('#')).map(fields);
    let mut passwords = lines.filter_map(|mut fields| {
        let password = fields.pop()?;
        let fits = fields.len() == wanted.len()
            && fields.iter().zip(wanted).all(|(field, wanted)| field == "*" || field == wanted);
        fits.then_some(password)
    });
    passwords.next().map(Secret::new)
}

/// The five fields of a line, or fewer; `\` stands before a `:` or `\` that belongs to a field.
fn fields(line: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut chars = line.chars();
    while let Some(char) = chars.next() {
        match char {
            '\\' => field.extend(chars.next()),
            ':' if fields.len() < 4 => fields.push(std::mem::take(&mut field)),
            char => field.push(char),
        }
    }
    fields.push(field);
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str, url: &str) -> Option<String> {
        let settings = Settings::parse(url, None).unwrap();
        find(text, &settings).map(|password| password.expose().to_owned())
    }

    #[test]
    fn the_first_line_that_fits_has_the_password() {
        let file = "# a:5432:d:u:no\nbroken\na:5433:d:u:one\n*:5432:d:u:t\\:w\\\\o:\na:*:*:*:three\n\
                    \\:\\:1:5432:d:u:six\nlocalhost:5432:d:v:local";
        assert_eq!(found(file, "postgres://u@a:5433/d").as_deref(), Some("one"));
        assert_eq!(found(file, "postgres://u@a/d").as_deref(), Some("t:w\\o:"));
        assert_eq!(found(file, "postgres://u@a/e").as_deref(), Some("three"));
        assert_eq!(
            found(file, "postgres://v@/d?host=/var/run/postgresql").as_deref(),
            Some("local")
        );
        assert_eq!(found(file, "postgres://u@b/e"), None);
    }

    #[test]
    fn a_file_that_others_may_read_does_not_count() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("passwords");
        fs::write(&file, "*:*:*:*:hush").unwrap();
        let url = format!("host=a user=u passfile={}", file.display());
        let settings = Settings::parse(&url, None).unwrap();
        for (mode, is_used) in [(0o600, true), (0o640, false), (0o604, false)] {
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(password(&settings).is_some(), is_used, "{mode:o}");
        }
    }
}
