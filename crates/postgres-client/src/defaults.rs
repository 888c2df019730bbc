//! Fills in the parameters that a connection string omits, as libpq does. They come from the
//! environment, a service file and `~/.postgresql` (PostgreSQL manual, "Environment Variables" and
//! "The Connection Service File").

use std::io;
use std::path::Path;

use pgoutbox_config::conninfo::Pairs;
use pgoutbox_config::text;
use pgoutbox_primitives::failure::Failure;

/// Maps libpq's environment variables to their keys. Besides those that the relay supports, it
/// lists those that affect security or the choice of server, so that they are rejected instead
/// of ignored.
const VARIABLES: [(&str, &str); 29] = [
    ("PGHOST", "host"),
    ("PGPORT", "port"),
    ("PGUSER", "user"),
    ("PGPASSWORD", "password"),
    ("PGDATABASE", "dbname"),
    ("PGCONNECT_TIMEOUT", "connect_timeout"),
    ("PGAPPNAME", "application_name"),
    ("PGOPTIONS", "options"),
    ("PGSSLMODE", "sslmode"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLKEY", "sslkey"),
    ("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGTARGETSESSIONATTRS", "target_session_attrs"),
    ("PGPASSFILE", "passfile"),
    ("PGSERVICE", "service"),
    ("PGSERVICEFILE", "servicefile"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLCERTMODE", "sslcertmode"),
    ("PGSSLSNI", "sslsni"),
    ("PGSSLMAXPROTOCOLVERSION", "ssl_max_protocol_version"),
    ("PGREQUIREAUTH", "require_auth"),
    ("PGREQUIREPEER", "requirepeer"),
    ("PGGSSENCMODE", "gssencmode"),
    ("PGMINPROTOCOLVERSION", "min_protocol_version"),
    ("PGHOSTADDR", "hostaddr"),
];

/// Adds the defaults to `explicit`, the pairs of a connection string. `environment` looks up a
/// variable.
///
/// A later pair overrides an earlier one, so the result has the environment first, then the
/// service, and then `explicit`. Default TLS files follow for the keys that are still unset.
pub(super) fn with_defaults(
    explicit: Pairs,
    environment: &dyn Fn(&str) -> Option<String>,
) -> Result<Pairs, Failure> {
    let read_variable = |(name, key): &(&str, &str)| {
        let value = environment(name).filter(|value| !value.is_empty())?;
        Some(((*key).to_owned(), value))
    };
    let mut pairs = Pairs::new();
    // `PGREQUIRESSL` is the deprecated predecessor of `PGSSLMODE`, which overrides it.
    if environment("PGREQUIRESSL").is_some_and(|value| value.starts_with('1')) {
        pairs.push(("sslmode".to_owned(), "require".to_owned()));
    }
    pairs.extend(VARIABLES.iter().filter_map(read_variable));

    let effective_value = |key: &str| {
        let named = pairs.iter().chain(&explicit).rfind(|(known, _)| known == key);
        named.map(|(_, value)| value.clone())
    };
    if let Some(name) = effective_value("service") {
        let file_in = |directory_variable: &str, file: &str| {
            Some(format!("{}/{file}", environment(directory_variable)?))
        };
        let user_file =
            effective_value("servicefile").or_else(|| file_in("HOME", ".pg_service.conf"));
        let system_file = file_in("PGSYSCONFDIR", "pg_service.conf");
        pairs.extend(read_service(&name, &[user_file, system_file])?);
    }

    pairs.extend(explicit);
    if let Some(home) = environment("HOME") {
        pairs.extend(default_tls_files(&pairs, &home));
    }
    Ok(pairs)
}

/// The environment variable that sets `key`.
pub(super) fn variable_for_key(key: &str) -> Option<&'static str> {
    VARIABLES.iter().find(|(_, it)| *it == key).map(|(name, _)| *name)
}

/// Returns a pair for each default TLS file in `~/.postgresql` that exists, unless `pairs` already
/// sets its key.
fn default_tls_files(pairs: &Pairs, home: &str) -> Pairs {
    let configured = |key: &str| {
        let pair = pairs.iter().rfind(|(known, _)| known == key);
        pair.map(|(_, value)| value.clone()).filter(|value| !value.is_empty())
    };
    let configured_or_default = |key: &str, name: &str| {
        let default_path = format!("{home}/.postgresql/{name}");
        let path = configured(key)
            .or_else(|| Path::new(&default_path).exists().then_some(default_path))?;
        Some((key.to_owned(), path))
    };

    let mut files = Pairs::new();
    if let (Some(certificate), Some(key)) = (
        configured_or_default("sslcert", "postgresql.crt"),
        configured_or_default("sslkey", "postgresql.key"),
    ) {
        files.extend([certificate, key]);
    }
    // The default revocation list applies only together with a CA file, and only if no directory of
    // lists is configured. `sslrootcert=system` selects the system's CAs, and so names no file.
    if let Some(root) =
        configured_or_default("sslrootcert", "root.crt").filter(|(_, path)| path != "system")
    {
        files.push(root);
        if let Some(revocation_list) = configured_or_default("sslcrl", "root.crl")
            && configured("sslcrldir").is_none()
        {
            files.push(revocation_list);
        }
    }
    files.retain(|(key, _)| configured(key).is_none());
    files
}

/// Reads the service `name` from the first of `files` that defines it. A file is `None` if its
/// location is unknown.
fn read_service(name: &str, files: &[Option<String>]) -> Result<Pairs, Failure> {
    for file in files.iter().flatten() {
        match text::read(Path::new(file)) {
            Ok(text) => {
                if let Some(pairs) = parse_service_section(&text, name) {
                    return Ok(pairs);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                let message = format!("the service file `{file}` cannot be read");
                return Err(Failure::configuration(message).cause(error));
            }
        }
    }

    let files = files.iter().flatten().map(|file| format!("`{file}`")).collect::<Vec<_>>();
    let message = format!("service `{name}` not found in {}", files.join(" or "));
    Err(Failure::configuration(message)
        .fix(format!("add a `[{name}]` section to the service file")))
}

/// Returns the `key=value` lines of the section `[name]` of a service file, or `None` if there is
/// no such section.
pub(super) fn parse_service_section(text: &str, name: &str) -> Option<Pairs> {
    let mut lines = text.lines().map(str::trim);
    // Advance to the line after the section's header.
    lines.find(|line| {
        line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) == Some(name)
    })?;
    let lines = lines.take_while(|line| !line.starts_with('['));
    let pairs = lines.filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
    Some(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn pairs(pairs: &[(&str, &str)]) -> Pairs {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn the_connection_string_overrides_the_service_which_overrides_the_environment() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(".pg_service.conf");
        fs::write(&file, "# ours\n[other]\nhost=x\n\n[shop]\n#port=9\nhost=db\nuser=u\n[last]\n")
            .unwrap();
        let home = dir.path().to_str().unwrap();
        let environment = |name: &str| match name {
            "HOME" => Some(home.to_owned()),
            "PGHOST" => Some("away".to_owned()),
            "PGPORT" => Some(String::new()),
            _ => None,
        };
        let found =
            with_defaults(pairs(&[("service", "shop"), ("user", "me")]), &environment).unwrap();
        // The pairs are in ascending precedence: one from the environment, two from the service,
        // and the two explicit ones. The empty `PGPORT` is ignored.
        let expected =
            [("host", "away"), ("host", "db"), ("user", "u"), ("service", "shop"), ("user", "me")];
        assert_eq!(found, pairs(&expected));

        let missing = with_defaults(pairs(&[("service", "shops")]), &environment).unwrap_err();
        assert!(missing.to_string().contains("service `shops` not found"), "{missing}");
        assert!(missing.to_string().contains(home), "{missing}");
    }

    #[test]
    fn certificates_are_found_where_libpq_looks() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join(".postgresql");
        fs::create_dir(&dir).unwrap();
        let environment =
            |name: &str| (name == "HOME").then(|| home.path().to_str().unwrap().to_owned());
        let keys = || {
            let found = with_defaults(Vec::new(), &environment).unwrap();
            found.into_iter().map(|(key, _)| key).collect::<Vec<_>>()
        };
        assert!(keys().is_empty());
        // The files are added one by one. A certificate counts only with its key, and a revocation
        // list only with a CA file.
        for (name, expected) in [
            ("postgresql.crt", vec![]),
            ("postgresql.key", vec!["sslcert", "sslkey"]),
            ("root.crl", vec!["sslcert", "sslkey"]),
            ("root.crt", vec!["sslcert", "sslkey", "sslrootcert", "sslcrl"]),
        ] {
            fs::write(dir.join(name), "").unwrap();
            assert_eq!(keys(), expected, "{name}");
        }
    }
}
