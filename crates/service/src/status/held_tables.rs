//! Finds the tables whose events wait under a column hold, for the problems and the alerts.
//!
//! The events wait in one of two places. Those that the relay has read from the WAL form an
//! obstacle, and those that it would have to read from the table form a gap.

use pgoutbox_postgres::monitor::SlotReport;
use pgoutbox_relay::status::state::{ObstacleStatus, RelayStatus, ReportedFailure};

use super::RankedGaps;

/// A table that is under a column hold, and has events that wait for an operator.
#[derive(Debug)]
pub(super) struct HeldTable {
    pub(super) name: String,
    pub(super) failure: ReportedFailure,
    /// Whether the monitor reports the table as a gap.
    pub(super) is_gap: bool,
}

/// Returns each held table once.
pub(super) fn held_tables(relay: &RelayStatus, monitor: &SlotReport) -> Vec<HeldTable> {
    let gaps = RankedGaps::needing_operator(&monitor.gaps);
    let in_gaps = gaps.iter().filter_map(|gap| {
        let failure = gap.failure.clone().filter(|it| it.origin.held_column().is_some())?;
        let failure = ReportedFailure { fix: gap.fix.clone(), ..failure };
        Some(HeldTable { name: gap.table.clone()?, failure, is_gap: true })
    });
    let in_obstacles = relay.failing_obstacles().filter_map(|it| of_obstacle(it, monitor));
    // An obstacle's own failure names only one of its tables.
    let listed_holds = relay.failing_obstacles().flat_map(|obstacle| &obstacle.column_holds);
    let in_lists =
        listed_holds.cloned().map(|(name, failure)| HeldTable { name, failure, is_gap: false });

    let mut tables = Vec::from_iter(in_gaps);
    for table in in_obstacles.chain(in_lists) {
        let origin = &table.failure.origin;
        let is_same = |known: &HeldTable| {
            let has_same_column = origin.held_column().is_some() && known.failure.origin == *origin;
            known.name == table.name || has_same_column
        };
        if !tables.iter().any(is_same) {
            tables.push(table);
        }
    }
    tables
}

fn of_obstacle(obstacle: &ObstacleStatus, monitor: &SlotReport) -> Option<HeldTable> {
    let (table, _column) = obstacle.held_column.as_ref()?.rsplit_once('.')?;
    let failure = obstacle.failure();
    // The monitor's name for the table is right even if the column's name has a dot. But it does
    // not know of a hold that concerns only earlier rows.
    let known = monitor.columns.holds.iter().find(|(_, hold)| hold.origin == failure.origin);
    let name = known.map_or(table, |(name, _)| name.as_str()).to_owned();
    Some(HeldTable { name, failure, is_gap: false })
}
