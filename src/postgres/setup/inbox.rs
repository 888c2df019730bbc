//! The inbox in a consumer's database.

use postgres_protocol::escape::escape_identifier;

use super::statements::alone;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::comment;
use crate::primitives::failure::Failure;

const INBOX: &str = include_str!("../../../migrations/0008_inbox.sql");

/// What is created last.
const IS_THERE: &str = "SELECT to_regprocedure('pgoutbox.clean_inbox(interval)') IS NOT NULL";

/// The inbox as a migration of the service's own, which may run it twice.
pub fn script(role: Option<&str>) -> String {
    let grants = role
        .map(|role| format!("\n{}{}", comment(&format!("Privileges for `{role}`.")), grants(role)));
    format!("{INBOX}{}", grants.unwrap_or_default())
}

/// Creates the inbox unless it exists, and grants `role` access. Returns whether it was created.
pub async fn create(session: &SqlSession, role: Option<&str>) -> Result<bool, Failure> {
    let is_there =
        session.query_one("looking for an inbox", IS_THERE, &[]).await?.get::<_, bool>(0);
    // Services start in several places at once, and IF NOT EXISTS does not keep them from each other.
    let mut steps = if is_there { Vec::new() } else { vec![alone(INBOX)] };
    steps.extend(role.map(grants));
    if !steps.is_empty() {
        session.batch("creating the inbox", &steps.concat()).await?;
    }
    Ok(!is_there)
}

fn grants(role: &str) -> String {
    let role = escape_identifier(role);
    format!(
        "GRANT USAGE ON SCHEMA pgoutbox TO {role};\n\
         GRANT SELECT, INSERT, DELETE ON pgoutbox.inbox TO {role};\n\
         GRANT USAGE ON SEQUENCE pgoutbox.inbox_duplicates TO {role};\n"
    )
}
