//! Classifies the driver's errors, each with a fix.

use scylla::errors::{
    ConnectionError, ConnectionPoolError, ConnectionSetupRequestErrorKind, DbError, ExecutionError,
    MetadataError, NewSessionError, PrepareError, RequestAttemptError,
};

use super::{TableName, identifier};
use crate::primitives::failure::Failure;

const REACH: &str = "check that the nodes are up (`nodetool status`), and `contact_points`, `datacenter` \
                     and `tls` of `source.cassandra`";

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
            "have an administrator run the output of `pgoutbox init --print --create-table`"
                .to_owned(),
        ),
        // A condition also reads.
        _ => (
            "writing to",
            format!("`{select}; {}`", grant("MODIFY", &format!("TABLE {}", table.cql()))),
        ),
    };
    let failure = match error {
        ExecutionError::LastAttemptError(RequestAttemptError::DbError(error, message))
        | ExecutionError::PrepareError(PrepareError::AllAttemptsFailed {
            first_attempt: RequestAttemptError::DbError(error, message),
        }) => of_server(error, message, grants),
        ExecutionError::ConnectionPoolError(error)
        | ExecutionError::PrepareError(PrepareError::ConnectionPoolError(error)) => of_pool(error),
        ExecutionError::BadQuery(error) => {
            Failure::fixable(error.to_string()).fix("`pgoutbox check`")
        }
        error => Failure::transient(error.to_string()).fix(REACH),
    };
    failure.while_doing(&format!("{doing} `{table}`"))
}

fn of_server(error: &DbError, message: &str, grants: String) -> Failure {
    match error {
        DbError::Unauthorized => Failure::fixable(message).code("unauthorized").fix(grants),
        DbError::Invalid | DbError::SyntaxError | DbError::ConfigError => {
            Failure::fixable(message).code("invalid").fix("`pgoutbox check`")
        }
        DbError::Unavailable { .. } => Failure::transient(message).code("unavailable").fix(
            "restore the missing replicas (`nodetool status`); the relay waits, because a lower \
             consistency could miss rows",
        ),
        _ => Failure::transient(message).fix("check the nodes' logs and `nodetool status`"),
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
            Failure::fixable(message).fix("correct `user` and `password` of `source.cassandra`")
        }
        Some(ConnectionSetupRequestErrorKind::MissingAuthentication) => {
            Failure::fixable("the cluster requires a login")
                .fix("set `user` and `password` of `source.cassandra`")
        }
        _ => Failure::transient(error.to_string()).fix(REACH),
    }
}
