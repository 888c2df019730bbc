//! Implements `on_slot_lost: recover`, which replaces an invalidated slot as `pgoutbox recover`
//! would.
//!
//! The preflight looks for an *obstacle*: a reason why that is unsafe without an operator. If there
//! is none, the backend calls [`recover`].

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{Settings, SqlSession, functions};
use pgoutbox_postgres_replication::slot::SlotInfo;
use pgoutbox_postgres_replication::standbys::{StandbySlot, other_primaries};
use pgoutbox_postgres_state::Source;
use pgoutbox_postgres_store::receipts::current_receipt_horizon;
use pgoutbox_postgres_store::shards::members::Members;
use pgoutbox_postgres_store::{RelayView, StateTransaction};
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::advice::Advice;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;

/// Whether the relay reads from a slot that exists but is invalidated. A missing slot does not
/// count, because it may have been dropped on purpose.
///
/// The result is also `false` if the stored progress is unreliable. That is the case if the state
/// is not *trusted*, because it was restored from a dump, or not *current*, because an earlier
/// release of pgoutbox has run without updating it.
pub fn is_invalidated(view: &RelayView) -> bool {
    view.stored.is_trusted
        && view.stored.current_state().is_some()
        && view.state.checkpoint.source == Source::Slot
        && view.slot.as_ref().is_some_and(SlotInfo::is_lost)
}

/// Returns a cause and its fix if `table` cannot be recovered automatically. A backfill that
/// sends exactly the missed rows, in order, needs read access, a transaction ID column, and an
/// identity column in insertion order. `role` is the relay's database role.
pub fn table_obstacle(table: &Table, role: &str) -> Option<Advice> {
    let (problem, fix) = if !table.may_select() {
        (format!("is not fully readable by role `{role}`"), table.select_fix(role))
    } else if table.xid_and_order_sql().is_none() {
        let fix = "while the relay is delivering, add the columns that polling by transaction needs (docs/polling.md), or set `on_slot_lost: halt`";
        ("lacks an identity column or a transaction ID column".to_owned(), fix.to_owned())
    } else if table.unordered_sequence.is_some() {
        let fix = "use an ascending sequence with `CACHE 1`, or set `on_slot_lost: halt`";
        ("has a sequence that may not follow the insertion order".to_owned(), fix.to_owned())
    } else {
        return None;
    };
    let cause = format!("table `{}` {problem}", table.name);
    Some(Advice { cause, fix })
}

/// Describes the obstacle of the first table that has one.
pub fn first_table_obstacle(view: &RelayView, role: &str) -> Option<String> {
    view.catalog.tables.values().find_map(|table| {
        // Adding an identity or transaction ID column rewrites the table, after which every old row
        // can count as unprocessed. A new column has another attribute number than the stored one,
        // which for the identity column is `entry.order`.
        let stored_entry = view.stored.current_state().and_then(|state| state.entry(table.oid));
        let has_new_columns = stored_entry.is_some_and(|entry| {
            let has_new_identity_column = entry.order != table.sort_attnum();
            has_new_identity_column
                || entry.xid_column.is_some_and(|number| number != table.xid_attnum())
        });
        let new_column_obstacle = has_new_columns.then(|| {
            format!(
                "table `{}` got its identity or transaction ID column after the slot was last read",
                table.name
            )
        });
        table_obstacle(table, role).map(|advice| advice.cause).or(new_column_obstacle)
    })
}

/// Describes the first obstacle: a second primary, an unfinished reshard or an unsuitable table.
/// `None` means that the slot can be recovered automatically.
#[boxed]
pub async fn obstacle(
    session: &SqlSession,
    settings: &Settings,
    view: &RelayView,
) -> Result<Option<String>, Failure> {
    let shards = Members::read(session, view.stored.set_name()).await?;
    let unfinished_reshard = shards.status().and_then(|status| status.unfinished_reshard());
    // This asks the other configured hosts whether they are primaries too. A `StandbySlot` is the
    // result for one such host.
    let second_primary =
        other_primaries(session, settings).await?.iter().find_map(StandbySlot::split_brain);
    if let Some(advice) = second_primary.or(unfinished_reshard) {
        return Ok(Some(advice.cause));
    }
    Ok(first_table_obstacle(view, &settings.user))
}

/// Records in the stored state that the relay must backfill its tables and replace the slot.
/// Returns `false`, and changes nothing, if another instance has already done so or the slot was
/// dropped meanwhile.
#[boxed]
pub async fn recover(
    session: &SqlSession,
    source: &PostgresConfig,
    slot: &str,
) -> Result<bool, Failure> {
    let mut transaction = StateTransaction::begin(session, slot).await?;
    let view = RelayView::require(session, source).await?;
    if !is_invalidated(&view) {
        return Ok(false);
    }

    let RelayView { mut state, catalog, .. } = view;
    // A table without a receipt horizon gets one now, so that its new rows are audited.
    state.set_missing_receipt_horizons(current_receipt_horizon(session).await?, &catalog);
    state.recover_invalidated_slot(functions::wal_end(session).await?, Timestamp::now());
    // Taking ownership fences any session that is still running, so that it cannot overwrite the
    // new state.
    transaction.take_ownership(&mut state, &catalog).await?;
    transaction.commit(&state).await?;
    Ok(true)
}
