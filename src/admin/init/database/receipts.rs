//! Creates the receipt tables where that is safe, and sets the horizons of new relays and tables.

use super::Init;
use super::state::is_denied;
use crate::config::Origin;
use crate::postgres::setup::live;
use crate::postgres::store::receipts::current_horizon;
use crate::postgres::store::receipts::schema::{self, ReceiptAccess};
use crate::postgres::store::state::State;
use crate::postgres::table::Catalog;
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;

impl Init<'_> {
    /// A deployment that runs `init` as the relay's role continues without receipts.
    pub(super) async fn receipt_tables(&mut self) -> Result<(), Failure> {
        match self.enable_receipts().await {
            Err(failure) if is_denied(&failure) => self.say(
                "deferred",
                &format!("receipts: an administrator must run `{INIT} --url ADMIN`"),
            ),
            result => result,
        }
    }

    async fn enable_receipts(&mut self) -> Result<(), Failure> {
        let source = &self.context.config.source;
        let session = self.context.session;
        let role = &self.context.settings.user;
        let access = ReceiptAccess::read(session, Some(role)).await?;
        // Even a relay without receipts must read those of the others for its retention.
        if !schema::is_wanted(source) && (access != ReceiptAccess::Denied || source.slot.is_none())
        {
            return Ok(());
        }
        if access == ReceiptAccess::Ready {
            return self.say("exists", "table pgoutbox.receipts");
        }
        if access == ReceiptAccess::Missing {
            if let Some(publication) = schema::obstructing_publication(session, source).await? {
                let why = format!(
                    "receipts: a subscriber of publication {publication} would stop at the new tables; `receipts: on` creates them anyway"
                );
                return self.say("deferred", &why);
            }
            live::migrate(session, &schema::create_sql()).await?;
            self.say("created", "table pgoutbox.receipts; a running relay uses it after a reload")?;
        }
        if ReceiptAccess::read(session, Some(role)).await? != ReceiptAccess::Ready {
            session.batch("granting privileges", &schema::grant_sql(role)).await?;
            self.say("granted", &schema::grant_sql(role))?;
        }
        Ok(())
    }

    /// Expects receipts for the rows committed from now on. The relay's first session withdraws that if it stores none.
    pub(super) async fn start_receipts(
        &self,
        state: &mut State,
        catalog: &Catalog,
    ) -> Result<(), Failure> {
        let source = &self.context.config.source;
        let session = self.context.session;
        state.expect_no_receipts();
        if source.origin == Origin::Any
            && schema::is_enabled(session, source, Some(&self.context.settings.user)).await?
        {
            state.expect_receipts(current_horizon(session).await?, None, catalog);
        }
        Ok(())
    }
}
