//! Suggests `large_transactions: stream` for a slot that spills to disk.

use crate::postgres::preflight::Context;
use crate::postgres::preflight::danger::STREAM_LARGE_TRANSACTIONS;
use crate::primitives::failure::Failure;
use crate::primitives::unit::show_bytes;
use crate::report::finding::Finding;

const SPILLED: &str = "SELECT spill_bytes::float8 FROM pg_stat_replication_slots WHERE slot_name = $1::text AND spill_bytes > 0";

pub(super) async fn ask(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let source = &context.config.source;
    let Some(slot) = source.slot.as_ref().filter(|_| !source.streams_large_transactions) else {
        return Ok(Vec::new());
    };
    let row = context.session.query_opt("reading the slot's statistics", SPILLED, &[slot]).await?;
    // Not a warning, because one past spill would then be reported until the statistics are reset.
    Ok(Vec::from_iter(row.map(|row| {
        Finding::ok(
            "decoding",
            format!("has spilled {} to disk; {STREAM_LARGE_TRANSACTIONS}", show_bytes(row.get(0))),
        )
    })))
}
