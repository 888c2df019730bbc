//! Marks the rows that must not be sent when a table starts to be polled by its status column.

use super::marks::mark_where;
use super::poller::Poller;
use crate::postgres::client::{LOCKED, Limits, SqlSession};
use crate::postgres::store::{Stored, relays};
use crate::postgres::table::page::CHANGED;
use crate::postgres::table::{Mark, Table};
use crate::primitives::failure::Failure;

/// Rows that one statement marks.
const MARKED_AT_ONCE: u64 = 10_000;
/// With more locked rows than the state can list, the table is suspended.
const MAX_LOCKED: usize = 1000;

impl Poller {
    /// Makes `mark` define the table's progress. Rows that are published get the mark first.
    pub(super) async fn adopt_mark(
        &mut self,
        session: &SqlSession,
        table: &Table,
        mark: Mark,
    ) -> Result<(), Failure> {
        let state = &self.feed.ledger.state;
        let holder = &self.feed.ledger.owner.holder;
        let filter = state.entry(table.oid).and_then(|entry| entry.filter.as_ref());
        if let Some(conflict) =
            relays::mark_conflict(&Stored::all(session).await?, &holder.slot, table, filter, &mark)
        {
            return Err(conflict.code(CHANGED));
        }
        // Only the stored progress is settled. Rows that were reset to `unsent` are left for polling to send.
        let stored = self.feed.ledger.owner.state();
        let published = format!(
            "{} AND {} AND NOT {}",
            stored.published(table),
            state.events(table),
            stored.reset_rows(table).as_deref().unwrap_or("false")
        );
        self.mark_all(session, table, &mark, &published).await?;
        let oid = table.oid;
        let locked = locked_rows(session, table, &mark, &published).await?;
        self.feed.ledger.record(move |state| {
            let progress = state.progress(oid);
            state.edit(oid, |entry| {
                entry.mark = Some(mark.clone());
                entry.progress = progress;
                entry.unmarked.clone_from(&locked);
            });
        });
        Ok(())
    }

    /// Marks the rows that were locked during the adoption, as far as they are free now.
    pub(super) async fn mark_formerly_locked(
        &mut self,
        session: &SqlSession,
        table: &Table,
        mark: &Mark,
    ) -> Result<(), Failure> {
        let Some(condition) = self.feed.ledger.state.unmarked(table) else { return Ok(()) };
        self.mark_all(session, table, mark, &condition).await?;
        let oid = table.oid;
        let locked = locked_rows(session, table, mark, &condition).await?;
        if self.feed.ledger.state.entry(oid).is_some_and(|it| it.unmarked != locked) {
            self.feed
                .ledger
                .record(move |state| state.edit(oid, |entry| entry.unmarked.clone_from(&locked)));
        }
        Ok(())
    }

    /// Marks the rows that an operator has excluded. They would be read once the table's pin is gone.
    pub(super) async fn mark_excluded(
        &mut self,
        session: &SqlSession,
        table: &Table,
        mark: &Mark,
    ) -> Result<(), Failure> {
        let state = self.feed.ledger.owner.state();
        if state.pin_of(table.oid).is_none_or(|pin| pin.selections.is_empty()) {
            return Ok(());
        }
        let excluded = format!(
            "{} AND {} AND {} IS NOT TRUE",
            table.is_same(),
            state.events(table),
            state.selected(table)
        );
        self.mark_all(session, table, mark, &excluded).await
    }

    async fn mark_all(
        &mut self,
        session: &SqlSession,
        table: &Table,
        mark: &Mark,
        condition: &str,
    ) -> Result<(), Failure> {
        let holder = self.feed.ledger.owner.holder.clone();
        while mark_where(session, &holder, table, mark, condition, MARKED_AT_ONCE).await?
            == MARKED_AT_ONCE
        {
            self.feed.tend(session).await?;
        }
        Ok(())
    }
}

/// The identities and event hashes of the rows that meet `condition` and are still unsent.
async fn locked_rows(
    session: &SqlSession,
    table: &Table,
    mark: &Mark,
    condition: &str,
) -> Result<Vec<(String, String)>, Failure> {
    let sql = format!(
        "SELECT {}, {} FROM {} WHERE {} AND {condition} ORDER BY 1 LIMIT {}",
        table.identity(),
        table.event_hash(),
        table.name.sql(),
        mark.is_unsent(),
        MAX_LOCKED + 1
    );
    let doing = format!("updating the status column of `{}`", table.name);
    let rows = session.texts(&doing, Limits::SCAN, &sql).await?;
    if rows.len() > MAX_LOCKED {
        let message = format!("{doing}: more than {MAX_LOCKED} delivered rows are locked");
        return Err(Failure::transient(message)
            .code(LOCKED)
            .fix("end the transaction that locks them"));
    }
    Ok(rows
        .iter()
        .filter_map(|row| Some((row.get(0)?.to_owned(), row.get(1)?.to_owned())))
        .collect())
}
