//! Whatever stands in a connection string or in libpq's files is an error or understood, and no secret gets out:
//! `fuzz/` and `tests/fuzz.rs` try it.

use std::slice;

use tokio::time::Instant;

use super::conninfo::url::is_parameter;
use super::settings::Settings;
use super::{conninfo, defaults, passfile};
use crate::primitives::failure::Failure;

/// Each line is one string.
pub fn connection_string(bytes: &[u8]) {
    for line in String::from_utf8_lossy(bytes).lines() {
        if let Some(Ok(settings)) = parse(line) {
            is_understood(&settings);
        }
        hides_password(line);
    }
}

/// Without the environment; `None` if a file would be read.
fn parse(text: &str) -> Option<Result<Settings, Failure>> {
    let pairs = conninfo::pairs(text).unwrap_or_default();
    let names_file = pairs.iter().any(|(key, _)| key == "service");
    (!names_file).then(|| Settings::complete(text, None, &|_| None))
}

fn is_understood(settings: &Settings) {
    let url = settings.url();
    let again = parse(&url).expect("no service").unwrap_or_else(|error| panic!("{url}: {error}"));
    let mut public = Settings { password: None, ..settings.clone() };
    public.encryption.identity.iter_mut().for_each(|identity| identity.key_password = None);
    assert_eq!(again, public, "{url}");
    assert!(Instant::now().checked_add(settings.connect_timeout).is_some(), "{url}");
}

/// A password is in no message, whatever is in it and was not escaped.
fn hides_password(text: &str) {
    if text.contains("hush") {
        return;
    }
    let middle = text.char_indices().nth(text.chars().count() / 2).map_or(0, |(at, _)| at);
    let (before, after) = text.split_at(middle);
    let url = format!("postgres://relay:{before}hush{after}@db/shop");
    // With `?user=` or the like in the password, this is a valid URL that means something else.
    let is_known = |it: &str| it.split_once('=').is_some_and(|(key, _)| is_parameter(key));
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

/// A password file, and a service file.
pub fn libpq_files(bytes: &[u8]) {
    let text = &*String::from_utf8_lossy(bytes);
    let settings = Settings::complete("host=db user=relay dbname=shop", None, &|_| None);
    let settings = settings.expect("a connection string");
    if let Some(password) = passfile::find(text, &settings) {
        let escaped = password.expose().replace('\\', r"\\");
        let line = format!("db:5432:shop:relay:{escaped}");
        assert_eq!(passfile::find(&line, &settings), Some(password), "{line}");
    }
    for (key, value) in defaults::section(text, "shop").unwrap_or_default() {
        let line = format!("[shop]\n{key}={value}");
        let again = defaults::section(&line, "shop");
        assert_eq!(again.as_deref(), Some(slice::from_ref(&(key, value))), "{line}");
    }
}
