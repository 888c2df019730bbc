//! Finds the configured columns that a migration has renamed or removed, which `status` lists among
//! its problems.
//!
//! Describing thousands of tables is expensive. While there is nothing to report, the monitor
//! therefore waits until the relay stores a changed column history.

use std::ptr;
use std::sync::Arc;

use pgoutbox_config::{PostgresConfig, TableConfig};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::{Catalog, ColumnHistory, Table};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::status::state::ReportedFailure;

/// How many held tables of one pattern are reported.
const MAX_HELD_TABLES_PER_PATTERN: usize = 10;

/// The differences between the configuration and the tables' columns. Each comes with the name of
/// its table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ColumnReport {
    /// The columns that are gone or ambiguous, so that their table's events wait.
    pub holds: Vec<(String, ReportedFailure)>,
    /// The configured names whose columns the relay follows under another name.
    pub outdated_names: Vec<(String, ReportedFailure)>,
}

#[derive(Debug, Default)]
pub(super) struct ColumnMonitor {
    pub(super) report: ColumnReport,
    /// The histories that were stored when `report` was built.
    histories: Vec<Arc<ColumnHistory>>,
    /// The catalog from which `report` was built, or `None` while the report is empty. A change to
    /// it reveals a repaired column even if the relay is halted and stores no history.
    catalog: Option<Catalog>,
}

impl ColumnMonitor {
    /// Updates the report if it may have changed.
    pub(super) async fn sample(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
        state: &State,
    ) -> Result<(), Failure> {
        let histories: Vec<_> =
            state.registry.tables.values().map(|entry| Arc::clone(&entry.columns)).collect();
        let is_stale = match &self.catalog {
            Some(catalog) => catalog.is_stale(session, source).await?,
            None => false,
        };
        if !is_stale && histories == self.histories {
            return Ok(());
        }

        let catalog = Catalog::read(session, source, /* further table OIDs */ Vec::new()).await?;
        self.report = ColumnReport {
            holds: collect_problems(&catalog, source, MAX_HELD_TABLES_PER_PATTERN, hold_of),
            // An outdated name has one fix for the whole pattern, so one table serves as an
            // example.
            outdated_names: collect_problems(&catalog, source, 1, outdated_names_of),
        };
        self.histories = histories;
        self.catalog = (self.report != ColumnReport::default()).then_some(catalog);
        Ok(())
    }
}

/// Collects the problems of all tables. A table pattern such as `tenant_*.outbox` can match
/// thousands of tables that all get the same migration, so at most `max_tables` of each
/// pattern are reported.
fn collect_problems(
    catalog: &Catalog,
    source: &PostgresConfig,
    max_tables: usize,
    problems_of: fn(&Table) -> Vec<Failure>,
) -> Vec<(String, ReportedFailure)> {
    let mut problems = Vec::new();
    let mut reported_entries: Vec<&TableConfig> = Vec::new();
    for table in catalog.tables.values() {
        let Some(entry) = source.table_config(&table.name.schema, &table.name.table) else {
            continue;
        };
        // All tables that match one pattern share the same entry of the configuration.
        if reported_entries.iter().filter(|it| ptr::eq(**it, entry)).count() >= max_tables {
            continue;
        }
        let of_table = problems_of(table);
        if !of_table.is_empty() {
            reported_entries.push(entry);
        }
        for problem in of_table {
            problems.push((table.name.to_string(), ReportedFailure::of(&problem)));
        }
    }
    problems
}

fn hold_of(table: &Table) -> Vec<Failure> {
    match &table.shape.bindings.hold {
        Some(hold) => vec![hold.to_failure()],
        None => Vec::new(),
    }
}

/// Returns the warnings about configured names whose columns were renamed. There are none during a
/// column hold, because these warnings say that the events are unaffected.
fn outdated_names_of(table: &Table) -> Vec<Failure> {
    if table.shape.bindings.hold.is_some() { Vec::new() } else { table.resolver.outdated_names() }
}
