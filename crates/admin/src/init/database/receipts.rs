//! Implements the steps of `init` for receipts: it creates their tables, and sets the receipt
//! horizon of a new relay.

use pgoutbox_config::Origin;
use pgoutbox_postgres::setup::live;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_store::receipts::current_receipt_horizon;
use pgoutbox_postgres_store::receipts::schema::{self, ReceiptAccess};
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::failure::Failure;

use super::Init;
use super::state::is_permission_denied;

impl Init<'_> {
    /// Sets up the receipt tables. Missing privileges are only reported, so that a deployment that
    /// runs `init` as the relay's role continues without receipts.
    pub(super) async fn ensure_receipt_tables(&mut self) -> Result<(), Failure> {
        match self.enable_receipts().await {
            Err(failure) if is_permission_denied(&failure) => self.report(
                "deferred",
                &format!("receipts: an administrator must run `{INIT} --url ADMIN`"),
            ),
            result => result,
        }
    }

    /// Creates the receipt tables and grants the relay access. By default, they are not created if
    /// a publication would include them, because its subscribers would stop at tables that they
    /// lack.
    async fn enable_receipts(&mut self) -> Result<(), Failure> {
        let source = &self.context.config.source;
        let session = self.context.session;
        let role = &self.context.settings.user;
        let access = ReceiptAccess::read(session, Some(role)).await?;
        // Grant access to existing tables even with receipts turned off, because retention must
        // read the receipts of other relays. A relay without the setting `slot` needs no access: it
        // stores no state, so it runs no retention.
        let needs_access = access == ReceiptAccess::Denied && source.slot.is_some();
        let are_receipts_configured = schema::is_wanted(source);
        if !are_receipts_configured && !needs_access {
            return Ok(());
        }
        if access == ReceiptAccess::Ready {
            return self.report("exists", "table pgoutbox.receipts");
        }

        if access == ReceiptAccess::Missing {
            if let Some(publication) = schema::obstructing_publication(session, source).await? {
                let why = format!(
                    "receipts: a subscriber of publication {publication} would stop at the new tables; `receipts: on` creates them anyway"
                );
                return self.report("deferred", &why);
            }
            live::migrate(session, &schema::create_sql()).await?;
            self.report(
                "created",
                "table pgoutbox.receipts; if a relay is already running, reload it",
            )?;
        }

        if ReceiptAccess::read(session, Some(role)).await? != ReceiptAccess::Ready {
            session.batch("granting privileges", &schema::grant_sql(role)).await?;
            self.report("granted", &schema::grant_sql(role))?;
        }
        Ok(())
    }

    /// Sets the receipt horizon in `state`, so that the audit expects receipts for the rows that
    /// are committed from now on. If the relay then starts with receipts turned off, its first
    /// session removes the horizon again.
    pub(super) async fn reset_receipt_horizon(
        &self,
        state: &mut State,
        catalog: &Catalog,
    ) -> Result<(), Failure> {
        let source = &self.context.config.source;
        let session = self.context.session;
        state.expect_no_receipts();
        // A relay that filters by replication origin gets no horizon. It never sees some rows,
        // which the audit would report as missed.
        if source.origin == Origin::Any
            && schema::is_enabled(session, source, Some(&self.context.settings.user)).await?
        {
            // The timeline serves to detect a failover, and is left for the relay's session to
            // record.
            let timeline = None;
            state.expect_receipts(current_receipt_horizon(session).await?, timeline, catalog);
        }
        Ok(())
    }
}
