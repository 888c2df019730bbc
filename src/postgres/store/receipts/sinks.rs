//! Finds out from its receipts which sinks a relay has delivered to lately.
//!
//! Earlier releases did not record their sinks in the stored state. A trial needs to know them, so that it does not consume
//! the events of a relay that delivers to a broker.

use std::collections::BTreeSet;

use super::read::{ERROR_CONTEXT, ReceiptFilter, ReceiptSource};
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;
use crate::relay::receipt::Disposition;

/// How many of a table's newest receipt batches are read. The newest alone is not enough: a trial of an earlier release may have taken the
/// relay over by accident, and its receipts would hide those of the real sinks.
const BATCHES_PER_TABLE: usize = 1000;

/// Returns the sink names in the newest receipts of each table of `relay`.
pub async fn latest_sink_names(
    session: &SqlSession,
    relay: &str,
) -> Result<BTreeSet<String>, Failure> {
    let mut names = BTreeSet::new();
    // A receipt source is the OID and name of a table, under which its receipts are stored.
    for table in ReceiptSource::all(session, relay).await? {
        let sql = format!(
            "SELECT DISTINCT outcomes FROM (
                 SELECT outcomes FROM pgoutbox.receipts WHERE {}
                 ORDER BY written_at DESC, number DESC LIMIT {BATCHES_PER_TABLE}) AS newest",
            table.condition(ReceiptFilter::default())
        );
        for row in session.query(ERROR_CONTEXT, &sql, &[]).await? {
            // Each stored row is a batch of receipts, and `outcomes` lists the distinct results of its events, with their sinks.
            let outcomes: Vec<Disposition> = serde_json::from_slice(row.get(0))
                .map_err(|error| Failure::definite(ERROR_CONTEXT).cause(error))?;
            names.extend(outcomes.into_iter().filter_map(|outcome| outcome.sink));
        }
    }
    Ok(names)
}
