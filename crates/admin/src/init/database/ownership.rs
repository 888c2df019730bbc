//! Decides who owns the stored state when `init` finds that a trial and a regular relay have the
//! same name.
//!
//! A *printing trial* writes events to standard output instead of a broker. It advances the stored
//! position without delivering anything.

use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres_store::deployment::{self, TrialPosition};
use pgoutbox_primitives::failure::Failure;

use super::Init;

impl Init<'_> {
    /// Fails if this process is a printing trial and the state belongs to another relay.
    /// Conversely, a relay that delivers to a broker takes over the state of a printing trial.
    /// The rows that the trial has printed or skipped are then treated like the existing rows
    /// of a new relay: the operator chooses whether they are backfilled.
    pub(super) async fn resolve_trial_ownership(&mut self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let Some(view) = self.context.view().await? else { return Ok(()) };
        deployment::check_trial_may_use_state(session, config, &view.stored).await?;
        let takes_over_from_trial =
            deployment::replaces_printing_trial(session, config, &view.stored).await?;
        if !takes_over_from_trial {
            return Ok(());
        }

        // The notice describes the rows that the trial has printed or skipped, if there are any.
        let undelivered_rows_notice =
            deployment::rows_passed_by_trial(session, &config.source, &view).await;
        let choice = self.options.backfill.or(self.backfill_choice.get());
        // Without a choice, the trial has passed these rows only since `init` began.
        if choice.unwrap_or(undelivered_rows_notice.is_some()) {
            // `Forget` removes the trial's tables from the state, so that `init` registers them
            // again and backfills their rows.
            return deployment::claim_from_printing_trial(session, config, TrialPosition::Forget)
                .await;
        }
        // With `Keep`, the relay continues where the trial stopped.
        deployment::claim_from_printing_trial(session, config, TrialPosition::Keep).await?;
        match undelivered_rows_notice {
            Some(notice) => self.observer.report_skipped_rows(&notice),
            None => Ok(()),
        }
    }
}
