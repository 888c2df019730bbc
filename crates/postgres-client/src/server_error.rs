//! Redacts PostgreSQL's errors, so that no row data reaches a log or a failure. Every server error
//! passes through here.
//!
//! A message that may quote a row is replaced by the name of its error condition. The decision uses
//! the SQLSTATE and the error's origin, because texts differ between versions and languages. A
//! *frame* is a line of the error's `CONTEXT` that names a running function.

use tokio_postgres::error::{DbError, Severity};

/// The substrings that identify a frame of the relay's own code: a `DO` block, or a function in its
/// schema.
const OWN_FUNCTIONS: [&str; 2] = ["inline_code_block", " pgoutbox."];

/// The procedural languages that come with PostgreSQL, as the context of an error names them.
const LANGUAGES: [&str; 4] = ["PL/pgSQL", "PL/Perl", "PL/Python", "PL/Tcl"];

/// The server routines that report denied privileges, timeouts and deadlocks, whatever code was
/// running.
const ROUTINES_WITHOUT_DATA: [&str; 3] = ["aclcheck_error", "ProcessInterrupts", "DeadLockReport"];

/// The SQLSTATEs for a name that is malformed, undefined or ambiguous. The name can be row data,
/// because a cast or a function can look up a column's value, as in `(payload ->>
/// 'language')::regconfig`.
const NAME_LOOKUP_ERRORS: [&str; 8] =
    ["42601", "42602", "42622", "42703", "42704", "42725", "42883", "42P01"];

/// The quotation marks in the server's messages, including translated ones.
const QUOTES: [char; 6] = ['"', '«', '»', '“', '”', '„'];

/// The fix that replaces the server's hint when its message is withheld.
const WITHHELD_FIX: &str = "read the error in PostgreSQL's log; the usual causes are a trigger, a constraint, an index expression \
                            and a row filter";

/// The names of error conditions by SQLSTATE prefix. The first match wins, so full codes precede
/// the two-character classes.
const CONDITIONS: [(&str, &str); 24] = [
    ("22021", "invalid byte sequence"),
    ("22P02", "invalid text representation"),
    ("22P05", "untranslatable character"),
    ("23502", "not-null violation"),
    ("23503", "foreign key violation"),
    ("23505", "unique violation"),
    ("23514", "check violation or missing partition"),
    ("40P01", "deadlock"),
    ("42501", "insufficient privilege"),
    ("42703", "undefined column"),
    ("42704", "undefined object"),
    ("42883", "undefined function"),
    ("42P01", "undefined table"),
    ("55P03", "lock timeout"),
    ("57014", "statement timeout or cancellation"),
    ("0A", "unsupported feature"),
    ("22", "data exception"),
    ("23", "constraint violation"),
    ("40", "transaction rollback"),
    ("42", "syntax error or access rule violation"),
    ("53", "insufficient resources"),
    ("54", "program limit exceeded"),
    ("P0", "raised exception"),
    ("XX", "internal error"),
];

/// Returns a short description of `sqlstate`, or just "error" if it is unknown.
pub fn condition_name(sqlstate: &str) -> &'static str {
    let condition = CONDITIONS.iter().find(|(prefix, _)| sqlstate.starts_with(prefix));
    condition.map_or("error", |(_, name)| *name)
}

/// The fields of an ErrorResponse or a NoticeResponse.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServerError<'a> {
    pub sqlstate: &'a str,
    pub message: &'a str,
    pub detail: Option<&'a str>,
    pub hint: Option<&'a str>,
    pub context: Option<&'a str>,
    /// The C function in the server that has reported the error.
    pub routine: Option<&'a str>,
    pub is_fatal: bool,
    /// Whether the error has a position in the statement's text, which means that the parser has
    /// raised it.
    pub has_position: bool,
    /// The SQL that failed. `None` for a login, and for the replication protocol.
    pub statement: Option<&'a str>,
}

/// How much of an error's message, detail and hint is safe to show.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Disclosure {
    Everything,
    MessageOnly,
    Nothing,
}

impl<'a> ServerError<'a> {
    pub(super) fn new(error: &'a DbError, statement: Option<&'a str>) -> Self {
        Self {
            sqlstate: error.code().code(),
            message: error.message(),
            detail: error.detail(),
            hint: error.hint(),
            context: error.where_(),
            routine: error.routine(),
            // A pooler sends only the localized severity, which `parsed_severity` does not read.
            is_fatal: error.parsed_severity() == Some(Severity::Fatal)
                || error.severity() == "FATAL",
            has_position: error.position().is_some(),
            statement,
        }
    }

    /// Returns the error's description and its hint, without any value of a row.
    pub(super) fn redacted(&self, doing: &str) -> (String, Option<&'a str>) {
        match (self.disclosure(doing), self.detail) {
            (Disclosure::Everything, Some(detail)) => {
                (format!("{}: {detail}", self.message), self.hint)
            }
            (Disclosure::Everything, None) => (self.message.to_owned(), self.hint),
            (Disclosure::MessageOnly, _) => (self.message.to_owned(), None),
            (Disclosure::Nothing, _) => {
                let location = self.application_function().map(|it| format!(" in {it}"));
                let condition = condition_name(self.sqlstate);
                let location = location.unwrap_or_default();
                let text = format!(
                    "{condition}{location}; the message can quote a row, so only PostgreSQL's log has it"
                );
                (text, Some(WITHHELD_FIX))
            }
        }
    }

    /// Returns the outermost frame that belongs to a trigger or another function of the
    /// application.
    fn application_function(&self) -> Option<&'a str> {
        self.possible_application_frames().rfind(|line| is_function_frame(line))
    }

    /// The context lines that may name a function of the application, in any procedural language.
    /// Such a line may instead quote row data that happens to contain `PL/`. It is therefore
    /// enough reason to withhold the message, but must not be shown itself.
    fn possible_application_frames(&self) -> impl DoubleEndedIterator<Item = &'a str> {
        let lines = self.context.unwrap_or_default().lines();
        lines.filter(|line| line.contains("PL/") && !is_own_frame(line))
    }

    /// Decides how much of this error can be shown. The first matching rule applies, and an unknown
    /// SQLSTATE is withheld.
    fn disclosure(&self, doing: &str) -> Disclosure {
        let routine = self.routine.unwrap_or_default();
        let may_be_from_application = self.possible_application_frames().next().is_some();
        let class = self.sqlstate.get(..2).unwrap_or_default();
        let is_safe = match (class, self.sqlstate) {
            // A function of the application can raise any SQLSTATE with any text. Its error is safe
            // only if it comes from a server routine that never quotes data.
            _ if may_be_from_application => ROUTINES_WITHOUT_DATA.contains(&routine),
            // A fatal error is about the connection. `exec_stmt_raise` runs PL/pgSQL's `RAISE`,
            // which must come from the relay's own code here, because the previous rule
            // has handled the application's functions.
            _ if self.is_fatal || routine == "exec_stmt_raise" => true,
            // These are violations of cardinality, a constraint, a triggered change or a check
            // option. The message names the constraint, and only the detail has the
            // values.
            ("21" | "23" | "27" | "44", _) => return Disclosure::MessageOnly,
            // A syntax or access error is about the statement itself, unless a name was looked up
            // during execution.
            ("42", code) if self.has_position || !NAME_LOOKUP_ERRORS.contains(&code) => true,
            // An error without a statement comes from a login or from replication. The only
            // expression that sees rows there is a publication's row filter, which
            // cannot look up a value as a name. An unsupported feature (0A), an unknown database
            // (3D), schema (3F) or object (42) and an internal error (XX) are therefore
            // safe. A row filter can parse a value, however, and a syntax error (42601)
            // would quote that value.
            ("0A" | "3D" | "3F" | "42" | "XX", code) if self.statement.is_none() => {
                code != "42601" || self.quotes_only_known_names(doing)
            }
            // A name lookup has failed during execution, so the name may come from a row. Only
            // quoted text can be compared with the known names, so a message without
            // quotes is withheld.
            ("42", _) => self.message.contains(QUOTES) && self.quotes_only_known_names(doing),
            // These may quote a value too. Class 54 is an exceeded program limit, and 22023 an
            // invalid parameter value.
            ("0A" | "3D" | "3F" | "54", _) | (_, "22023") => self.quotes_only_known_names(doing),
            // An extension that sets no SQLSTATE gets this one, so the text could be anything.
            (_, "XX000") => false,
            // These are notices, and errors about connections, transactions, prepared statements,
            // logins, dependencies and cursors.
            ("00" | "01" | "08" | "25" | "26" | "28" | "2B" | "2D" | "34" | "3B", _) => true,
            // These are rollbacks, exhausted resources, object states, shutdowns, system errors,
            // old snapshots and corruption.
            _ => ["40", "53", "55", "57", "58", "72", "XX"].contains(&class),
        };
        if is_safe { Disclosure::Everything } else { Disclosure::Nothing }
    }

    /// Returns whether everything that the error has in quotes occurs in `doing` or in the
    /// statement, and so is not row data.
    fn quotes_only_known_names(&self, doing: &str) -> bool {
        let texts = [Some(self.message), self.detail, self.hint].into_iter().flatten();
        // After a split at the quotation marks, every second piece is a quoted one.
        let quoted = texts.flat_map(|text| text.split(QUOTES).skip(1).step_by(2));
        quoted.flat_map(|name| name.trim().split('.')).all(|part| {
            doing.contains(part) || self.statement.is_some_and(|sql| sql.contains(part))
        })
    }
}

fn is_own_frame(line: &str) -> bool {
    OWN_FUNCTIONS.iter().any(|name| line.contains(name))
}

/// Whether a context line describes a function, and does not merely quote data that mentions a
/// language.
///
/// The language must be named before the first digit or quotation mark, because data follows those,
/// as in `JSON data, line 1: …` and `SQL statement "…"`. The name need not begin the line, because
/// translations put words before it.
fn is_function_frame(line: &str) -> bool {
    let introduces_data = |c: char| c.is_ascii_digit() || QUOTES.contains(&c);
    let before_data = line.split(introduces_data).next().unwrap_or_default();
    LANGUAGES.iter().any(|language| before_data.contains(language))
}

#[cfg(test)]
mod tests {
    use super::Disclosure::{Everything, MessageOnly, Nothing};
    use super::*;

    // In these tests, `alice` stands for row data, which must not be shown. The argument `""` is an
    // empty `doing`.

    const APPLICATION_TRIGGER_FRAME: &str = "PL/pgSQL function audit() line 3 at RAISE";
    const OWN_DO_BLOCK_FRAME: &str = "PL/pgSQL function inline_code_block line 9 at EXECUTE";

    fn error(sqlstate: &'static str, message: &'static str) -> ServerError<'static> {
        let statement = Some(r#"UPDATE "public"."outbox" SET sent = true"#);
        ServerError { sqlstate, message, statement, ..ServerError::default() }
    }

    #[test]
    fn a_message_is_shown_only_if_it_cannot_quote_a_row() {
        // Each case has the expected disclosure for an SQL statement, and then for the replication
        // stream.
        for (sqlstate, message, in_sql, in_stream) in [
            ("22P02", r#"invalid input syntax for type uuid: "alice""#, Nothing, Nothing),
            ("22023", r#"time zone "alice" not recognized"#, Nothing, Nothing),
            ("42601", r#"syntax error in tsquery: "alice &""#, Nothing, Nothing),
            ("54000", r#"value is too big in tsquery: "alice""#, Nothing, Nothing),
            ("38000", "alice", Nothing, Nothing),
            ("23505", r#"duplicate key value violates "key""#, MessageOnly, MessageOnly),
            // The stream shows the next two, because it never quotes a row with these codes.
            ("42704", "Rolle »alice« existiert nicht", Nothing, Everything),
            ("XX000", "parse error at alice", Nothing, Everything),
            ("42P01", r#"relation "public.outbox" does not exist"#, Everything, Everything),
            ("42501", "permission denied for table outbox", Everything, Everything),
            ("55P03", "canceling statement due to lock timeout", Everything, Everything),
        ] {
            let error = error(sqlstate, message);
            let streamed = ServerError { statement: None, ..error };
            let found = (error.disclosure(""), streamed.disclosure(""));
            assert_eq!(found, (in_sql, in_stream), "{message}");
        }
    }

    #[test]
    fn a_context_line_with_data_is_not_shown() {
        for context in [
            r#"JSON data, line 1: "alice FV/PL/2026"#,
            r#"JSON-Daten, Zeile 1: "PL/pgSQL function alice() line 3"#,
            r#"SQL statement "SELECT 'PL/pgSQL for alice'""#,
            "SQL statement \"SELECT 'invoice\nPL/2026 for alice'\"",
        ] {
            let error = ServerError { context: Some(context), ..error("22P02", "alice") };
            let (text, _) = error.redacted("");
            assert!(text.starts_with("invalid text representation;"), "{text}");
        }
    }

    #[test]
    fn a_function_is_named_in_translated_errors_too() {
        for frame in [
            "PL/pgSQL-Funktion audit() Zeile 3 bei RAISE",
            "fonction PL/pgSQL audit(), ligne 3 à RAISE",
            r#"PL/Python function "audit""#,
        ] {
            let error = ServerError { context: Some(frame), ..error("P0001", "alice") };
            let (text, _) = error.redacted("");
            assert!(text.starts_with(&format!("raised exception in {frame};")), "{text}");
        }
    }

    #[test]
    fn a_message_from_a_function_in_an_unknown_language_is_withheld() {
        let context = Some("In PL/R function audit");
        let raised = ServerError { context, ..error("55000", "alice") };
        assert_eq!(raised.disclosure(""), Nothing);
    }

    #[test]
    fn a_raised_message_is_shown_only_if_the_relays_own_code_raised_it() {
        let nested = format!(
            "{APPLICATION_TRIGGER_FRAME}\nSQL statement \"SELECT 'alice'\"\n{OWN_DO_BLOCK_FRAME}"
        );
        let raised = ServerError {
            routine: Some("exec_stmt_raise"),
            context: Some(&nested),
            hint: Some("alice"),
            ..error("55P03", "alice")
        };
        let (text, hint) = raised.redacted("");
        assert!(
            text.starts_with(&format!("lock timeout in {APPLICATION_TRIGGER_FRAME};")),
            "{text}"
        );
        assert!(!text.contains("alice") && hint == Some(WITHHELD_FIX), "{text}");

        let own = ServerError { context: Some(OWN_DO_BLOCK_FRAME), sqlstate: "P0001", ..raised };
        assert_eq!(own.disclosure(""), Everything);

        // The server's own permission error has no data, even inside the application's trigger.
        let denied = ServerError { routine: Some("aclcheck_error"), sqlstate: "42501", ..raised };
        assert_eq!(denied.disclosure(""), Everything);
    }
}
