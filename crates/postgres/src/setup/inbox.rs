//! Creates the *inbox* for `pgoutbox init`: a table in a consumer's database that records the IDs
//! of handled events, so that the consumer can detect duplicates. `role` is always the consumer's
//! database role.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::comment;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;

use super::statements::with_init_lock;

const CREATE_INBOX_SQL: &str = include_str!("../../../../migrations/0008_inbox.sql");

/// Tests for the object that [`CREATE_INBOX_SQL`] creates last, so that a partial inbox counts as
/// missing.
const INBOX_EXISTS_SQL: &str =
    "SELECT to_regprocedure('pgoutbox.clean_inbox(interval)') IS NOT NULL";

/// Returns an idempotent script for the consumer's migration tool. It creates the inbox, and grants
/// `role` access.
pub fn script(role: Option<&str>) -> String {
    let grants = role.map(|role| {
        let heading = comment(&format!("Privileges for `{role}`."));
        format!("\n{heading}{}", grants_sql(role))
    });
    format!("{CREATE_INBOX_SQL}{}", grants.unwrap_or_default())
}

/// Creates the inbox unless it exists, and grants `role` access. Returns whether it was created.
pub async fn create(session: &SqlSession, role: Option<&str>) -> Result<bool, Failure> {
    let exists =
        session.query_one("looking for an inbox", INBOX_EXISTS_SQL, &[]).await?.get::<_, bool>(0);
    // Several consumers may start at once, and concurrent `CREATE … IF NOT EXISTS` statements can
    // conflict without a lock.
    let mut steps = if exists { Vec::new() } else { vec![with_init_lock(CREATE_INBOX_SQL)] };
    steps.extend(role.map(grants_sql));
    if !steps.is_empty() {
        session.batch("creating the inbox", &steps.concat()).await?;
    }
    Ok(!exists)
}

/// Returns the grants that a consumer needs. The sequence `inbox_duplicates` counts the duplicates
/// that the inbox has detected.
fn grants_sql(role: &str) -> String {
    let role = escape_identifier(role);
    format!(
        "GRANT USAGE ON SCHEMA pgoutbox TO {role};\n\
         GRANT SELECT, INSERT, DELETE ON pgoutbox.inbox TO {role};\n\
         GRANT USAGE ON SEQUENCE pgoutbox.inbox_duplicates TO {role};\n"
    )
}
