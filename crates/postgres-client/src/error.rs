//! Converts PostgreSQL's errors to [`Failure`]s, and classifies them by their SQLSTATE.
//!
//! The text is never used for that, because it differs between versions and languages. If a
//! SQLSTATE has several causes, as `undefined_object` does, the caller queries the catalog and
//! builds a more precise failure itself.

use std::error::Error as StdError;
use std::io;

use pgoutbox_primitives::failure::{Failure, FailureClass};
use tokio_postgres::error::SqlState;

use super::server_error::ServerError;
use super::tls;

/// The first two characters of the SQLSTATEs of internal errors.
pub const INTERNAL_ERROR_CLASS: &str = "XX";
/// The SQLSTATE of `lock_timeout`.
pub const LOCK_NOT_AVAILABLE: &str = "55P03";
/// The SQLSTATE of exceeding a configured limit, such as `temp_file_limit`.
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
        states.iter().any(|state| self.error_code() == Some(state.code()))
    }
}

/// Chooses the [`FailureClass`] of a SQLSTATE (PostgreSQL manual, "PostgreSQL Error Codes").
///
/// An unknown code is `Fixable`, because it may never clear without help, so an operator must see
/// it.
fn classify(sqlstate: &str) -> FailureClass {
    match sqlstate {
        // The database was dropped. Unlike the rest of class 57, that is permanent.
        "57P04" => FailureClass::Fixable,
        // WAL that a slot needs was removed.
        "58P01" => FailureClass::Definite,
        // Another client holds a lock or the slot.
        LOCK_NOT_AVAILABLE | "55006" => FailureClass::Transient,
        _ => match sqlstate.get(..2).unwrap_or_default() {
            // These classes are connection errors (08), rollbacks such as deadlocks (40), a lack of
            // resources such as slots or walsenders (53), shutdowns, startups and
            // cancellations (57), system errors (58) and internal errors.
            "08" | "40" | "53" | "57" | "58" | INTERNAL_ERROR_CLASS => FailureClass::Transient,
            _ => FailureClass::Fixable,
        },
    }
}

/// Returns whether repeating a statement would fail in the same way.
///
/// That is assumed for a `Fixable` failure, such as a missing privilege. It is also assumed for an
/// internal error, such as corrupt data, although its class is `Transient`.
pub fn is_persistent(failure: &Failure) -> bool {
    let is_internal =
        failure.error_code().is_some_and(|code| code.starts_with(INTERNAL_ERROR_CLASS));
    is_internal || failure.class() == FailureClass::Fixable
}

/// Converts an ErrorResponse to a failure with the text `doing: message: detail`. The SQLSTATE
/// becomes its code, and the server's hint its fix. It never quotes a row.
pub fn from_server(doing: &str, error: &ServerError<'_>) -> Failure {
    let (text, hint) = error.redacted(doing);
    let failure = Failure::new(classify(error.sqlstate), format!("{doing}: {text}"));
    let failure = failure.code(error.sqlstate);
    match replication_limit_fix(error).or(hint) {
        Some(fix) => failure.fix(fix),
        None => failure,
    }
}

/// Returns the fix if the server has run out of slots or walsenders. The server itself does not say
/// that a higher limit needs a restart.
fn replication_limit_fix(error: &ServerError<'_>) -> Option<&'static str> {
    if error.sqlstate == LIMIT_EXCEEDED && error.routine == Some("ReplicationSlotCreate") {
        return Some(
            "drop an unused slot in `pg_replication_slots`, or increase `max_replication_slots` \
             and restart the server",
        );
    }
    // Other connection limits have the same SQLSTATE. A setting's name is never translated.
    let lacks_walsender = error.sqlstate == SqlState::TOO_MANY_CONNECTIONS.code()
        && error.message.contains("max_wal_senders");
    lacks_walsender.then_some(
        "stop an unused client in `pg_stat_replication`, or increase `max_wal_senders` and restart \
         the server",
    )
}

/// Converts an error of an SQL connection to a failure, if no statement is known to have caused it.
pub fn sql_failure(doing: &str, error: &tokio_postgres::Error) -> Failure {
    statement_failure(doing, None, error)
}

/// Converts an error of an SQL connection to a failure. `statement` is the SQL that failed, if
/// known. Names that occur in it are not row data, so the message may quote them.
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
    match tls::rejection_fix(error) {
        Some(fix) => failure.fix(fix),
        None => failure,
    }
}

/// Classifies an error that the client has detected. A lost connection is transient. Anything else
/// needs an operator, such as a rejected client certificate or a missing password.
fn class_without_sqlstate(error: &tokio_postgres::Error) -> FailureClass {
    if tls::rejection_fix(error).is_some() {
        return FailureClass::Fixable;
    }
    let is_io = error.source().is_some_and(<dyn StdError>::is::<io::Error>);
    if error.is_closed() || is_io { FailureClass::Transient } else { FailureClass::Fixable }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fix_for_a_lack_of_slots_or_walsenders_mentions_the_restart() {
        for (sqlstate, routine, message) in [
            ("53400", "ReplicationSlotCreate", "all replication slots are in use"),
            (
                "53300",
                "InitProcess",
                "number of requested standby connections exceeds max_wal_senders",
            ),
        ] {
            let error =
                ServerError { sqlstate, message, routine: Some(routine), ..ServerError::default() };
            let failure = from_server("creating a slot", &error);
            assert!(failure.known_fix().unwrap().contains("restart the server"), "{message}");
        }
    }

    #[test]
    fn classes_follow_the_sqlstate() {
        // These are a shutdown, a startup, too many connections, an exceeded limit, a broken
        // connection, a slot in use, a lock timeout and a deadlock.
        for transient in ["57P01", "57P03", "53300", "53400", "08006", "55006", "55P03", "40P01"] {
            assert_eq!(classify(transient), FailureClass::Transient, "{transient}");
        }
        // These are a wrong password, a rejected login, a missing privilege, an unknown database,
        // an unknown table, a dropped database, an object in the wrong state, and two
        // malformed codes.
        for fixable in ["28P01", "28000", "42501", "3D000", "42P01", "57P04", "55000", "", "9"] {
            assert_eq!(classify(fixable), FailureClass::Fixable, "{fixable}");
        }
        assert_eq!(classify("58P01"), FailureClass::Definite);
    }

    #[test]
    fn a_server_error_becomes_a_message_a_code_and_a_fix() {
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
        assert_eq!(failure.error_code(), Some("53300"));
    }
}
