//! Whether `wal_budget` and `on_slot_lost` can take effect.

use crate::config::WalBudget;
use crate::postgres::preflight::Context;
use crate::postgres::preflight::recovery::table_obstacle;
use crate::postgres::store::View;
use crate::primitives::advice::Advice;
use crate::primitives::failure::Failure;
use crate::primitives::unit::show_bytes;
use crate::report::finding::Finding;

const SLOT_LIMIT: &str = "SELECT pg_size_bytes(current_setting('max_slot_wal_keep_size'))";

pub(super) async fn ask(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let Context { config, settings, session } = context;
    let Some(view) = View::read(session, &config.source).await? else { return Ok(Vec::new()) };
    let limit: i64 = session.query_one("reading the slot limit", SLOT_LIMIT, &[]).await?.get(0);
    let budget = match config.source.wal_budget {
        WalBudget::Auto if view.slot.is_some() && view.stored.row.created_at.is_none() => Some(
            Finding::warning("`wal_budget`", "is off for an adopted slot, so a broker outage retains all WAL")
                .fix("once the migration is final, set `source.postgres.wal_budget: 1GiB`; `off` keeps a rollback safe"),
        ),
        WalBudget::Bytes(bytes) if u64::try_from(limit).is_ok_and(|limit| bytes > limit / 2) => {
            let message = format!(
                "is more than half of `max_slot_wal_keep_size` ({}), so the slot may be lost before parking releases it",
                show_bytes(limit as f64)
            );
            Some(Finding::warning("`wal_budget`", message).fix("lower it to a quarter of that limit, or raise the limit"))
        }
        _ => None,
    };
    let mut tables = view
        .catalog
        .tables
        .values()
        .filter(|_| config.source.recovers_lost_slot && view.has_usable_slot());
    let recovery =
        tables.find_map(|it| table_obstacle(it, &settings.user)).map(|Advice { cause, fix }| {
            Finding::warning(
                "`on_slot_lost`",
                format!("an invalidated slot would halt the relay: {cause}"),
            )
            .fix(fix)
        });
    Ok(budget.into_iter().chain(recovery).collect())
}
