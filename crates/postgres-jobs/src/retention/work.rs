//! Runs one pass of retention over one table. Its caller drives it step by step, and can pause in
//! between.
//!
//! The pass first compares the expired rows with their receipts. It then sweeps each *part*, which
//! is a daily partition or the whole table. A sweep either deletes rows, or only counts them to
//! find out whether their partition can be dropped. Finally, the pass deletes the stored copies of
//! the skipped events whose rows are gone, and reports why any expired rows were kept.

use std::collections::VecDeque;
use std::time::Duration;

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_client::{
    HasSqlState as _, LOCK_NOT_AVAILABLE, Limits, SqlSession, SqlState,
};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_store::parked::{ExpiredSkips, referenced_ids_sql};
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_postgres_store::resend_job::is_resending_sql;
use pgoutbox_postgres_table::ServerRun;
use pgoutbox_postgres_table::scan::TableFile;
use pgoutbox_postgres_table::sql::Condition;
use pgoutbox_primitives::advice::{AUDIT, PARKED_LIST, RESEND};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, info};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_report::cleaning::{CleaningReport, KeepReason, UndeletedRows};

use super::partitions::CleanablePartition;
use super::proof::ReceiptProof;
use super::readers::TableReader;
use super::sweep::{DeletionScan, ExpiredRowCounts};
use super::table::{CleanedTable, CleaningMethod};
use super::transaction::OldestTransaction;

/// A pass in progress.
#[derive(Debug)]
pub struct Cleaning {
    table: CleanedTable,
    source: PostgresConfig,
    readers: Vec<TableReader>,
    /// An SQL condition that holds while `readers` is up to date. A failover, a recovery or a new
    /// relay makes it false.
    is_current: String,
    server_run: ServerRun,
    /// The comparison with the receipts, which is completed before any part is swept.
    proof: ReceiptProof,
    planned: VecDeque<PlannedPart>,
    current: Option<CleaningPart>,
    /// The counts of expired rows in the finished parts.
    found: ExpiredRowCounts,
    is_dry_run: bool,
    pub report: CleaningReport,
}

/// A part whose sweep has not begun.
#[derive(Debug)]
struct PlannedPart {
    /// Selects all rows of the part, expired or not.
    rows: Condition,
    /// The heaps of the tables or partitions to scan.
    files: Vec<TableFile>,
    /// The partition to drop after the sweep, or `None` if the sweep deletes the rows.
    partition_to_drop: Option<CleanablePartition>,
}

/// The part that is being swept.
#[derive(Debug)]
struct CleaningPart {
    sweep: DeletionScan,
    partition_to_drop: Option<CleanablePartition>,
    found: ExpiredRowCounts,
}

/// The state of a pass after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleaningStep {
    InProgress,
    /// Another process is cleaning the table.
    Busy,
    Done,
}

impl PlannedPart {
    /// Plans to delete a partition's expired rows, without dropping it.
    async fn deleting_rows(
        session: &SqlSession,
        table: &CleanedTable,
        partition: &CleanablePartition,
    ) -> Result<Self, Failure> {
        let files = TableFile::all(session, &table.table, partition.oid).await?;
        Ok(Self { rows: partition.condition(&table.time_column), files, partition_to_drop: None })
    }
}

impl Cleaning {
    /// Plans the pass. A dry run only counts the rows and partitions that it would remove.
    #[boxed]
    pub async fn begin(
        session: &SqlSession,
        source: &PostgresConfig,
        table: CleanedTable,
        is_dry_run: bool,
    ) -> Result<Self, Failure> {
        let server_run = ServerRun::read(session).await?;
        let is_current = format!(
            "{} AND {}",
            server_run.condition(),
            relays::unchanged_condition(session).await?
        );
        let readers = TableReader::all(session, source, &table.table).await?;

        let name = &table.table.name;
        let planned: Vec<_> = match table.method {
            // pg_partman manages the table, so the relay removes nothing.
            CleaningMethod::Partman => Vec::new(),
            CleaningMethod::DropDailyPartitions => {
                let partitions = CleanablePartition::list(
                    session,
                    name,
                    table.expiry_age().as_secs().cast_signed(),
                )
                .await?;
                let mut parts = Vec::new();
                for partition in partitions {
                    let mut part = PlannedPart::deleting_rows(session, &table, &partition).await?;
                    // The default partition is never dropped, so its expired rows are deleted.
                    if !partition.is_default {
                        part.partition_to_drop = Some(partition);
                    }
                    parts.push(part);
                }
                parts
            }
            CleaningMethod::Delete => {
                let files = TableFile::all(session, &table.table, table.table.oid).await?;
                let all_rows = Condition::all([]);
                vec![PlannedPart { rows: all_rows, files, partition_to_drop: None }]
            }
        };

        let cleaned_oids: Vec<_> =
            planned.iter().flat_map(|it| &it.files).map(|it| it.oid).collect();
        let proof = ReceiptProof::begin(session, &table, &readers, &cleaned_oids).await?;
        let report = CleaningReport { table: name.to_string(), ..CleaningReport::default() };
        Ok(Self {
            source: source.clone(),
            is_current,
            server_run,
            readers,
            proof,
            planned: planned.into(),
            current: None,
            found: ExpiredRowCounts::default(),
            is_dry_run,
            report,
            table,
        })
    }

    /// Fails if the server has restarted or failed over since this pass began. The server may then
    /// have lost the receipts of rows that the pass has already read, and those rows would
    /// wrongly be listed as unaccounted.
    pub async fn verify_server(&self, session: &SqlSession) -> Result<(), Failure> {
        self.server_run.verify(session).await
    }

    /// Returns the progress within the current part, from 0 to 1.
    pub fn fraction_done(&self) -> f64 {
        match &self.current {
            Some(part) => part.sweep.fraction_done(),
            None if self.planned.is_empty() => 1.0,
            None => 0.0,
        }
    }

    /// Compares or sweeps one range of blocks, finishes a part, or completes the report.
    #[boxed]
    pub async fn step(&mut self, session: &SqlSession) -> Result<CleaningStep, Failure> {
        let is_comparing = self.proof.step(session, self.is_dry_run).await?;
        if is_comparing {
            return Ok(CleaningStep::InProgress);
        }

        if self.current.is_none() {
            self.current = self.next_part();
        }
        let Some(part) = &mut self.current else {
            if !self.is_dry_run {
                self.delete_expired_skips(session).await?;
            }
            self.report_kept_rows();
            self.report_open_transaction(session).await?;
            return Ok(CleaningStep::Done);
        };

        if !part.sweep.is_over() {
            let deletes_rows = part.partition_to_drop.is_none() && !self.is_dry_run;
            let delete_guard = deletes_rows.then_some(&*self.is_current);
            let Some(found) = part.sweep.step(session, delete_guard).await? else {
                return self.restart_if_stale(session).await;
            };
            part.found.add(&found);
            if part.partition_to_drop.is_none() {
                self.report.rows += found.deletable;
            }
            return Ok(CleaningStep::InProgress);
        }

        // The sweep is over. Its partition is dropped if every block was examined, and it has no
        // row that must be kept. `needed` counts the rows that a reader, a parked event or a resend
        // still needs.
        if let Some(part) = self.current.take() {
            self.found.add(&part.found);
            if let Some(partition) = part.partition_to_drop
                && !part.sweep.has_skipped_blocks
                && part.found.needed.iter().all(|rows| *rows == 0)
                && part.found.unfinished == 0
                && part.found.with_other_status + part.found.unaccounted + part.found.uncompared
                    == 0
            {
                match self.drop_partition(session, &partition).await {
                    Err(failure) if failure.is(SqlState::DEPENDENT_OBJECTS_STILL_EXIST) => {
                        debug!(%failure, "deleting the rows of a partition that cannot be dropped");
                        self.planned.push_front(
                            PlannedPart::deleting_rows(session, &self.table, &partition).await?,
                        );
                    }
                    dropped => dropped?,
                }
            }
        }
        Ok(CleaningStep::InProgress)
    }

    fn next_part(&mut self) -> Option<CleaningPart> {
        let PlannedPart { rows, files, partition_to_drop } = self.planned.pop_front()?;
        let sweep = DeletionScan::new(
            self.source.sharding.set_name.as_deref().unwrap_or_default(),
            &self.table,
            &self.readers,
            self.proof.kept_rows(&self.table),
            &rows,
            files,
        );
        Some(CleaningPart { sweep, partition_to_drop, found: ExpiredRowCounts::default() })
    }

    /// Handles a sweep that was not allowed to delete. If `readers` is outdated, the pass starts
    /// again. Otherwise another process holds the lock for cleaning the table.
    async fn restart_if_stale(&mut self, session: &SqlSession) -> Result<CleaningStep, Failure> {
        let sql = format!("SELECT ({}) IS TRUE", self.is_current);
        if session.query_one("checking the relay state", &sql, &[]).await?.get(0) {
            return Ok(CleaningStep::Busy);
        }
        let fresh = Self::begin(session, &self.source, self.table.clone(), self.is_dry_run).await?;
        *self = Self { report: self.report.clone(), ..fresh };
        Ok(CleaningStep::InProgress)
    }

    /// Tries to drop a partition in which the sweep has found nothing to keep.
    async fn drop_partition(
        &mut self,
        session: &SqlSession,
        partition: &CleanablePartition,
    ) -> Result<(), Failure> {
        let rows = partition.condition(&self.table.time_column);
        let partition = partition.name.clone();
        if self.is_dry_run {
            self.report.partitions.push(partition);
            return Ok(());
        }
        if self.proof.has_uncompared(session, &self.table, &rows).await? {
            return Ok(());
        }

        // Rows may have arrived since the sweep, so the SQL function locks the partition and checks
        // it again. Its arguments are:
        // 1. a NULL of the table's row type, which selects the function's overload for this table;
        // 2. the partition's name;
        // 3. each reader's snapshot, which sees the rows that the reader has processed;
        // 4. the IDs of the rows that parked events need.
        //
        // The `WHERE` clause prevents the call if `readers` is outdated or a resend runs. The
        // commit need not be durable, because the next pass repeats a drop that a crash has
        // undone.
        let snapshots: Vec<_> = self.readers.iter().map(|reader| &*reader.snapshot).collect();
        let table = &self.table.table.name;
        let sql = format!(
            "SET LOCAL synchronous_commit = off;
             SELECT pgoutbox.drop_partition(NULL::{}, {}, ARRAY[{}]::pg_snapshot[], ARRAY({})) WHERE {} AND NOT {}",
            table.sql(),
            literal(&partition),
            snapshots.join(", "),
            referenced_ids_sql(&self.table.table),
            self.is_current,
            is_resending_sql(&self.table.table),
        );
        let limits = Limits::INHERITED.with_statement(Duration::from_secs(10 * 60));
        let answer = session
            .query_text_rows(&format!("dropping partition `{partition}`"), limits, &sql)
            .await;
        let answer = match answer {
            Err(failure) if failure.error_code() == Some(LOCK_NOT_AVAILABLE) => None,
            answer => answer?.first().and_then(|row| row.get(0).map(str::to_owned)),
        };

        debug!(partition = partition, result = answer, "tried to drop an expired partition");
        match answer.as_deref() {
            Some("dropped") => self.report.partitions.push(partition),
            // A row that must be kept has arrived since the sweep.
            Some("needed") => {}
            // The partition is in use, or the `WHERE` clause has prevented the call. A later pass
            // tries again.
            _ => self.report.in_use.push(partition),
        }
        Ok(())
    }

    /// Deletes every reader's skipped events whose rows are gone.
    async fn delete_expired_skips(&self, session: &SqlSession) -> Result<(), Failure> {
        // The slowest reader counts for all, because after a reshard every shard continues at the
        // position of the slowest one.
        let replay_start = self.readers.iter().filter_map(|reader| reader.replay_start).min();
        let expired = ExpiredSkips {
            table: &self.table.table,
            slots: self.readers.iter().map(|reader| reader.slot.as_str()).collect(),
            min_age: self.table.expiry_age(),
            replay_start: replay_start.unwrap_or(Lsn::new(u64::MAX)),
        };
        let events = expired.delete(session, &self.is_current).await?;
        if events > 0 {
            info!(table = %self.table.table.name, events, "deleted expired skipped events");
        }
        Ok(())
    }

    /// Adds the oldest open transaction to the report, if it has kept rows from being deleted. It
    /// is left out if it has ended since the pass began, because it will not hinder the next
    /// pass.
    async fn report_open_transaction(&mut self, session: &SqlSession) -> Result<(), Failure> {
        // These processed rows could not be compared with their receipts, because they are newer
        // than the open transaction.
        let rows = self.found.behind_transaction;
        // The transaction can also be why rows count as unprocessed. Unless the table has an `xid`
        // column, the relay cannot record rows as processed while an older transaction is open.
        let delays_progress = self.found.unprocessed > 0
            && self.source.mode == SourceMode::Wal
            && self.table.table.xid_column.is_none();
        if rows == 0 && !delays_progress {
            return Ok(());
        }

        let Some(open) = OldestTransaction::find(session, self.proof.oldest_open_xid).await? else {
            return Ok(());
        };
        let undeleted = &mut self.report.undeleted;
        for kept in undeleted
            .iter_mut()
            .filter(|it| delays_progress && it.reason == KeepReason::Unprocessed)
        {
            kept.fix += &format!(
                "; without an xid column, rows that are newer than {open} count as unprocessed until it ends"
            );
        }
        if rows > 0 {
            undeleted.push(UndeletedRows {
                by: format!("{open}, which is older than they are"),
                rows,
                fix: open.fix(),
                reason: KeepReason::OpenTransaction,
            });
        }
        self.report.overdue += rows;
        Ok(())
    }

    /// Adds to the report how many expired rows were kept, with an explanation and a fix for each
    /// cause.
    fn report_kept_rows(&mut self) {
        let ExpiredRowCounts {
            unprocessed,
            needed,
            with_other_status,
            unfinished,
            unaccounted,
            rejected,
            rejection,
            ..
        } = &self.found;
        // Overdue rows are those that remain because something is wrong, as opposed to those that a
        // parked event or a resend needs.
        self.report.overdue = unprocessed + unaccounted + rejected;

        // `needed` has one count for each reader, then one for parked events, and finally one for a
        // resend.
        let by_relays = self.readers.iter().zip(needed).filter(|(_, rows)| **rows > 0);
        self.report.undeleted =
            by_relays.map(|(reader, rows)| reader.explain_undeleted_rows(*rows)).collect();
        let parked = needed.get(self.readers.len()).copied().unwrap_or(0);
        if parked > 0 {
            self.report.undeleted.push(UndeletedRows {
                by: "parked events that exceed `max_event_size`".to_owned(),
                rows: parked,
                fix: format!("`{PARKED_LIST}`"),
                reason: KeepReason::Parked,
            });
        }
        let resent = needed.last().copied().unwrap_or(0);
        if resent > 0 {
            self.report.undeleted.push(UndeletedRows {
                by: "a resend of this table that is in progress".to_owned(),
                rows: resent,
                fix: format!("`{RESEND}` shows its progress, and `{RESEND} --cancel` ends it"),
                reason: KeepReason::Resend,
            });
        }

        if *with_other_status > 0
            && let Some(other_status) = TableReader::other_status(&self.readers, &self.table.table)
        {
            self.report.undeleted.push(UndeletedRows {
                by: "a status that is or was neither `unsent` nor `sent`".to_owned(),
                rows: *with_other_status,
                fix: other_status.fix(self.source.mode),
                reason: KeepReason::OtherStatus,
            });
        }

        if *unfinished > 0
            && let Some(work) = &self.table.unfinished_work
        {
            self.report.undeleted.push(work.explain_undeleted_rows(*unfinished));
        }

        if *unaccounted > 0 {
            // `set_name` is this relay's slot name, without a shard's suffix.
            let own_relay = self.source.sharding.set_name.as_ref();
            let other_relay =
                self.proof.relays_lacking_receipts.iter().find(|relay| Some(*relay) != own_relay);
            self.report.undeleted.push(UndeletedRows {
                by: "the audit, which has found processed rows without a receipt".to_owned(),
                rows: *unaccounted,
                fix: other_relay.map_or(format!("`{AUDIT}`"), |relay| {
                    format!("run `audit` with the configuration of relay `{relay}`")
                }),
                reason: KeepReason::MissingReceipt,
            });
        }

        if *rejected > 0
            && let Some(error) = rejection
        {
            self.report.undeleted.push(UndeletedRows {
                by: format!("the database ({error})"),
                rows: *rejected,
                fix: "delete the referencing rows, or change the constraint or trigger".to_owned(),
                reason: KeepReason::Rejected,
            });
        }
    }
}
