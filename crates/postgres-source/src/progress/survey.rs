//! Decides the steps of the survey of one pinned table. Its driver runs the queries.
//!
//! The usual result is a [`BackfillExtent`]: a snapshot, and a range of the table's sort column.
//! It takes three steps:
//!
//! 1. Wait for the table's current writers. A row that they inserted before the publication covered
//!    the table reaches no slot, so the backfill must see it.
//! 2. Take a snapshot and the range of the sort column.
//! 3. Wait for the writers again, so that no row within the range commits after the backfill has
//!    read past it. Then measure once more, to include the rows that these writers have added below
//!    the range.
//!
//! If the request has a [`HazardCheck`], an extent with rows is reported only once it has passed
//! that check.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_postgres_state::{BackfillExtent, BackfillHazard, HazardCheck, State};
use pgoutbox_postgres_table::{Progress, Table};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use serde::Deserialize;
use tokio::time::Instant;

/// An open transaction is reported once it has delayed the survey for this long.
const BLOCKED_THRESHOLD: Duration = Duration::from_secs(2);

/// The result that a survey should produce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurveyGoal {
    /// Measure the extent of a backfill.
    Extent,
    /// List the digests of the unprocessed rows after step 1, for a watched table. Comparing them
    /// with the rows that the slot streams shows whether the slot has really missed any.
    Inventory,
}

/// The state or result of a survey.
#[derive(Clone, Debug)]
pub enum SurveyOutcome {
    Running,
    /// An open transaction has delayed the survey for [`BLOCKED_THRESHOLD`] or longer.
    Blocked(Failure),
    /// A query failed at the given time.
    Failed(Failure, Instant),
    Extent(BackfillExtent),
    /// The table has rows to backfill, but an operator must request that.
    Unsafe(BackfillHazard),
    /// The unprocessed rows have these `digests`, and were committed before `end`. If the slot
    /// streams them all, the table needs no backfill, and its stored progress becomes
    /// `progress`, the snapshot that was taken just before the rows were listed.
    Inventory {
        progress: Progress,
        end: Lsn,
        digests: Arc<[u64]>,
    },
    /// The table has too many unprocessed rows for an inventory.
    TooManyRows,
}

/// Says which rows of which table a survey measures.
#[derive(Debug)]
pub struct SurveyRequest {
    pub table: Arc<Table>,
    pub goal: SurveyGoal,
    /// An SQL condition for the table's unprocessed rows.
    pub unprocessed_condition: String,
    /// Whether a status column, rather than a snapshot, defines which rows are processed.
    pub uses_status_column: bool,
    hazard_check: Option<HazardCheck>,
}

/// The state of one survey. It is in step 1 or 2 while `extent` is `None`, and in step 3
/// afterwards.
#[derive(Debug, Default)]
pub struct Survey {
    /// The writers that the survey waits for, and since when. It is `None` until a wait begins.
    writers: Option<(Writers, Instant)>,
    /// The measurement of step 2, which is kept during the second wait.
    extent: Option<BackfillExtent>,
}

/// What the driver does next for a survey.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "one value at a time, never stored")]
pub enum SurveyStep {
    /// Report this outcome, and call [`Survey::step`] again later.
    Wait(SurveyOutcome),
    /// Measure the unprocessed rows, and pass the result to [`Survey::on_measured`].
    Measure,
    /// List the unprocessed rows, which ends the survey.
    Inventory,
}

/// A transaction that holds `RowExclusiveLock` on a relation. An insert takes that lock before it
/// draws from a sequence, and keeps it until its commit is visible.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Writer {
    pub relation: u32,
    /// The virtual transaction ID.
    pub transaction: String,
    /// `None` for a prepared transaction.
    pub pid: Option<i32>,
}

/// The transactions that were writing to a table when a wait began, and are still open.
#[derive(Debug)]
struct Writers(Vec<Writer>);

impl SurveyOutcome {
    /// Returns the problem that delays the survey, if any.
    pub fn failure(&self) -> Option<&Failure> {
        match self {
            Self::Blocked(failure) | Self::Failed(failure, _) => Some(failure),
            _ => None,
        }
    }

    pub fn is_final(&self) -> bool {
        !matches!(self, Self::Running | Self::Blocked(_))
    }
}

impl SurveyRequest {
    pub fn new(state: &State, table: Arc<Table>, goal: SurveyGoal) -> Self {
        Self {
            unprocessed_condition: state.unprocessed_sql(&table).to_string(),
            uses_status_column: state.polled_status_column(&table).is_some(),
            hazard_check: state.hazard_check(&table),
            table,
            goal,
        }
    }

    /// Returns the check that the driver must run before it reports `outcome`, if any.
    pub fn due_hazard_check(&self, outcome: &SurveyOutcome) -> Option<&HazardCheck> {
        match outcome {
            SurveyOutcome::Extent(extent) if !extent.is_empty() => self.hazard_check.as_ref(),
            _ => None,
        }
    }

    /// Whether the backfill is allowed to repeat a key, by following an unprocessed row with that
    /// key's later, processed rows.
    ///
    /// An update gives an old row a new `xmin`, which can make it look unprocessed. If that row
    /// were sent alone, consumers would receive an old event last. The sabotage
    /// `BackfillRowAlone` causes exactly that.
    ///
    /// Finding the later rows needs an order column that follows the inserts, or a creation time.
    /// In a table with a status column, `xmin` does not decide what is processed, so no processed
    /// row needs to be sent again.
    pub fn may_repeat_keys(&self) -> bool {
        !self.uses_status_column
            && (self.table.has_exact_order() || self.table.order_time().is_some())
            && !sabotage::active(Fault::BackfillRowAlone)
    }

    /// Whether a survey for this request also serves `other`. If not, the table has changed and the
    /// survey starts over.
    pub fn is_equivalent_to(&self, other: &Self) -> bool {
        let ours = &self.table;
        let theirs = &other.table;
        // The fingerprint changes with the publication, and the `attnum` changes when the sort
        // column is replaced.
        (self.goal, &self.unprocessed_condition) == (other.goal, &other.unprocessed_condition)
            && self.hazard_check == other.hazard_check
            && (&ours.name, &ours.fingerprint) == (&theirs.name, &theirs.fingerprint)
            && ours.sort_attnum() == theirs.sort_attnum()
            && ours.sorting_time_type() == theirs.sorting_time_type()
    }
}

impl Survey {
    /// Returns what the driver must do next. `current` lists the current writers of all tables.
    pub fn step(
        &mut self,
        now: Instant,
        request: &SurveyRequest,
        current: &[Writer],
    ) -> SurveyStep {
        let table = &request.table;
        let (writers, since) =
            self.writers.get_or_insert_with(|| (Writers::of(table, current), now));
        writers.update(table, current);

        let mut blocker = writers.blocker(table);
        let sabotage_that_skips_wait =
            if self.extent.is_some() { Fault::SkipSecondWait } else { Fault::SkipFirstWait };
        if blocker.is_some() && sabotage::active(sabotage_that_skips_wait) {
            blocker = None;
        }
        match (blocker, request.goal) {
            (Some(_), _) if now < *since + BLOCKED_THRESHOLD => {
                SurveyStep::Wait(SurveyOutcome::Running)
            }
            (Some(blocker), _) => SurveyStep::Wait(SurveyOutcome::Blocked(blocker)),
            (None, SurveyGoal::Extent) => SurveyStep::Measure,
            (None, SurveyGoal::Inventory) => SurveyStep::Inventory,
        }
    }

    /// Handles a measurement. The one in step 2 starts the second wait, or ends the survey if it
    /// found no rows. The one in step 3 completes the extent.
    pub fn on_measured(&mut self, found: BackfillExtent) -> SurveyOutcome {
        let Some(extent) = self.extent.take() else {
            if found.is_empty() {
                return SurveyOutcome::Extent(found);
            }
            self.extent = Some(found);
            self.writers = None;
            return SurveyOutcome::Running;
        };

        // The writers that have just ended may have rows below the range, so extend it downwards if
        // any rows were found.
        let lowest = found.range.map_or(i64::MAX, |(first, _)| first);
        SurveyOutcome::Extent(BackfillExtent {
            range: extent.range.map(|(first, last)| (first.min(lowest), last)),
            has_unordered: found.has_unordered || extent.has_unordered,
            // Every transaction that can have inserted a row within the range has an ID below this
            // one.
            writers_before: found.writers_before,
            ..extent
        })
    }
}

impl Writers {
    /// Selects those of the `current` writers that write to `table`, or to one of its partitions or
    /// inheritance children.
    fn of(table: &Table, current: &[Writer]) -> Self {
        Self(
            current
                .iter()
                .filter(|writer| table.member_oids.contains(&writer.relation))
                .cloned()
                .collect(),
        )
    }

    /// Forgets the writers that have ended. One that has disappeared may have run `PREPARE
    /// TRANSACTION` instead, so the table's prepared transactions are then waited for too.
    fn update(&mut self, table: &Table, current: &[Writer]) {
        let may_be_prepared =
            self.0.iter().any(|writer| writer.pid.is_some() && !current.contains(writer));
        let mut open = Self::of(table, current).0;
        open.retain(|writer| self.0.contains(writer) || (may_be_prepared && writer.pid.is_none()));
        self.0 = open;
    }

    /// Returns a failure that names one open writer, or `None` if all have ended.
    fn blocker(&self, table: &Table) -> Option<Failure> {
        let (who, fix) = match self.0.first()?.pid {
            Some(pid) => (
                format!("the open transaction of pid {pid}"),
                format!("wait for it, or `SELECT pg_terminate_backend({pid})`"),
            ),
            None => (
                "a prepared transaction".to_owned(),
                "commit it or roll it back; `TABLE pg_prepared_xacts` lists it".to_owned(),
            ),
        };
        Some(
            Failure::transient(format!("the backfill of `{}` is waiting for {who}", table.name))
                .fix(fix),
        )
    }
}
