//! Provides the fuzz targets for connection strings and libpq's files, which `fuzz/` and
//! `tests/fuzz.rs` run.
//!
//! Every input must either be rejected or survive a round trip, and no password may appear in any
//! output.

use std::slice;

use pgoutbox_config::conninfo;
use pgoutbox_config::conninfo::url::is_known_parameter;
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use super::settings::Settings;
use super::{defaults, passfile};

/// Fuzzes the parser with each line of `bytes`, first as a connection string and then as the
/// password within one.
pub fn connection_string(bytes: &[u8]) {
    for line in String::from_utf8_lossy(bytes).lines() {
        if let Some(Ok(settings)) = parse(line) {
            assert_round_trip(&settings);
        }
        assert_password_is_hidden(line);
    }
}

/// Parses `text` with an empty environment. Returns `None` if it names a service, because that
/// would read a file.
fn parse(text: &str) -> Option<Result<Settings, Failure>> {
    let pairs = conninfo::parse_pairs(text).unwrap_or_default();
    let names_file = pairs.iter().any(|(key, _)| key == "service");
    let separate_password = None;
    (!names_file).then(|| Settings::parse_with_environment(text, separate_password, &|_| None))
}

/// Asserts that `settings` survive conversion to a URL and back, except for passwords, and that
/// their timeout cannot overflow.
fn assert_round_trip(settings: &Settings) {
    let url = settings.url();
    let reparsed =
        parse(&url).expect("no service").unwrap_or_else(|error| panic!("{url}: {error}"));
    let mut without_passwords = Settings { password: None, ..settings.clone() };
    if let Some(identity) = &mut without_passwords.encryption.identity {
        identity.key_password = None;
    }
    assert_eq!(reparsed, without_passwords, "{url}");
    assert!(Instant::now().checked_add(settings.connect_timeout).is_some(), "{url}");
}

/// Uses `text` as an unescaped password in a URL, with the marker `hush` in its middle. Asserts
/// that the marker appears neither in the printed settings nor in an error.
fn assert_password_is_hidden(text: &str) {
    if text.contains("hush") {
        return;
    }

    let middle = text.char_indices().nth(text.chars().count() / 2).map_or(0, |(at, _)| at);
    let (before, after) = text.split_at(middle);
    let url = format!("postgres://relay:{before}hush{after}@db/shop");

    // If the password contains `?user=` or another known parameter, the rest of the URL is a valid
    // query. The marker is then not part of a password, and may be printed, so such an input is
    // skipped.
    let is_known =
        |parameter: &str| parameter.split_once('=').is_some_and(|(key, _)| is_known_parameter(key));
    if url.split_once('?').is_some_and(|(_, query)| query.split('&').all(is_known)) {
        return;
    }

    let shown = match parse(&url) {
        Some(Ok(settings)) => format!("{settings} {settings:?} {}", settings.url()),
        Some(Err(failure)) => format!("{failure} {failure:?}"),
        None => return,
    };
    assert!(!shown.contains("hush"), "{url}: {shown}");
}

/// Parses `bytes` as a password file and as a service file. Each value that is found must survive
/// being written and parsed again.
pub fn libpq_files(bytes: &[u8]) {
    let text = &*String::from_utf8_lossy(bytes);
    let settings =
        Settings::parse_with_environment("host=db user=relay dbname=shop", None, &|_| None);
    let settings = settings.expect("a connection string");
    if let Some(password) = passfile::find(text, &settings) {
        let escaped = password.expose().replace('\\', r"\\");
        let line = format!("db:5432:shop:relay:{escaped}");
        assert_eq!(passfile::find(&line, &settings), Some(password), "{line}");
    }

    for (key, value) in defaults::parse_service_section(text, "shop").unwrap_or_default() {
        let line = format!("[shop]\n{key}={value}");
        let reparsed = defaults::parse_service_section(&line, "shop");
        assert_eq!(reparsed.as_deref(), Some(slice::from_ref(&(key, value))), "{line}");
    }
}
