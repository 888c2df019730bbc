//! Reads which of a role's privileges exist for the sake of a relay, and builds the statements that
//! revoke them.
//!
//! `pgoutbox drop` prints these statements for the operator, and never runs them.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

const PRIVILEGES_SQL: &str = include_str!("privileges.sql");

/// What a relay's role keeps after the relay is dropped.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Privileges {
    /// The statements that revoke the privileges, each without its semicolon.
    pub(super) revocations: Vec<String>,
    /// Whether the role owns an outbox table or inserts into it, so that revoking could fail the
    /// application's writes.
    pub(super) is_application_role: bool,
    /// Describes one object unrelated to the relay that the role owns or has privileges on, so
    /// that `DROP ROLE` would fail.
    pub(super) other_use: Option<String>,
    /// Names one other database in which the role has privileges. The memberships that a relay
    /// would need there are then left out of `revocations`.
    pub(super) other_database: Option<String>,
    /// The slots whose current readers do not depend on this role's privileges.
    pub(super) slots_of_other_roles: Vec<String>,
}

impl Privileges {
    /// Reads the privileges of `role`.
    ///
    /// `tables` are the OIDs of the outbox tables and their partitions. If `drops_schema`, the
    /// objects in the schema `pgoutbox` are ignored, because they are about to be dropped.
    pub(super) async fn read(
        session: &SqlSession,
        role: &str,
        tables: &[u32],
        drops_schema: bool,
    ) -> Result<Self, Failure> {
        let tables: Vec<i64> = tables.iter().copied().map(i64::from).collect();
        let mut found: Vec<Self> = session
            .read("listing privileges", PRIVILEGES_SQL, &[&role, &tables, &drops_schema])
            .await?;
        // There is no row if the role does not exist.
        Ok(found.pop().unwrap_or_default())
    }
}
