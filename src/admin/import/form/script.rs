//! Shell scripts: a connector can be in any word or here-document, whichever command receives it.

use std::collections::HashMap;
use std::sync::LazyLock;

use regex::Regex;

use super::shell::{self, MAX_EXPANDED, Word};
use super::{Candidate, Contents, MAX_ITEMS, NOWHERE, flat, pattern};
use crate::admin::import::options::Setting;
use crate::config::{ConfigError, Location, Scalar};

/// The group of Debezium's default `route.topic.regex`, after a shell has taken it for a variable.
const EXPANDED_GROUP: &str = "${env:routedByValue}";

pub(super) fn is_script(text: &str) -> bool {
    static COMMAND: LazyLock<Regex> = LazyLock::new(|| {
        pattern(concat!(
            r"(?m)^([^#=\n]*[ \t;|&(]|[A-Za-z_]+=.?\$\()?",
            r"(curl|curl\.exe|wget|docker|podman|kubectl|kcctl|cat)[ \t]"
        ))
    });
    COMMAND.is_match(text)
}

pub(super) fn read(found: &mut Contents, text: &str, line: u32) -> Result<(), ConfigError> {
    let words = shell::words(text, line, MAX_ITEMS).ok_or_else(|| {
        let message = format!(
            "the script is too complex: the limits are {MAX_ITEMS} words and {} MiB of expanded \
             variables",
            MAX_EXPANDED >> 20
        );
        ConfigError::invalid(NOWHERE, message)
    })?;
    found.count(words.len())?;
    let names: HashMap<usize, &str> =
        words.iter().filter_map(|word| Some((word.command, name_in_url(&word.text)?))).collect();
    let before = found.connectors.len();
    for word in words.iter().filter(|word| word.text.contains(['{', '\n'])) {
        let Some(body) = body(&word.text) else { continue };
        let known = found.connectors.len();
        found.nested(body, word.line)?;
        for candidate in found.connectors.iter_mut().skip(known) {
            complete(candidate, word, names.get(&word.command).copied());
        }
    }
    environments(found, &words)?;
    if found.connectors.len() == before && text.contains("/connectors") {
        found.unreadable.extend(words.windows(2).find_map(sent_file));
    }
    Ok(())
}

/// The word without the option or variable before its JSON; `None` for a one-line assignment of other text.
fn body(word: &str) -> Option<&str> {
    static LEAD: LazyLock<Regex> = LazyLock::new(|| pattern(r"^(-d|[A-Za-z0-9_-]+=)"));
    match LEAD.find(word).and_then(|lead| word.get(lead.end()..)) {
        Some(rest) if rest.trim_start().starts_with(['{', '[']) => Some(rest),
        Some(_) if !word.contains('\n') => None,
        _ => Some(word),
    }
}

/// `…/connectors/NAME/config`
fn name_in_url(word: &str) -> Option<&str> {
    word.trim_end_matches('/').strip_suffix("/config")?.rsplit_once('/').map(|(_, name)| name)
}

fn complete(candidate: &mut Candidate, word: &Word, name: Option<&str>) {
    if let Some(name) = name {
        candidate.options.set_default(Setting::implied("name", name));
    }
    if !word.variables.is_empty() {
        let names: Vec<&str> = word.variables.iter().map(String::as_str).collect();
        let names = names.join("`, `");
        candidate.assumptions.push(format!("The script's own values were used for `{names}`."));
    }
    let settings = candidate.options.settings.iter_mut();
    for setting in settings.filter(|setting| setting.value.contains(EXPANDED_GROUP)) {
        setting.value = setting.value.replace(EXPANDED_GROUP, "${routedByValue}");
        candidate.assumptions.push(format!(
            "`${{routedByValue}}` in `{}` is kept, although the script does not protect it from \
             the shell, which would remove it. Compare the topics with the running connector's.",
            setting.name
        ));
    }
}

/// The variables of each `docker run -e NAME=VALUE`, and those that the script sets for itself.
fn environments(found: &mut Contents, words: &[Word]) -> Result<(), ConfigError> {
    let mut own = Vec::new();
    for command in words.chunk_by(|a, b| a.command == b.command) {
        let variables: Vec<Scalar> = command.iter().filter_map(variable).collect();
        if command.iter().any(|word| word.text == "run") {
            let mut texts = command.iter().map(|word| word.text.as_str());
            let image = texts.rfind(|text| text.contains("connect") && !text.contains('='));
            flat::classify(found, &variables, image.filter(|image| image.contains('/')))?;
        } else {
            own.extend(
                variables.into_iter().filter(|it| {
                    it.path.starts_with("DEBEZIUM_") || it.path.starts_with("CONNECT_")
                }),
            );
        }
    }
    flat::classify(found, &own, None)
}

fn variable(word: &Word) -> Option<Scalar> {
    let (name, value) = word.text.strip_prefix("--env=").unwrap_or(&word.text).split_once('=')?;
    let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.'));
    let location = Location { line: word.line, column: 1 };
    let text = value.replace(EXPANDED_GROUP, "${routedByValue}");
    is_name.then(|| Scalar { path: name.to_owned(), text, location })
}

/// curl's `-d @FILE`.
fn sent_file(pair: &[Word]) -> Option<ConfigError> {
    let [option, word] = pair else { return None };
    let is_data = ["-d", "--data", "--json"].iter().any(|it| option.text.starts_with(it));
    let file = word.text.strip_prefix("-d@").or(word.text.strip_prefix('@').filter(|_| is_data))?;
    let message = format!("the script reads the connector from `{file}`: import that file instead");
    (file != "-").then(|| ConfigError::invalid(Location { line: word.line, column: 1 }, message))
}
