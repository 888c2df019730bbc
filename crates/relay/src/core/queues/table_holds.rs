//! Remembers why each held table waits. Tables with the same error code share a failure group,
//! whose cause names only one of them. Only the status uses these records.

use pgoutbox_outbox::{INCOMPLETE_ROW_CODE, MISSING_COLUMN_CODE, Shape};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_routing::TABLE_GAP_CODE;

use super::groups::holds_whole_table;
use super::{QueueId, Queues};
use crate::parked::qualified_name;

/// A table whose events wait under its table-wide key, because of a column hold or a gap.
#[derive(Debug)]
pub(super) struct TableHold {
    pub(super) table: String,
    /// The failure of the first of those events.
    pub(super) failure: Failure,
}

impl TableHold {
    pub(super) fn is_column_hold(&self) -> bool {
        self.failure.error_code() != Some(TABLE_GAP_CODE)
    }

    pub(super) fn has_incomplete_events(&self) -> bool {
        self.failure.error_code() == Some(INCOMPLETE_ROW_CODE)
    }
}

impl Queues {
    /// Records a hold if `failure`, which an event of this `shape` has just had, begins one.
    pub(super) fn record_table_hold(&mut self, id: QueueId, shape: &Shape, failure: &Failure) {
        if id.sink.is_none() && holds_whole_table(failure) {
            self.table_holds.entry(id).or_insert_with(|| TableHold {
                table: qualified_name(&shape.schema, &shape.table),
                failure: failure.clone(),
            });
        }
    }

    /// Replaces the record of a stored queue. `whole_table` is set if it has a table-wide key.
    pub(super) fn restore_table_hold(
        &mut self,
        id: QueueId,
        whole_table: Option<String>,
        failure: &Failure,
    ) {
        // A stored failure does not name its held column, so only its code identifies a hold.
        let has_hold_code = matches!(
            failure.error_code(),
            Some(INCOMPLETE_ROW_CODE | MISSING_COLUMN_CODE | TABLE_GAP_CODE)
        );
        match whole_table {
            Some(table) if id.sink.is_none() && has_hold_code => {
                self.table_holds.insert(id, TableHold { table, failure: failure.clone() });
            }
            _ => {
                self.table_holds.remove(&id);
            }
        }
    }

    /// Updates the record of a queue whose retry has ended with `failure`.
    pub(super) fn update_table_hold(&mut self, id: QueueId, failure: &Failure) {
        if !holds_whole_table(failure) {
            self.table_holds.remove(&id);
        } else if let Some(hold) = self.table_holds.get_mut(&id) {
            hold.failure = failure.clone();
        }
    }
}
