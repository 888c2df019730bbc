//! `${env:NAME}`, `${env:NAME:-default}` and `${file:PATH}`, and the parts of a template.
//!
//! A scalar is expanded once, after the file has been parsed: what goes in is text, cannot add keys,
//! and is not expanded again. So a secret may hold anything, `${` too.

use std::cell::{Cell, RefCell};
use std::io;
use std::path::{Path, PathBuf};

use super::field::Field;
use super::inspect::Recovery;
use super::mistakes::{LikelyMistake, LikelyMistakes};
use super::regexes::Regexes;
use super::show::Notes;
use super::template::placeholder;
use super::{ConfigError, InputFile, TemplatePart, unbraced};

/// The most bytes that variables and files may add to one configuration.
const MAX_EXPANDED: usize = 64 << 20;

/// Where expansions come from.
pub(super) struct Expander<'a> {
    /// The environment.
    pub(super) env: &'a dyn Fn(&str) -> Option<String>,
    pub(super) read: &'a dyn Fn(&Path) -> io::Result<String>,
    /// The directory that a relative `${file:…}` starts from.
    pub(super) base: PathBuf,
    /// Files that were read.
    pub(super) inputs: RefCell<Vec<InputFile>>,
    /// What was learnt about the values that were read.
    pub(super) notes: Notes,
    pub(super) mistakes: LikelyMistakes,
    pub(super) regexes: Regexes,
    /// Set during an inspection.
    pub(super) recovery: Option<Recovery>,
    /// Bytes that variables and files have added so far.
    expanded: Cell<usize>,
}

impl<'a> Expander<'a> {
    pub(super) fn new(
        env: &'a dyn Fn(&str) -> Option<String>,
        read: &'a dyn Fn(&Path) -> io::Result<String>,
        base: PathBuf,
    ) -> Self {
        Self {
            env,
            read,
            base,
            inputs: RefCell::default(),
            notes: Notes::default(),
            mistakes: LikelyMistakes::default(),
            regexes: Regexes::default(),
            recovery: None,
            expanded: Cell::new(0),
        }
    }

    /// `text` with the environment put in, to be shown. A file's content is taken for a secret and stays out,
    /// as does a value that would be read in another way than the variable's.
    pub(super) fn resolved(&self, text: &str) -> String {
        let mut resolved = String::new();
        let mut rest = text;
        while let Some((before, from)) = rest.split_once("${env:") {
            let Some((variable, tail)) = from.split_once('}') else { break };
            let value = self.variable(variable, Err).ok();
            let value = value.filter(|value| !value.contains('$') && !before.ends_with('$'));
            resolved.push_str(before);
            resolved.push_str(&value.unwrap_or_else(|| format!("${{env:{variable}}}")));
            rest = tail;
        }
        resolved + rest
    }

    /// The field's text with everything put in.
    pub(super) fn text(&self, field: &Field<'_>) -> Result<String, ConfigError> {
        self.note_reading(field, unbraced::in_text(field));
        // The name is not repeated: it may be a piece of a secret.
        let dollar = |name: &str| match name {
            "$" => Ok(TemplatePart::Literal("$".to_owned())),
            _ => Err(
                "only `${env:NAME}`, `${env:NAME:-default}` and `${file:PATH}` are allowed here; \
                 write a literal `${` as `${$}{`"
                    .to_owned(),
            ),
        };
        match self.parts(field, "$", dollar)?.pop() {
            Some(TemplatePart::Literal(text)) => Ok(text),
            Some(TemplatePart::Placeholder(..)) | None => Ok(String::new()),
        }
    }

    /// The field's text as a template, in which `$$` is a dollar.
    pub(super) fn template(&self, field: &Field<'_>) -> Result<Vec<TemplatePart>, ConfigError> {
        self.note_reading(field, unbraced::in_template(field));
        self.parts(field, "$$", placeholder)
    }

    /// The last reading of a value decides about its mistake: a webhook's URL is tried as a template, and then read as text.
    fn note_reading(&self, field: &Field<'_>, mistake: Option<LikelyMistake>) {
        match mistake {
            Some(mistake) => self.mistakes.record(field.location, mistake),
            None => self.mistakes.forget(field.location),
        }
    }

    /// The field's text as the replacement of a regular expression, with its groups as placeholders.
    pub(super) fn replacement(&self, field: &Field<'_>) -> Result<Vec<TemplatePart>, ConfigError> {
        self.parts(field, "$", |name| Ok(TemplatePart::Placeholder(name.to_owned(), Vec::new())))
    }

    /// `dollar` is how a dollar is written; `placeholder` reads a `${…}` that is neither `env:` nor `file:`.
    /// Neighbouring literals are one.
    fn parts(
        &self,
        field: &Field<'_>,
        dollar: &str,
        placeholder: impl Fn(&str) -> Result<TemplatePart, String>,
    ) -> Result<Vec<TemplatePart>, ConfigError> {
        let text = field.scalar()?;
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some(at) = rest.find('$') {
            let (before, from) = rest.split_at(at);
            push_literal(&mut parts, before);
            let Some(reference) = from.strip_prefix("${") else {
                push_literal(&mut parts, "$");
                rest = from.strip_prefix(dollar).or(from.strip_prefix('$')).unwrap_or_default();
                continue;
            };
            let wrong = |message| {
                let offset = text.len() - from.len();
                ConfigError::invalid(field.location_within(offset), message)
            };
            let (inner, tail) = reference
                .split_once('}')
                .ok_or_else(|| wrong("`${` has no closing `}`".to_owned()))?;
            rest = tail;
            if let Some(variable) = inner.strip_prefix("env:") {
                let value = self.variable(variable, |reason| field.unresolved(reason));
                push_literal(&mut parts, &self.counted(value).map_err(wrong)?);
            } else if let Some(path) = inner.strip_prefix("file:") {
                let content = self.file(path).or_else(|reason| field.unresolved(reason));
                push_literal(&mut parts, &self.counted(content).map_err(wrong)?);
            } else {
                match placeholder(inner).map_err(wrong)? {
                    TemplatePart::Literal(text) => push_literal(&mut parts, &text),
                    part => parts.push(part),
                }
            }
        }
        push_literal(&mut parts, rest);
        Ok(parts)
    }

    /// The expansion, unless it exceeds what is left of [`MAX_EXPANDED`].
    fn counted(&self, expansion: Result<String, String>) -> Result<String, String> {
        let text = expansion?;
        self.expanded.set(self.expanded.get().saturating_add(text.len()));
        if self.expanded.get() > MAX_EXPANDED {
            return Err(format!(
                "variables and files expand to more than {} MiB",
                MAX_EXPANDED >> 20
            ));
        }
        Ok(text)
    }

    /// `NAME` or `NAME:-default`; as in a shell, the default also replaces an empty variable.
    fn variable(
        &self,
        reference: &str,
        unset: impl FnOnce(String) -> Result<String, String>,
    ) -> Result<String, String> {
        let (name, default) = reference.split_once(":-").unzip();
        let name = name.unwrap_or(reference);
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
        if name.is_empty() || !name.chars().all(is_name) {
            return Err("`${env:…}` needs the name of an environment variable".to_owned());
        }
        let value = (self.env)(name).filter(|value| default.is_none() || !value.is_empty());
        let value = value.or(default.map(str::to_owned));
        value.map_or_else(|| unset(format!("environment variable `{name}` is not set")), Ok)
    }

    /// The file's text without one newline at its end.
    pub(super) fn file(&self, path: &str) -> Result<String, String> {
        if path.is_empty() {
            return Err("`${file:…}` needs a path".to_owned());
        }
        let file = self.base.join(path);
        let text =
            (self.read)(&file).map_err(|error| format!("file `{path}` cannot be read: {error}"))?;
        self.inputs.borrow_mut().push(InputFile::new(file, text.as_bytes()));
        let text = without_newline(&text);
        // A secret that has not been written yet, for example: it must not pass for an empty password.
        if text.is_empty() { Err(format!("file `{path}` is empty")) } else { Ok(text.to_owned()) }
    }
}

/// How a value that is not a template must be written to be read as `text`.
pub(crate) fn literal(text: &str) -> String {
    text.replace("${", "${$}{")
}

/// A file's text without the newline that editors end it with.
pub(crate) fn without_newline(text: &str) -> &str {
    let line = text.strip_suffix('\n').map(|line| line.strip_suffix('\r').unwrap_or(line));
    line.unwrap_or(text)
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
    use crate::config::yaml;

    fn expander<'a>(env: &'a dyn Fn(&str) -> Option<String>, base: &Path) -> Expander<'a> {
        Expander::new(env, &|path| std::fs::read_to_string(path), base.to_owned())
    }

    /// The value of a file that is this text and nothing else.
    fn read(text: &str, expander: &Expander<'_>) -> Result<String, String> {
        let text = serde_json::to_string(text).unwrap();
        let field = yaml::parse(&text, expander).unwrap();
        field.text().map_err(|error| error.to_string())
    }

    fn expand(text: &str) -> Result<String, String> {
        let env = |name: &str| match name {
            "SECRET" => Some("a${env:USER}$$".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        read(text, &expander(&env, Path::new("")))
    }

    #[test]
    fn what_comes_in_is_not_expanded_again() {
        assert_eq!(expand("x${env:SECRET}y").unwrap(), "xa${env:USER}$$y");
    }

    #[test]
    fn an_empty_file_is_named_and_is_no_empty_password() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("password"), "\n").unwrap();
        let expander = expander(&|_| None, directory.path());
        let error = read("${file:password}", &expander).unwrap_err();
        assert!(error.contains("file `password` is empty"), "{error}");
    }

    #[test]
    fn a_default_stands_in_for_an_unset_and_an_empty_variable() {
        assert_eq!(expand("${env:UNSET:-localhost:9092}").unwrap(), "localhost:9092");
        assert_eq!(expand("${env:EMPTY:-x}").unwrap(), "x");
        assert_eq!(expand("<${env:EMPTY}>${env:UNSET:-}").unwrap(), "<>");
    }

    #[test]
    fn a_literal_is_read_back_unchanged() {
        for text in ["a${env:SECRET}", "$${$}{${", "${x}$"] {
            assert_eq!(expand(&literal(text)).unwrap(), text);
        }
    }

    #[test]
    fn dollars_alone_are_dollars() {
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
    fn a_file_loses_one_newline_and_no_more() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("secret"), "  a\n\n").unwrap();
        let expander = expander(&|_| None, folder.path());
        assert_eq!(read("${file:secret}|", &expander).unwrap(), "  a\n|");
        let error = read("${file:absent}", &expander).unwrap_err();
        assert!(error.starts_with("1:2: file `absent` cannot be read: "), "{error}");
    }

    #[test]
    fn a_template_takes_expansions_as_literals() {
        let env = |_: &str| Some("${id}".to_owned());
        let expander = expander(&env, Path::new(""));
        let template = yaml::parse("$$${env:X}.${event_type}$.$", &expander).unwrap().template();
        let literal = |text: &str| TemplatePart::Literal(text.to_owned());
        let placeholder = TemplatePart::Placeholder("event_type".to_owned(), Vec::new());
        assert_eq!(template.unwrap().parts, [literal("$${id}."), placeholder, literal("$.$")]);
    }
}
