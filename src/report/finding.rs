//! What was found about one thing, and what to type where something is wrong.

use std::fmt;

use serde::Serialize;

use crate::primitives::advice::Advice;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::terminal::{escape, escape_lines};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Ok,
    /// `run` starts, but it is worth a look.
    Warning,
    /// `run` does not start, or an event would halt it.
    Error,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub severity: Level,
    /// What it is about: "slot `orders`".
    pub subject: String,
    pub message: String,
    pub fix: Option<String>,
    /// The source of `fix`, until the backend has rendered it for a managed server.
    #[serde(skip)]
    pub remedy: Option<Remedy>,
    /// What an error means for `run`.
    #[serde(skip)]
    pub class: Class,
}

/// A fix as data. The backend turns it into instructions for one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Instructions that are the same for every server.
    Text(&'static str),
    /// Change a setting that takes effect on reload. `intro` precedes the command and `note` follows it.
    Reload { intro: &'static str, name: &'static str, value: String, note: &'static str },
    /// Change settings, given as name and value, that take effect on restart.
    Restart(Vec<(&'static str, &'static str)>),
    /// Allow this role to open replication connections.
    GrantReplication(String),
    /// Replace a lost slot.
    Recover,
}

impl Finding {
    pub fn ok(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self::new(Level::Ok, subject, message)
    }

    pub fn warning(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self::new(Level::Warning, subject, message)
    }

    /// A warning with its fix.
    pub fn from_advice(subject: impl Into<String>, advice: Advice) -> Self {
        Self::warning(subject, advice.cause).fix(advice.fix)
    }

    /// An error that an operator can fix.
    pub fn error(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self::new(Level::Error, subject, message)
    }

    /// An error. A message that begins with the subject does not repeat it.
    pub fn from_failure(subject: impl Into<String>, failure: &Failure) -> Self {
        let subject = subject.into();
        let message = failure.to_string();
        let rest = message.strip_prefix(&*subject).map(|rest| rest.trim_start_matches([' ', ':']));
        let message = rest.unwrap_or(&message).to_owned();
        let fix = failure.known_fix().map(str::to_owned);
        Self { fix, class: failure.class(), ..Self::error(subject, message) }
    }

    /// An error whose message begins with what it is about: "slot `orders` is gone".
    pub fn of(failure: &Failure) -> Self {
        let subject = failure.to_string().split('`').take(2).collect::<Vec<_>>().join("`") + "`";
        Self::from_failure(subject, failure)
    }

    /// A question without an answer: `run` does without it. `what` is a subject with its verb.
    pub fn not_checked(subject: impl Into<String>, what: &str, failure: &Failure) -> Self {
        let message = format!("{what} not checked: {failure}");
        let severity = Level::Warning;
        Self { severity, message, ..Self::from_failure(subject, failure) }
    }

    fn new(severity: Level, subject: impl Into<String>, message: impl Into<String>) -> Self {
        let subject = subject.into();
        let message = message.into();
        Self { severity, subject, message, fix: None, remedy: None, class: Class::Fixable }
    }

    #[must_use]
    pub fn fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }

    /// What the error means for `run`, where that is not [`Class::Fixable`].
    #[must_use]
    pub fn class(mut self, class: Class) -> Self {
        self.class = class;
        self
    }

    /// A message that begins with a verb continues the name of its subject.
    fn sentence(&self) -> String {
        let Self { subject, message, .. } = self;
        let verbs = [
            "is ", "was ", "has ", "does ", "will ", "exist ", "holds ", "lacks ", "belongs ",
            "uses ",
        ];
        let continues = subject.ends_with('`') && verbs.iter().any(|it| message.starts_with(it));
        format!("{subject}{} {message}", if continues { "" } else { ":" })
    }

    pub fn failure(&self) -> Failure {
        let failure = Failure::new(self.class, self.sentence());
        match &self.fix {
            Some(fix) => failure.fix(fix.clone()),
            None => failure,
        }
    }
}

/// `fix` for a terminal: each command and each SQL statement has a line of its own, indented by `indent`
/// columns.
pub fn command_by_line(fix: &str, indent: usize) -> String {
    let line = format!("\n{:indent$}", "");
    let fix = escape_lines(fix);
    let mut text = String::new();
    let mut rest = &*fix;
    while let Some((prose, code, after)) = next_code_span(rest) {
        text.extend([prose, "`", &statement_by_line(code, &line), "`"]);
        rest = after;
        if let Some(next) = after.strip_prefix(", ") {
            text.extend([",", &line]);
            rest = next;
        }
    }
    text + rest
}

/// Splits `text` around its first backticked span, unless the span's boundaries are ambiguous.
fn next_code_span(text: &str) -> Option<(&str, &str, &str)> {
    let (prose, rest) = text.split_once('`')?;
    let (code, after) = rest.split_once('`')?;
    // A single word is a name, in which a quote has no meaning.
    let is_cut = code.contains(' ') && ends_in_quotes(code);
    let touches_word =
        prose.ends_with(char::is_alphanumeric) || after.starts_with(char::is_alphanumeric);
    (!is_cut && !touches_word).then_some((prose, code, after))
}

/// Whether the start of a shell command or SQL statement ends inside a quoted string.
fn ends_in_quotes(code: &str) -> bool {
    let mut open = None;
    let mut chars = code.chars();
    while let Some(char) = chars.next() {
        match (open, char) {
            (None, '\\') => _ = chars.next(),
            (None, '\'' | '"') => open = Some(char),
            (Some(quote), _) if quote == char => open = None,
            _ => {}
        }
    }
    open.is_some()
}

/// `code` with `line` after each semicolon that is not quoted.
fn statement_by_line(code: &str, line: &str) -> String {
    let mut text = String::new();
    for statement in code.split_inclusive("; ") {
        text.push_str(statement);
        if text.ends_with("; ") && !ends_in_quotes(&text) {
            text.pop();
            text.push_str(line);
        }
    }
    text
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Error => "error",
        })
    }
}

/// `ok       slot `orders`: …`, and the fix on lines of its own.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:8} {}", self.severity, escape(&self.sentence()))?;
        match &self.fix {
            Some(fix) => write!(f, "\n{:8} fix: {}", "", command_by_line(fix, 14)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_failure_that_names_the_subject_does_not_name_it_twice() {
        let failure = Failure::definite("slot `orders` is gone").fix("begin afresh");
        let finding = Finding::from_failure("slot `orders`", &failure);
        assert_eq!(finding.message, "is gone");
        assert_eq!(finding.failure().to_string(), "slot `orders` is gone");
        assert_eq!(finding.failure().class(), Class::Definite);
    }

    #[test]
    fn commands_stand_on_lines_of_their_own() {
        let fix = command_by_line("the relay's; `A; B '; '; C`, then `D`", 1);
        assert_eq!(fix, "the relay's; `A;\n B '; ';\n C`,\n then `D`");
    }

    #[test]
    fn a_quoted_argument_is_not_split_across_lines() {
        for id in ["a\"; b", "it's; b"] {
            let fix = format!(
                "`{}`",
                crate::primitives::shell::command(["pgoutbox", "parked", "show", id])
            );
            assert_eq!(command_by_line(&fix, 1), fix);
        }
    }

    #[test]
    fn a_line_begins_with_how_bad_it_is() {
        let finding = Finding::error("slot `orders`", "is of plugin `wal2json`").fix("drop it");
        assert_eq!(
            finding.to_string(),
            "error    slot `orders` is of plugin `wal2json`\n         fix: drop it"
        );
        assert_eq!(
            Finding::ok("server", "PostgreSQL 18.6").to_string(),
            "ok       server: PostgreSQL 18.6"
        );
    }

    #[test]
    fn a_quoted_name_is_not_split_across_lines() {
        let fix = "`GRANT SELECT ON \"a`, b; c\" TO relay`";
        assert_eq!(command_by_line(fix, 1), fix);
    }

    #[test]
    fn a_name_cannot_control_the_terminal_or_forge_a_line() {
        let finding = Finding::error("queue `\u{1b}[2J`", "a\nok").fix("remove `\u{9b}`");
        let expected = "error    queue `\\u001b[2J`: a\\nok\n         fix: remove `\\u009b`";
        assert_eq!(finding.to_string(), expected);
    }
}
