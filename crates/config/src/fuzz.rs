//! Provides the fuzz target for the configuration parser, which `fuzz/` and `tests/fuzz.rs` run,
//! and helpers with which other fuzz targets build configurations.
//!
//! Any input must yield an error or a configuration that survives a round trip through `config
//! show`. Neither the error nor that output may reveal a secret.

use std::io;
use std::path::{Path, PathBuf};

use super::expand::ParseContext;
use super::{Config, route, yaml};

/// The content of every file that a configuration references. Finding it in the output shows a
/// leak.
const SECRET_FILE_CONTENT: &str = "hush-hush";

/// Parses a configuration with an empty environment and without disk access.
pub fn parse(text: &str) -> Result<Config, String> {
    let config = Config::parse_with(text, /* file */ None, &|_variable| None, &read_fake_file);
    config.map_err(|error| error.to_string())
}

fn read_fake_file(_: &Path) -> io::Result<String> {
    Ok(SECRET_FILE_CONTENT.to_owned())
}

/// Returns a copy of `config` with the `routes` section of the YAML `text`, or `None` if that is
/// invalid. This is about a hundred times faster than parsing a whole configuration.
pub fn with_routes(config: &Config, text: &str) -> Option<Config> {
    let base_dir = PathBuf::new();
    let context = ParseContext::new(&|_variable| None, &read_fake_file, base_dir);
    let root = yaml::parse(text, &context).ok()?;
    // Each sink's settings are wrapped in `Some`, because `None` stands for an invalid sink.
    let sinks = Vec::from_iter(config.sinks.iter().cloned().map(|(name, sink)| (name, Some(sink))));
    let root_fields = root.map_with_any_keys().ok()?;
    let tables = config.source.table_configs();
    let routes =
        route::parse_routes(&root_fields, &sinks, &tables, &route::POSTGRES_DEFAULTS).ok()?;
    Some(Config { routes, ..config.clone() })
}

/// Whether `text` uses `${file:…}` for a setting other than a password or a token. An error may
/// quote such a value.
fn reads_non_secret_from_file(text: &str) -> bool {
    // Every piece but the last is the text before a file reference, and so ends with the key of
    // that setting.
    let mut prefixes: Vec<&str> = text.split("${file:").collect();
    prefixes.pop();
    let ends_with_secret_key =
        |text: &str| text.ends_with("password: ") || text.ends_with("token: ");
    prefixes.iter().any(|text| !ends_with_secret_key(text.trim_end_matches(['"', '\''])))
}

/// Parses `bytes` as a configuration, and panics if a secret leaks or the round trip changes the
/// result.
pub fn configuration(bytes: &[u8]) {
    let text = &*String::from_utf8_lossy(bytes);
    // An input that contains the secret itself would be mistaken for a leak.
    if text.contains(SECRET_FILE_CONTENT) {
        return;
    }
    match parse(text) {
        Err(error) => assert!(
            !error.contains(SECRET_FILE_CONTENT) || reads_non_secret_from_file(text),
            "{error}"
        ),
        Ok(Config { redacted_yaml: printed, .. }) => {
            assert!(!printed.contains(SECRET_FILE_CONTENT), "{printed}");
            let reparsed = parse(&printed).unwrap_or_else(|error| panic!("{error}:\n{printed}"));
            assert_eq!(reparsed.redacted_yaml, printed);
        }
    }
}
