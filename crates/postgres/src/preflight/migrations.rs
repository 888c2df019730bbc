//! Tells `check` which events wait, or may have to wait later, because of a past migration. Only
//! the column history shows such a migration. These findings let an operator run the `check` of a
//! new release, and apply its fixes before the upgrade.

use std::collections::HashMap;

use pgoutbox_outbox::Shape;
use pgoutbox_postgres_client::{HasSqlState as _, SqlState};
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_store::parked::waiting_shapes;
use pgoutbox_postgres_table::{Catalog, ColumnHistory};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::{Finding, Level};

use super::{COLUMNS_SUBJECT, Context};

/// Warns of each migration that may affect rows which the relay has not processed yet. If the relay
/// is past a migration, but a resend of the older rows could still run into a column hold, the
/// finding is only informational. Tables that are under a column hold already are left out.
pub(super) fn check_past_migrations(state: &State, catalog: &Catalog) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut reported = HashMap::new();
    for table in catalog.tables.values().filter(|table| table.shape.bindings.hold.is_none()) {
        // Compared with an empty history, every recorded migration is new, so this lists them all.
        for note in table.resolver.migrations_since(&ColumnHistory::default()) {
            // A migration is pending if rows from before the relay noticed it may still be unread.
            let is_pending = state.caught_up_xid(table) <= note.noticed_xid;
            // The tables that match one pattern, such as one per tenant, are migrated alike. So
            // only the first of them with this kind of finding is reported.
            let pattern = table.config.pattern.as_ref();
            let is_repeated = pattern.is_some_and(|pattern| {
                let first_table =
                    *reported.entry((pattern, is_pending, note.can_hold)).or_insert(table.oid);
                first_table != table.oid
            });
            if is_repeated {
                continue;
            }
            if is_pending {
                findings.push(warning(&note.warning));
            } else if note.can_hold {
                let fix = note.warning.known_fix().map(str::to_owned);
                let finding = Finding::ok(COLUMNS_SUBJECT, note.warning.to_string());
                findings.push(Finding { fix, ..finding });
            }
        }
    }
    findings
}

/// Reports the parked events whose columns cause a column hold of their table, even if the relay
/// has not tried them with this configuration yet.
pub(super) async fn check_parked_events(
    context: &Context<'_>,
    slot: &str,
    catalog: &Catalog,
) -> Vec<Finding> {
    let shapes = match waiting_shapes(context.session, slot, &context.config.source, catalog).await
    {
        Ok(shapes) => shapes,
        // Other checks report a missing table or privilege, with its fix.
        Err(failure)
            if failure.is_any(&[SqlState::UNDEFINED_TABLE, SqlState::INSUFFICIENT_PRIVILEGE]) =>
        {
            return Vec::new();
        }
        Err(failure) => return vec![warning(&failure)],
    };
    // Leave out a table whose current columns cause a column hold. Another check reports that hold,
    // and the operator must fix it first.
    let is_table_held = |shape: &Shape| {
        let mut current = catalog.tables.values().map(|table| &table.shape);
        current.any(|it| {
            it.bindings.hold.is_some() && it.schema == shape.schema && it.table == shape.table
        })
    };
    let shapes = shapes.into_iter().filter(|shape| !is_table_held(shape));
    let holds = shapes.filter_map(|shape| shape.bindings.hold);
    let failures = holds.map(|hold| {
        hold.explain(Failure::fixable(format!("a parked event holds its table: {}", hold.message)))
    });
    failures.map(|failure| Finding::from_failure(COLUMNS_SUBJECT, &failure)).collect()
}

fn warning(failure: &Failure) -> Finding {
    Finding { severity: Level::Warning, ..Finding::from_failure(COLUMNS_SUBJECT, failure) }
}
