//! Rows that are there before the relay's first start, such as those that a poller has left.

use std::collections::HashMap;
use std::sync::Arc;

use super::Init;
use crate::config::SourceMode;
use crate::postgres::client::functions;
use crate::postgres::setup::live;
use crate::postgres::store::state::{Entry, Pin, Repair, Selection, State};
use crate::postgres::store::{SkipNotice, SkippedRows};
use crate::postgres::table::{Baseline, Catalog, Leftovers, Mark, OtherStatus, Progress, Table};
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;

/// From so many rows on, a table gets an index for them.
const MANY: u64 = 50_000;

/// The operator's choice for the rows that some tables have now.
#[derive(Default)]
pub(super) struct Existing {
    /// Those rows, and a time before it was taken.
    pub(super) now: Progress,
    pub(super) at: Option<String>,
    pub(super) sends: bool,
    pub(super) has_rows: bool,
    /// Each with the condition for the rows to send; `None` if its status column decides.
    tables: Vec<(Arc<Table>, Option<String>)>,
    /// Of the skipped rows, by table.
    baselines: HashMap<u32, Baseline>,
    leftovers: HashMap<u32, Leftovers>,
}

impl Existing {
    /// Leaves the decision to an adopted slot.
    pub(super) fn unknown(catalog: Catalog) -> Self {
        Self {
            tables: catalog
                .tables
                .into_values()
                .map(|table| (table, Some("true".to_owned())))
                .collect(),
            ..Self::default()
        }
    }

    /// Whether the table's status column alone says which existing rows are sent.
    pub(super) fn follows_mark(&self, oid: u32) -> bool {
        self.tables.iter().all(|(table, condition)| table.oid != oid || condition.is_none())
    }

    /// Adds the missing entries. A table that `is_added` to an existing relay is pinned in any case.
    pub(super) fn register(&self, state: &mut State, is_added: bool) {
        for (table, condition) in &self.tables {
            let added = Pin::new(Repair::Backfill, "it is new to the relay");
            let entry = match condition {
                None => Entry::new(table, Progress::default(), Some(added)),
                Some(_) if !self.sends => {
                    let baseline = self.baselines.get(&table.oid).cloned().map(Box::new);
                    let progress = Progress { baseline, ..self.now.clone() };
                    Entry::new(table, progress, is_added.then_some(added))
                }
                Some(condition) => {
                    let selections = vec![Selection {
                        condition: condition.clone(),
                        scope: Some(self.now.clone()),
                    }];
                    let pin = Pin {
                        selections,
                        ..Pin::new(Repair::Requested, "`init` requested its existing rows")
                    };
                    Entry::new(table, Progress::default(), Some(pin))
                }
            };
            let leftovers = Vec::from_iter(self.leftovers.get(&table.oid).cloned());
            state.registry_mut().tables.entry(table.oid).or_insert(Entry { leftovers, ..entry });
        }
    }
}

impl Init<'_> {
    pub(super) async fn all_existing(&mut self) -> Result<Existing, Failure> {
        self.existing_in_all(self.options.backfill).await
    }

    pub(super) async fn existing_in_all(
        &mut self,
        backfill: Option<bool>,
    ) -> Result<Existing, Failure> {
        let catalog =
            Catalog::read(self.context.session, &self.context.config.source, Vec::new()).await?;
        self.existing(catalog.tables.into_values().collect(), backfill).await
    }

    /// Counts the rows, which also validates the condition, and asks about them unless `backfill` is set. Stores nothing.
    pub(super) async fn existing(
        &mut self,
        tables: Vec<Arc<Table>>,
        backfill: Option<bool>,
    ) -> Result<Existing, Failure> {
        let source = &self.context.config.source;
        let session = self.context.session;
        for table in tables.iter().filter(|table| table.may_select()) {
            self.other_status(table, backfill).await?;
        }
        let at = Some(functions::now(session).await?);
        let mut existing =
            Existing { at, now: Progress::now(session).await?, ..Existing::default() };
        let mut found = Vec::new();
        for table in tables {
            if source.mode == SourceMode::Table && self.leaves_to_mark(&table, backfill)? {
                existing.tables.push((table, None));
                continue;
            }
            let unsent = Mark::of(&table)?.map(|mark| mark.is_unsent());
            let condition =
                self.options.existing_where.clone().or(unsent).unwrap_or_else(|| "true".to_owned());
            let rows = if table.may_select() {
                let leftovers = Leftovers::read(session, &table, &[]).await?;
                existing.leftovers.extend(leftovers.map(|it| (table.oid, it)));
                live::count_rows(session, &table, &condition).await?
            } else {
                None
            };
            found.extend((rows != Some(0)).then(|| (Arc::clone(&table), rows)));
            existing.tables.push((table, Some(condition)));
        }
        existing.has_rows = !found.is_empty();
        existing.sends = if existing.has_rows {
            self.wants_existing(&found, backfill)?
        } else {
            self.options.backfill == Some(true)
        };
        for (table, _) in found.iter().filter(|(table, rows)| {
            existing.sends && table.may_select() && rows.is_none_or(|it| it >= MANY)
        }) {
            self.index(table, table.order_index()).await?;
        }
        // With an open transaction or a large table, the relay measures them later.
        let now = &existing.now;
        let is_due = !existing.sends && now.horizon == now.snapshot.xmax;
        for (table, _) in found.iter().filter(|(_, rows)| is_due && rows.is_some()) {
            let baseline = Baseline::measure(session, table, now, now.snapshot.xmax).await?;
            existing.baselines.extend(baseline.map(|it| (table.oid, it)));
        }
        Ok(existing)
    }

    /// Whether all unmarked rows of a polled table are sent. Only explicit options exclude some.
    fn leaves_to_mark(&mut self, table: &Table, backfill: Option<bool>) -> Result<bool, Failure> {
        let excludes = backfill == Some(false) || self.options.existing_where.is_some();
        let why = match table.polling_mark() {
            Ok(None) => return Ok(false),
            _ if !excludes || backfill != self.options.backfill => return Ok(true),
            Ok(Some(_)) if backfill.is_some() => return Ok(false),
            Ok(Some(_)) => "`--existing-where` needs `--existing send`",
            // It may get a status column.
            Err(_) => "it cannot be polled yet",
        };
        self.say(
            "warning",
            &format!("table {}: no existing row is skipped, because {why}", table.name),
        )?;
        Ok(true)
    }

    /// Offers to send the rows whose status is neither `unsent` nor `sent`, or else reports them.
    async fn other_status(&mut self, table: &Table, backfill: Option<bool>) -> Result<(), Failure> {
        let source = &self.context.config.source;
        let session = self.context.session;
        let Some(other) = OtherStatus::of(table) else { return Ok(()) };
        let Some(rows) = other.describe(session).await? else { return Ok(()) };
        let rows = format!("table {} has {rows}", table.name);
        let may_ask = self.options.is_manual
            && self.options.existing_where.is_none()
            && backfill.or(self.answer.get()) != Some(false);
        if may_ask && self.observer.confirm_reset(&rows)? {
            other.reset(session).await?;
            self.answer.set(Some(true));
            return self
                .say("changed", &format!("table {}: these rows are unsent again", table.name));
        }
        let fix = other.fix(source.mode);
        self.say(
            "warning",
            &format!("{rows}; they may be undelivered, so retention keeps them; {fix}"),
        )
    }

    fn wants_existing(
        &mut self,
        found: &[(Arc<Table>, Option<u64>)],
        backfill: Option<bool>,
    ) -> Result<bool, Failure> {
        let rows = |(table, rows): &(Arc<Table>, Option<u64>)| {
            format!(
                "{} of {}",
                rows.map_or("many rows".to_owned(), |it| counted(it, "row")),
                table.name
            )
        };
        let rows = found.iter().map(rows).collect::<Vec<_>>().join(", ");
        let sends = match backfill.or(self.answer.get()) {
            Some(backfill) => backfill,
            None => self.options.is_manual && self.observer.confirm_backfill(&rows)?,
        };
        self.answer.set(Some(sends));
        if sends {
            self.say("backfill", &format!("{rows}: the relay sends them first"))?;
        }
        Ok(sends)
    }

    /// Reports the rows that the stored choice skips. A relay that starts at a new slot also skips those that were
    /// committed while the slot was created.
    pub(super) async fn report_skipped(
        &mut self,
        existing: &Existing,
        has_new_slot: bool,
    ) -> Result<(), Failure> {
        let source = &self.context.config.source;
        let session = self.context.session;
        let (is_skipped, reason) = match (existing.sends, &self.options.existing_where) {
            (false, _) => ("true".to_owned(), " without `--existing send`"),
            (true, Some(it)) => {
                (format!("({it}\n) IS NOT TRUE"), ", because `--existing-where` excludes them")
            }
            (true, None) => return Ok(()),
        };
        let mut rows = Vec::new();
        let mut is_marked =
            source.mode == SourceMode::Wal && source.kinds().any(|table| table.mark.is_some());
        for (table, _) in existing.tables.iter().filter(|(_, condition)| condition.is_some()) {
            let condition = match has_new_slot && !existing.sends {
                true => is_skipped.clone(),
                false => format!("{is_skipped} AND NOT {}", existing.now.unpublished(table)),
            };
            let is_polled_by_mark =
                source.mode == SourceMode::Table && matches!(table.polling_mark(), Ok(Some(_)));
            is_marked |= is_polled_by_mark;
            let skipped = SkippedRows::existing(table, &condition);
            rows.push(if is_polled_by_mark { skipped.polled_by_mark() } else { skipped });
        }
        let mark = if is_marked { ", and `run` updates their status column" } else { "" };
        let catalog = Catalog::read(session, source, Vec::new()).await?;
        let notice =
            SkipNotice::count(session, source, &catalog, &rows, &format!("{reason}{mark}")).await;
        notice.map_or(Ok(()), |it| self.observer.skipped(&it))
    }
}
