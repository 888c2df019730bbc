//! What the connection string leaves out: libpq's environment variables and service files say it (PostgreSQL
//! manual, "Environment Variables" and "The Connection Service File").

use std::path::Path;
use std::{fs, io};

use super::conninfo::Pairs;
use crate::primitives::failure::Failure;

/// libpq's variables for the keys that the relay honors, and for those that it must not ignore without a warning: they
/// decide on security, or on which server is reached.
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

/// `own`, the pairs of a connection string, behind the ones that they override: those of the environment, and of
/// the service that is named.
pub(super) fn complete(
    own: Pairs,
    environment: &dyn Fn(&str) -> Option<String>,
) -> Result<Pairs, Failure> {
    let variable = |(name, key): &(&str, &str)| {
        let value = environment(name).filter(|value| !value.is_empty())?;
        Some(((*key).to_owned(), value))
    };
    let mut pairs = Pairs::new();
    // The predecessor of `PGSSLMODE`.
    if environment("PGREQUIRESSL").is_some_and(|value| value.starts_with('1')) {
        pairs.push(("sslmode".to_owned(), "require".to_owned()));
    }
    pairs.extend(VARIABLES.iter().filter_map(variable));
    let last = |key: &str| {
        let named = pairs.iter().chain(&own).rfind(|(known, _)| known == key);
        named.map(|(_, value)| value.clone())
    };
    if let Some(name) = last("service") {
        let place = |name: &str, file: &str| Some(format!("{}/{file}", environment(name)?));
        let of_user = last("servicefile").or_else(|| place("HOME", ".pg_service.conf"));
        let of_system = place("PGSYSCONFDIR", "pg_service.conf");
        pairs.extend(service(&name, &[of_user, of_system])?);
    }
    pairs.extend(own);
    if let Some(home) = environment("HOME") {
        pairs.extend(usual_files(&pairs, &home));
    }
    Ok(pairs)
}

/// The environment variable that sets `key`.
pub(super) fn variable(key: &str) -> Option<&'static str> {
    VARIABLES.iter().find(|(_, it)| *it == key).map(|(name, _)| *name)
}

/// The files in `~/.postgresql` that exist and that `pairs` do not replace.
fn usual_files(pairs: &Pairs, home: &str) -> Pairs {
    let given = |key: &str| {
        let pair = pairs.iter().rfind(|(known, _)| known == key);
        pair.map(|(_, value)| value.clone()).filter(|value| !value.is_empty())
    };
    let file = |key: &str, name: &str| {
        let usual = format!("{home}/.postgresql/{name}");
        let path = given(key).or_else(|| Path::new(&usual).exists().then_some(usual))?;
        Some((key.to_owned(), path))
    };
    let mut files = Pairs::new();
    if let (Some(certificate), Some(key)) =
        (file("sslcert", "postgresql.crt"), file("sslkey", "postgresql.key"))
    {
        files.extend([certificate, key]);
    }
    // The usual revocation list belongs to a root file.
    if let Some(root) = file("sslrootcert", "root.crt").filter(|(_, path)| path != "system") {
        files.push(root);
        files.extend(file("sslcrl", "root.crl").filter(|_| given("sslcrldir").is_none()));
    }
    files.retain(|(key, _)| given(key).is_none());
    files
}

/// The pairs of a service, from the first of the files that has it.
fn service(name: &str, files: &[Option<String>]) -> Result<Pairs, Failure> {
    for file in files.iter().flatten() {
        match fs::read_to_string(file) {
            Ok(text) => {
                if let Some(pairs) = section(&text, name) {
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

/// The lines `key=value` below `[name]`.
pub(super) fn section(text: &str, name: &str) -> Option<Pairs> {
    let mut lines = text.lines().map(str::trim);
    lines.find(|line| {
        line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) == Some(name)
    })?;
    let lines = lines.take_while(|line| !line.starts_with('['));
    let pairs = lines.filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
    Some(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(pairs: &[(&str, &str)]) -> Pairs {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn the_string_overrides_its_service_and_that_the_environment() {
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
        let found = complete(pairs(&[("service", "shop"), ("user", "me")]), &environment).unwrap();
        let expected =
            [("host", "away"), ("host", "db"), ("user", "u"), ("service", "shop"), ("user", "me")];
        assert_eq!(found, pairs(&expected));

        let missing = complete(pairs(&[("service", "shops")]), &environment).unwrap_err();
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
            let found = complete(Vec::new(), &environment).unwrap();
            found.into_iter().map(|(key, _)| key).collect::<Vec<_>>()
        };
        assert!(keys().is_empty());
        // A certificate is of no use without its key.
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
