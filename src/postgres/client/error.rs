//! What a PostgreSQL error means, judged by its SQLSTATE alone.
//!
//! Texts differ between versions and languages. If one SQLSTATE has several causes (55000, 42704), the
//! caller asks the catalogue and makes the better [`Failure`] itself.

use std::error::Error as StdError;
use std::io;

use tokio_postgres::error::SqlState;

use super::server_error::ServerError;
use super::tls;
use crate::primitives::failure::{Class, Failure};

/// The class of errors that the server calls its own.
pub const INTERNAL: &str = "XX";
/// The SQLSTATE of `lock_timeout`.
pub const LOCKED: &str = "55P03";
/// A configured limit, such as `temp_file_limit`.
pub const LIMIT_EXCEEDED: &str = "53400";
/// The SQLSTATE of `statement_timeout` and of a cancel request.
pub const CANCELED: &str = "57014";
/// The SQLSTATE of a server that is starting up or shutting down.
pub const CANNOT_CONNECT_NOW: &str = "57P03";

/// Compares the code of a [`Failure`] with PostgreSQL's named error conditions.
pub trait HasSqlState {
    fn is_any(&self, states: &[SqlState]) -> bool;

    fn is(&self, state: SqlState) -> bool {
        self.is_any(&[state])
    }
}

impl HasSqlState for Failure {
    fn is_any(&self, states: &[SqlState]) -> bool {
        states.iter().any(|state| self.peer_code() == Some(state.code()))
    }
}

/// Sorts a SQLSTATE (PostgreSQL manual, "PostgreSQL Error Codes").
///
/// Anything unknown is [`Class::Fixable`]: it does not go away by itself, so an operator must see it.
fn classify(sqlstate: &str) -> Class {
    match sqlstate {
        // Dropped databases stay dropped, though their class is "operator intervention".
        "57P04" => Class::Fixable,
        // WAL that a slot needs was removed.
        "58P01" => Class::Definite,
        // Locks, and slots that another client holds.
        LOCKED | "55006" => Class::Transient,
        _ => match sqlstate.get(..2).unwrap_or_default() {
            // Connection, rollback (deadlock), resources (53300, 53400: no slot or walsender free),
            // operator intervention (shutdown, start-up, cancel), system and internal errors.
            "08" | "40" | "53" | "57" | "58" | INTERNAL => Class::Transient,
            _ => Class::Fixable,
        },
    }
}

/// Whether the server will answer the same however often it is asked: the error is in the data or in the
/// server itself.
pub fn is_lasting(failure: &Failure) -> bool {
    let is_internal = failure.peer_code().is_some_and(|code| code.starts_with(INTERNAL));
    is_internal || failure.class() == Class::Fixable
}

/// A [`Failure`] from an ErrorResponse: `doing: message: detail`, the SQLSTATE as its code and the server's hint as
/// its fix. It never quotes a row.
pub fn from_server(doing: &str, error: &ServerError<'_>) -> Failure {
    let (text, hint) = error.redacted(doing);
    let failure = Failure::new(classify(error.sqlstate), format!("{doing}: {text}"));
    hint.into_iter().fold(failure.code(error.sqlstate), Failure::fix)
}

/// A [`Failure`] from an error of the ordinary connection; `doing` says what failed, as in
/// "reading slot `orders`".
pub fn failure(doing: &str, error: &tokio_postgres::Error) -> Failure {
    statement_failure(doing, None, error)
}

pub(super) fn statement_failure(
    doing: &str,
    statement: Option<&str>,
    error: &tokio_postgres::Error,
) -> Failure {
    if let Some(db) = error.as_db_error() {
        return from_server(doing, &ServerError::new(db, statement));
    }
    // The cause is copied as text: tokio-postgres' error cannot be cloned into the failure.
    let mut text = format!("{doing}: {error}");
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    let failure = Failure::new(class_without_sqlstate(error), text);
    match tls::fix(error) {
        Some(fix) => failure.fix(fix),
        None => failure,
    }
}

/// Sockets come back. A refused client certificate or a missing password does not until an operator
/// fixes it.
fn class_without_sqlstate(error: &tokio_postgres::Error) -> Class {
    if tls::fix(error).is_some() {
        return Class::Fixable;
    }
    let is_io = error.source().is_some_and(<dyn StdError>::is::<io::Error>);
    if error.is_closed() || is_io { Class::Transient } else { Class::Fixable }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_follow_the_sqlstate() {
        for transient in ["57P01", "57P03", "53300", "53400", "08006", "55006", "55P03", "40P01"] {
            assert_eq!(classify(transient), Class::Transient, "{transient}");
        }
        for fixable in ["28P01", "28000", "42501", "3D000", "42P01", "57P04", "55000", "", "9"] {
            assert_eq!(classify(fixable), Class::Fixable, "{fixable}");
        }
        assert_eq!(classify("58P01"), Class::Definite);
    }

    #[test]
    fn fields_become_one_sentence() {
        let error = ServerError {
            sqlstate: "53300",
            message: "too many clients",
            detail: Some("100"),
            hint: Some("wait"),
            ..ServerError::default()
        };
        let failure = from_server("starting", &error);
        assert_eq!(failure.to_string(), "starting: too many clients: 100 (53300)");
        assert_eq!(failure.known_fix(), Some("wait"));
        assert_eq!(failure.peer_code(), Some("53300"));
    }
}
