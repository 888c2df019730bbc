//! Sends a pinned table's unpublished rows up to its target. Rows without an order value come first.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::info;

use super::locations::{RowLocations, SortedRows};
use super::poller::{Poller, SHORTEST};
use super::round::ReadCursor;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::rows::block_count;
use crate::postgres::source::progress::{Goal, Outcome};
use crate::postgres::source::survey::Surveys;
use crate::postgres::store::state::{BackfillCursor, Phase, Selection, Source, State, Target};
use crate::postgres::table::page::{PageLimits, RowPage};
use crate::postgres::table::{Incarnation, Table};
use crate::primitives::failure::Failure;

/// Blocks that one statement of a physical scan reads: 4 MiB.
const BLOCKS: i128 = 512;

/// What the backfills of one session keep between their pages.
pub(super) struct Backfills {
    surveys: Surveys,
    locations: RowLocations,
    /// Until this time, backfill pages take precedence over the next round.
    time_slice_end: Instant,
}

impl Backfills {
    pub(super) fn new(surveys: Surveys) -> Self {
        Self { surveys, locations: RowLocations::default(), time_slice_end: Instant::now() }
    }

    pub(super) fn start_time_slice(&mut self, length: Duration) {
        self.time_slice_end = Instant::now() + length;
    }

    pub(super) fn is_time_slice_over(&self) -> bool {
        self.time_slice_end <= Instant::now()
    }
}

impl Poller {
    /// Reads one page, if a backfill is ready. Returns whether one was.
    pub(super) async fn backfill(&mut self, session: &SqlSession) -> Result<bool, Failure> {
        let polls = self.feed.ledger.state.checkpoint.source == Source::Tables;
        if polls {
            // A table that rejoins during a round would take that round's cursor for its own.
            if self.round.is_some() {
                return Ok(false);
            }
            self.survey();
        }
        let state = &self.feed.ledger.state;
        let current = state.checkpoint.backfill.as_ref().map(|cursor| cursor.oid);
        let ready = self
            .pinned()
            .filter(|table| !self.is_suspended(table) && (!polls || self.needs_backfill(table)));
        let ready =
            ready.filter_map(|table| Some((table, state.target(&self.polling.source, table)?)));
        let Some((table, target)) = ready.min_by_key(|(table, _)| Some(table.oid) != current)
        else {
            return Ok(false);
        };
        let table = Arc::clone(table);
        let target = target.clone();
        let read = self.backfill_page(session, &table, target).await;
        self.after_read(&table, read).map(|()| true)
    }

    /// Whether a backfill can read its next page at once.
    pub(super) fn is_backfilling(&self) -> bool {
        let state = &self.feed.ledger.state;
        self.pinned().any(|table| {
            state.target(&self.polling.source, table).is_some()
                && !self.is_suspended(table)
                && self.needs_backfill(table)
        })
    }

    fn survey(&mut self) {
        let state = &self.feed.ledger.state;
        let wanted = self.pinned().filter(|table| {
            self.needs_backfill(table) && state.target(&self.polling.source, table).is_none()
        });
        let wanted = wanted.map(|table| (Arc::clone(table), Goal::Target)).collect();
        let mut targets = Vec::new();
        for (table, outcome) in self.backfills.surveys.sync(state, wanted) {
            match outcome {
                Outcome::Target(target) => targets.push((table.oid, target)),
                other => other
                    .failure()
                    .into_iter()
                    .for_each(|failure| self.note_survey_error(&table, failure)),
            }
        }
        if !targets.is_empty() {
            self.feed.ledger.record(move |state| {
                targets.iter().for_each(|(oid, target)| state.set_target(*oid, target));
            });
        }
    }

    fn note_survey_error(&mut self, table: &Table, failure: &Failure) {
        if self.feed.ledger.state.pin_of(table.oid).is_some_and(|pin| pin.error.is_none()) {
            let grants =
                (!table.may_select()).then(|| table.select_fix(&self.polling.settings.user));
            let fix = grants.as_deref().or(failure.known_fix());
            tracing::warn!(table = %table.name, %failure, fix, "polling of a table is suspended; its rows stay unpublished");
        }
        self.note_error(table.oid, failure);
    }

    async fn backfill_page(
        &mut self,
        session: &SqlSession,
        table: &Arc<Table>,
        target: Target,
    ) -> Result<(), Failure> {
        let oid = table.oid;
        let limits = self.prepare_page(session, table).await?;
        if self.must_reopen {
            return Ok(());
        }
        let state = &self.feed.ledger.state;
        let incarnation = &self.feed.ledger.owner.holder.incarnation;
        let scan = Scan { session, incarnation, table, target: &target, limits, state };
        let cursor = match self.tables.cursor(oid) {
            Some(ReadCursor::Backfill(cursor)) => Some(cursor.clone()),
            _ => None,
        };
        let sent = cursor.as_ref().and_then(|it| it.rows).unwrap_or(0);
        let (page, next) = match cursor {
            Some(cursor) => scan.page(cursor, &mut self.backfills.locations).await?,
            None => {
                info!(table = %table.name, reason = state.pin_of(oid).map(|pin| &*pin.reason), "backfill started");
                scan.first_page(&mut self.backfills.locations).await?
            }
        };
        let next =
            next.map(|it| BackfillCursor { rows: Some(sent + page.rows.len() as u64), ..it });
        let copies = self.tables.entry(oid).copies_to_omit();
        self.feed.dispatch(session, table, page.rows, copies).await?;
        if next.is_none() {
            info!(table = %table.name, "the backfill has read all rows");
            self.pause = SHORTEST;
            self.backfills.locations = RowLocations::default();
            self.audit_schedule.search_in_next_round();
        }
        if let Some(rest) = self.after_unordered(table, &target, next.as_ref()) {
            self.tables.entry(oid).on_backfill_narrowed();
            self.feed.ledger.record(move |state| state.narrow(oid, &rest));
            return Ok(());
        }
        self.tables.entry(oid).on_page_sent(next.clone().map(ReadCursor::Backfill));
        self.feed.ledger.record(move |state| match &next {
            Some(_) => state.checkpoint.backfill.clone_from(&next),
            None => state.backfilled(oid, &target.progress),
        });
        Ok(())
    }

    /// The rows to measure again, once those without an order value are read: an update may have numbered some of them.
    fn after_unordered(
        &self,
        table: &Table,
        target: &Target,
        next: Option<&BackfillCursor>,
    ) -> Option<Selection> {
        let pin = self.feed.ledger.state.pin_of(table.oid)?;
        let condition = Phase::Ordered.rows(table, target);
        let is_due = target.has_unordered
            && table.order.is_some()
            && next?.phase == Phase::Ordered
            && pin.selections.iter().all(|it| it.condition != condition);
        is_due.then(|| Selection { condition, scope: Some(target.progress.clone()) })
    }
}

struct Scan<'a> {
    session: &'a SqlSession,
    incarnation: &'a Incarnation,
    state: &'a State,
    table: &'a Table,
    target: &'a Target,
    limits: PageLimits,
}

/// A page and the cursor after it; `None` at the end.
type Scanned = Result<(RowPage, Option<BackfillCursor>), Failure>;

impl Scan<'_> {
    /// Rows without an order value are sorted by their timestamp if they fit into one page.
    async fn first_page(&self, locations: &mut RowLocations) -> Scanned {
        if !self.target.has_unordered {
            return self.page(self.start_of(Phase::Ordered), locations).await;
        }
        if let Some(created_at) = self.table.created_at_sql() {
            let place =
                format!("row_number() OVER (ORDER BY {created_at}, cmin::text::bigint, ctid)");
            let order = self.table.order_sql().unwrap_or("NULL".to_owned());
            // The limit keeps a large backlog from being sorted in vain.
            let few = format!(
                "{order} IS NULL AND (SELECT count(*) < {1} FROM (SELECT FROM {0} WHERE {order} IS NULL AND {2} LIMIT {1}) AS counted)",
                self.table.name.sql(),
                self.limits.rows,
                self.state.unsent(self.table)
            );
            let (page, rest) = self.rows(place, &few).by_scan(None).await?;
            if !page.rows.is_empty() && rest.is_none() {
                return Ok((page, Some(self.start_of(Phase::Ordered))));
            }
        }
        self.page(self.start_of(Phase::Stable), locations).await
    }

    async fn page(&self, cursor: BackfillCursor, locations: &mut RowLocations) -> Scanned {
        match cursor.phase {
            Phase::Stable | Phase::Recent => self.unordered(cursor, locations).await,
            Phase::Ordered => self.ordered(cursor, locations).await,
        }
    }

    async fn ordered(&self, cursor: BackfillCursor, locations: &mut RowLocations) -> Scanned {
        let Some((first, last)) = self.target.bounds() else {
            return Ok((RowPage::default(), None));
        };
        let order = Phase::Ordered.key(self.table, self.target);
        // An explicit value or a cached sequence can put a late row below the range; the source delivers it.
        let rows = self.rows(order.clone(), &format!("{order} BETWEEN {first} AND {last}"));
        let (page, after) = rows.by_order_column(cursor.after, locations).await?;
        Ok((page, after.map(|_| BackfillCursor { after, ..cursor })))
    }

    async fn unordered(&self, cursor: BackfillCursor, locations: &mut RowLocations) -> Scanned {
        let phase = cursor.phase;
        let after = cursor.after.unwrap_or(0);
        let key = phase.key(self.table, self.target);
        let end = (after >> 16) + BLOCKS;
        let mut condition = phase.rows(self.table, self.target);
        if phase == Phase::Stable {
            let block = after >> 16;
            let offset = after & 0xffff;
            condition += &format!(" AND ctid > '({block},{offset})' AND ctid < '({end},0)'");
        }
        let extra = format!(
            "concat(({}), ' ', (SELECT sum(pg_relation_filenode(member::oid)::bigint - member) FROM unnest(ARRAY{:?}::bigint[]) AS member))",
            block_count(&self.table.name),
            self.table.members
        );
        let rows = SortedRows { extra, ..self.rows(key, &condition) };
        let (page, rest) = match phase {
            Phase::Stable => rows.by_scan(None).await?,
            _ => rows.by_version(cursor.after, locations).await?,
        };
        let (blocks, files) = page.extra.split_once(' ').unwrap_or_default();
        if cursor.after.is_some() && cursor.files != files {
            return Ok((RowPage::default(), Some(self.start_of(phase))));
        }
        let has_blocks =
            phase == Phase::Stable && blocks.parse().is_ok_and(|blocks: i128| end < blocks);
        let next = match rest.or(has_blocks.then_some(end << 16)) {
            after @ Some(_) => BackfillCursor { after, files: files.to_owned(), ..cursor },
            None if phase == Phase::Stable => self.start_of(Phase::Recent),
            None => self.start_of(Phase::Ordered),
        };
        Ok((page, Some(next)))
    }

    /// The unsent rows that meet `condition`.
    fn rows(&self, key: String, condition: &str) -> SortedRows<'_> {
        let Self { session, incarnation, state, table, target, limits } = *self;
        // The next round reads the rows that were committed after the target's snapshot.
        let is_polled =
            match table.transaction_columns().filter(|_| state.checkpoint.source == Source::Tables)
            {
                Some((xid, _)) => format!(
                    "{} AND {xid} < '{}'",
                    target.progress.unpublished(table),
                    target.writers_before
                ),
                None => "false".to_owned(),
            };
        SortedRows {
            session,
            incarnation,
            table,
            limits,
            key,
            condition: format!(
                "{condition} AND {} AND ({is_polled}) IS NOT TRUE",
                state.to_backfill(table, target)
            ),
            identity: state.mark(table).map(|_| table.identity()),
            extra: "NULL".to_owned(),
        }
    }

    fn start_of(&self, phase: Phase) -> BackfillCursor {
        BackfillCursor { oid: self.table.oid, phase, after: None, files: String::new(), rows: None }
    }
}
