//! Expands the references `${env:NAME}`, `${env:NAME:-default}` and `${file:PATH}` in configuration
//! values.
//!
//! It also splits templates into literals and placeholders. A [`Field`] calls this module whenever
//! a parser reads a scalar.
//!
//! A scalar is expanded after the YAML has been parsed. The substituted text cannot add keys and is
//! not expanded again, so a secret may contain anything, including `${`.

use std::cell::{Cell, RefCell};
use std::io;
use std::path::{Path, PathBuf};

use super::field::{Field, MIB};
use super::inspect::InspectionLog;
use super::mistakes::{LikelyMistake, LikelyMistakes};
use super::regexes::RegexCache;
use super::show::Annotations;
use super::template::parse_placeholder;
use super::{ConfigError, TemplatePart, WatchedFile, unbraced};

/// The maximum size of the text that variables and files may add to one configuration.
const MAX_EXPANDED_BYTES: usize = 64 * MIB;

/// The state that all fields share while one configuration is parsed. It supplies the values of
/// references, and collects what the parsers find along the way.
pub(super) struct ParseContext<'a> {
    /// Looks up an environment variable.
    pub(super) env: &'a dyn Fn(&str) -> Option<String>,
    pub(super) read_file: &'a dyn Fn(&Path) -> io::Result<String>,
    /// The directory against which the relative paths in the relay's own file are resolved.
    pub(super) base_dir: PathBuf,
    /// The same for each of the [`SharedFiles`](super::SharedFiles), in their order.
    pub(super) shared_dirs: Vec<PathBuf>,
    /// The files that have been read so far, which the relay watches for changes.
    pub(super) watched_files: RefCell<Vec<WatchedFile>>,
    /// The keys, defaults and secrets that the parsers have recorded for `config show`.
    pub(super) annotations: Annotations,
    /// The warnings about values that are valid, but probably not what was meant.
    pub(super) mistakes: LikelyMistakes,
    pub(super) regexes: RegexCache,
    /// The errors that an inspection has found so far. It is `None` outside an inspection.
    pub(super) inspection_log: Option<InspectionLog>,
    /// The size of the text that variables and files have added so far.
    expanded_bytes: Cell<usize>,
}

impl<'a> ParseContext<'a> {
    pub(super) fn new(
        env: &'a dyn Fn(&str) -> Option<String>,
        read: &'a dyn Fn(&Path) -> io::Result<String>,
        base: PathBuf,
    ) -> Self {
        Self {
            env,
            read_file: read,
            base_dir: base,
            shared_dirs: Vec::new(),
            watched_files: RefCell::default(),
            annotations: Annotations::default(),
            mistakes: LikelyMistakes::default(),
            regexes: RegexCache::default(),
            inspection_log: None,
            expanded_bytes: Cell::new(0),
        }
    }

    /// Expands the environment variables in `text` for `config show`.
    ///
    /// `${file:…}` is left as it is, because a file is assumed to hold a secret. A reference to an
    /// unset variable is left too. A reference is also kept if its value contains a `$`, or if
    /// a `$` directly precedes it. Substituting the value could then form a new `${…}` or `$$`,
    /// and the output would mean something else when it is parsed again.
    pub(super) fn expand_for_display(&self, text: &str) -> String {
        let mut resolved = String::new();
        let mut rest = text;
        while let Some((before, after_prefix)) = rest.split_once("${env:") {
            let Some((variable, tail)) = after_prefix.split_once('}') else { break };
            // An unset variable yields `Err`, so its reference is kept.
            let fail_if_unset = Err;
            let value = self.expand_variable(variable, fail_if_unset);
            resolved.push_str(before);
            match value {
                Ok(value) if !value.contains('$') && !before.ends_with('$') => {
                    resolved.push_str(&value);
                }
                _ => resolved.push_str(&format!("${{env:{variable}}}")),
            }
            rest = tail;
        }
        resolved + rest
    }

    /// Returns the field's text with all references expanded. Placeholders are an error, except
    /// that `${$}` is a `$`.
    pub(super) fn expand_text(&self, field: &Field<'_>) -> Result<String, ConfigError> {
        self.update_missing_braces_warning(field, unbraced::find_in_text(field));
        // The error does not quote the placeholder's name, which may be a part of a secret.
        let reject_placeholder = |name: &str| match name {
            "$" => Ok(TemplatePart::Literal("$".to_owned())),
            _ => Err(
                "only `${env:NAME}`, `${env:NAME:-default}` and `${file:PATH}` are allowed here; \
                 write a literal `${` as `${$}{`"
                    .to_owned(),
            ),
        };
        // Outside a template, a `$` needs no escape and stands for itself.
        let dollar_escape = "$";
        // Adjacent literals are merged and placeholders are rejected, so there is at most one part.
        match self.expand_parts(field, dollar_escape, reject_placeholder)?.pop() {
            Some(TemplatePart::Literal(text)) => Ok(text),
            Some(TemplatePart::Placeholder(..)) | None => Ok(String::new()),
        }
    }

    /// Parses the field as a template, in which `$$` is a literal `$`.
    pub(super) fn expand_template(
        &self,
        field: &Field<'_>,
    ) -> Result<Vec<TemplatePart>, ConfigError> {
        self.update_missing_braces_warning(field, unbraced::find_in_template(field));
        let dollar_escape = "$$";
        self.expand_parts(field, dollar_escape, parse_placeholder)
    }

    /// Sets the field's warning about a `$NAME` that lacks its braces, or clears it if `mistake` is
    /// `None`.
    ///
    /// Clearing is needed because a field can be read twice. An HTTP sink's URL is first parsed as
    /// a template, only to reject placeholders, and is then read as plain text. A warning that
    /// applies only to templates must not remain after that.
    fn update_missing_braces_warning(&self, field: &Field<'_>, mistake: Option<LikelyMistake>) {
        match mistake {
            Some(mistake) => self.mistakes.record_warning(field.location, mistake),
            None => self.mistakes.withdraw_warning(field.location),
        }
    }

    /// Parses the field as the replacement of a regular expression. Each `${name}` of a capture
    /// group becomes a placeholder. Filters such as `|lower` are not parsed here, so its list of
    /// filters is empty.
    pub(super) fn expand_replacement(
        &self,
        field: &Field<'_>,
    ) -> Result<Vec<TemplatePart>, ConfigError> {
        let dollar_escape = "$";
        self.expand_parts(field, dollar_escape, |name| {
            Ok(TemplatePart::Placeholder(name.to_owned(), Vec::new()))
        })
    }

    /// Splits the field's text into literals and placeholders. References become literals, and
    /// adjacent literals are merged.
    ///
    /// `dollar_escape` is the sequence that stands for one literal `$`. `parse_placeholder` gets
    /// the content of each `${…}` that begins with neither `env:` nor `file:`.
    fn expand_parts(
        &self,
        field: &Field<'_>,
        dollar_escape: &str,
        parse_placeholder: impl Fn(&str) -> Result<TemplatePart, String>,
    ) -> Result<Vec<TemplatePart>, ConfigError> {
        let text = field.unexpanded_text()?;
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some(dollar_index) = rest.find('$') {
            let (before, from_dollar) = rest.split_at(dollar_index);
            push_literal(&mut parts, before);
            let Some(reference) = from_dollar.strip_prefix("${") else {
                // A `$` without a brace is literal. Skip the whole escape sequence if it starts
                // here, and otherwise only the `$`.
                push_literal(&mut parts, "$");
                rest = from_dollar
                    .strip_prefix(dollar_escape)
                    .or(from_dollar.strip_prefix('$'))
                    .unwrap_or_default();
                continue;
            };

            let error_at_dollar = |message| {
                let offset = text.len() - from_dollar.len();
                ConfigError::invalid(field.location_within(offset), message)
            };
            let (inner, tail) = reference
                .split_once('}')
                .ok_or_else(|| error_at_dollar("`${` has no closing `}`".to_owned()))?;
            rest = tail;

            // An unset variable or unreadable file is an error, except that an inspection gets a
            // substitute.
            if let Some(variable) = inner.strip_prefix("env:") {
                let value =
                    self.expand_variable(variable, |reason| field.fail_or_substitute(reason));
                push_literal(&mut parts, &self.enforce_size_limit(value).map_err(error_at_dollar)?);
            } else if let Some(path) = inner.strip_prefix("file:") {
                let content = self
                    .read_and_watch_file(field.directory().join(path), path)
                    .or_else(|reason| field.fail_or_substitute(reason));
                push_literal(
                    &mut parts,
                    &self.enforce_size_limit(content).map_err(error_at_dollar)?,
                );
            } else {
                match parse_placeholder(inner).map_err(error_at_dollar)? {
                    TemplatePart::Literal(text) => push_literal(&mut parts, &text),
                    part => parts.push(part),
                }
            }
        }
        push_literal(&mut parts, rest);
        Ok(parts)
    }

    /// Passes `expansion` through, and adds its size to the configuration's total. Fails if the
    /// total exceeds [`MAX_EXPANDED_BYTES`].
    fn enforce_size_limit(&self, expansion: Result<String, String>) -> Result<String, String> {
        let text = expansion?;
        self.expanded_bytes.set(self.expanded_bytes.get().saturating_add(text.len()));
        if self.expanded_bytes.get() > MAX_EXPANDED_BYTES {
            return Err(format!(
                "variables and files expand to more than {} MiB",
                MAX_EXPANDED_BYTES / MIB
            ));
        }
        Ok(text)
    }

    /// Looks up `reference`, which is `NAME` or `NAME:-default`. As in a shell, the default also
    /// replaces an empty value. If there is neither a value nor a default, `on_unset` gets the
    /// error message and decides the result.
    fn expand_variable(
        &self,
        reference: &str,
        on_unset: impl FnOnce(String) -> Result<String, String>,
    ) -> Result<String, String> {
        let (name, default) = match reference.split_once(":-") {
            Some((name, default)) => (name, Some(default)),
            None => (reference, None),
        };
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
        if name.is_empty() || !name.chars().all(is_name_char) {
            return Err("`${env:…}` needs the name of an environment variable".to_owned());
        }
        match ((self.env)(name), default) {
            (Some(value), Some(default)) if value.is_empty() => Ok(default.to_owned()),
            (Some(value), _) => Ok(value),
            (None, Some(default)) => Ok(default.to_owned()),
            (None, None) => on_unset(format!("environment variable `{name}` is not set")),
        }
    }

    /// Reads `file`, adds it to the watched files, and returns its text without trailing
    /// whitespace, which editors add unnoticed. Errors name it by `path`, as the user wrote it.
    pub(super) fn read_and_watch_file(&self, file: PathBuf, path: &str) -> Result<String, String> {
        if path.is_empty() {
            return Err("`${file:…}` needs a path".to_owned());
        }
        let text = (self.read_file)(&file)
            .map_err(|error| format!("file `{path}` cannot be read: {error}"))?;
        self.watched_files.borrow_mut().push(WatchedFile::new(file, text.as_bytes()));
        let text = text.trim_ascii_end();
        // An empty file may be a secret that has not been written yet, which must not be used as an
        // empty password.
        if text.is_empty() { Err(format!("file `{path}` is empty")) } else { Ok(text.to_owned()) }
    }
}

/// Escapes `${` in `text`, so that a setting that is not a template reads it back unchanged.
pub fn escape_references(text: &str) -> String {
    text.replace("${", "${$}{")
}

fn push_literal(parts: &mut Vec<TemplatePart>, literal: &str) {
    match parts.last_mut() {
        _ if literal.is_empty() => {}
        Some(TemplatePart::Literal(last)) => last.push_str(literal),
        _ => parts.push(TemplatePart::Literal(literal.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::yaml;

    fn new_context<'a>(
        env: &'a dyn Fn(&str) -> Option<String>,
        base_dir: &Path,
    ) -> ParseContext<'a> {
        ParseContext::new(env, &crate::text::read, base_dir.to_owned())
    }

    /// Expands `text` as a YAML document that consists of one quoted string. An error begins with
    /// `line:column`. The opening quote is in column 1, so `text` starts in column 2.
    fn expand_with(text: &str, expander: &ParseContext<'_>) -> Result<String, String> {
        let text = serde_json::to_string(text).unwrap();
        let field = yaml::parse(&text, expander).unwrap();
        field.text().map_err(|error| error.to_string())
    }

    /// Expands `text` in an environment that has only the variables `SECRET` and `EMPTY`.
    fn expand(text: &str) -> Result<String, String> {
        let env = |name: &str| match name {
            "SECRET" => Some("a${env:USER}$$".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        expand_with(text, &new_context(&env, Path::new("")))
    }

    #[test]
    fn substituted_text_is_not_expanded_again() {
        assert_eq!(expand("x${env:SECRET}y").unwrap(), "xa${env:USER}$$y");
    }

    #[test]
    fn an_empty_file_is_an_error_that_names_the_file() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("password"), "\n").unwrap();
        let expander = new_context(&|_| None, directory.path());
        let error = expand_with("${file:password}", &expander).unwrap_err();
        assert!(error.contains("file `password` is empty"), "{error}");
    }

    #[test]
    fn a_default_replaces_an_unset_or_empty_variable() {
        assert_eq!(expand("${env:UNSET:-localhost:9092}").unwrap(), "localhost:9092");
        assert_eq!(expand("${env:EMPTY:-x}").unwrap(), "x");
        assert_eq!(expand("<${env:EMPTY}>${env:UNSET:-}").unwrap(), "<>");
    }

    #[test]
    fn escaped_text_is_read_back_unchanged() {
        for text in ["a${env:SECRET}", "$${$}{${", "${x}$"] {
            assert_eq!(expand(&escape_references(text)).unwrap(), text);
        }
    }

    #[test]
    fn dollar_signs_without_braces_are_literal() {
        assert_eq!(expand("a$b$$c$").unwrap(), "a$b$$c$");
    }

    #[test]
    fn a_placeholder_outside_a_template_is_not_repeated_in_the_error() {
        let error = expand("pa${ss}word").unwrap_err();
        assert!(error.starts_with("1:4: only `${env:NAME}`, "), "{error}");
        assert!(!error.contains("ss}"), "{error}");
        assert_eq!(expand("pa${ss").unwrap_err(), "1:4: `${` has no closing `}`");
    }

    #[test]
    fn a_byte_order_mark_and_trailing_whitespace_are_removed_from_a_file() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("secret"), "\u{feff}  a\nb \r\n\n").unwrap();
        let expander = new_context(&|_| None, folder.path());
        assert_eq!(expand_with("${file:secret}|", &expander).unwrap(), "  a\nb|");
        let error = expand_with("${file:absent}", &expander).unwrap_err();
        assert!(error.starts_with("1:2: file `absent` cannot be read: "), "{error}");
    }

    #[test]
    fn a_variable_in_a_template_expands_to_literal_text() {
        // The variable's value looks like a placeholder, but must not become one.
        let env = |_: &str| Some("${id}".to_owned());
        let expander = new_context(&env, Path::new(""));
        let template = yaml::parse("$$${env:X}.${event_type}$.$", &expander).unwrap().template();
        let literal = |text: &str| TemplatePart::Literal(text.to_owned());
        let filters = Vec::new();
        let placeholder = TemplatePart::Placeholder("event_type".to_owned(), filters);
        // The leading `$$` becomes one `$`, which the variable's value `${id}` and a dot follow in
        // the same literal.
        assert_eq!(template.unwrap().parts, [literal("$${id}."), placeholder, literal("$.$")]);
    }
}
