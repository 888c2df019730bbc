//! Finds the rows that a relay skips if `init` has not set it up, and so has not reported them.

use crate::config::{Config, PostgresConfig};
use crate::postgres::client::{self, Settings};
use crate::postgres::preflight::Preflight;
use crate::postgres::store::deployment::rows_passed_by_trial;
use crate::postgres::store::state::Deployment;
use crate::postgres::store::{Decision, SkipNotice, SkippedRows, StateFormat, View};
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;

const APPLICATION_NAME: &str = "pgoutbox check";

/// `None` unless the next session is the first after `init --print`, adopts a slot, or succeeds a printing trial.
pub(super) async fn skipped_rows(
    settings: &Settings,
    config: &Config<PostgresConfig>,
    report: &Preflight,
) -> Result<Option<SkipNotice>, Failure> {
    let source = &config.source;
    if let Some(view) = &report.view
        && view.stored.recorded_deployment().is_some_and(Deployment::is_printing_trial)
        && Deployment::of(config).delivers()
    {
        let session = client::connect(settings, APPLICATION_NAME).await?;
        return Ok(rows_passed_by_trial(&session, source, view).await);
    }
    let is_first = match &report.view {
        Some(View { stored, .. }) => stored.row.epoch == 0,
        None => matches!(report.decision, Some(Decision::Adopt)),
    };
    if !is_first {
        return Ok(None);
    }
    let session = &client::connect(settings, APPLICATION_NAME).await?;
    Ok(match &report.view {
        None => {
            let catalog = Catalog::read(session, source, Vec::new()).await?;
            SkipNotice::of_adopted_slot(session, source, &catalog).await
        }
        // This format has no epoch.
        Some(_) if StateFormat::of_table(session).await? == StateFormat::V0 => None,
        Some(View { stored, catalog, .. }) if stored.row.created_at.is_none() => {
            SkipNotice::of_adopted_slot(session, source, catalog).await
        }
        Some(View { state, catalog, .. }) => {
            let tables = catalog.tables.values();
            let rows: Vec<_> =
                tables.map(|it| SkippedRows::existing(it, state.published(it).as_str())).collect();
            SkipNotice::count(session, source, catalog, &rows, ", because they predate the relay")
                .await
        }
    })
}
