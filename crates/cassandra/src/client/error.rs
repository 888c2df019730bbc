//! Converts the errors of the Cassandra driver to [`Failure`]s for the client, each with a class
//! and a fix. The class is *transient* if a retry may succeed, and *fixable* if an operator must
//! change something first.
//!
//! A failure that callers must recognize also gets one of the codes below, which
//! `Failure::error_code` returns.

use pgoutbox_primitives::advice::{CHECK, INIT};
use pgoutbox_primitives::failure::Failure;
use scylla::errors::{
    ConnectionError, ConnectionPoolError, ConnectionSetupRequestErrorKind, DbError, ExecutionError,
    MetadataError, NewSessionError, PrepareError, RequestAttemptError,
};

use super::{Consistency, TableName, identifier};

const CONNECTIVITY_FIX: &str = "check that the nodes are up (`nodetool status`), and `contact_points`, `datacenter` \
                     and `tls` of `source.cassandra`";

const INSPECT_NODES_FIX: &str = "check the nodes' logs and `nodetool status`";

/// The server has rejected the statement as invalid.
const INVALID_STATEMENT: &str = "invalid";
/// A replica has aborted the read, usually at too many tombstones or bytes.
const READ_FAILURE: &str = "read_failure";
const READ_TIMEOUT: &str = "read_timeout";

/// This many read timeouts without a success indicate an outage, rather than a read that is too
/// large.
const TIMEOUTS_FOR_OUTAGE: u32 = 3;

/// Decides whether to retry a failed read in smaller parts. After a successful read, the caller
/// must reset the count of timeouts by replacing this value with `ReadSplitter::default()`.
#[derive(Debug, Default)]
pub struct ReadSplitter {
    /// The number of read timeouts since the last success or suspected outage.
    timeouts: u32,
}

impl ReadSplitter {
    /// Records a failed read, and returns whether smaller reads may succeed. That holds for an
    /// aborted read and for a timeout, except that `TIMEOUTS_FOR_OUTAGE` timeouts in a row are
    /// treated as an outage.
    pub fn may_split(&mut self, failure: &Failure) -> bool {
        match failure.error_code() {
            Some(READ_FAILURE) => true,
            Some(READ_TIMEOUT) => {
                self.timeouts += 1;
                let is_outage = self.timeouts == TIMEOUTS_FOR_OUTAGE;
                if is_outage {
                    self.timeouts = 0;
                }
                !is_outage
            }
            _ => false,
        }
    }
}

/// Returns whether the server has rejected the statement as invalid, so that repeating it cannot
/// help.
pub fn is_invalid_statement(failure: &Failure) -> bool {
    failure.error_code() == Some(INVALID_STATEMENT)
}

pub(super) fn classify_connect_error(
    error: &NewSessionError,
    contact_points: &[String],
) -> Failure {
    let failure = match error {
        NewSessionError::MetadataError(MetadataError::ConnectionPoolError(error)) => {
            classify_pool_error(error)
        }
        error => Failure::transient(error.to_string()).fix(CONNECTIVITY_FIX),
    };
    failure.while_doing(&format!("connecting to Cassandra at `{}`", contact_points.join(", ")))
}

/// Classifies the error of a statement on `table`. `consistency` is the level that the caller
/// chose, if it chose one, and `user` is the login name for a suggested `GRANT`.
pub(super) fn classify_statement_error(
    error: &ExecutionError,
    statement: &str,
    consistency: Option<Consistency>,
    table: &TableName,
    user: Option<&str>,
) -> Failure {
    let grant = |permission: &str, on: &str| {
        format!("GRANT {permission} ON {on} TO {}", identifier(user.unwrap_or_default()))
    };
    let grant_select = grant("SELECT", &format!("TABLE {}", table.cql()));
    let (activity, permission_fix) = match statement.split(' ').next() {
        Some("SELECT") => ("reading", format!("`{grant_select}`")),
        Some("CREATE") => (
            "creating",
            format!("have an administrator run the output of `{INIT} --print --create-table`"),
        ),
        // A conditional write also needs the `SELECT` permission.
        _ => (
            "writing to",
            format!("`{grant_select}; {}`", grant("MODIFY", &format!("TABLE {}", table.cql()))),
        ),
    };

    let failure = match error {
        ExecutionError::LastAttemptError(RequestAttemptError::DbError(
            DbError::Invalid,
            message,
        )) if consistency == Some(Consistency::EachQuorum) => {
            let fix = "if the server cannot read at EACH_QUORUM, set `source.cassandra.consistency` to `quorum`, or to `all` with several data centers";
            Failure::fixable(message).code(INVALID_STATEMENT).fix(fix)
        }
        ExecutionError::LastAttemptError(RequestAttemptError::DbError(error, message))
        | ExecutionError::PrepareError(PrepareError::AllAttemptsFailed {
            first_attempt: RequestAttemptError::DbError(error, message),
        }) => classify_server_error(error, message, permission_fix),
        ExecutionError::ConnectionPoolError(error)
        | ExecutionError::PrepareError(PrepareError::ConnectionPoolError(error)) => {
            classify_pool_error(error)
        }
        ExecutionError::BadQuery(error) => {
            Failure::fixable(error.to_string()).fix(format!("`{CHECK}`"))
        }
        error => Failure::transient(error.to_string()).fix(CONNECTIVITY_FIX),
    };
    failure.while_doing(&format!("{activity} `{table}`"))
}

fn classify_server_error(error: &DbError, message: &str, permission_fix: String) -> Failure {
    match error {
        DbError::Unauthorized => auth_outage(message)
            .unwrap_or_else(|| Failure::fixable(message).code("unauthorized").fix(permission_fix)),
        DbError::ReadFailure { .. } => {
            Failure::transient(message).code(READ_FAILURE).fix(INSPECT_NODES_FIX)
        }
        DbError::ReadTimeout { .. } => {
            Failure::transient(message).code(READ_TIMEOUT).fix(INSPECT_NODES_FIX)
        }
        DbError::Invalid | DbError::SyntaxError | DbError::ConfigError => {
            Failure::fixable(message).code(INVALID_STATEMENT).fix(format!("`{CHECK}`"))
        }
        DbError::Unavailable { .. } => Failure::transient(message).code("unavailable").fix(
            "restore the missing replicas (`nodetool status`); the relay waits, because a lower \
             consistency could miss rows",
        ),
        _ => Failure::transient(message).fix(INSPECT_NODES_FIX),
    }
}

fn classify_pool_error(error: &ConnectionPoolError) -> Failure {
    let ConnectionPoolError::Broken { last_connection_error: error } = error else {
        return Failure::transient(error.to_string()).fix(CONNECTIVITY_FIX);
    };
    let setup = match error {
        ConnectionError::ConnectionSetupRequestError(setup) => Some(setup.get_error()),
        _ => None,
    };
    match setup {
        Some(ConnectionSetupRequestErrorKind::DbError(DbError::AuthenticationError, message)) => {
            auth_outage(message).unwrap_or_else(|| {
                Failure::fixable(message).fix("correct `user` and `password` of `source.cassandra`")
            })
        }
        Some(ConnectionSetupRequestErrorKind::MissingAuthentication) => {
            Failure::fixable("the cluster requires a login")
                .fix("set `user` and `password` of `source.cassandra`")
        }
        _ => Failure::transient(error.to_string()).fix(CONNECTIVITY_FIX),
    }
}

/// Returns a transient failure if `message` says that the server cannot read its `system_auth`
/// keyspace. Only the text distinguishes that outage from a wrong password or a missing grant.
fn auth_outage(message: &str) -> Option<Failure> {
    let fix = "restore the missing replicas of `system_auth` (`nodetool status system_auth`)";
    message.starts_with("Unable to perform auth").then(|| Failure::transient(message).fix(fix))
}
