//! One round through the tables: all rows that one snapshot sees and an earlier one does not.
//!
//! Snapshots, not numbers, say what is new. A row with a low number may be committed long after one with a high number, and
//! the number of a transaction says nothing about when it ended. Rows are read in the order of their insertion, which is the
//! right one for rows of one key wherever a writer locks what the event is about before it inserts the event.

use std::collections::BTreeMap;
use std::sync::Arc;

use postgres_protocol::escape::escape_identifier;
use tracing::info;

use super::ledger::{HalfRound, MarkedRows, NOTHING_SEEN, Polled, Progress};
use super::page::{Between, PageLimits, ROW_PLACE, RowPage, WantedRows, read};
use super::places::RowPlaces;
use super::polled_table::{PolledTable, PollingWay};
use super::snapshot::{PgSnapshot, snapshot, whole_xid};
use crate::outbox::{Position, Role, Transaction, time_micros};
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::relay::source::Change;

/// The round and how far it is. It changes only once a page has been handed over.
#[derive(Clone, Debug)]
pub(super) struct Round {
    /// What was seen before.
    pub(super) from: PgSnapshot,
    pub(super) to: PgSnapshot,
    /// When `to` was taken, as PostgreSQL prints it in UTC.
    pub(super) to_at: String,
    /// Where the WAL ended then.
    pub(super) lsn: Lsn,
    /// Events handed over so far at this place in the WAL.
    pub(super) rows: u32,
    /// The table that was read last, by its name in SQL, and the last place there; without a place, all of it is done.
    pub(super) reached: (String, Option<i64>),
    pub(super) has_events: bool,
    /// See [`Polled::held`].
    pub(super) held: BTreeMap<String, String>,
}

impl Round {
    /// Goes on with a round that an earlier session has begun.
    pub(super) fn resume(progress: &Progress) -> Result<Option<Self>, Failure> {
        let Some(Polled { lsn, rows, round: Some(half), held, .. }) = &progress.polled else {
            return Ok(None);
        };
        let HalfRound { to, to_at, table, after } = half.clone();
        Ok(Some(Self {
            from: snapshot(&progress.seen)?,
            to: snapshot(&to)?,
            to_at,
            lsn: *lsn,
            rows: *rows,
            reached: (table, after),
            has_events: true,
            held: held.clone(),
        }))
    }

    /// The table to read from now, of `tables` in their order.
    pub(super) fn table<'a>(&self, tables: &'a [Arc<PolledTable>]) -> Option<&'a Arc<PolledTable>> {
        tables.iter().find(|table| self.has_yet_to_read(&table.name.sql()))
    }

    /// Whether the round has not finished the table with this SQL name.
    pub(super) fn has_yet_to_read(&self, name: &str) -> bool {
        let (reached, after) = &self.reached;
        name > reached.as_str() || name == reached && after.is_some()
    }

    /// Reads the next rows of `table`; those of `under_way` are not wanted. Also gives the last place of what is done then;
    /// `None` if that is all.
    pub(super) async fn page(
        &self,
        session: &SqlSession,
        table: &PolledTable,
        (under_way, places): (&[String], &mut RowPlaces),
        limits: PageLimits,
    ) -> Result<(RowPage, Option<i64>), Failure> {
        let (reached, after) = &self.reached;
        let after = after.filter(|_| table.name.sql() == *reached);
        let held = self.held.get(&table.name.sql()).map(|from| snapshot(from)).transpose()?;
        let from = held.unwrap_or_else(|| self.from.clone());
        let only = table.only.as_ref().filter(|(first, _)| *first == from);
        let (xid, order, from) = match &table.way {
            PollingWay::Transaction { xid, order } => {
                (escape_identifier(xid), escape_identifier(order), from)
            }
            PollingWay::RowVersion { order } => {
                let order = order.as_deref().map_or(ROW_PLACE.to_owned(), escape_identifier);
                (whole_xid("xmin::text::bigint", self.to.xmax), order, from.coarse())
            }
            PollingWay::Mark(mark) => {
                let page =
                    read(session, table, WantedRows::Unmarked(mark, under_way), limits).await?;
                return Ok(with_rest(page, limits));
            }
        };
        let only = match only {
            Some((_, condition)) => format!("{} AND ({condition})", table.are_events),
            None => table.are_events.clone(),
        };
        let sort = self.sort(table, &order);
        let wanted = Between {
            xid: &xid,
            order: &order,
            sort: &sort,
            from: &from,
            to: &self.to,
            only: &only,
        };
        if matches!(table.way, PollingWay::RowVersion { order: None }) {
            let wanted = WantedRows::Blocks(&wanted, after.unwrap_or_default());
            let (page, done) = with_rest(read(session, table, wanted, limits).await?, limits);
            let done = done.or(page.next_block);
            return Ok((page, done));
        }
        let Some(after) = after else {
            let page = read(session, table, WantedRows::Between(&wanted), limits).await?;
            return Ok(with_rest(page, limits));
        };
        let Some(range) = places.next(session, table, &wanted, after, limits.rows).await? else {
            let life = places.life.clone();
            return Ok((RowPage { life, ..RowPage::default() }, None));
        };
        let page = read(session, table, WantedRows::Range(&wanted, &range), limits).await?;
        let last = Some(range.last).filter(|_| !range.is_last);
        let done = page.cut_at().or(last);
        Ok((page, done))
    }

    /// What to sort by. Where a few new rows are wanted, an index that has the right order must not do it: a server that has
    /// not counted the table's rows yet may read all of them by that.
    fn sort(&self, table: &PolledTable, order: &str) -> String {
        let is_part = self.from.to_string() != NOTHING_SEEN;
        match table.way {
            PollingWay::Transaction { .. } if is_part => format!("{order} + 0"),
            _ => order.to_owned(),
        }
    }

    /// The page's events, and what gets a mark once they are delivered. Goes on to what follows the page.
    pub(super) fn take(
        &mut self,
        table: &Arc<PolledTable>,
        (page, done): (RowPage, Option<i64>),
    ) -> (Vec<Change>, Option<MarkedRows>) {
        let (mut changes, mut ids) = (Vec::with_capacity(page.rows.len() + 2), Vec::new());
        let (mut open, mut identities) = (None, Vec::new());
        let began = time_micros(self.to_at.as_bytes()).unwrap_or_default();
        self.has_events |= !page.rows.is_empty();
        for row in page.rows {
            // The WAL's commit time is not known, and a copy must have the same one.
            let commit_time_micros = row.event.created_at_micros().unwrap_or(began);
            let transaction =
                Transaction { xid: row.xid, commit_lsn: self.lsn, commit_time_micros };
            if open.replace(transaction) != Some(transaction) {
                changes.push(Change::Begin(transaction, self.rows));
            }
            if matches!(table.way, PollingWay::Mark(_)) {
                let id = row.event.text(Role::Id).unwrap_or_default();
                ids.push(String::from_utf8_lossy(id).into_owned());
                identities.extend(row.identity);
            }
            changes.push(Change::Event(row.event));
            self.rows += 1;
        }
        if !changes.is_empty() {
            changes.push(Change::Commit(self.position()));
        }
        self.reached = (table.name.sql(), done);
        if done.is_none() && self.held.remove(&table.name.sql()).is_some() {
            info!(table = %table.name, "polling of a suspended table has caught up");
        }
        let marked = match &table.way {
            PollingWay::Mark(mark) if !ids.is_empty() => {
                Some(MarkedRows { table: Arc::clone(table), mark: mark.clone(), ids, identities })
            }
            _ => None,
        };
        (changes, marked)
    }

    /// Goes on without `table`, whose rows wait. Gives whether that is new.
    pub(super) fn hold(&mut self, table: &PolledTable) -> bool {
        let name = table.name.sql();
        self.reached = (name.clone(), None);
        self.pin(name)
    }

    /// Keeps the table with this SQL name at its last completed snapshot. Returns whether it was not pinned before.
    pub(super) fn pin(&mut self, name: String) -> bool {
        let is_new = !self.held.contains_key(&name);
        if is_new {
            self.held.insert(name, self.from.to_string());
        }
        is_new
    }

    pub(super) fn position(&self) -> Position {
        Position::new(self.lsn.as_u64(), self.rows.into())
    }

    /// What can be said once everything up to here is settled, given what could be said `before` the round.
    pub(super) fn half(&self, before: &Progress) -> Progress {
        let (table, after) = self.reached.clone();
        let (to, to_at) = (self.to.to_string(), self.to_at.clone());
        let round = Some(HalfRound { to, to_at, table, after });
        Progress { polled: Some(Polled { round, ..self.polled() }), ..before.clone() }
    }

    /// The same for the whole round.
    pub(super) fn whole(&self) -> Progress {
        Progress {
            seen: self.to.to_string(),
            seen_at: self.to_at.clone(),
            polled: Some(self.polled()),
        }
    }

    fn polled(&self) -> Polled {
        let (lsn, rows, held) = (self.lsn, self.rows, self.held.clone());
        Polled { lsn, rows, held, ..Polled::default() }
    }
}

/// Where a page ends after which there may be more.
fn with_rest(page: RowPage, limits: PageLimits) -> (RowPage, Option<i64>) {
    let last = page.rows.last().filter(|_| page.found >= limits.rows).map(|row| row.place);
    let done = page.cut_at().or(last);
    (page, done)
}
