//! Measures the backfill of one table (rule 8).
//!
//! 1. Wait for the table's current writers. A row inserted before the publication covered it reaches no slot.
//! 2. Take a snapshot and the range of the order column.
//! 3. Wait for the writers again, so that no row within the range commits behind the backfill's cursor.

use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;

use crate::postgres::store::state::{State, Target};
use crate::postgres::table::{Progress, Table};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::sabotage::{self, Fault};

/// An open transaction is reported after this time.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// What to find out about a table's unpublished rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    Target,
    /// For a table that cannot be backfilled automatically.
    Inventory,
}

#[derive(Clone, Debug)]
pub enum Outcome {
    Running,
    /// An open transaction has delayed it for some time.
    Blocked(Failure),
    Failed(Failure, Instant),
    Target(Target),
    /// If the slot streams all these rows, which it does before `end`, then `progress` holds without a backfill.
    Inventory {
        progress: Progress,
        end: Lsn,
        digests: Arc<[u64]>,
    },
    TooManyRows,
}

#[derive(Debug)]
pub struct SurveyRequest {
    pub table: Arc<Table>,
    pub goal: Goal,
    /// The state's condition for the rows.
    pub unsent: String,
    /// A status column selects them.
    pub is_by_mark: bool,
}

#[derive(Debug, Default)]
pub struct Survey {
    /// `None` until a wait begins.
    writers: Option<(Writers, Instant)>,
    /// Set during the second wait.
    target: Option<Target>,
}

/// What the driver does next for a survey.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "one value at a time, never stored")]
pub enum SurveyStep {
    Wait(Outcome),
    /// Measure the unsent rows, and pass the result to [`Survey::measured`].
    Measure,
    /// List the unsent rows, which ends the survey.
    Inventory,
}

/// A transaction that holds `RowExclusiveLock` on a relation. An insert takes that lock before it draws from a sequence,
/// and keeps it until its commit is visible.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Writer {
    pub relation: u32,
    pub transaction: String,
    /// `None` for a prepared transaction.
    pub pid: Option<i32>,
}

/// The writers of one table at one moment, as far as they are still open.
#[derive(Debug)]
struct Writers(Vec<Writer>);

impl Outcome {
    /// What delays the survey.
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
    pub fn new(state: &State, table: Arc<Table>, goal: Goal) -> Self {
        Self {
            unsent: state.unsent(&table).to_string(),
            is_by_mark: state.mark(&table).is_some(),
            table,
            goal,
        }
    }

    /// See [`Target::repeats_keys`]. It needs a reliable order.
    pub fn may_repeat_keys(&self) -> bool {
        !self.is_by_mark
            && self.table.order.is_some()
            && self.table.unordered_sequence.is_none()
            && !sabotage::active(Fault::BackfillRowAlone)
    }

    /// Whether a survey for this request also serves `other`. If not, the table has changed and the survey starts over.
    pub fn answers(&self, other: &Self) -> bool {
        let ours = &self.table;
        let theirs = &other.table;
        (self.goal, &self.unsent) == (other.goal, &other.unsent)
            && (&ours.name, &ours.fingerprint, ours.order_number())
                == (&theirs.name, &theirs.fingerprint, theirs.order_number())
    }
}

impl Survey {
    /// `current` lists the writers of all tables.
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
        let skip = if self.target.is_some() { Fault::SkipSecondWait } else { Fault::SkipFirstWait };
        match (writers.blocker(table).filter(|_| !sabotage::active(skip)), request.goal) {
            (Some(_), _) if now < *since + REPORT_AFTER => SurveyStep::Wait(Outcome::Running),
            (Some(blocker), _) => SurveyStep::Wait(Outcome::Blocked(blocker)),
            (None, Goal::Target) => SurveyStep::Measure,
            (None, Goal::Inventory) => SurveyStep::Inventory,
        }
    }

    pub fn measured(&mut self, found: Target) -> Outcome {
        let Some(target) = self.target.take() else {
            if found.is_empty() {
                return Outcome::Target(found);
            }
            self.target = Some(found);
            self.writers = None;
            return Outcome::Running;
        };
        // The writers that have just ended may also have rows before the range.
        let lowest = found.range.map_or(i64::MAX, |(first, _)| first);
        Outcome::Target(Target {
            range: target.range.map(|(first, last)| (first.min(lowest), last)),
            has_unordered: found.has_unordered || target.has_unordered,
            writers_before: found.writers_before,
            ..target
        })
    }
}

impl Writers {
    fn of(table: &Table, current: &[Writer]) -> Self {
        Self(current.iter().filter(|it| table.members.contains(&it.relation)).cloned().collect())
    }

    /// Forgets those that have ended. A transaction that has left its session may have been prepared.
    fn update(&mut self, table: &Table, current: &[Writer]) {
        let may_be_prepared = self.0.iter().any(|it| it.pid.is_some() && !current.contains(it));
        let mut open = Self::of(table, current).0;
        open.retain(|it| self.0.contains(it) || may_be_prepared && it.pid.is_none());
        self.0 = open;
    }

    /// Names one of them; `None` if all have ended.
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
