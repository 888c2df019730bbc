//! Explains why a relay cannot use `pgoutbox.relay`.

use postgres_protocol::escape::escape_identifier;

use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;

const INSUFFICIENT_PRIVILEGE: &str = "42501";
const UNDEFINED_TABLE: &str = "42P01";
const INVALID_SCHEMA: &str = "3F000";

/// Adds the fix to the failure of a statement on the state. A missing state is a definite failure.
pub fn state_failure(failure: Failure, role: &str) -> Failure {
    let role = escape_identifier(role);
    match failure.peer_code() {
        Some(UNDEFINED_TABLE | INVALID_SCHEMA) => {
            Failure::definite("the relay state does not exist")
                .cause(failure)
                .fix(format!("`{INIT}`, or `{INIT} --url ADMIN` as an administrator"))
        }
        Some(INSUFFICIENT_PRIVILEGE) => failure.fix(format!(
            "`GRANT USAGE ON SCHEMA pgoutbox TO {role}`, `GRANT SELECT, INSERT, UPDATE ON \
             pgoutbox.relay TO {role}`"
        )),
        _ => failure,
    }
}
