//! Describes a relay's gaps for operators: how many rows each pinned table has left, why it is
//! pinned, and the fix.
//!
//! A [`PossibleLoss`] is reported as a gap too, until an operator acknowledges it.

use std::time::Duration;

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::publication::renamed_table_fix;
use pgoutbox_postgres_state::{
    BackfillHazard, BackfillObstacle, Pin, PossibleLoss, PossibleLossCause, State, TablePlan,
};
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::advice::{CHECK, INIT, RECOVER};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::state::ReportedFailure;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::unsent::count_rows;

/// A table whose unprocessed rows wait for a backfill or an operator, or a possible loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct TableGap {
    /// The table's name as `schema.table`, or `None` if the gap concerns the slot as a whole.
    pub table: Option<String>,
    /// The number of unprocessed rows, counted up to a limit, or `None` if they cannot be counted.
    pub rows: Option<u64>,
    pub reason: String,
    /// What the operator must run; `None` if the relay repairs the gap automatically.
    pub fix: Option<String>,
    /// Whether no rows wait, but events may have been lost.
    pub is_loss: bool,
    /// The failure that keeps the table from being read, if `reason` ends with one.
    #[serde(skip)]
    pub failure: Option<ReportedFailure>,
}

/// The error of [`BackfillObstacle::Unpublished`].
const UNPUBLISHED: &str = "the publication does not cover it";

const MAX_COUNTED_ROWS: u64 = 100_000;
/// After this time, the remaining tables are reported without a count.
const COUNT_TIME_BUDGET: Duration = Duration::from_secs(3);

impl TableGap {
    pub fn of_loss(loss: &PossibleLoss) -> Self {
        let detected =
            format!("detected at {}", loss.detected_at.format_to_minute(Timestamp::now()));
        let slot_reason = |cause: &str| {
            format!(
                "the slot was {cause} ({detected}); rows are backfilled, but deleted rows and \
                 logical messages that it skipped are lost"
            )
        };
        let reason = match loss.cause {
            PossibleLossCause::SlotInvalidated => {
                slot_reason("invalidated by PostgreSQL and recovered automatically")
            }
            PossibleLossCause::SlotReplaced => {
                slot_reason("recreated or advanced by another client")
            }
            PossibleLossCause::DeletedInGap => format!(
                "rows were deleted around a time when the slot may not have streamed the table \
                 ({detected}), and a backfill cannot send deleted rows"
            ),
            PossibleLossCause::UnknownDeletions => format!(
                "the slot may not have streamed the table for a while ({detected}), and \
                 the server's statistics cannot tell whether rows were deleted meanwhile"
            ),
            PossibleLossCause::DeletedBeforePoll => format!(
                "rows were deleted before polling could see them ({detected}): the server counts \
                 inserts and deletions, but the relay has found no row"
            ),
        };
        let remedy = match loss.cause {
            PossibleLossCause::DeletedBeforePoll => format!(
                "if the relay still polls, leave the deleting to `retention`, or set \
                 `source.postgres.mode: wal`, run `{INIT} --url ADMIN` and reload; then "
            ),
            _ => String::new(),
        };
        Self {
            table: loss.table.as_ref().map(ToString::to_string),
            reason,
            fix: Some(format!("{remedy}acknowledge this with `{RECOVER}`")),
            is_loss: true,
            ..Self::default()
        }
    }

    /// Whether the table's rows wait until it is published.
    pub fn is_unpublished(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.error == UNPUBLISHED)
    }

    /// Whether this is a possible loss in one table, as opposed to the whole slot.
    pub fn is_table_loss(&self) -> bool {
        self.is_loss && self.table.is_some()
    }
}

/// Whether [`list_gaps`] can report anything.
pub fn may_have_gaps(state: &State) -> bool {
    !state.possible_losses(Timestamp::now()).is_empty()
        || state.registry.tables.values().any(|entry| entry.pin.is_some())
}

/// Returns a gap for each possible loss, and one for each pinned table that may have rows
/// left to send. `role` is the relay's database role, which the fixes name.
#[boxed]
pub async fn list_gaps(
    state: &State,
    session: &SqlSession,
    source: &PostgresConfig,
    catalog: &Catalog,
    role: &str,
) -> Vec<TableGap> {
    let began = Instant::now();
    let losses = state.possible_losses(Timestamp::now());
    let mut gaps: Vec<_> = losses.iter().map(TableGap::of_loss).collect();
    for (oid, entry) in &state.registry.tables {
        let Some((pin, table)) = entry.pin.as_ref().zip(catalog.get(*oid)) else { continue };
        let rows = if began.elapsed() < COUNT_TIME_BUDGET {
            count_rows(session, table, state.pending_sql(table).as_str(), Some(MAX_COUNTED_ROWS))
                .await
                .ok()
        } else {
            None
        };

        if rows != Some(0) {
            gaps.push(TableGap { rows, ..describe_gap(state, source, catalog, table, pin, role) });
        }
    }
    gaps
}

/// Returns the fix for the unprocessed rows of a *superseded* table: another table has taken
/// its name, and is relayed without waiting for those rows.
pub fn superseded_table_fix(table: &Table) -> String {
    format!(
        "list `{}` in `source.postgres.tables`, which sends these rows, perhaps again, after newer events of their keys; \
         or, if consumers have them all, retire the table with `{INIT} --prune`",
        table.name
    )
}

/// Describes the gap of a pinned table, without counting its rows.
pub fn describe_gap(
    state: &State,
    source: &PostgresConfig,
    catalog: &Catalog,
    table: &Table,
    pin: &Pin,
    role: &str,
) -> TableGap {
    let gap = TableGap { table: Some(table.name.to_string()), ..TableGap::default() };
    let explain =
        |obstacle: BackfillObstacle| explain_obstacle(&obstacle, source, table, pin, role);
    let read_error = pin.error.clone().map(|(error, fix)| ReportedFailure::new(error, Some(fix)));
    let (mut reason, failure) = match state.plan_for(source, catalog, table) {
        TablePlan::Current | TablePlan::Poll | TablePlan::Survey | TablePlan::Backfill(_) => {
            // A polling relay tries to read a table even if the catalog shows an obstacle, such
            // as a missing privilege. Report that obstacle, which explains more than the error
            // of the failed read.
            let unreadable = BackfillObstacle::of_unreadable(table).map(explain);
            (pin.reason.clone(), unreadable.or(read_error))
        }
        TablePlan::Gated(obstacle)
        | TablePlan::Held(obstacle)
        | TablePlan::StreamWithGap(obstacle) => (pin.reason.clone(), Some(explain(obstacle))),
        // A *watched* table keeps streaming, while the relay compares its unprocessed rows with
        // the streamed ones. If the slot has missed none, the pin is removed without a
        // backfill. An error in that comparison therefore matters more than the obstacle to a
        // backfill.
        TablePlan::Watch(obstacle) => {
            (pin.reason.clone(), read_error.or_else(|| Some(explain(obstacle))))
        }
        TablePlan::FinishReplaced { successor } => {
            (format!("`{}` has replaced it, and waits for its rows", successor.name), read_error)
        }
        TablePlan::GatedRenamed { .. } | TablePlan::Unconfigured => {
            let (reason, fix) = explain_unconfigured(state, source, catalog, table);
            return TableGap { reason, fix: Some(fix), ..gap };
        }
    };
    if let Some(predecessor) = pin.predecessor.and_then(|oid| catalog.get(oid)) {
        reason += &format!("; it waits for `{}`, which it has replaced", predecessor.name);
    }
    if let Some(failure) = &failure {
        reason += &format!("; {}", failure.error);
    }
    let fix = failure.as_ref().and_then(|failure| failure.fix.clone());
    TableGap { reason, fix, failure, ..gap }
}

/// Returns the reason and the fix for the gap of a table that the relay no longer reads.
fn explain_unconfigured(
    state: &State,
    source: &PostgresConfig,
    catalog: &Catalog,
    table: &Table,
) -> (String, String) {
    let reason = "it is not in this relay's configuration";
    match state.entry(table.oid) {
        // A slot may have streamed rows after the table was pinned, as when the migration also
        // removed it from the publication. The table's progress does not record that.
        Some(entry) if entry.is_superseded => (
            format!(
                "`{}` has replaced it; these rows may have arrived already, but the relay has no record of that",
                entry.name
            ),
            superseded_table_fix(table),
        ),
        Some(entry) if catalog.missing_tables(source).any(|name| name == entry.name) => (
            format!("{reason}, which still has its former name `{}`", entry.name),
            renamed_table_fix(&entry.name, &table.name),
        ),
        _ => (
            reason.to_owned(),
            format!(
                "list `{}` in `source.postgres.tables`, or stop relaying it with `{INIT} --prune`",
                table.name
            ),
        ),
    }
}

/// Returns the message and the fix for an obstacle of `table`.
fn explain_obstacle(
    obstacle: &BackfillObstacle,
    source: &PostgresConfig,
    table: &Table,
    pin: &Pin,
    role: &str,
) -> ReportedFailure {
    let (error, fix) = match obstacle {
        BackfillObstacle::Unpublished => {
            let fix = match source.mode {
                // Without the option, `init` would skip the rows that the gap announces.
                SourceMode::Wal if table.is_named && pin.reason == Pin::REASON_NEW_TABLE => {
                    format!("`{INIT} --existing send --url ADMIN`")
                }
                SourceMode::Wal => format!("`{INIT} --url ADMIN`"),
                SourceMode::Table => {
                    "if the switch to polling stalls, run the relay with its previous configuration and repair the publication".to_owned()
                }
            };
            (UNPUBLISHED.to_owned(), fix)
        }
        BackfillObstacle::NoSelect => {
            let fix = match source.mode {
                SourceMode::Wal => table.streaming_fix(role),
                SourceMode::Table => table.polling_fix(role),
            };
            (format!("role `{role}` cannot read all its rows"), fix)
        }
        BackfillObstacle::Columns(failure) => {
            let fix = failure.known_fix().map_or_else(|| format!("`{CHECK}`"), str::to_owned);
            return ReportedFailure { fix: Some(fix), ..ReportedFailure::of(failure) };
        }
        BackfillObstacle::OriginFilter => (
            "a backfill cannot apply `origin: none`".to_owned(),
            format!("`{RECOVER}` sends these rows whatever their origin"),
        ),
        BackfillObstacle::Unsafe(BackfillHazard::NoOrder) => (
            "its new events are parked, because it has no identity or serial column and no creation time".to_owned(),
            format!("`{RECOVER}` sends these rows and the parked events, but not in order"),
        ),
        BackfillObstacle::Unsafe(BackfillHazard::HistoryLooksNew) => (
            "its new events are parked, because a rewrite, a copy or an update has made old rows look new".to_owned(),
            format!("`{RECOVER}` sends these rows by their creation time, including those that were delivered before"),
        ),
        BackfillObstacle::NoOrderColumn if table.order_time().is_some() => (
            "it has no identity or serial column".to_owned(),
            format!("`{RECOVER}` sends these rows, after newer events of their keys"),
        ),
        BackfillObstacle::NoOrderColumn => (
            "it has no identity or serial column".to_owned(),
            format!("`{RECOVER}` sends these rows, but not in order"),
        ),
    };
    ReportedFailure::new(error, Some(fix))
}
