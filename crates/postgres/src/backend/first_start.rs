//! Finds the existing rows that a relay skips at its first start, so that the backend can warn
//! about them.
//!
//! `pgoutbox init` normally reports these rows. It has not done so in three cases:
//!
//! - The relay was set up by running the SQL from `init --print`.
//! - The relay *adopts* a slot that another client has created.
//! - The relay takes over from a printing trial.

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_client::{self as client, Settings};
use pgoutbox_postgres_state::Deployment;
use pgoutbox_postgres_store::deployment::rows_passed_by_trial;
use pgoutbox_postgres_store::{RelayView, SkipNotice, SkippedRows};
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::failure::Failure;

use crate::preflight::{Decision, Preflight};

const APPLICATION_NAME: &str = "pgoutbox check";

/// Returns a notice about the rows that the next session skips, or `None` if there is nothing to
/// report.
pub(super) async fn skipped_rows(
    settings: &Settings,
    config: &Config<PostgresConfig>,
    report: &Preflight,
) -> Result<Option<SkipNotice>, Failure> {
    let source = &config.source;
    // This branch applies if a printing trial has written the state, and this process has a sink
    // that does more than print.
    if let Some(view) = &report.view
        && view.stored.recorded_deployment().is_some_and(Deployment::is_printing_trial)
        && Deployment::of(config).delivers()
    {
        let session = client::connect(settings, APPLICATION_NAME).await?;
        return Ok(rows_passed_by_trial(&session, source, view).await);
    }

    let is_first_session = match &report.view {
        Some(RelayView { stored, .. }) => stored.row.epoch == 0,
        None => matches!(report.decision, Some(Decision::Adopt)),
    };
    if !is_first_session {
        return Ok(None);
    }

    let session = &client::connect(settings, APPLICATION_NAME).await?;
    Ok(match &report.view {
        None => {
            // The catalog describes the configured tables and those that the stored state lists.
            // Without a state, there are only the former.
            let registered_oids = Vec::new();
            let catalog = Catalog::read(session, source, registered_oids).await?;
            SkipNotice::of_adopted_slot(session, source, &catalog).await
        }
        // The state records a creation time only for a slot that pgoutbox has created. Without that
        // time, the slot was adopted.
        Some(RelayView { stored, catalog, .. }) if stored.row.created_at.is_none() => {
            SkipNotice::of_adopted_slot(session, source, catalog).await
        }
        Some(RelayView { state, catalog, .. }) => {
            // No session has run yet, so the rows that already count as processed are the skipped
            // ones.
            let tables = catalog.tables.values();
            let rows: Vec<_> = tables
                .map(|table| SkippedRows::existing(table, state.processed_sql(table).as_str()))
                .collect();
            let reason_clause = ", because they predate the relay";
            SkipNotice::count(session, source, catalog, &rows, reason_clause).await
        }
    })
}
