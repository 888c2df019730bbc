//! Suggests `large_transactions: stream` in `pgoutbox check`, if logical decoding has spilled
//! transactions to the server's disk. With that setting, the server sends a large transaction
//! before its commit instead.

use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres::preflight::danger::STREAM_LARGE_TRANSACTIONS;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::show_bytes;
use pgoutbox_report::finding::Finding;

/// Returns how many bytes the slot `$1` has spilled, or no row if it has spilled nothing.
const SPILLED: &str = "SELECT spill_bytes::float8 FROM pg_stat_replication_slots WHERE slot_name = $1::text AND spill_bytes > 0";

pub(super) async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let source = &context.config.source;
    let Some(slot) = &source.slot else { return Ok(Vec::new()) };
    if source.streams_large_transactions {
        return Ok(Vec::new());
    }

    let row = context.session.query_opt("reading the slot's statistics", SPILLED, &[slot]).await?;
    let Some(row) = row else { return Ok(Vec::new()) };
    let message = format!("has spilled {} to disk", show_bytes(row.get(0)));
    // This is only a note, because a warning for one past spill would be repeated until the
    // statistics are reset.
    Ok(vec![Finding::ok("decoding", message).fix(STREAM_LARGE_TRANSACTIONS)])
}
