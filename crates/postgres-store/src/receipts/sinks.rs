//! Finds out from its receipts which sinks a relay has delivered to lately.
//!
//! Earlier releases did not record their sinks in the stored state. Before a trial takes over a
//! relay's position, it needs to know that relay's sinks. Otherwise, events that were meant for a
//! broker might be confirmed after the trial has only printed them.

use std::collections::BTreeSet;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::receipt::Disposition;

use super::read::{ERROR_CONTEXT, ReceiptFilter, ReceiptSource};

/// How many of a table's newest receipt batches are read. The newest alone is not enough: a trial
/// of an earlier release may have taken the relay over by accident, and its receipts would hide
/// those of the real sinks.
const BATCHES_PER_TABLE: usize = 1000;

/// Returns the sink names in the newest receipts of each table of `relay`.
pub async fn latest_sink_names(
    session: &SqlSession,
    relay: &str,
) -> Result<BTreeSet<String>, Failure> {
    let mut names = BTreeSet::new();
    for table in ReceiptSource::all(session, relay).await? {
        // With the default filter, `condition` selects all receipts of this relay and table.
        let sql = format!(
            "SELECT DISTINCT outcomes FROM (
                 SELECT outcomes FROM pgoutbox.receipts WHERE {}
                 ORDER BY written_at DESC, number DESC LIMIT {BATCHES_PER_TABLE}) AS newest",
            table.condition(ReceiptFilter::default())
        );
        for row in session.query(ERROR_CONTEXT, &sql, &[]).await? {
            let outcomes: Vec<Disposition> = serde_json::from_slice(row.get(0))
                .map_err(|error| Failure::definite(ERROR_CONTEXT).cause(error))?;
            names.extend(outcomes.into_iter().filter_map(|outcome| outcome.sink));
        }
    }
    Ok(names)
}
