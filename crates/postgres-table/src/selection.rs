//! Lists the tables for a command that may concern only some of them. A column hold fails a command
//! only if the command selects that table.

use std::sync::Arc;

use pgoutbox_config::PostgresConfig;
use pgoutbox_outbox::MISSING_COLUMN_CODE;
use pgoutbox_primitives::failure::Failure;

use super::{Catalog, Table};

impl Catalog {
    /// Like [`Self::readable_tables`], but omits the tables that have a column hold and are not
    /// selected.
    ///
    /// A selected table with a hold is still an error. If some other table has no hold, the error's
    /// fix ends with `how_to_select_others`, which tells the operator how to run the command
    /// without the held table.
    pub fn readable_tables_for_selection(
        &self,
        source: &PostgresConfig,
        is_selected: impl Fn(&Table) -> bool,
        how_to_select_others: &str,
    ) -> Result<Vec<Arc<Table>>, Failure> {
        self.require_named(source)?;
        let has_hold = |table: &Table| table.shape.bindings.hold.is_some();
        let remaining = self.tables.values().filter(|table| !has_hold(table) || is_selected(table));
        let has_others = self.tables.values().any(|table| !has_hold(table));

        // `readable_tables` fails if a table that is configured by name is missing. That was
        // checked above, and the omitted tables would now count as missing, so the call gets a
        // configuration that names no tables.
        let without_names = PostgresConfig { tables: Vec::new(), ..source.clone() };
        match Self::of(remaining.cloned()).readable_tables(&without_names) {
            Err(failure) if has_others && failure.error_code() == Some(MISSING_COLUMN_CODE) => {
                let fix =
                    format!("{}; {how_to_select_others}", failure.known_fix().unwrap_or_default());
                Err(failure.fix(fix))
            }
            result => result,
        }
    }
}
