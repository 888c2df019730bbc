//! Any text is an error or a configuration that `config show` gives back, and no secret gets out: `fuzz/` and
//! `tests/fuzz.rs` try it.

use std::io;
use std::path::{Path, PathBuf};

use super::expand::Expander;
use super::{Config, route, yaml};

/// What every file holds that a configuration refers to.
const CONTENT: &str = "hush-hush";

/// Without the environment and without the disk.
pub(crate) fn parse(text: &str) -> Result<Config, String> {
    let config = Config::parse_with(text, None, &|_| None, &read);
    config.map_err(|error| error.to_string())
}

fn read(_: &Path) -> io::Result<String> {
    Ok(CONTENT.to_owned())
}

/// `config` with the `routes` of this text, if they can be read: that takes a hundredth of the time.
pub(crate) fn with_routes(config: &Config, text: &str) -> Option<Config> {
    let expander = Expander::new(&|_| None, &read, PathBuf::new());
    let root = yaml::parse(text, &expander).ok()?;
    let sinks = Vec::from_iter(config.sinks.iter().cloned().map(|(name, sink)| (name, Some(sink))));
    let routes = route::routes(&root.open().ok()?, &sinks, &route::POSTGRES).ok()?;
    Some(Config { routes, ..config.clone() })
}

/// Whether anything but a secret comes from a file: an error may quote a name.
fn has_names(text: &str) -> bool {
    let mut before: Vec<&str> = text.split("${file:").collect();
    before.pop();
    let is_secret = |text: &str| text.ends_with("password: ") || text.ends_with("token: ");
    before.iter().any(|text| !is_secret(text.trim_end_matches(['"', '\''])))
}

pub fn configuration(bytes: &[u8]) {
    let text = &*String::from_utf8_lossy(bytes);
    if text.contains(CONTENT) {
        return;
    }
    match parse(text) {
        Err(error) => assert!(!error.contains(CONTENT) || has_names(text), "{error}"),
        Ok(Config { shown, .. }) => {
            assert!(!shown.contains(CONTENT), "{shown}");
            let again = parse(&shown).unwrap_or_else(|error| panic!("{error}:\n{shown}"));
            assert_eq!(again.shown, shown);
        }
    }
}
