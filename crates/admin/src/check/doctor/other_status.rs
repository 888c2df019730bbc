//! Warns, in `pgoutbox check`, of rows whose status column has neither the configured `unsent` nor
//! the `sent` value.
//!
//! Such rows may be undelivered, so retention keeps them until an operator decides.

use std::time::Duration;

use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_table::OtherStatus;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;
use tokio::time::Instant;

/// The time after which no further table is scanned, so that the check stays quick with many
/// tables.
const SCAN_TIME_BUDGET: Duration = Duration::from_secs(1);

pub(super) async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let session = context.session;
    let source = &context.config.source;
    let has_status_column = source.table_configs().any(|table| table.mark.is_some());
    if !has_status_column {
        return Ok(Vec::new());
    }
    let catalog = context.catalog().await?;
    let began = Instant::now();
    // Read the stored state of every relay in the database. A failure is ignored here, because
    // another check reports it.
    let relays = StoredState::all(session).await.unwrap_or_default();
    let mut findings = Vec::new();
    for table in catalog.tables.values() {
        if began.elapsed() >= SCAN_TIME_BUDGET {
            break;
        }
        // There is nothing to search for unless `unsent` and `sent` are configured for the table's
        // status column.
        let Some(other_status) = OtherStatus::of(table) else { continue };
        if !table.may_select() {
            continue;
        }

        // An operator may have reset such a row to `unsent` after a relay had passed over it. That
        // relay will not send the row, so the search must include it too. Each relay's
        // state supplies an SQL condition for these rows, if it can have any.
        let reset_rows =
            relays.iter().filter_map(|relay| relay.current_state()?.reset_rows_sql(table));
        let other_status = other_status.with_reset_rows(reset_rows);
        // `describe` scans the table, and returns `None` if it has no such rows.
        if let Some(rows) = other_status.describe(session).await? {
            let message = format!("has {rows}; they may be undelivered, so retention keeps them");
            let subject = format!("table `{}`", table.name);
            findings.push(Finding::warning(subject, message).fix(other_status.fix(source.mode)));
        }
    }
    Ok(findings)
}
