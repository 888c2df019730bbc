//! Finds connectors and Kafka Connect workers in a shell script, for `pgoutbox import`. The script
//! is never run.
//!
//! A connector can be in any word or here-document of any command, or in environment variables.
//!
//! The lexer in `shell` rewrites a variable whose value it does not know as `${env:NAME}`.

use std::collections::HashMap;
use std::sync::LazyLock;

use regex::Regex;

use super::shell::{self, MAX_EXPANDED_BYTES, Word};
use super::{Candidate, FileContents, MAX_ITEMS, NO_LOCATION, flat, static_regex};
use crate::admin::import::options::Setting;
use crate::config::{ConfigError, Location, Scalar};

/// In Debezium's topic templates, `${routedByValue}` stands for the value of the routing column. If
/// a script does not escape it, the lexer takes it for a shell variable and rewrites it to this
/// text. This module changes it back.
const ROUTED_BY_VALUE_AS_VARIABLE: &str = "${env:routedByValue}";

/// Whether a line of `text` runs a command that is commonly used to deploy a connector.
pub(super) fn is_script(text: &str) -> bool {
    static COMMAND: LazyLock<Regex> = LazyLock::new(|| {
        static_regex(concat!(
            // The command begins a line, follows a separator outside a comment or assignment, or
            // follows `NAME=$(`.
            r"(?m)^([^#=\n]*[ \t;|&(]|[A-Za-z_]+=.?\$\()?",
            r"(curl|curl\.exe|wget|docker|podman|kubectl|kcctl|cat)[ \t]"
        ))
    });
    COMMAND.is_match(text)
}

pub(super) fn read(contents: &mut FileContents, text: &str, line: u32) -> Result<(), ConfigError> {
    let words = shell::words(text, line, MAX_ITEMS).ok_or_else(|| {
        let message = format!(
            "the script is too complex: the limits are {MAX_ITEMS} words and {} MiB of expanded \
             variables",
            MAX_EXPANDED_BYTES >> 20
        );
        ConfigError::invalid(NO_LOCATION, message)
    })?;
    contents.count_towards_limits(words.len())?;

    // A request to `…/connectors/NAME/config` has the connector's name in its URL, which is another
    // word of the same pipeline.
    let connector_names_by_pipeline: HashMap<usize, &str> = words
        .iter()
        .filter_map(|word| Some((word.pipeline_id, name_in_url(&word.text)?)))
        .collect();
    let count_before_script = contents.connectors.len();
    // Only JSON or a text of several lines can hold a connector.
    for word in words.iter().filter(|word| word.text.contains(['{', '\n'])) {
        let Some(body) = embedded_text(&word.text) else { continue };
        let count_before_word = contents.connectors.len();
        contents.read_embedded(body, word.line)?;
        for candidate in contents.connectors.iter_mut().skip(count_before_word) {
            apply_script_context(
                candidate,
                word,
                connector_names_by_pipeline.get(&word.pipeline_id).copied(),
            );
        }
    }
    read_environments(contents, &words)?;

    // A script that calls Kafka Connect's REST API without an inline connector may upload a file
    // instead.
    if contents.connectors.len() == count_before_script && text.contains("/connectors") {
        contents.unreadable.extend(words.windows(2).find_map(uploaded_file_error));
    }
    Ok(())
}

/// Returns the part of `word` that may hold a connector. A leading `-d` or `NAME=` is removed if
/// JSON follows it. Returns `None` if such a prefix is followed by a single line that is not JSON.
fn embedded_text(word: &str) -> Option<&str> {
    static LEAD: LazyLock<Regex> = LazyLock::new(|| static_regex(r"^(-d|[A-Za-z0-9_-]+=)"));
    match LEAD.find(word).and_then(|lead| word.get(lead.end()..)) {
        Some(rest) if rest.trim_start().starts_with(['{', '[']) => Some(rest),
        Some(_) if !word.contains('\n') => None,
        _ => Some(word),
    }
}

/// Returns the connector's name from a URL of the form `…/connectors/NAME/config`.
fn name_in_url(word: &str) -> Option<&str> {
    word.trim_end_matches('/').strip_suffix("/config")?.rsplit_once('/').map(|(_, name)| name)
}

/// Completes a connector that was found in `word`: gives it the `name` from the command's URL
/// unless it has one, restores `${routedByValue}`, and adds assumptions that say how the script's
/// variables were interpreted.
fn apply_script_context(candidate: &mut Candidate, word: &Word, name: Option<&str>) {
    if let Some(name) = name {
        candidate.options.set_default(Setting::implied("name", name));
    }
    if !word.substituted_variables.is_empty() {
        let names: Vec<&str> = word.substituted_variables.iter().map(String::as_str).collect();
        let names = names.join("`, `");
        candidate.assumptions.push(format!("The script's own values were used for `{names}`."));
    }
    let settings = candidate.options.settings.iter_mut();
    for setting in settings.filter(|setting| setting.value.contains(ROUTED_BY_VALUE_AS_VARIABLE)) {
        setting.value = setting.value.replace(ROUTED_BY_VALUE_AS_VARIABLE, "${routedByValue}");
        candidate.assumptions.push(format!(
            "`${{routedByValue}}` in `{}` is kept, although the script does not protect it from \
             the shell, which would remove it. Compare the topics with the running connector's.",
            setting.name
        ));
    }
}

/// Looks for a connector or worker in the variables of each `docker run -e NAME=VALUE`, and in
/// those that the script sets for itself.
fn read_environments(contents: &mut FileContents, words: &[Word]) -> Result<(), ConfigError> {
    let mut script_variables = Vec::new();
    for command in words.chunk_by(|a, b| a.pipeline_id == b.pipeline_id) {
        let variables: Vec<Scalar> = command.iter().filter_map(parse_assignment).collect();
        if command.iter().any(|word| word.text == "run") {
            // The image is taken to be the last word that contains "connect" and is not an
            // assignment. It must also have a slash, as in `debezium/connect`.
            let mut texts = command.iter().map(|word| word.text.as_str());
            let image = texts.rfind(|text| text.contains("connect") && !text.contains('='));
            flat::add_if_recognized(
                contents,
                &variables,
                image.filter(|image| image.contains('/')),
            )?;
        } else {
            let is_relevant = |entry: &Scalar| {
                entry.path.starts_with("DEBEZIUM_") || entry.path.starts_with("CONNECT_")
            };
            script_variables.extend(variables.into_iter().filter(is_relevant));
        }
    }
    let image = None;
    flat::add_if_recognized(contents, &script_variables, image)
}

/// Parses `NAME=VALUE` or `--env=NAME=VALUE`. The result's `path` is the name.
fn parse_assignment(word: &Word) -> Option<Scalar> {
    let (name, value) = word.text.strip_prefix("--env=").unwrap_or(&word.text).split_once('=')?;
    let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.'));
    let location = Location { line: word.line, column: 1 };
    let text = value.replace(ROUTED_BY_VALUE_AS_VARIABLE, "${routedByValue}");
    is_name.then(|| Scalar { path: name.to_owned(), text, location })
}

/// If two adjacent words contain curl's `-d @FILE`, returns an error that tells the user to import
/// that file.
fn uploaded_file_error(pair: &[Word]) -> Option<ConfigError> {
    let [option, word] = pair else { return None };
    let is_data = ["-d", "--data", "--json"].iter().any(|it| option.text.starts_with(it));
    let file = match word.text.strip_prefix("-d@") {
        Some(file) => file,
        None if is_data => word.text.strip_prefix('@')?,
        None => return None,
    };
    let message = format!("the script reads the connector from `{file}`: import that file instead");
    // The file `-` is standard input.
    (file != "-").then(|| ConfigError::invalid(Location { line: word.line, column: 1 }, message))
}
