//! Checks, for `pgoutbox check`, that the two settings for a long outage can take effect.
//!
//! `wal_budget` is the lag at which the relay parks waiting events to release WAL. `on_slot_lost`
//! lets the relay replace an invalidated slot, and backfill the missed rows.

use pgoutbox_config::WalBudget;
use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres::preflight::recovery::table_obstacle;
use pgoutbox_primitives::advice::Advice;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::show_bytes;
use pgoutbox_report::finding::Finding;

/// Returns the slot's WAL limit in bytes, or -1 if there is none.
const SLOT_LIMIT: &str = "SELECT pg_size_bytes(current_setting('max_slot_wal_keep_size'))";

pub(super) async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let Context { config, settings, session, .. } = context;
    let Some(view) = context.view().await? else { return Ok(Vec::new()) };
    let limit: i64 = session.query_one("reading the slot limit", SLOT_LIMIT, &[]).await?.get(0);

    // A slot that the relay took over from another client has no recorded creation time.
    let is_adopted_slot = view.slot.is_some() && view.stored.row.created_at.is_none();
    let budget_warning = match config.source.wal_budget {
        // The default, `auto`, disables the budget for an adopted slot. Parking advances the slot
        // past undelivered events, which the previous client would miss if the operator switched
        // back to it.
        WalBudget::Auto if is_adopted_slot => Some(
            Finding::warning("`wal_budget`", "is off for an adopted slot, so a broker outage retains all WAL")
                .fix("once the migration is final, set `source.postgres.wal_budget: 1GiB`; `off` keeps a rollback safe"),
        ),
        // The conversion fails for -1, so a slot without a limit gets no warning.
        WalBudget::Bytes(bytes) if u64::try_from(limit).is_ok_and(|limit| bytes > limit / 2) => {
            let message = format!(
                "is more than half of `max_slot_wal_keep_size` ({}), so the slot may be lost before parking releases it",
                show_bytes(limit as f64)
            );
            Some(Finding::warning("`wal_budget`", message).fix("lower it to a quarter of that limit, or raise the limit"))
        }
        _ => None,
    };
    let mut findings = Vec::from_iter(budget_warning);

    // With `on_slot_lost: recover`, every table must allow a complete and ordered backfill.
    if config.source.recovers_lost_slot && view.has_usable_slot() {
        let backfill_obstacle =
            view.catalog.tables.values().find_map(|table| table_obstacle(table, &settings.user));
        if let Some(Advice { cause, fix }) = backfill_obstacle {
            let message = format!("an invalidated slot would halt the relay: {cause}");
            findings.push(Finding::warning("`on_slot_lost`", message).fix(fix));
        }
    }
    Ok(findings)
}
