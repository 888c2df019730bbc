//! Follows changes of the tables. One that cannot be read is pinned and retried, and delays no other.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use super::poller::Poller;
use super::{is_of_table, is_unsendable};
use crate::config::SourceMode;
use crate::postgres::client::{LIMIT_EXCEEDED, SqlSession};
use crate::postgres::store::shards;
use crate::postgres::store::state::{Repair, Source, State};
use crate::postgres::table::page::CHANGED;
use crate::postgres::table::{Catalog, Mark, Table};
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::sabotage::{self, Fault};

const RETRY: Pauses = Pauses { first: Duration::from_millis(500), longest: Duration::from_secs(4) };

#[derive(Debug)]
pub(super) struct Suspension {
    failure: Failure,
    retries: u32,
    until: Instant,
}

impl Poller {
    /// Reads the catalog and registers what has changed.
    pub(super) async fn refresh(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let (source, ledger) = (self.polling.source.clone(), &mut self.feed.ledger);
        let catalog = Arc::new(Catalog::read(session, &source, ledger.state.oids()).await?);
        catalog.require_named(&source)?;
        shards::verify_keys(&ledger.state, &catalog)?;
        if source.mode == SourceMode::Table {
            self.wakeup.look(session, &self.polling).await?;
        }
        ledger.marks.retain(|rows| {
            let now = catalog.tables.get(&rows.table.oid);
            now.is_some_and(|now| {
                now.name == rows.table.name && now.identity() == rows.table.identity()
            })
        });
        let mut observed = ledger.state.clone();
        observed.observe(&source, &catalog);
        self.cursors.retain(|oid, _| observed.entry(*oid).is_some());

        // Another order column, `xid` column or pin changes which rows a read returns, and invalidates its cursor.
        let has_changed = |oid: u32| {
            let read = |state: &State| {
                state.entry(oid).map(|entry| (entry.order, entry.xid_column, entry.pin.clone()))
            };
            read(&observed) != read(&ledger.state)
        };
        self.must_reopen |= self.cursors.keys().any(|oid| has_changed(*oid));
        let new_backfills: Vec<u32> = catalog
            .tables
            .values()
            .filter(|table| observed.backfills(&source, table) && has_changed(table.oid))
            .map(|table| table.oid)
            .collect();

        (self.catalog, self.must_refresh) = (Arc::clone(&catalog), false);
        if observed != ledger.state {
            ledger.record(move |state| state.observe(&source, &catalog));
        }
        for oid in new_backfills {
            self.expect_backfill(oid);
        }
        self.suspended.retain(|oid, _| self.catalog.tables.contains_key(oid));
        Ok(())
    }

    /// The configured tables that are pinned.
    pub(super) fn pinned(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.catalog
            .tables
            .values()
            .filter(|table| self.feed.ledger.state.pin_of(table.oid).is_some())
    }

    pub(super) fn is_suspended(&self, table: &Table) -> bool {
        self.suspended.get(&table.oid).is_some_and(|it| Instant::now() < it.until)
    }

    /// The status column by which rounds read the table. On the way to a slot, it stays as it was.
    pub(super) fn wanted_mark(&self, table: &Table) -> Result<Option<Mark>, Failure> {
        let wanted = match self.polling.source.mode {
            SourceMode::Table => table.polling_mark(),
            SourceMode::Wal => {
                table.check_shape().map(|()| self.feed.ledger.state.mark(table).cloned())
            }
        };
        wanted.map_err(|failure| failure.code(CHANGED))
    }

    /// Takes the result of a read. After a first failure the table is described again and retried at once; after
    /// another, it is suspended. A lasting failure of a table that is configured by name halts the relay.
    pub(super) fn after_read(
        &mut self,
        table: &Table,
        read: Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (oid, earlier) = (table.oid, self.suspended.remove(&table.oid));
        let failure = match read {
            Ok(()) => {
                if earlier.is_some_and(|it| it.retries > 0) {
                    info!(table = %table.name, "polling of a suspended table has resumed");
                    self.feed
                        .ledger
                        .record(move |state| state.edit_pin(oid, |pin| pin.error = None));
                }
                return Ok(());
            }
            Err(failure) if !is_of_table(&failure) => return Err(failure),
            Err(failure) if failure.peer_code() == Some(LIMIT_EXCEEDED) => {
 failure.fix("raise `work_mem` or `temp_file_limit` for the relay's role, then restart the relay") }
 Err(failure) if table.may_select() => {
                self.feed.ledger.state.with_condition_fix(oid, failure)
            }
            Err(failure) => failure.fix(table.select_fix(&self.polling.settings.user)),
        };
        let is_lasting = failure.class() != Class::Transient;
        self.must_refresh |= is_lasting || failure.peer_code() == Some(CHANGED);
        let Some(Suspension { retries, .. }) = earlier else {
            self.suspended.insert(oid, Suspension { failure, retries: 0, until: Instant::now() });
            return Ok(());
        };
        if is_lasting && (table.is_named || is_unsendable(&failure)) {
            return Err(failure);
        }
        if retries == 0 {
            warn!(table = %table.name, %failure, fix = failure.known_fix(), "polling of a table is suspended; its rows stay unpublished");
        }
        if self.feed.ledger.state.pin_of(oid).is_none() {
            self.pin(oid, Repair::Poll, "polling is suspended");
        }
        self.note_error(oid, &failure);
        self.suspended.insert(
            oid,
            Suspension {
                failure,
                retries: retries + 1,
                until: Instant::now() + RETRY.after(retries),
            },
        );
        Ok(())
    }

    pub(super) fn pin(&mut self, oid: u32, repair: Repair, reason: &'static str) {
        if repair > Repair::Poll || sabotage::active(Fault::DropCursor) {
            self.expect_backfill(oid);
            self.cursors.remove(&oid);
        }
        self.feed.ledger.record(move |state| state.pin(oid, repair, reason));
    }

    /// Makes [`Poller::prepare_page`] list the table's stored events again, and end the session if the backfill would read
    /// any of their rows. An earlier list lacks the events that were parked or skipped after it was made.
    fn expect_backfill(&mut self, oid: u32) {
        self.stored.remove(&oid);
        self.polling.kept_copies.remove(&oid);
        self.late_backfills.insert(oid);
    }

    pub(super) fn note_error(&mut self, oid: u32, failure: &Failure) {
        let (before, failure) = (self.feed.ledger.state.pin_of(oid).cloned(), failure.clone());
        if before.is_some_and(|pin| pin.error.is_none_or(|(text, _)| text != failure.to_string())) {
            self.feed.ledger.record(move |state| state.set_error(oid, &failure));
        }
    }

    /// A recurring error that stops all delivery, or the marking of delivered rows.
    pub(super) fn stall(&self) -> Option<Failure> {
        let recurring = || self.suspended.values().filter(|it| it.retries > 2);
        let stops_all = self.feed.ledger.state.checkpoint.source == Source::Slot
            || recurring().count() == self.catalog.tables.len();
        recurring()
            .next()
            .filter(|_| stops_all)
            .map(|it| it.failure.clone())
            .or_else(|| self.feed.ledger.marks.failure())
    }
}
