//! Runs a [`Round`]: selects its tables, reads their pages and records the progress.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::feed::TURN;
use super::places::{NewRows, RowPlaces};
use super::poller::{Poller, SHORTEST};
use super::probe::probe;
use super::round::{ReadCursor, Round};
use crate::postgres::client::{LOCKED, Limits, SqlSession, Switch};
use crate::postgres::replication::quote::text_array;
use crate::postgres::store::state::{Repair, RoundCursor, State};
use crate::postgres::table::page::{CHANGED, PageLimits, PageQuery, RowPage, select};
use crate::postgres::table::{Incarnation, PgSnapshot, Progress, Table};
use crate::primitives::failure::Failure;

/// A table is not read while this many of its settled rows wait for their mark.
const MOST_UNMARKED: usize = 50_000;

impl Poller {
    /// Takes one step. Returns whether there may be more to do at once.
    pub(super) async fn poll(&mut self, session: &SqlSession) -> Result<bool, Failure> {
        if self.round.as_ref().is_some_and(|round| round.tables.is_empty()) {
            self.record_partitions(session).await?;
        }
        let Some(mut round) = self.round.take() else { return self.begin(session).await };
        let Some(oid) = round.tables.front() else {
            self.end(round);
            return Ok(false);
        };
        let mut read = Ok(());
        match self.catalog.tables.get(oid).filter(|table| self.is_polled(table)).cloned() {
            Some(table) => {
                let page = self.read_page(session, &mut round, &table).await;
                read = self.after_read(&table, page);
            }
            // It is pinned.
            None => round.next_table(),
        }
        self.round = Some(round);
        read.map(|()| true)
    }

    /// Whether a round reads the table now.
    pub(super) fn is_polled(&self, table: &Table) -> bool {
        !self.is_suspended(table) && !self.needs_backfill(table)
    }

    /// A status column finds every unsent row, so such a table needs none.
    pub(super) fn needs_backfill(&self, table: &Table) -> bool {
        self.feed.ledger.state.backfills(&self.polling.source, table)
            && matches!(self.wanted_mark(table), Ok(None))
    }

    async fn begin(&mut self, session: &SqlSession) -> Result<bool, Failure> {
        let began = Some(Instant::now());
        let owner = &self.feed.ledger.owner;
        let doing = "checking for new transactions";
        let sql = format!(
            "SELECT {}, pg_current_snapshot()::text, now()::text",
            owner.holder.incarnation.condition()
        );
        let row = session.query_one(doing, &sql, &[]).await?;
        Incarnation::check(row.get(0))?;
        let to: PgSnapshot = row.get::<_, &str>(1).parse().map_err(Failure::transient)?;
        let repeats = self.feed.ledger.repeats;
        let is_active = !self.has_polled
            || repeats != self.repeats_read
            || owner
                .transactions()
                .sees_activity(&self.feed.ledger.state.checkpoint.progress.snapshot, &to);
        if is_active && self.catalog.is_stale(session, &self.polling.source).await? {
            self.refresh(session).await?;
        }
        self.audit(session, is_active).await?;
        let tables = self.candidates(session, &to, is_active).await?;
        self.repeats_read = repeats;
        self.round = Some(Round { to, at: row.get(2), tables, began, ..Round::default() });
        Ok(true)
    }

    /// The tables that are pinned or may have new rows.
    async fn candidates(
        &mut self,
        session: &SqlSession,
        to: &PgSnapshot,
        is_active: bool,
    ) -> Result<VecDeque<u32>, Failure> {
        if !is_active {
            return Ok(self.pinned().map(|table| table.oid).collect());
        }
        let state = &self.feed.ledger.state;
        let tables = &self.catalog.tables;
        let condition = |table: &Table| {
            let entry = state
                .entry(table.oid)
                .filter(|entry| entry.pin.is_none() && entry.unmarked.is_empty())?;
            match self.wanted_mark(table).ok().filter(|mark| *mark == entry.mark)? {
                Some(_) => Some(state.unsent(table).to_string()),
                None => Some(NewRows::until(to, table, state)?.candidates()),
            }
        };
        let probed = tables.values().filter(|_| tables.len() > 1);
        let mut probed: Vec<_> =
            probed.filter_map(|table| Some((&**table, condition(table)?))).collect();
        let by_xid = Vec::from_iter(
            probed.iter().map(|(table, _)| *table).filter(|table| state.mark(table).is_none()),
        );
        let idle = self.prefilter.idle_tables(session, &self.polling, state, &by_xid).await?;
        probed.retain(|(table, _)| !idle.contains(&table.oid));
        let mut found = probe(session, &probed).await?;
        found.extend(idle.into_iter().map(|oid| (oid, false)));
        if !found.is_empty() {
            self.feed.ledger.owner.holder.incarnation.verify(session).await?;
        }
        Ok(tables.keys().copied().filter(|oid| found.get(oid) != Some(&false)).collect())
    }

    fn end(&mut self, Round { to, at, has_events, began, .. }: Round) {
        // Backfills get as much time as this round took, or each of many small tables would wait for a round of all.
        let time_slice = began.map_or(Duration::ZERO, |it| it.elapsed().min(TURN));
        self.backfills.start_time_slice(time_slice);
        let progress = Progress::polled(to);
        // A resumed round has skipped tables.
        let is_whole = at.is_some();
        let advance = move |state: &mut State| {
            state.advance(&progress);
            state.checkpoint.at = at.clone().or(state.checkpoint.at.take());
        };
        if has_events {
            self.feed.ledger.record(advance);
            self.pause = SHORTEST;
        } else {
            self.feed.ledger.record_idle(advance);
        }
        if is_whole && !std::mem::replace(&mut self.has_polled, true) {
            self.feed.report_position();
        }
    }

    async fn read_page(
        &mut self,
        session: &SqlSession,
        round: &mut Round,
        table: &Arc<Table>,
    ) -> Result<(), Failure> {
        let oid = table.oid;
        let mark = self.wanted_mark(table)?;
        if self.feed.ledger.state.entry(oid).is_some_and(|entry| entry.mark != mark) {
            match mark {
                Some(mark) => self.adopt_mark(session, table, mark).await?,
                None => {
                    self.pin(oid, Repair::Backfill, "it is no longer polled by its status column");
                    self.must_reopen = true;
                }
            }
            return Ok(());
        }
        if let Some(mark) = &mark {
            self.mark_excluded(session, table, mark).await?;
            self.mark_formerly_locked(session, table, mark).await?;
        }
        let limits = self.prepare_page(session, table).await?;
        let ledger = &self.feed.ledger;
        let (to, after) = match self.tables.cursor(oid).filter(|_| mark.is_none()) {
            Some(ReadCursor::Round(to, after)) => (to.clone(), Some(*after)),
            _ => (round.to.clone(), None),
        };
        let (page, after) = match (&mark, NewRows::until(&to, table, &ledger.state)) {
            (None, Some(rows)) => {
                rows.page(
                    session,
                    &ledger.owner.holder.incarnation,
                    after,
                    &mut round.places,
                    limits,
                )
                .await?
            }
            (None, None) => {
                return Err(Failure::transient(format!(
                    "table `{}` can no longer be polled",
                    table.name
                ))
                .code(CHANGED));
            }
            (Some(_), _) => {
                let page = self.unmarked(session, table, limits).await?;
                let after = page.continues_after(limits).map(|_| 0);
                (page, after)
            }
        };
        let has_rows = !page.rows.is_empty();
        let copies = self.tables.entry(oid).copies_to_omit();
        self.feed.dispatch(session, table, page.rows, copies).await?;
        round.has_events |= has_rows;
        let next = after.map(|after| ReadCursor::Round(to.clone(), after));
        self.tables.entry(oid).on_page_sent(next);
        // A suspended table finishes its earlier round before it joins this one.
        if to != round.to {
            if after.is_none() {
                round.places = RowPlaces::default();
                let read = Progress::polled(to);
                self.feed.ledger.record(move |state| {
                    state.edit(oid, |entry| {
                        entry.progress = entry.progress.max(&read);
                        entry.partitions.clear();
                    });
                });
            }
            return Ok(());
        }
        let cursor = RoundCursor { to, oid, after };
        let rejoins = after.is_none() && self.feed.ledger.state.pin_of(oid).is_some();
        if has_rows || rejoins {
            self.feed.ledger.record(move |state| {
                if rejoins {
                    // A status column proves nothing about the snapshot.
                    let snapshot =
                        if mark.is_some() { PgSnapshot::default() } else { cursor.to.clone() };
                    state.rejoin(oid, &Progress::polled(snapshot));
                }
                state.checkpoint.round = Some(cursor.clone());
            });
        }
        if after.is_none() {
            round.next_table();
        }
        Ok(())
    }

    async fn unmarked(
        &self,
        session: &SqlSession,
        table: &Table,
        limits: PageLimits,
    ) -> Result<RowPage, Failure> {
        let ledger = &self.feed.ledger;
        let identity = table.identity();
        let waiting = ledger.marks.waiting().filter(|it| it.table.oid == table.oid);
        if waiting.map(|it| it.rows.len()).sum::<usize>() >= MOST_UNMARKED {
            return Err(Failure::transient(format!(
                "too many delivered rows of `{}` cannot be marked",
                table.name
            ))
            .code(LOCKED));
        }
        let rows = format!(
            "{} WHERE {} AND {identity} <> ALL ({}) LIMIT {}",
            select(
                table,
                &format!(
                    "row_number() OVER (ORDER BY {} ROWS UNBOUNDED PRECEDING)",
                    table.mark_order()
                ),
                Some(&identity)
            ),
            ledger.state.unsent(table),
            text_array(ledger.in_flight(table.oid)),
            limits.rows
        );
        // Sorting stays allowed: it is cheaper than an index that also has the delivered rows.
        let statement_limits = Limits::PAGE.with(Switch::NoBitmapScan);
        PageQuery { statement_limits, ..PageQuery::new(rows) }
            .read(session, table, Some(&ledger.owner.holder.incarnation), limits)
            .await
    }
}
