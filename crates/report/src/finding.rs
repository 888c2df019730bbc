//! Defines the [`Finding`], which is one result of `pgoutbox check` or of the checks before a
//! start, and formats findings and their fixes for a terminal. The output is escaped, so that a
//! name from a database or broker cannot control the terminal.

use std::collections::HashSet;
use std::fmt;

use pgoutbox_primitives::advice::Advice;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::terminal::escape;
use serde::Serialize;

/// The column at which a finding's fix starts: after the severity's 8 columns, a space and `fix: `.
const FIX_INDENT_COLUMNS: usize = 14;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Ok,
    /// The relay can start, but an operator should review the finding.
    Warning,
    /// The relay cannot start, or an event would halt it.
    Error,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub severity: Level,
    /// The object that was checked, such as "slot `orders`".
    pub subject: String,
    pub message: String,
    pub fix: Option<String>,
    /// The fix in structured form, from which the text in `fix` was rendered. A managed service
    /// such as Amazon RDS needs other instructions, so the backend renders `fix` again from
    /// this value once it knows what kind of server it has.
    #[serde(skip)]
    pub remedy: Option<Remedy>,
    /// The class that [`Finding::to_failure`] gives to its result. If this finding is an error,
    /// the class determines whether the relay retries, halts or exits.
    #[serde(skip)]
    pub class: FailureClass,
    /// The [held column](Failure::with_held_column), if the finding follows from a column hold.
    #[serde(skip)]
    pub held_column: Option<String>,
    /// Whether `pgoutbox recover` repairs the problem.
    #[serde(skip)]
    pub needs_recovery: bool,
}

/// A fix as data. The backend turns it into instructions for one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Instructions that are the same for every server.
    Text(&'static str),
    /// Set the server setting `name` to `value`, and reload. The text `intro` precedes the command,
    /// and `note` follows it.
    Reload { intro: &'static str, name: &'static str, value: String, note: &'static str },
    /// Change settings, given as name and value, that take effect on restart.
    Restart(Vec<(&'static str, &'static str)>),
    /// Allow this role to open replication connections.
    GrantReplication(String),
    /// Replace a lost slot.
    Recover,
}

impl Remedy {
    /// Builds the remedy of changing a setting that takes effect on reload. In the instructions,
    /// `note` follows the command in parentheses, unless it is empty. No text precedes the command.
    pub fn set(name: &'static str, value: impl Into<String>, note: &'static str) -> Self {
        Self::Reload { intro: "", name, value: value.into(), note }
    }
}

impl Finding {
    pub fn ok(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self::new(Level::Ok, subject, message)
    }

    pub fn warning(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self::new(Level::Warning, subject, message)
    }

    /// Creates a warning with the cause and the fix of `advice`.
    pub fn from_advice(subject: impl Into<String>, advice: Advice) -> Self {
        Self::warning(subject, advice.cause).fix(advice.fix)
    }

    /// Creates an error that an operator can fix.
    pub fn error(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self::new(Level::Error, subject, message)
    }

    /// Creates an error with the message, fix and class of `failure`. If the message begins with
    /// `subject`, that part is removed, so that it is not shown twice.
    pub fn from_failure(subject: impl Into<String>, failure: &Failure) -> Self {
        let subject = subject.into();
        let message = failure.to_string();
        let rest = message.strip_prefix(&*subject).map(|rest| rest.trim_start_matches([' ', ':']));
        let message = rest.unwrap_or(&message).to_owned();
        let fix = failure.known_fix().map(str::to_owned);
        let held_column = failure.held_column().map(str::to_owned);
        let class = failure.class();
        let needs_recovery = failure.needs_recovery();
        Self { fix, held_column, class, needs_recovery, ..Self::error(subject, message) }
    }

    /// Creates an error from a failure whose message begins with its subject, as in "slot `orders`
    /// is gone". The subject is the text up to and including the second backtick.
    pub fn from_failure_with_leading_subject(failure: &Failure) -> Self {
        let message = failure.to_string();
        let kind_and_name: Vec<_> = message.split('`').take(2).collect();
        let subject = kind_and_name.join("`") + "`";
        Self::from_failure(subject, failure)
    }

    /// Creates the warning that a check could not be run because of `failure`. `lead_in` precedes
    /// the words "not checked", and so ends with a verb, as in "topics are".
    pub fn not_checked(subject: impl Into<String>, lead_in: &str, failure: &Failure) -> Self {
        let message = format!("{lead_in} not checked: {failure}");
        let severity = Level::Warning;
        Self { severity, message, ..Self::from_failure(subject, failure) }
    }

    fn new(severity: Level, subject: impl Into<String>, message: impl Into<String>) -> Self {
        let subject = subject.into();
        let message = message.into();
        let class = FailureClass::Fixable;
        Self {
            severity,
            subject,
            message,
            fix: None,
            remedy: None,
            class,
            held_column: None,
            needs_recovery: false,
        }
    }

    #[must_use]
    pub fn fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }

    /// Sets the failure class of an error. The default is [`FailureClass::Fixable`].
    #[must_use]
    pub fn class(mut self, class: FailureClass) -> Self {
        self.class = class;
        self
    }

    /// Joins the subject and the message. A quoted name and a message that begins with a verb form
    /// one sentence, as in "slot `orders` is gone". Otherwise a colon separates them.
    fn sentence(&self) -> String {
        let Self { subject, message, .. } = self;
        let verbs = [
            "is ", "was ", "has ", "does ", "will ", "exist ", "holds ", "lacks ", "belongs ",
            "uses ",
        ];
        let starts_with_verb = verbs.iter().any(|verb| message.starts_with(verb));
        let separator = if subject.ends_with('`') && starts_with_verb { "" } else { ":" };
        format!("{subject}{separator} {message}")
    }

    pub fn to_failure(&self) -> Failure {
        let mut failure = Failure::new(self.class, self.sentence());
        if self.needs_recovery {
            failure = failure.repaired_by_recovery();
        }
        match &self.fix {
            Some(fix) => failure.fix(fix.clone()),
            None => failure,
        }
    }
}

/// Keeps only the first error about each column hold, and removes the other findings that the same
/// hold causes.
pub fn drop_consequences_of_holds(findings: &mut Vec<Finding>) {
    let errors = findings.iter().filter(|finding| finding.severity == Level::Error);
    let held: HashSet<String> = errors.filter_map(|error| error.held_column.clone()).collect();
    let mut reported = HashSet::new();
    findings.retain(|finding| match &finding.held_column {
        Some(column) if held.contains(column) => {
            finding.severity == Level::Error && reported.insert(column.clone())
        }
        _ => true,
    });
}

/// Escapes `fix` for a terminal, and breaks it into lines that are easy to copy.
///
/// A new line starts after each SQL statement within backticks, and after a comma that follows a
/// closing backtick. It is indented by `indent` columns.
pub fn format_fix_lines(fix: &str, indent: usize) -> String {
    let line_break = format!("\n{:indent$}", "");
    let fix = escape(fix);
    let mut text = String::new();
    let mut rest = &*fix;
    while let Some((prose, code, after)) = next_code_span(rest) {
        text.extend([prose, "`", &break_after_statements(code, &line_break), "`"]);
        rest = after;
        if let Some(next) = after.strip_prefix(", ") {
            text.extend([",", &line_break]);
            rest = next;
        }
    }
    text + rest
}

/// Returns the text before, within and after the first pair of backticks, or `None` if there is no
/// pair.
///
/// The name of a table or queue can itself contain a backtick, and must not be split across lines.
/// So the result is also `None` if a backtick seems to belong to a name: the second one is inside
/// quotes, or a letter or digit directly adjoins the pair.
fn next_code_span(text: &str) -> Option<(&str, &str, &str)> {
    let (prose, rest) = text.split_once('`')?;
    let (code, after) = rest.split_once('`')?;
    // A span without spaces is a bare name, such as `it's`. Its apostrophe does not start a quoted
    // string, as it would in a command.
    let closes_inside_quotes = code.contains(' ') && ends_in_quotes(code);
    let touches_word =
        prose.ends_with(char::is_alphanumeric) || after.starts_with(char::is_alphanumeric);
    (!closes_inside_quotes && !touches_word).then_some((prose, code, after))
}

/// Returns whether `code`, the beginning of a shell command or SQL statement, ends inside a quoted
/// string.
fn ends_in_quotes(code: &str) -> bool {
    let mut open_quote = None;
    let mut chars = code.chars();
    while let Some(char) = chars.next() {
        match (open_quote, char) {
            (None, '\\') => {
                // Skip the escaped character.
                chars.next();
            }
            (None, '\'' | '"') => open_quote = Some(char),
            (Some(quote), _) if quote == char => open_quote = None,
            _ => {}
        }
    }
    open_quote.is_some()
}

/// Replaces the space after each unquoted semicolon in `code` with `line_break`.
fn break_after_statements(code: &str, line_break: &str) -> String {
    let mut text = String::new();
    for statement in code.split_inclusive("; ") {
        text.push_str(statement);
        if text.ends_with("; ") && !ends_in_quotes(&text) {
            text.pop();
            text.push_str(line_break);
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

/// Writes the severity, subject and message on one line, and the fix on indented lines below it.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Advice needs no action, so its severity is `Ok`. That label would hide it from a reader.
        let is_advice = self.severity == Level::Ok && self.fix.is_some();
        let label = if is_advice { "note".to_owned() } else { self.severity.to_string() };
        write!(f, "{label:8} {}", escape(&self.sentence()))?;
        match &self.fix {
            Some(fix) => {
                write!(f, "\n{:8} fix: {}", "", format_fix_lines(fix, FIX_INDENT_COLUMNS))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_that_names_the_subject_does_not_name_it_twice() {
        // `Definite` is the class of permanent failures. It is not a finding's default, so the test
        // shows that it is kept.
        let failure = Failure::definite("slot `orders` is gone").fix("begin afresh");
        let finding = Finding::from_failure("slot `orders`", &failure);
        assert_eq!(finding.message, "is gone");
        assert_eq!(finding.to_failure().to_string(), "slot `orders` is gone");
        assert_eq!(finding.to_failure().class(), FailureClass::Definite);
    }

    #[test]
    fn a_column_hold_is_reported_once_however_its_findings_are_worded() {
        let held = |column: &str, text: &str| {
            let failure = Failure::fixable(text).fix(text).with_held_column(column);
            Finding::from_failure("columns", &failure)
        };
        let mut findings = vec![
            Finding { severity: Level::Warning, ..held("outbox.key", "a gap") },
            held("outbox.key", "the hold"),
            held("outbox.key", "a parked event"),
            held("outbox.type", "another hold"),
        ];
        drop_consequences_of_holds(&mut findings);
        let messages = Vec::from_iter(findings.iter().map(|finding| finding.message.as_str()));
        assert_eq!(messages, ["the hold", "another hold"]);
    }

    #[test]
    fn each_command_and_statement_gets_its_own_line() {
        // `A` to `D` represent statements. Neither the semicolon outside the backticks nor the
        // quoted one ends a line.
        let fix = format_fix_lines("the relay's; `A; B '; '; C`, then `D`", 1);
        assert_eq!(fix, "the relay's; `A;\n B '; ';\n C`,\n then `D`");
    }

    #[test]
    fn a_quoted_argument_is_not_split_across_lines() {
        for id in ["a\"; b", "it's; b"] {
            let fix = format!(
                "`{}`",
                pgoutbox_primitives::shell::command(["pgoutbox", "parked", "show", id])
            );
            assert_eq!(format_fix_lines(&fix, 1), fix);
        }
    }

    #[test]
    fn a_displayed_finding_starts_with_its_severity() {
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
    fn advice_is_displayed_as_a_note_but_keeps_its_severity() {
        let advice = Finding::ok("table `a`", "has no `retention`").fix("add it");
        assert!(advice.to_string().starts_with("note     table `a` has no"), "{advice}");
        assert_eq!(serde_json::to_value(advice).unwrap()["severity"], "ok");
    }

    #[test]
    fn a_quoted_name_is_not_split_across_lines() {
        let fix = "`GRANT SELECT ON \"a`, b; c\" TO relay`";
        assert_eq!(format_fix_lines(fix, 1), fix);
    }

    #[test]
    fn a_name_cannot_control_the_terminal_or_forge_a_line() {
        let finding = Finding::error("queue `\u{1b}[2J`", "a\nok").fix("remove `\u{9b}\nok`");
        let expected = "error    queue `\\u001b[2J`: a\\nok\n         fix: remove `\\u009b\\nok`";
        assert_eq!(finding.to_string(), expected);
    }
}
