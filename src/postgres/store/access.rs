//! Explains why a relay cannot use `pgoutbox.relay`.

use postgres_protocol::escape::escape_identifier;

use crate::postgres::client::{HasSqlState as _, SqlState};
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;

/// Adds the fix to the failure of a statement on the state. A missing state is a definite failure.
pub fn state_failure(failure: Failure, role: &str) -> Failure {
    let role = escape_identifier(role);
    if failure.is_any(&[SqlState::UNDEFINED_TABLE, SqlState::INVALID_SCHEMA_NAME]) {
        Failure::definite("the relay state does not exist")
            .cause(failure)
            .fix(format!("`{INIT}`, or `{INIT} --url ADMIN` as an administrator"))
    } else if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) {
        failure.fix(format!(
            "`GRANT USAGE ON SCHEMA pgoutbox TO {role}`, `GRANT SELECT, INSERT, UPDATE ON \
             pgoutbox.relay TO {role}`"
        ))
    } else {
        failure
    }
}
