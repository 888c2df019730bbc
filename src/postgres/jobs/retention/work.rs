//! One cleaning of one table, step by step, so that whoever does it can pause between two of them.

use std::collections::VecDeque;
use std::time::Duration;

use tracing::debug;

use super::partitions::Leaf;
use super::proof::ReceiptProof;
use super::readers::TableReader;
use super::sweep::{OldRows, Sweep};
use super::table::{CleanedTable, CleaningWay};
use super::transaction::OldestTransaction;
use crate::config::{PostgresConfig, SourceMode};
use crate::postgres::client::{HasSqlState as _, LOCKED, Limits, SqlSession, SqlState};
use crate::postgres::replication::quote::literal;
use crate::postgres::store::parked::needed_rows;
use crate::postgres::store::relays;
use crate::postgres::store::resend_job::is_resending;
use crate::postgres::table::Incarnation;
use crate::postgres::table::scan::TableFile;
use crate::postgres::table::sql::Condition;
use crate::primitives::advice::{AUDIT, PARKED_LIST, RESEND};
use crate::primitives::failure::Failure;
use crate::report::cleaning::{CleaningReport, HeldBack, HoldReason};

#[derive(Debug)]
pub struct Cleaning {
    table: CleanedTable,
    source: PostgresConfig,
    readers: Vec<TableReader>,
    /// An SQL condition that `readers` still applies: there was no failover, recovery or new relay since.
    is_current: String,
    incarnation: Incarnation,
    /// Precedes all parts.
    proof: ReceiptProof,
    planned: VecDeque<PlannedPart>,
    current: Option<CleaningPart>,
    found: OldRows,
    is_dry: bool,
    pub report: CleaningReport,
}

/// Rows that are deleted, or the partition that goes with all of its rows.
#[derive(Debug)]
struct PlannedPart {
    rows: Condition,
    files: Vec<TableFile>,
    leaf: Option<Leaf>,
}

/// The same while it is under way.
#[derive(Debug)]
struct CleaningPart {
    sweep: Sweep,
    leaf: Option<Leaf>,
    found: OldRows,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleaningStep {
    On,
    /// Another one cleans the table now.
    Busy,
    Done,
}

impl PlannedPart {
    /// Deletes the partition's rows.
    async fn of(session: &SqlSession, table: &CleanedTable, leaf: &Leaf) -> Result<Self, Failure> {
        let files = TableFile::all(session, &table.table, leaf.oid).await?;
        Ok(Self { rows: leaf.condition(&table.time), files, leaf: None })
    }
}

impl Cleaning {
    /// Looks what there is to do; with `is_dry`, that is all that is ever done.
    pub async fn begin(
        session: &SqlSession,
        source: &PostgresConfig,
        table: CleanedTable,
        is_dry: bool,
    ) -> Result<Self, Failure> {
        let incarnation = Incarnation::read(session).await?;
        let is_current =
            format!("{} AND {}", incarnation.condition(), relays::unchanged(session).await?);
        let readers = TableReader::all(session, source, &table.table).await?;
        let name = &table.table.name;
        let planned: Vec<_> = match table.way {
            CleaningWay::Partman => Vec::new(),
            CleaningWay::Days => {
                let leaves = Leaf::past(session, name, table.keep.as_secs().cast_signed()).await?;
                let mut parts = Vec::new();
                for leaf in leaves {
                    let part = PlannedPart::of(session, &table, &leaf).await?;
                    parts.push(PlannedPart { leaf: Some(leaf).filter(|it| !it.is_rest), ..part });
                }
                parts
            }
            CleaningWay::Delete => {
                let files = TableFile::all(session, &table.table, table.table.oid).await?;
                vec![PlannedPart { rows: Condition::all([]), files, leaf: None }]
            }
        };
        let files: Vec<_> = planned.iter().flat_map(|it| &it.files).map(|it| it.oid).collect();
        let proof = ReceiptProof::begin(session, &table, &readers, &files).await?;
        let report = CleaningReport { table: name.to_string(), ..CleaningReport::default() };
        Ok(Self {
            source: source.clone(),
            is_current,
            incarnation,
            readers,
            proof,
            planned: planned.into(),
            current: None,
            found: OldRows::default(),
            is_dry,
            report,
            table,
        })
    }

    /// Fails if the server has restarted or failed over since this cleaning began. It may then lack receipts of rows that were
    /// already read, and those rows would be listed as unaccounted.
    pub async fn verify_server(&self, session: &SqlSession) -> Result<(), Failure> {
        self.incarnation.verify(session).await
    }

    /// How much of the part that is under way is done, from 0 to 1.
    pub fn share(&self) -> f64 {
        self.current.as_ref().map_or(f64::from(self.planned.is_empty()), |part| part.sweep.share())
    }

    pub async fn step(&mut self, session: &SqlSession) -> Result<CleaningStep, Failure> {
        if self.proof.step(session, self.is_dry).await? {
            return Ok(CleaningStep::On);
        }
        self.current = self.current.take().or_else(|| self.next_part());
        let Some(part) = &mut self.current else {
            self.hold_back();
            self.name_transaction(session).await?;
            return Ok(CleaningStep::Done);
        };
        if !part.sweep.is_over() {
            let deletes = (part.leaf.is_none() && !self.is_dry).then_some(&*self.is_current);
            let Some(found) = part.sweep.step(session, deletes).await? else {
                return self.restart_if_stale(session).await;
            };
            part.found.add(&found);
            if part.leaf.is_none() {
                self.report.rows += found.free;
            }
            return Ok(CleaningStep::On);
        }
        if let Some(part) = self.current.take() {
            self.found.add(&part.found);
            if let Some(leaf) = part.leaf
                && !part.sweep.has_skipped
                && part.found.needed.iter().all(|rows| *rows == 0)
                && part.found.with_other_status + part.found.unaccounted + part.found.uncompared
                    == 0
            {
                match self.drop(session, &leaf).await {
                    Err(failure) if failure.is(SqlState::DEPENDENT_OBJECTS_STILL_EXIST) => {
                        debug!(%failure, "deleting the rows of a partition that cannot be dropped");
                        self.planned
                            .push_front(PlannedPart::of(session, &self.table, &leaf).await?);
                    }
                    dropped => dropped?,
                }
            }
        }
        Ok(CleaningStep::On)
    }

    fn next_part(&mut self) -> Option<CleaningPart> {
        let PlannedPart { rows, files, leaf } = self.planned.pop_front()?;
        let sweep =
            Sweep::new(&self.table, &self.readers, self.proof.kept_rows(&self.table), &rows, files);
        Some(CleaningPart { sweep, leaf, found: OldRows::default() })
    }

    async fn restart_if_stale(&mut self, session: &SqlSession) -> Result<CleaningStep, Failure> {
        let sql = format!("SELECT ({}) IS TRUE", self.is_current);
        if session.query_one("checking the relay state", &sql, &[]).await?.get(0) {
            return Ok(CleaningStep::Busy);
        }
        let fresh = Self::begin(session, &self.source, self.table.clone(), self.is_dry).await?;
        *self = Self { report: self.report.clone(), ..fresh };
        Ok(CleaningStep::On)
    }

    /// Nobody needs what was found in the partition. The function looks again, at what has come since.
    async fn drop(&mut self, session: &SqlSession, leaf: &Leaf) -> Result<(), Failure> {
        let rows = leaf.condition(&self.table.time);
        let leaf = leaf.name.clone();
        if self.is_dry {
            self.report.partitions.push(leaf);
            return Ok(());
        }
        if self.proof.has_uncompared(session, &self.table, &rows).await? {
            return Ok(());
        }
        let seen: Vec<_> = self.readers.iter().map(|reader| &*reader.snapshot).collect();
        let table = &self.table.table.name;
        let sql = format!(
            "SET LOCAL synchronous_commit = off;
             SELECT pgoutbox.drop_partition(NULL::{}, {}, ARRAY[{}]::pg_snapshot[], ARRAY({})) WHERE {} AND NOT {}",
            table.sql(),
            literal(&leaf),
            seen.join(", "),
            needed_rows(&self.table.table),
            self.is_current,
 is_resending(&self.table.table),
        );
        let limits = Limits::INHERITED.with_statement(Duration::from_secs(10 * 60));
        let answer = session.texts(&format!("dropping partition `{leaf}`"), limits, &sql).await;
        let answer = match answer {
            Err(failure) if failure.peer_code() == Some(LOCKED) => None,
            answer => answer?.first().and_then(|row| row.get(0).map(str::to_owned)),
        };
        debug!(partition = leaf, answer, "tried to drop an expired partition");
        match answer.as_deref() {
            Some("dropped") => self.report.partitions.push(leaf),
            // Somebody has written into it just now.
            Some("needed") => {}
            _ => self.report.in_use.push(leaf),
        }
        Ok(())
    }

    /// Reports a transaction that was open throughout the pass. One that has ended holds nothing back from the next pass.
    async fn name_transaction(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let rows = self.found.behind_transaction;
        let delays_progress = self.found.unpublished > 0
            && self.source.mode == SourceMode::Wal
            && self.table.table.xid.is_none();
        if rows == 0 && !delays_progress {
            return Ok(());
        }
        let Some(open) = OldestTransaction::find(session, self.proof.horizon).await? else {
            return Ok(());
        };
        let held_back = &mut self.report.held_back;
        for held in held_back
            .iter_mut()
            .filter(|it| delays_progress && it.reason == HoldReason::Unpublished)
        {
            held.fix += &format!(
                "; without an xid column, rows that are newer than {open} count as unpublished until it ends"
            );
        }
        held_back.extend((rows > 0).then(|| HeldBack {
            by: format!("{open}, which is older than they are"),
            rows,
            fix: open.fix(),
            reason: HoldReason::Transaction,
        }));
        self.report.overdue += rows;
        Ok(())
    }

    fn hold_back(&mut self) {
        let OldRows {
            unpublished,
            needed,
            with_other_status,
            unaccounted,
            rejected,
            rejection,
            ..
        } = &self.found;
        self.report.overdue = unpublished + unaccounted + rejected;
        let by_relays = self.readers.iter().zip(needed).filter(|(_, rows)| **rows > 0);
        self.report.held_back = by_relays.map(|(reader, rows)| reader.holds_back(*rows)).collect();
        let parked = needed.get(self.readers.len()).copied().unwrap_or(0);
        self.report.held_back.extend((parked > 0).then(|| HeldBack {
            by: "parked events whose values are stored only in those rows".to_owned(),
            rows: parked,
            fix: format!("`{PARKED_LIST}`"),
            reason: HoldReason::Parked,
        }));
        let resent = needed.last().copied().unwrap_or(0);
        self.report.held_back.extend((resent > 0).then(|| HeldBack {
            by: "a resend of this table that is in progress".to_owned(),
            rows: resent,
            fix: format!("`{RESEND}` shows its progress, and `{RESEND} --cancel` ends it"),
            reason: HoldReason::Resend,
        }));
        let other = TableReader::other_status(&self.readers, &self.table.table)
            .filter(|_| *with_other_status > 0);
        self.report.held_back.extend(other.map(|other| HeldBack {
            by: "a status that is or was neither `unsent` nor `sent`".to_owned(),
            rows: *with_other_status,
            fix: other.fix(self.source.mode),
            reason: HoldReason::OtherStatus,
        }));
        let other =
            self.proof.relays.iter().find(|it| Some(*it) != self.source.sharding.set.as_ref());
        self.report.held_back.extend((*unaccounted > 0).then(|| HeldBack {
            by: "the audit, which has found published rows without a receipt".to_owned(),
            rows: *unaccounted,
            fix: other.map_or(format!("`{AUDIT}`"), |relay| {
                format!("run `audit` with the configuration of relay `{relay}`")
            }),
            reason: HoldReason::Unaccounted,
        }));
        self.report.held_back.extend(rejection.as_ref().filter(|_| *rejected > 0).map(|error| {
            HeldBack {
                by: format!("the database ({error})"),
                rows: *rejected,
                fix: "delete the referencing rows, or change the constraint or trigger".to_owned(),
                reason: HoldReason::Rejected,
            }
        }));
    }
}
