//! `on_slot_lost: recover`: replaces a slot that PostgreSQL has invalidated, as a plain `recover` would.

use crate::config::PostgresConfig;
use crate::postgres::client::{Settings, SqlSession, functions};
use crate::postgres::replication::slot::SlotInfo;
use crate::postgres::replication::standbys::{StandbySlot, other_primaries};
use crate::postgres::store::members::Members;
use crate::postgres::store::receipts::current_horizon;
use crate::postgres::store::state::Source;
use crate::postgres::store::{Edit, View};
use crate::postgres::table::Table;
use crate::primitives::advice::Advice;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

/// Whether the relay's own slot exists and is invalid. A missing one may have been dropped on purpose.
pub fn is_invalidated(view: &View) -> bool {
    view.stored.is_trusted
        && view.stored.current().is_some()
        && view.state.checkpoint.source == Source::Slot
        && view.slot.as_ref().is_some_and(SlotInfo::is_lost)
}

/// Why a backfill of this table would be incomplete or unordered, or could not precede the new slot, and the fix.
pub fn table_obstacle(table: &Table, role: &str) -> Option<Advice> {
    let (problem, fix) = if !table.may_select() {
        (format!("is not fully readable by role `{role}`"), table.select_fix(role))
    } else if table.transaction_columns().is_none() {
        let fix = "while the relay is delivering, add the columns that polling by transaction needs (docs/polling.md), or set `on_slot_lost: halt`";
        ("lacks an identity column or a transaction ID column".to_owned(), fix.to_owned())
    } else {
        table.unordered_sequence.as_ref()?;
        let fix = "use an ascending sequence with `CACHE 1`, or set `on_slot_lost: halt`";
        ("has a sequence that may not follow the insertion order".to_owned(), fix.to_owned())
    };
    let cause = format!("table `{}` {problem}", table.name);
    Some(Advice { cause, fix })
}

/// The first table that keeps the invalidated slot from being recovered automatically.
pub fn obstacle_of_tables(view: &View, role: &str) -> Option<String> {
    view.catalog.tables.values().find_map(|table| {
        // Adding such a column rewrites the table, after which every old row can count as unpublished.
        let has_new_columns =
            view.stored.current().and_then(|it| it.entry(table.oid)).is_some_and(|it| {
                it.order != table.order_number()
                    || it.xid_column.is_some_and(|xid| xid != table.xid_number())
            });
        let changed = has_new_columns.then(|| {
            format!(
                "table `{}` got its identity or transaction ID column after the slot was last read",
                table.name
            )
        });
        table_obstacle(table, role).map(|advice| advice.cause).or(changed)
    })
}

/// Why an operator must recover the invalidated slot.
pub async fn obstacle(
    session: &SqlSession,
    settings: &Settings,
    view: &View,
) -> Result<Option<String>, Failure> {
    let reshard = Members::read(session, view.stored.set())
        .await?
        .status()
        .and_then(|it| it.unfinished_reshard());
    let primary =
        other_primaries(session, settings).await?.iter().find_map(StandbySlot::split_brain);
    Ok(primary
        .or(reshard)
        .map(|advice| advice.cause)
        .or_else(|| obstacle_of_tables(view, &settings.user)))
}

/// Returns `false` if another replica was first, or the slot was dropped meanwhile.
pub async fn recover(
    session: &SqlSession,
    source: &PostgresConfig,
    slot: &str,
) -> Result<bool, Failure> {
    let mut edit = Edit::begin(session, slot).await?;
    let view = View::require(session, source).await?;
    if !is_invalidated(&view) {
        return Ok(false);
    }
    let View { mut state, catalog, .. } = view;
    state.set_missing_horizons(current_horizon(session).await?, &catalog);
    state.recover_invalidated_slot(functions::wal_end(session).await?, Timestamp::now());
    edit.take(&mut state, &catalog).await?;
    edit.commit(&state).await.map(|()| true)
}
