//! Holds what the poller remembers about each table during one session: its cursor, the size of its
//! rows, its copies and its failures.
//!
//! The module does no I/O. Each read changes the table's health as follows:
//!
//! | Health | After a success | After a failure of the table |
//! |---|---|---|
//! | `Readable` | `Readable` | `FailedOnce`, and the read is retried immediately |
//! | `FailedOnce` | `Readable` | `Suspended`, or the relay halts |
//! | `Suspended` | `Readable` | `Suspended` for longer, or the relay halts |

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use pgoutbox_postgres_client::LOCK_NOT_AVAILABLE;
use pgoutbox_postgres_state::{Repair, State};
use pgoutbox_postgres_store::parked::CopyFilter;
use pgoutbox_postgres_table::page::RowPage;
use pgoutbox_postgres_table::{Catalog, PageSizer};
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::sabotage::{self, Fault};
use tokio::time::Instant;

use super::is_unsendable;
use super::round::ReadCursor;

const RETRY_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(500), longest: Duration::from_secs(4) };
/// A failure counts as recurring once this many retries have failed.
const RETRIES_UNTIL_RECURRING: u32 = 3;
/// A table that stays locked for longer than this needs an operator.
const MAX_EXPECTED_LOCK: Duration = Duration::from_secs(300);

/// The state of each table, by OID. A table without an entry has the default state.
#[derive(Debug, Default)]
pub(super) struct PolledTables(BTreeMap<u32, PolledTable>);

#[derive(Debug, Default)]
pub(super) struct PolledTable {
    /// Where an unfinished read continues. The stored state is not enough: it has only the cursor
    /// of the latest read, and none for a table that was suspended during a round.
    cursor: Option<ReadCursor>,
    sizer: PageSizer,
    copies: StoredCopies,
    health: TableHealth,
}

/// What the poller knows about the table's copies.
#[derive(Debug, Default)]
pub(super) enum StoredCopies {
    /// The copies have not been looked up yet.
    #[default]
    Unlisted,
    /// The events that were parked when the session started. Before a read, the poller may extend
    /// this filter with the dead and skipped events.
    FoundAtStart(CopyFilter),
    /// The table was pinned for a backfill during this session, so its copies must be listed again.
    /// If there are any, the poller restarts the session, because the backfill could otherwise
    /// queue an older event behind a parked one of its key.
    Outdated,
    /// The copies have been looked up for the current read. The filter holds those whose rows the
    /// read has not reached yet.
    Listed(CopyFilter),
}

#[derive(Debug, Default)]
enum TableHealth {
    #[default]
    Readable,
    FailedOnce,
    Suspended {
        failure: Failure,
        since: Instant,
        /// How many retries have failed in a row.
        retries: u32,
        /// The time of the next retry.
        until: Instant,
    },
}

/// What the poller does after a read has failed because of its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterFailedRead {
    Retry,
    Suspend,
    StaySuspended,
    Halt,
}

impl PolledTables {
    /// Continues the reads of an earlier session. `kept_copies` has each table's parked events.
    pub(super) fn resume(state: &State, kept_copies: HashMap<u32, CopyFilter>) -> Self {
        let mut tables = Self::default();
        for (oid, cursor) in ReadCursor::resume(state) {
            tables.entry(oid).cursor = Some(cursor);
        }
        for (oid, copies) in kept_copies {
            tables.entry(oid).copies = StoredCopies::FoundAtStart(copies);
        }
        tables
    }

    pub(super) fn entry(&mut self, oid: u32) -> &mut PolledTable {
        self.0.entry(oid).or_default()
    }

    pub(super) fn cursor(&self, oid: u32) -> Option<&ReadCursor> {
        self.0.get(&oid)?.cursor.as_ref()
    }

    /// The OIDs of the tables that have a cursor.
    pub(super) fn unfinished_reads(&self) -> impl Iterator<Item = u32> {
        self.0.iter().filter(|(_, table)| table.cursor.is_some()).map(|(oid, _)| *oid)
    }

    pub(super) fn is_readable(&self, oid: u32, now: Instant) -> bool {
        self.0.get(&oid).is_none_or(|table| table.is_readable(now))
    }

    pub(super) fn recurring_failures(&self) -> impl Iterator<Item = &Failure> {
        self.0.values().filter_map(PolledTable::recurring_failure)
    }

    /// Forgets the cursors of the tables that have left `state`, and the failures of those that
    /// have left `catalog`.
    pub(super) fn forget_removed(&mut self, state: &State, catalog: &Catalog) {
        for (oid, table) in &mut self.0 {
            if state.entry(*oid).is_none() {
                table.cursor = None;
            }
            if !catalog.tables.contains_key(oid) {
                table.forget_failures();
            }
        }
    }
}

impl PolledTable {
    /// Returns how many rows the next page should have within these limits.
    pub(super) fn next_page_rows(&self, max_rows: usize, max_bytes: usize) -> usize {
        self.sizer.next_rows(max_rows, max_bytes)
    }

    pub(super) fn on_page_read(&mut self, page: &RowPage) {
        let bytes = page.rows.iter().map(|row| row.event.tuple.full_size()).sum();
        self.sizer.on_page(page.rows.len(), bytes);
    }

    /// Records the cursor after a page. `next` is `None` after the last page of a read.
    pub(super) fn on_page_sent(&mut self, next: Option<ReadCursor>) {
        self.cursor = next;
        // The poller sends a page without listing the copies only if it knows that the table has
        // none. An empty list records that knowledge, so that the poller does not look for
        // copies before later pages.
        if !matches!(self.copies, StoredCopies::Listed(_)) {
            self.on_copies_listed(CopyFilter::default());
        }
    }

    /// Records that the table was pinned. `repair` is the kind of read that will remove the pin.
    ///
    /// A backfill (`Repair::Backfill` or `Repair::Requested`) reads the table from its start, so it
    /// drops the cursor. A suspended table (`Repair::Poll`) later continues at its cursor.
    pub(super) fn on_pinned(&mut self, repair: Repair) {
        if repair > Repair::Poll || sabotage::active(Fault::DropCursor) {
            self.expect_backfill();
            self.cursor = None;
        }
    }

    /// Prepares for a backfill by discarding the list of copies. The backfill must also omit the
    /// events that were parked or skipped after that list was made.
    pub(super) fn expect_backfill(&mut self) {
        self.copies = StoredCopies::Outdated;
    }

    /// Records that the backfill was *narrowed*. A backfill first reads the rows whose order column
    /// is NULL, and then starts over as a new read of only the other rows.
    pub(super) fn on_backfill_narrowed(&mut self) {
        self.cursor = None;
        self.copies = StoredCopies::Unlisted;
    }

    pub(super) fn copies(&self) -> &StoredCopies {
        &self.copies
    }

    pub(super) fn on_copies_listed(&mut self, copies: CopyFilter) {
        self.copies = StoredCopies::Listed(copies);
    }

    /// The events that the next page must omit, if they were listed.
    pub(super) fn copies_to_omit(&mut self) -> Option<&mut CopyFilter> {
        let StoredCopies::Listed(copies) = &mut self.copies else { return None };
        Some(copies)
    }

    /// Whether the table was suspended and has not been read since, even if its retry is due.
    pub(super) fn was_suspended(&self) -> bool {
        matches!(self.health, TableHealth::Suspended { .. })
    }

    /// Whether the table is suspended for a lock that may still be that of an ordinary migration.
    pub(super) fn is_briefly_locked(&self, now: Instant) -> bool {
        let TableHealth::Suspended { failure, since, .. } = &self.health else { return false };
        failure.error_code() == Some(LOCK_NOT_AVAILABLE) && now < *since + MAX_EXPECTED_LOCK
    }

    pub(super) fn forget_failures(&mut self) {
        self.health = TableHealth::Readable;
    }

    /// Updates the health after a failure of the table, and returns what to do. `may_halt` is false
    /// if this table should not stop the others, as when it only matches a pattern.
    pub(super) fn on_failed_read(
        &mut self,
        failure: &Failure,
        may_halt: bool,
        now: Instant,
    ) -> AfterFailedRead {
        let (retries, since) = match self.health {
            TableHealth::Readable => {
                self.health = TableHealth::FailedOnce;
                return AfterFailedRead::Retry;
            }
            TableHealth::FailedOnce => (0, now),
            TableHealth::Suspended { retries, since, .. } => (retries, since),
        };

        // A value that the server cannot return, for example because of its encoding or size, halts
        // the relay even without `may_halt`.
        let is_lasting = failure.class() != FailureClass::Transient;
        if is_lasting && (may_halt || is_unsendable(failure)) {
            return AfterFailedRead::Halt;
        }

        self.health = TableHealth::Suspended {
            failure: failure.clone(),
            since,
            retries: retries + 1,
            until: now + RETRY_BACKOFF.jittered_delay(retries),
        };
        if retries == 0 { AfterFailedRead::Suspend } else { AfterFailedRead::StaySuspended }
    }

    fn is_readable(&self, now: Instant) -> bool {
        match self.health {
            TableHealth::Readable | TableHealth::FailedOnce => true,
            TableHealth::Suspended { until, .. } => until <= now,
        }
    }

    fn recurring_failure(&self) -> Option<&Failure> {
        let TableHealth::Suspended { failure, retries, .. } = &self.health else { return None };
        (*retries >= RETRIES_UNTIL_RECURRING).then_some(failure)
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_postgres_table::PgSnapshot;

    use super::AfterFailedRead::{Halt, Retry, StaySuspended, Suspend};
    use super::*;

    const DIGEST: u64 = 7;
    const MAY_HALT: bool = true;

    fn locked() -> Failure {
        Failure::transient("lock timeout").code("55P03")
    }

    /// Returns a table with one listed copy, whose read has reached the row whose order column is
    /// 10.
    fn partly_read() -> PolledTable {
        let mut table = PolledTable::default();
        let mut copies = CopyFilter::default();
        // A discarded event is a dead or skipped one.
        copies.add_discarded(&[DIGEST]);
        table.on_copies_listed(copies);
        table.on_page_sent(Some(ReadCursor::Round(PgSnapshot::default(), 10)));
        table
    }

    #[test]
    fn only_a_second_failure_suspends_or_halts() {
        let denied = Failure::fixable("permission denied").code("42501");
        let unsendable = Failure::fixable("invalid encoding").code("22021");
        let now = Instant::now();
        // Only the lock timeout is transient. The code 22021 (character_not_in_repertoire) is what
        // makes a failure count as unsendable.
        for (failure, may_halt, expected) in [
            (locked(), false, Suspend),
            (locked(), true, Suspend),
            (denied.clone(), false, Suspend),
            (denied, true, Halt),
            (unsendable, false, Halt),
        ] {
            let mut table = PolledTable::default();
            assert_eq!(table.on_failed_read(&failure, may_halt, now), Retry);
            assert!(table.is_readable(now));
            assert_eq!(table.on_failed_read(&failure, may_halt, now), expected, "{failure}");
        }
    }

    #[test]
    fn a_suspended_table_is_retried_and_reported_until_it_recovers() {
        let mut table = PolledTable::default();
        let now = Instant::now();
        for expected in [Retry, Suspend, StaySuspended, StaySuspended] {
            assert!(table.recurring_failure().is_none());
            assert_eq!(table.on_failed_read(&locked(), MAY_HALT, now), expected);
        }
        assert!(table.recurring_failure().is_some());
        assert!(!table.is_readable(now));
        assert!(table.is_readable(now + RETRY_BACKOFF.longest));

        table.forget_failures();
        assert!(!table.was_suspended());
        assert_eq!(table.on_failed_read(&locked(), MAY_HALT, now), Retry);
    }

    #[test]
    fn a_lock_is_brief_only_for_a_while() {
        let mut table = PolledTable::default();
        let start = Instant::now();
        for now in [start, start, start + MAX_EXPECTED_LOCK / 2] {
            table.on_failed_read(&locked(), MAY_HALT, now);
        }
        assert!(table.is_briefly_locked(start + MAX_EXPECTED_LOCK / 2));
        assert!(!table.is_briefly_locked(start + MAX_EXPECTED_LOCK));
    }

    #[test]
    fn a_suspension_keeps_the_cursor_and_the_copies() {
        let mut table = partly_read();
        table.on_pinned(Repair::Poll);
        assert!(table.cursor.is_some());
        assert!(!table.copies_to_omit().unwrap().is_empty());
    }

    #[test]
    fn a_backfill_discards_the_cursor_and_the_copies() {
        let mut table = partly_read();
        table.on_pinned(Repair::Backfill);
        assert!(table.cursor.is_none());
        assert!(matches!(table.copies(), StoredCopies::Outdated));
    }

    #[test]
    fn a_narrowed_backfill_lists_its_copies_again() {
        let mut table = partly_read();
        table.on_backfill_narrowed();
        assert!(table.cursor.is_none());
        assert!(matches!(table.copies(), StoredCopies::Unlisted));
    }
}
