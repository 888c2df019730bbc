//! Decides whether a relay backfills or skips the existing rows of its tables.
//!
//! `init` calls this for a new relay and for added tables. It counts the rows, and adds the
//! operator's choice to the stored state. Without a choice, no row is skipped that may be unsent.
//!
//! A status column can be configured with two values: `unsent` for a new row, and `sent` for a
//! marked one. An application may have left rows with a third value, such as `RETRY`. To *reset*
//! such a row is to set it to `unsent`.

use std::collections::HashMap;
use std::sync::Arc;

use pgoutbox_config::SourceMode;
use pgoutbox_postgres::setup::live;
use pgoutbox_postgres_client::functions;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_state::{Pin, Repair, Selection, State, TableEntry};
use pgoutbox_postgres_store::{SkipNotice, SkippedRows};
use pgoutbox_postgres_table::{
    Baseline, Catalog, Leftovers, OtherStatus, Progress, StatusColumn, Table,
};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;

use super::Init;

/// A backfill of at least this many rows gets an index on the table's order column.
const MIN_ROWS_FOR_INDEX: u64 = 50_000;

/// The existing rows of some tables, and whether they are backfilled.
#[derive(Default)]
pub(super) struct ExistingRows {
    /// The progress that covers exactly the existing rows.
    pub(super) cutoff: Progress,
    /// The server's time just before `cutoff` was taken.
    pub(super) cutoff_time: Option<String>,
    pub(super) should_backfill: bool,
    /// Whether the operator has chosen to skip the existing rows. Otherwise a `cutoff` without a
    /// backfill covers no row that may be unsent, and every later row must be sent.
    pub(super) is_skip_chosen: bool,
    /// Each table with the SQL condition for the rows to backfill, or `None` if its status column
    /// alone decides.
    tables: Vec<(Arc<Table>, Option<String>)>,
    /// The highest order value and creation time among the skipped rows, by table OID. An update
    /// gives a row a new `xmin`, which `cutoff` does not cover, so without these bounds a
    /// skipped row could look new.
    baselines: HashMap<u32, Baseline>,
    /// The rows whose status is neither the `unsent` nor the `sent` value, by table OID. They are
    /// recorded, so that retention does not delete one that is later reset to `unsent`.
    leftovers: HashMap<u32, Leftovers>,
}

impl ExistingRows {
    /// Creates the value for a relay that adopts an existing slot. No rows are backfilled or
    /// declared processed, because the slot's position determines which are sent.
    pub(super) fn for_adopted_slot(catalog: Catalog) -> Self {
        Self {
            tables: catalog
                .tables
                .into_values()
                // Any condition makes `add_to_state` use `cutoff` as the table's progress. The
                // default `cutoff` covers no rows, so none is skipped.
                .map(|table| (table, Some("true".to_owned())))
                .collect(),
            ..Self::default()
        }
    }

    /// Whether the table's status column alone says which existing rows are sent.
    pub(super) fn is_decided_by_status_column(&self, oid: u32) -> bool {
        self.tables.iter().all(|(table, condition)| table.oid != oid || condition.is_none())
    }

    /// Adds an entry to `state` for each table that has none, which records whether its existing
    /// rows are backfilled or skipped. A table that is added to an existing relay is pinned even if
    /// its existing rows are skipped, because the relay may miss the rows that were written after
    /// `cutoff`.
    pub(super) fn add_to_state(&self, state: &mut State, relay_exists: bool) {
        for (table, condition) in &self.tables {
            // A `Backfill` starts only if it can preserve the order of events, whereas a
            // `Requested` one always starts.
            let new_table_pin = Pin::new(Repair::Backfill, Pin::REASON_NEW_TABLE);
            let entry = match condition {
                // The status column decides, so the snapshot declares no row processed.
                None => TableEntry::new(table, Progress::default(), Some(new_table_pin)),
                // The existing rows are skipped by declaring them processed.
                Some(_) if !self.should_backfill => {
                    let baseline = self.baselines.get(&table.oid).cloned().map(Box::new);
                    let progress = Progress { baseline, ..self.cutoff.clone() };
                    TableEntry::new(table, progress, relay_exists.then_some(new_table_pin))
                }
                // The existing rows that match the condition are backfilled. The condition does not
                // restrict later rows.
                Some(condition) => {
                    let selections =
                        vec![Selection::new(table, condition.clone(), Some(self.cutoff.clone()))];
                    let pin = Pin {
                        selections,
                        ..Pin::new(Repair::Requested, "`init` requested its existing rows")
                    };
                    TableEntry::new(table, Progress::default(), Some(pin))
                }
            };
            let leftovers = Vec::from_iter(self.leftovers.get(&table.oid).cloned());
            state
                .registry_mut()
                .tables
                .entry(table.oid)
                .or_insert(TableEntry { leftovers, ..entry });
        }
    }
}

impl Init<'_> {
    /// Decides on the existing rows of all configured tables, as `--existing` specifies.
    pub(super) async fn decide_existing_rows(&mut self) -> Result<ExistingRows, Failure> {
        self.decide_existing_rows_with(self.options.backfill).await
    }

    /// Decides on the existing rows of all configured tables, with `backfill` in place of
    /// `--existing`.
    pub(super) async fn decide_existing_rows_with(
        &mut self,
        backfill: Option<bool>,
    ) -> Result<ExistingRows, Failure> {
        let catalog = self.context.catalog().await?;
        self.decide_existing_rows_of(catalog.tables.into_values().collect(), backfill).await
    }

    /// Counts the existing rows of `tables`, which also validates `--existing-where`, and decides
    /// whether to backfill them. It may build an index or reset status values, but does not
    /// write the stored state.
    pub(super) async fn decide_existing_rows_of(
        &mut self,
        tables: Vec<Arc<Table>>,
        backfill: Option<bool>,
    ) -> Result<ExistingRows, Failure> {
        let source = &self.context.config.source;
        let session = self.context.session;
        for table in tables.iter().filter(|table| table.may_select()) {
            self.offer_status_reset(table, backfill).await?;
        }

        let cutoff_time = Some(functions::now(session).await?);
        let mut existing = ExistingRows {
            cutoff_time,
            cutoff: Progress::now(session).await?,
            ..ExistingRows::default()
        };
        // Each table that may have rows, with their count. That is `None` if the table is
        // unreadable or counting timed out.
        let mut row_counts = Vec::new();
        for table in tables {
            if source.mode == SourceMode::Table && self.defers_to_status_column(&table, backfill)? {
                existing.tables.push((table, None));
                continue;
            }
            if table.may_select() {
                let known_leftovers = &[];
                if let Some(leftovers) = Leftovers::read(session, &table, known_leftovers).await? {
                    existing.leftovers.insert(table.oid, leftovers);
                }
            }
            let condition = self.backfill_condition(&table)?;
            let rows = self.count_existing_rows(&table).await?;
            if rows != Some(0) {
                row_counts.push((Arc::clone(&table), rows));
            }
            existing.tables.push((table, Some(condition)));
        }

        existing.is_skip_chosen = backfill.or(self.backfill_choice.get()) == Some(false);
        if row_counts.is_empty() {
            // Empty tables get a backfill only if the operator has passed `--existing send`.
            // `backfill` is ignored, because `init` may have chosen that value itself.
            existing.should_backfill = self.options.backfill == Some(true);
        } else if !existing.is_skip_chosen {
            existing.should_backfill = true;
            let rows = describe_row_counts(row_counts.iter().map(|(it, rows)| (&it.name, *rows)));
            self.report("backfill", &format!("{rows}: the relay sends them first"))?;
        }
        for (table, rows) in &row_counts {
            let is_large = rows.is_none_or(|count| count >= MIN_ROWS_FOR_INDEX);
            if existing.should_backfill && table.may_select() && is_large {
                self.ensure_index(table, table.order_index()).await?;
            }
        }

        // Measure the bounds of the skipped rows. If a transaction was open at the cutoff, or a
        // table could not be counted, the relay does that later.
        let cutoff = &existing.cutoff;
        // `cutoff.horizon` is the oldest transaction that was running, or the snapshot's `xmax` if
        // there was none.
        let had_open_transactions = cutoff.horizon != cutoff.snapshot.xmax;
        if !existing.should_backfill && !had_open_transactions {
            for (table, _) in row_counts.iter().filter(|(_, rows)| rows.is_some()) {
                let baseline =
                    Baseline::measure(session, table, cutoff, cutoff.snapshot.xmax).await?;
                if let Some(baseline) = baseline {
                    existing.baselines.insert(table.oid, baseline);
                }
            }
        }
        Ok(existing)
    }

    /// Returns the SQL condition for the existing rows of `table` that a backfill would send.
    fn backfill_condition(&self, table: &Table) -> Result<String, Failure> {
        let unsent_condition = StatusColumn::of(table)?.map(|mark| mark.is_unmarked_sql());
        let condition = self.options.existing_where.clone().or(unsent_condition);
        Ok(condition.unwrap_or_else(|| "true".to_owned()))
    }

    /// Counts the rows that a backfill of `table` would send. Returns `None` if the table is
    /// unreadable or counting times out.
    pub(super) async fn count_existing_rows(&self, table: &Table) -> Result<Option<u64>, Failure> {
        if !table.may_select() {
            return Ok(None);
        }
        live::count_rows(self.context.session, table, &self.backfill_condition(table)?).await
    }

    /// Whether a relay that planned no backfill needs one for rows that precede its new slot.
    /// Call it outside a transaction, which a failed count would abort.
    pub(super) async fn has_rows_before_slot(
        &self,
        existing: &ExistingRows,
    ) -> Result<bool, Failure> {
        if existing.is_skip_chosen {
            return Ok(false);
        }
        // The tables had no rows to send at the cutoff, but the slot lacks those that were
        // committed while it was created.
        for (table, _) in &existing.tables {
            if live::may_have_later_rows(self.context.session, table, &existing.cutoff).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a polled table sends all its unmarked rows. It does unless `--existing skip` or
    /// `--existing-where` excludes some. This warns if such an option cannot take effect.
    fn defers_to_status_column(
        &mut self,
        table: &Table,
        backfill: Option<bool>,
    ) -> Result<bool, Failure> {
        let options_exclude_rows = backfill == Some(false) || self.options.existing_where.is_some();
        // A caller overrides `--existing` only to send all rows, for example those of a shard that
        // has lost its state.
        let caller_overrides_options = backfill != self.options.backfill;
        let why = match table.polling_status_column() {
            // The table is polled by transaction ID, without a status column.
            Ok(None) => return Ok(false),
            // No rows are to be skipped.
            _ if !options_exclude_rows || caller_overrides_options => return Ok(true),
            // `--existing skip`, or `--existing send` with a condition, takes precedence over the
            // status column.
            Ok(Some(_)) if backfill.is_some() => return Ok(false),
            Ok(Some(_)) => "`--existing-where` needs `--existing send`",
            // The table cannot be polled. The operator may yet add a status column, whose unmarked
            // rows must then not be skipped.
            Err(_) => "it cannot be polled yet",
        };
        self.report(
            "warning",
            &format!("table {}: no existing row is skipped, because {why}", table.name),
        )?;
        Ok(true)
    }

    /// Offers to send the rows whose status is neither `unsent` nor `sent`, or else reports them.
    async fn offer_status_reset(
        &mut self,
        table: &Table,
        backfill: Option<bool>,
    ) -> Result<(), Failure> {
        let source = &self.context.config.source;
        let session = self.context.session;
        let Some(other) = OtherStatus::of(table) else { return Ok(()) };
        let Some(rows) = other.describe(session).await? else { return Ok(()) };
        let rows = format!("table {} has {rows}", table.name);

        let may_ask = self.options.is_manual
            && self.options.existing_where.is_none()
            && backfill.or(self.backfill_choice.get()) != Some(false);
        if may_ask && self.observer.confirm_reset(&rows)? {
            other.reset(session).await?;
            return self
                .report("changed", &format!("table {}: these rows are unsent again", table.name));
        }
        let fix = other.fix(source.mode);
        self.report(
            "warning",
            &format!("{rows}; they may be undelivered, so retention keeps them; {fix}"),
        )
    }

    /// Reports the rows that `existing` skips. If the operator has chosen that, a relay that starts
    /// at a new slot also skips those that were committed while the slot was created.
    pub(super) async fn report_skipped(
        &mut self,
        existing: &ExistingRows,
        has_new_slot: bool,
    ) -> Result<(), Failure> {
        let source = &self.context.config.source;
        let session = self.context.session;
        let (skipped_condition, reason) =
            match (existing.should_backfill, &self.options.existing_where) {
                (false, _) => ("true".to_owned(), " without `--existing send`"),
                (true, Some(selection)) => {
                    // The newline ends any `--` comment in the operator's condition.
                    (
                        format!("({selection}\n) IS NOT TRUE"),
                        ", because `--existing-where` excludes them",
                    )
                }
                (true, None) => return Ok(()),
            };

        let mut rows = Vec::new();
        // The notice also says whether the relay will mark the skipped rows.
        let mut will_mark_rows = source.mode == SourceMode::Wal
            && source.table_configs().any(|table| table.mark.is_some());
        for (table, _) in existing.tables.iter().filter(|(_, condition)| condition.is_some()) {
            // Unless the relay starts at a new slot, the rows after the cutoff are still sent, and
            // are not counted.
            let condition = match has_new_slot && existing.is_skip_chosen {
                true => skipped_condition.clone(),
                false => format!(
                    "{skipped_condition} AND NOT {}",
                    existing.cutoff.unprocessed_sql(table)
                ),
            };
            let is_polled_by_status = source.mode == SourceMode::Table
                && matches!(table.polling_status_column(), Ok(Some(_)));
            if is_polled_by_status {
                will_mark_rows = true;
            }
            let skipped = SkippedRows::existing(table, &condition);
            // For a table that is polled by its status column, the notice must suggest `resend`
            // instead of `recover`.
            rows.push(if is_polled_by_status {
                skipped.polled_by_status_column()
            } else {
                skipped
            });
        }

        let marking_note =
            if will_mark_rows { ", and `run` updates their status column" } else { "" };
        let catalog = self.context.catalog().await?;
        let notice =
            SkipNotice::count(session, source, &catalog, &rows, &format!("{reason}{marking_note}"))
                .await;
        match notice {
            Some(notice) => self.observer.report_skipped_rows(&notice),
            None => Ok(()),
        }
    }
}

/// Describes the tables' row counts, as in "5 rows of public.outbox". A count of `None` is unknown.
pub(super) fn describe_row_counts<'a>(
    row_counts: impl Iterator<Item = (&'a TableName, Option<u64>)>,
) -> String {
    let describe = |(table, rows): (&TableName, Option<u64>)| {
        let rows = rows.map_or("an unknown number of rows".to_owned(), |it| counted(it, "row"));
        format!("{rows} of {table}")
    };
    row_counts.map(describe).collect::<Vec<_>>().join(", ")
}
