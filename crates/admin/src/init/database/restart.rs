//! Lets `run --init` restart a relay whose role may not set up one of its tables, such as a new
//! tenant's. The relay then starts, as it does with a plain `run`.

use pgoutbox_postgres::preflight::{Context, PreflightPurpose, preflight};
use pgoutbox_postgres_client::{HasSqlState as _, SqlState};
use pgoutbox_postgres_store::{RelayView, format};
use pgoutbox_primitives::failure::Failure;

use super::Init;

impl Init<'_> {
    /// Whether this is `run --init` of an existing relay, with no table that is new to its
    /// configuration. Call this before the added tables are registered.
    pub(super) async fn is_restart(&self) -> Result<bool, Failure> {
        let Context { config, session, .. } = self.context;
        let source = &config.source;
        if self.options.is_manual
            || source.trial.is_some()
            || format::needs_migration(session).await?
        {
            return Ok(false);
        }
        let Some(RelayView { stored, catalog, .. }) = self.context.view().await? else {
            return Ok(false);
        };
        let known_state = stored.effective_state(&catalog, Some(source));
        let has_added_tables = catalog.tables.values().any(|table| known_state.is_added(table));
        Ok(stored.is_trusted && !has_added_tables)
    }

    /// Returns the `result` of a step. During a restart, a lack of privileges is only a warning if
    /// the checks of the relay's start pass without that step.
    pub(super) async fn tolerate_denial(
        &mut self,
        result: Result<(), Failure>,
        is_restart: bool,
    ) -> Result<(), Failure> {
        let failure = match result {
            Err(failure) if is_restart && failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => failure,
            result => return result,
        };
        let Context { config, settings, session, .. } = self.context;
        // The step may have left its failed transaction open.
        session.rollback("undoing a step of the setup").await?;

        let (checks, _) = Box::pin(preflight(config, settings, PreflightPurpose::Start)).await?;
        if checks.first_error().is_some() {
            return Err(failure);
        }
        self.report("warning", &format!("{failure}; this step is repeated at the next start"))
    }
}
