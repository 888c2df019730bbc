//! Sets up a relay whose name a trial (`run --url`) has used, or the other way round.

use super::Init;
use crate::postgres::preflight::Context;
use crate::postgres::store::View;
use crate::postgres::store::deployment::{self, TrialPosition};
use crate::primitives::failure::Failure;

impl Init<'_> {
    /// Stops a printing trial from changing another relay's state, and takes the state of a
    /// printing trial over. Printing is not delivering, so the rows that the trial has passed are
    /// treated like the existing rows of a new relay: the operator chooses whether they are sent.
    pub(super) async fn settle_ownership(&mut self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let Some(view) = View::read(session, &config.source).await? else { return Ok(()) };
        deployment::refuse_foreign_state(session, config, &view.stored).await?;
        if !deployment::succeeds_printing_trial(session, config, &view.stored).await? {
            return Ok(());
        }

        let passed_rows = deployment::rows_passed_by_trial(session, &config.source, &view).await;
        let sends_them = match self.options.backfill {
            Some(choice) => choice,
            None if passed_rows.is_some() && self.options.is_manual => {
                self.observer.confirm_backfill("rows that a trial has printed or skipped")?
            }
            None => false,
        };
        if sends_them {
            self.answer.set(Some(true));
            return deployment::claim_from_printing_trial(session, config, TrialPosition::Forget)
                .await;
        }
        deployment::claim_from_printing_trial(session, config, TrialPosition::Keep).await?;
        passed_rows.map_or(Ok(()), |notice| self.observer.skipped(&notice))
    }
}
