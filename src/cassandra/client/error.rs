//! Classifies the driver's errors, each with a fix.

use scylla::errors::{
    ConnectionError, ConnectionPoolError, ConnectionSetupRequestErrorKind, DbError, ExecutionError,
    MetadataError, NewSessionError, PrepareError, RequestAttemptError,
};

use super::{Consistency, TableName, identifier};
use crate::primitives::advice::{CHECK, INIT};
use crate::primitives::failure::Failure;

const REACH: &str = "check that the nodes are up (`nodetool status`), and `contact_points`, `datacenter` \
                     and `tls` of `source.cassandra`";

const INSPECT: &str = "check the nodes' logs and `nodetool status`";

const INVALID: &str = "invalid";
/// A replica has aborted the read, usually at too many tombstones or bytes.
const READ_FAILURE: &str = "read_failure";
const READ_TIMEOUT: &str = "read_timeout";

/// Decides whether to retry a failed read in smaller parts. Reset it after a success.
#[derive(Debug, Default)]
pub struct ReadSplitter {
    timeouts: u32,
}

impl ReadSplitter {
    /// Repeated timeouts indicate an outage instead.
    pub fn may_split(&mut self, failure: &Failure) -> bool {
        let is_timeout = failure.peer_code() == Some(READ_TIMEOUT);
        self.timeouts = (self.timeouts + u32::from(is_timeout)) % 3;
        failure.peer_code() == Some(READ_FAILURE) || is_timeout && self.timeouts > 0
    }
}

/// The server has refused the statement itself.
pub fn is_invalid(failure: &Failure) -> bool {
    failure.peer_code() == Some(INVALID)
}

pub(super) fn of_session(error: &NewSessionError, contact_points: &[String]) -> Failure {
    let failure = match error {
        NewSessionError::MetadataError(MetadataError::ConnectionPoolError(error)) => of_pool(error),
        error => Failure::transient(error.to_string()).fix(REACH),
    };
    failure.while_doing(&format!("connecting to Cassandra at `{}`", contact_points.join(", ")))
}

pub(super) fn of_statement(
    error: &ExecutionError,
    statement: &str,
    consistency: Option<Consistency>,
    table: &TableName,
    user: Option<&str>,
) -> Failure {
    let grant = |permission: &str, on: &str| {
        format!("GRANT {permission} ON {on} TO {}", identifier(user.unwrap_or_default()))
    };
    let select = grant("SELECT", &format!("TABLE {}", table.cql()));
    let (doing, grants) = match statement.split(' ').next() {
        Some("SELECT") => ("reading", format!("`{select}`")),
        Some("CREATE") => (
            "creating",
            format!("have an administrator run the output of `{INIT} --print --create-table`"),
        ),
        // A condition also reads.
        _ => (
            "writing to",
            format!("`{select}; {}`", grant("MODIFY", &format!("TABLE {}", table.cql()))),
        ),
    };
    let failure = match error {
        ExecutionError::LastAttemptError(RequestAttemptError::DbError(
            DbError::Invalid,
            message,
        )) if consistency == Some(Consistency::EachQuorum) => {
            let fix = "if the server cannot read at EACH_QUORUM, set `source.cassandra.consistency` to `quorum`, or to `all` with several data centers";
            Failure::fixable(message).code(INVALID).fix(fix)
        }
        ExecutionError::LastAttemptError(RequestAttemptError::DbError(error, message))
        | ExecutionError::PrepareError(PrepareError::AllAttemptsFailed {
            first_attempt: RequestAttemptError::DbError(error, message),
        }) => of_server(error, message, grants),
        ExecutionError::ConnectionPoolError(error)
        | ExecutionError::PrepareError(PrepareError::ConnectionPoolError(error)) => of_pool(error),
        ExecutionError::BadQuery(error) => {
            Failure::fixable(error.to_string()).fix(format!("`{CHECK}`"))
        }
        error => Failure::transient(error.to_string()).fix(REACH),
    };
    failure.while_doing(&format!("{doing} `{table}`"))
}

fn of_server(error: &DbError, message: &str, grants: String) -> Failure {
    match error {
        DbError::Unauthorized => auth_outage(message)
            .unwrap_or_else(|| Failure::fixable(message).code("unauthorized").fix(grants)),
        DbError::ReadFailure { .. } => Failure::transient(message).code(READ_FAILURE).fix(INSPECT),
        DbError::ReadTimeout { .. } => Failure::transient(message).code(READ_TIMEOUT).fix(INSPECT),
        DbError::Invalid | DbError::SyntaxError | DbError::ConfigError => {
            Failure::fixable(message).code(INVALID).fix(format!("`{CHECK}`"))
        }
        DbError::Unavailable { .. } => Failure::transient(message).code("unavailable").fix(
            "restore the missing replicas (`nodetool status`); the relay waits, because a lower \
             consistency could miss rows",
        ),
        _ => Failure::transient(message).fix(INSPECT),
    }
}

fn of_pool(error: &ConnectionPoolError) -> Failure {
    let ConnectionPoolError::Broken { last_connection_error: error } = error else {
        return Failure::transient(error.to_string()).fix(REACH);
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
        _ => Failure::transient(error.to_string()).fix(REACH),
    }
}

/// Only the text tells an unreadable `system_auth` from a wrong password or a missing grant.
fn auth_outage(message: &str) -> Option<Failure> {
    let fix = "restore the missing replicas of `system_auth` (`nodetool status system_auth`)";
    message.starts_with("Unable to perform auth").then(|| Failure::transient(message).fix(fix))
}
