//! Explains why a relay cannot use its state table, `pgoutbox.relay`: the table is missing, or
//! privileges are.

use pgoutbox_postgres_client::{HasSqlState as _, SqlState};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::failure::Failure;

/// Adds a fix to the failure of a statement on the state table. A missing table becomes a
/// *definite* failure, one that retrying cannot resolve.
///
/// The fix is never a `GRANT`, because the state tables can hold another service's events, and only
/// `init` checks that.
pub fn explain_state_failure(failure: Failure) -> Failure {
    let fix = format!("`{INIT} --url ADMIN` as an administrator");
    if failure.is_any(&[SqlState::UNDEFINED_TABLE, SqlState::INVALID_SCHEMA_NAME]) {
        Failure::definite("the relay state does not exist").cause(failure).fix(fix)
    } else if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) {
        failure.fix(fix)
    } else {
        failure
    }
}
