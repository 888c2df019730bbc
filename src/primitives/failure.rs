//! Failures sorted by their consequences, not by where they arose.
//!
//! Every module has its own errors. Where the relay must decide whether to retry, halt or exit, they become
//! a [`Failure`]: one sentence that names the thing, a fix that can be typed, and a [`Class`] that says what
//! the relay does.

use std::error::Error;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use super::shell;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Goes away by itself: retried with jittered backoff, order kept.
    Transient,
    /// An operator must fix something outside (a topic, a grant, a password): the relay exits at start,
    /// halts while running, and continues by itself once it is fixed.
    Fixable,
    /// Retrying cannot help (slot lost, other system): the relay exits at start and halts while
    /// running, and names the fix.
    Definite,
    /// One event can never be delivered.
    Poison,
    /// The configuration is wrong: exit code 2.
    Configuration,
}

/// One failure as an operator sees it.
///
/// `Display` gives the message with the chain of causes. The fix is separate, since it is shown on a line of
/// its own.
#[derive(Clone, Debug)]
pub struct Failure {
    // Failures are rare, and what could hold one (a result, a report) is not.
    parts: Box<Parts>,
}

#[derive(Clone, Debug)]
struct Parts {
    class: Class,
    message: String,
    code: Option<String>,
    fix: Option<String>,
    source: Option<Arc<dyn Error + Send + Sync>>,
}

/// The names under which parked events store their class.
pub const CLASSES: [(Class, &str); 5] = [
    (Class::Transient, "transient"),
    (Class::Fixable, "fixable"),
    (Class::Definite, "definite"),
    (Class::Poison, "poison"),
    (Class::Configuration, "configuration"),
];

impl Failure {
    /// A failure of `class`; `message` is a lower-case fragment that names the thing in backticks.
    pub fn new(class: Class, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { parts: Box::new(Parts { class, message, code: None, fix: None, source: None }) }
    }

    pub fn transient(message: impl Into<String>) -> Self {
        Self::new(Class::Transient, message)
    }

    pub fn fixable(message: impl Into<String>) -> Self {
        Self::new(Class::Fixable, message)
    }

    pub fn definite(message: impl Into<String>) -> Self {
        Self::new(Class::Definite, message)
    }

    pub fn configuration(message: impl Into<String>) -> Self {
        Self::new(Class::Configuration, message)
    }

    /// The same, with what was being done in front of the message.
    #[must_use]
    pub fn while_doing(mut self, doing: &str) -> Self {
        self.parts.message = format!("{doing}: {}", self.parts.message);
        self
    }

    /// What the operator can type.
    #[must_use]
    pub fn fix(mut self, fix: impl Into<String>) -> Self {
        self.parts.fix = Some(fix.into());
        self
    }

    /// The peer's own code: a SQLSTATE (`55006`) or a broker's error name.
    #[must_use]
    pub fn code(mut self, code: impl Into<String>) -> Self {
        self.parts.code = Some(code.into());
        self
    }

    /// The error behind it.
    #[must_use]
    pub fn cause(mut self, cause: impl Error + Send + Sync + 'static) -> Self {
        self.parts.source = Some(Arc::new(cause));
        self
    }

    pub fn class(&self) -> Class {
        self.parts.class
    }

    /// Whether it is the event's own, and says nothing about its destination. A time that a Kafka topic refuses today may pass
    /// tomorrow, so that one is no poison.
    pub fn is_of_event(&self) -> bool {
        self.class() == Class::Poison || self.peer_code() == Some("INVALID_TIMESTAMP")
    }

    /// The peer's own code, if it gave one.
    pub fn peer_code(&self) -> Option<&str> {
        self.parts.code.as_deref()
    }

    /// What the operator can type, if that is known.
    pub fn known_fix(&self) -> Option<&str> {
        self.parts.fix.as_deref()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.parts.message)?;
        let mut source = self.parts.source.as_ref().map(|source| &**source as &dyn Error);
        while let Some(error) = source {
            write!(f, ": {error}")?;
            source = error.source();
        }
        match &self.parts.code {
            Some(code) => write!(f, " ({code})"),
            None => Ok(()),
        }
    }
}

// The chain of causes is part of the text above, so `source` stays empty: a reporter that walks
// the chain must not print it twice.
impl Error for Failure {}

/// Those that a fix may name.
const COMMANDS: [&str; 16] = [
    "init",
    "recover",
    "drop",
    "check",
    "run",
    "status",
    "parked list",
    "parked show",
    "parked retry",
    "parked skip",
    "resend",
    "clean",
    "reshard",
    "audit",
    "trace",
    "wait",
];

/// `fix` with the configuration's `file` in each of its `pgoutbox` commands, so that they work as
/// they stand.
///
/// `-c FILE` is only ever inserted, and only after the subcommand that opens a backticked span. A backtick inside a name or
/// an SQL literal makes the spans ambiguous, so the text from there on is left unchanged.
pub fn with_file(fix: &str, file: Option<&Path>) -> String {
    let Some(file) = file else { return fix.to_owned() };
    let option = shell::command(["-c", &file.to_string_lossy()]);
    let (mut text, mut rest) = (String::new(), fix);
    while let Some((prose, code, after)) = next_code_span(rest) {
        let code = with_option(code, &option).unwrap_or_else(|| code.to_owned());
        text.extend([prose, "`", &code, "`"]);
        rest = after;
    }
    text + rest
}

/// Splits `text` around its first backticked span, unless the span's boundaries are ambiguous.
pub fn next_code_span(text: &str) -> Option<(&str, &str, &str)> {
    let (prose, rest) = text.split_once('`')?;
    let (code, after) = rest.split_once('`')?;
    // A single word is a name, in which a quote has no meaning.
    let is_cut = code.contains(' ') && ends_in_quotes(code);
    let touches_word =
        prose.ends_with(char::is_alphanumeric) || after.starts_with(char::is_alphanumeric);
    (!is_cut && !touches_word).then_some((prose, code, after))
}

/// `None` unless `code` is one of [`COMMANDS`] and names no file yet.
fn with_option(code: &str, option: &str) -> Option<String> {
    let words = code.strip_prefix("pgoutbox ")?;
    COMMANDS.iter().find_map(|command| {
        let arguments = words.strip_prefix(command)?;
        let is_whole = arguments.is_empty() || arguments.starts_with(' ');
        (is_whole && !arguments.starts_with(" -c "))
            .then(|| format!("pgoutbox {command} {option}{arguments}"))
    })
}

/// Whether the start of a shell command or SQL statement ends inside a quoted string.
pub fn ends_in_quotes(code: &str) -> bool {
    let (mut open, mut chars) = (None, code.chars());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_not_inserted_into_names_or_literals() {
        for fix in [
            "`ROLLBACK PREPARED 'a `pgoutbox run` b'`",
            "`ROLLBACK PREPARED 'a` `pgoutbox run` b'`",
            "`GRANT SELECT ON \"a` `pgoutbox run` b\" TO relay`",
            "transaction `a` b`: `ROLLBACK PREPARED ' `pgoutbox run` '`",
            "event `a`pgoutbox run`b`",
            "application `pgoutbox runner`",
            "`pgoutbox run -c other.yaml`",
        ] {
            assert_eq!(with_file(fix, Some(Path::new("my file"))), fix);
        }
    }

    #[test]
    fn arguments_and_the_file_keep_their_quoting() {
        let texts = ["7", "it's", "a\"b", "a\\", "`pgoutbox run`", "a -c b", "$(a)\n"];
        for (id, file) in texts.into_iter().flat_map(|id| texts.map(|file| (id, file))) {
            let fix = |option: &[&str]| {
                let show =
                    shell::command([&["pgoutbox", "parked", "show"], option, &[id]].concat());
                format!("the key `o'brien`: `{show}`, or `{show}`")
            };
            let (expected, file) = (fix(&["-c", file]), Some(Path::new(file)));
            assert_eq!(with_file(&fix(&[]), file), expected);
            assert_eq!(with_file(&expected, file), expected);
        }
    }
}
