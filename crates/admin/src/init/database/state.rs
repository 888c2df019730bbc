//! Implements the step of `init` that creates or migrates the tables in the schema `pgoutbox`,
//! which hold the relay's state.

use pgoutbox_postgres::setup::live;
use pgoutbox_postgres_client::{HasSqlState as _, SqlState};
use pgoutbox_postgres_store::{self as store, TableState, format};
use pgoutbox_primitives::failure::Failure;

use super::Init;

impl Init<'_> {
    /// Brings the state tables to the current format, records that format's version, and sets up
    /// the receipt tables.
    pub(super) async fn ensure_state_tables(&mut self) -> Result<(), Failure> {
        let session = self.context.session;
        let states = store::table_states(session).await?;
        let is_ready = states.iter().all(|(_, state)| *state == TableState::Ready);
        // The DDL runs only if it is needed, because it requires privileges even with IF NOT
        // EXISTS.
        if !is_ready || !format::has_version_column(session).await? {
            // If the tables are ready, only the column for the format's version is missing, and the
            // relay can run without it.
            let sql = if is_ready { format::ADD_VERSION_SQL } else { format::CREATE_TABLES_SQL };
            // `migrate` serializes relays that start at the same time, which IF NOT EXISTS alone
            // does not. Missing privileges are tolerated if the relay can run anyway,
            // because a deployment that runs `init` as the relay's role on every start
            // must survive an upgrade.
            match live::migrate(session, sql).await {
                Err(failure) if is_permission_denied(&failure) && is_ready => {}
                result => result?,
            }
        }

        for (name, state) in states {
            let verb = match state {
                TableState::Ready => "exists",
                TableState::Missing => "created",
                TableState::LacksColumns(_) => "updated",
            };
            self.report(verb, &format!("table pgoutbox.{name}"))?;
        }
        self.ensure_receipt_tables().await
    }
}

pub(super) fn is_permission_denied(failure: &Failure) -> bool {
    failure.is(SqlState::INSUFFICIENT_PRIVILEGE)
}
