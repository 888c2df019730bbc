//! The main loop of the task that reads the outbox tables. The sibling modules implement its steps.
//!
//! The poller alternates between backfill pages and polling rounds. Every write of the ledger
//! renews the lease. While the lease lasts, a lost connection does not end the session: the page is
//! read again on a new connection.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pgoutbox_postgres_client::{LOCK_NOT_AVAILABLE, SqlSession, connect, renew_after};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_state::{SessionAction, Source};
use pgoutbox_postgres_store::StateOwner;
use pgoutbox_postgres_table::page::PageLimits;
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::{debug, warn};
use pgoutbox_primitives::sabotage;
use tokio::time::{sleep, timeout};

use super::PollingSetup;
use super::audit::RowAuditSchedule;
use super::backfill::Backfills;
use super::feed::Feed;
use super::new_slot::NewSlot;
use super::polled_table::{PolledTables, StoredCopies};
use super::replaced::ReplacedTables;
use super::round::Round;
use super::shutdown::wait_for_shutdown;
use super::unseen_rows::UnseenRows;
use super::wakeup::Wakeup;
use crate::survey::Surveys;

/// The pause after a round that found rows. It grows with each round that finds none.
pub(super) const MIN_POLL_PAUSE: Duration = Duration::from_millis(20);
/// Caps `poll_interval` while a slot is about to take over, a table is pinned, or the expected
/// notifications cannot arrive.
const MAX_SHORT_PAUSE: Duration = Duration::from_secs(1);
/// How often the poller shows the liveness probe that it is running.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const MAX_PAGE_ROWS: usize = 5000;
const MAX_PAGE_BYTES: usize = 4 << 20;
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// After this many failures in a row, the relay reports that it is blocked.
const FAILURES_UNTIL_BLOCKED: u32 = 4;
/// How long the session's last write of the state may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Poller {
    /// The session's configuration and other inputs.
    pub(super) polling: PollingSetup,
    pub(super) feed: Feed,
    pub(super) catalog: Arc<Catalog>,
    /// The catalog must be read and checked before the next page.
    pub(super) must_refresh_catalog: bool,
    pub(super) tables: PolledTables,
    /// The tables in `catalog` that a migration has renamed and replaced. The poller reads their
    /// remaining rows before it reads the tables that have taken their names.
    pub(super) replaced: ReplacedTables,
    /// Whether the poller must end this session and request a new one. Before a table is read
    /// again from an earlier point, the parked events that the read will repeat must be
    /// removed from the store, or older events would be queued behind them. That removal happens
    /// only at the start of a session.
    pub(super) must_reopen: bool,
    pub(super) backfills: Backfills,
    /// The round in progress, if any.
    pub(super) round: Option<Round>,
    /// Whether a round was completed in this session.
    pub(super) has_polled: bool,
    /// Whether the last round had to look for new rows, so that the next one probably will too.
    pub(super) expects_new_rows: bool,
    /// The ledger's `reread_count` when the last round began. That count rises when rows are left
    /// unmarked in order to be read again, in which case the next round must read the tables
    /// even if nothing was committed.
    pub(super) seen_reread_count: u64,
    /// Schedules the search for rows that polling misses, for example because their transaction ID
    /// column is NULL.
    pub(super) audit_schedule: RowAuditSchedule,
    pub(super) unseen_rows: UnseenRows,
    /// The tables that had copies when the session began. It is `None` until they are looked up.
    tables_with_copies: Option<HashSet<TableName>>,
    /// The creation of a slot, for a relay in WAL mode that has none.
    pub(super) new_slot: NewSlot,
    /// How long to wait before the next round.
    pub(super) next_pause: Duration,
    /// Ends a pause early, for example on a `NOTIFY`.
    pub(super) wakeup: Wakeup,
    /// Whether the last write keeps the lease, because this process will open the next session.
    pub(super) keeps_lease: Arc<AtomicBool>,
}

impl Poller {
    pub(super) fn new(mut polling: PollingSetup, feed: Feed, catalog: Catalog) -> Self {
        let wakeup = Wakeup::default();
        let server_run = &feed.ledger.owner.claim.server_run;
        let surveys = Surveys::new(
            &polling.settings,
            &polling.application_name,
            server_run,
            Arc::clone(&wakeup.signal),
        );
        // These filters recognize the copies that existed when the session started.
        let kept_copies = std::mem::take(&mut polling.parked_digests);
        Self {
            tables: PolledTables::resume(&feed.ledger.state, kept_copies),
            replaced: ReplacedTables::default(),
            must_reopen: false,
            backfills: Backfills::new(surveys),
            round: Round::resume(&feed.ledger.state, &catalog),
            polling,
            feed,
            catalog: Arc::new(catalog),
            must_refresh_catalog: true,
            has_polled: false,
            expects_new_rows: true,
            seen_reread_count: 0,
            audit_schedule: RowAuditSchedule::new(),
            unseen_rows: UnseenRows::default(),
            tables_with_copies: None,
            new_slot: NewSlot::default(),
            next_pause: MIN_POLL_PAUSE,
            wakeup,
            keeps_lease: Arc::default(),
        }
    }

    /// Polls until the source is stopped or a failure ends the session, and then stores the settled
    /// progress.
    pub(super) async fn run(mut self, session: SqlSession) -> Result<(), Failure> {
        let mut session = Some(session);
        let mut confirmed = self.feed.confirmed.clone();
        let health = Arc::clone(&self.feed.health);
        // The liveness probe passes as long as `reader_iterations` rises. A timer raises it even
        // during a long read, which cannot hang because every statement has its own
        // deadline.
        let heartbeat = async {
            loop {
                health.lock().reader_iterations += 1;
                sleep(HEARTBEAT_INTERVAL).await;
            }
        };
        // The poller detects a smart shutdown by logging in as often as other tasks renew their
        // connections.
        let shutdown = wait_for_shutdown(
            self.polling.settings.clone(),
            self.polling.application_name.clone(),
            renew_after(self.polling.source.wal_sender_timeout),
        );

        let result = tokio::select! {
            biased;
            // This wait ends only when the sender is dropped, which is the signal to stop.
            _ = async { confirmed.wait_for(|_| false).await.map(drop) } => Ok(()),
            failure = self.poll_until_failure(&mut session) => Err(failure),
            failure = shutdown => Err(failure),
            () = heartbeat => Ok(()),
        };

        // A failing poller also stores what is settled, so that the next attempt does not send it
        // again.
        let closed = timeout(CLOSE_TIMEOUT, self.close(session, result.is_err())).await;
        result.and(
            closed.unwrap_or_else(|_| Err(Failure::transient("timed out waiting for the server"))),
        )
    }

    /// Repeats the main step, and reconnects after transient failures. `session` is `None` while
    /// there is no connection.
    async fn poll_until_failure(&mut self, session: &mut Option<SqlSession>) -> Failure {
        let mut consecutive_failures = 0;
        loop {
            sabotage::panic_if_requested("poller");
            let result = match &*session {
                Some(session) => self.step(session).await.inspect(|()| consecutive_failures = 0),
                None => self.connect().await.map(|new| *session = Some(new)),
            };
            let Err(failure) = result else { continue };
            if failure.class() != FailureClass::Transient
                || StateOwner::is_fenced(&failure)
                || self.feed.ledger.has_lease_expired()
            {
                return failure;
            }

            debug!(%failure, "resuming polling on a new connection");
            consecutive_failures += 1;
            // A lock timeout is reported immediately, because the statement has already waited for
            // the default `lock_timeout`.
            if consecutive_failures == FAILURES_UNTIL_BLOCKED
                || failure.error_code() == Some(LOCK_NOT_AVAILABLE)
            {
                warn!(%failure, "polling keeps failing; retrying");
                self.feed.health.lock().stall = Some(failure);
            }
            *session = None;
            sleep(RECONNECT_DELAY).await;
        }
    }

    /// Reads at most one backfill page and takes one step of a round, or pauses if there is nothing
    /// to do.
    async fn step(&mut self, session: &SqlSession) -> Result<(), Failure> {
        self.feed.write_ledger_if_due(session).await?;
        if self.needs_new_session() {
            return self.request_new_session(session).await;
        }
        // Between rounds, check whether a table that has replaced another may be read yet. The
        // module `replaced` has the rules.
        if self.round.is_none() && !self.must_refresh_catalog {
            self.release_successors(session).await?;
        }
        if self.must_refresh_catalog {
            self.refresh_catalog(session).await?;
            return Ok(());
        }

        let mut is_busy = false;
        if self.lacks_slot() {
            self.advance_slot_creation(session).await?;
        } else {
            is_busy = self.advance_backfill(session).await?;
            // A backfill that has pages to read gets a time slice, after which the other tables
            // have their turn.
            let is_round_due = !is_busy || self.backfills.is_time_slice_over();
            // A relay whose source is its slot runs the poller only for backfills, and has no
            // rounds.
            if is_round_due && self.feed.ledger.state.checkpoint.source == Source::Tables {
                let has_more = self.advance_round(session).await? || self.is_backfilling();
                is_busy = is_busy || has_more;
            }
        }
        self.feed.health.lock().stall = self.new_slot.delay().or_else(|| self.blocking_failure());
        if is_busy { Ok(()) } else { self.wait_for_next_round(session).await }
    }

    /// Whether the relay needs a new session. It needs one to read the slot (`Stream`, or
    /// `FinishSlot` before a switch to polling), to read a table again, or to give parked
    /// events the new name of their renamed table. The events of a table in `self.replaced`
    /// keep its former name, so its rename does not count.
    fn needs_new_session(&self) -> bool {
        let state = &self.feed.ledger.state;
        matches!(
            state.action(&self.polling.source, &self.catalog),
            SessionAction::Stream | SessionAction::FinishSlot
        ) || self.must_reopen
            || state.renames(&self.catalog).iter().any(|(oid, ..)| !self.replaced.contains(*oid))
    }

    /// Reports that nothing more is read. Once all events are settled, it stores the progress and
    /// requests a new session.
    async fn request_new_session(&mut self, session: &SqlSession) -> Result<(), Failure> {
        self.feed.health.lock().is_exhausted = true;
        if self.feed.ledger.is_settled() && !self.feed.health.lock().needs_reopen {
            self.feed.ledger.write(session).await?;
            self.feed.health.lock().needs_reopen = true;
        }
        self.feed.wait_renewing_lease(session, sleep(MIN_POLL_PAUSE)).await
    }

    /// Waits for room in the window, lists the table's copies, and returns the limits of its next
    /// page. Sets `must_reopen` if a backfill must not start in this session.
    pub(super) async fn prepare_page(
        &mut self,
        session: &SqlSession,
        table: &Table,
    ) -> Result<PageLimits, Failure> {
        // A table must not be read if its rows could not be compared with its parked events when
        // the session started.
        if let Some(failure) = self.polling.uncompared.get(&table.name) {
            return Err(failure.clone());
        }

        let configured = &self.polling.source.limits;
        // A page takes at most a quarter of the window, so that several can be in flight.
        let bytes = MAX_PAGE_BYTES.min(configured.window_bytes / 4);
        let max_rows = MAX_PAGE_ROWS.min(configured.window_events);
        let rows = self.tables.entry(table.oid).next_page_rows(max_rows, bytes);
        let limits = PageLimits { rows, bytes, max_event_bytes: configured.max_event_size };

        let window = self.feed.window.clone();
        self.feed.wait_renewing_lease(session, window.wait_for_room(limits.bytes)).await?;
        self.list_copies(session, table).await?;
        Ok(limits)
    }

    /// Lists the stored events that a read of `table` would repeat, unless they are already listed.
    async fn list_copies(&mut self, session: &SqlSession, table: &Table) -> Result<(), Failure> {
        let source = &self.polling.source;
        let state = &self.feed.ledger.state;
        let claim = &self.feed.ledger.owner.claim;
        if self.tables_with_copies.is_none() {
            self.tables_with_copies = Some(claim.tables_with_stored_events(session).await?);
        }
        // `tables_with_copies` does not know of events that this session has parked since. That
        // matters only for a pinned table, whose read can go back to the rows of such
        // events.
        let may_have_copies = state.pin_of(table.oid).is_some()
            || self.tables_with_copies.as_ref().is_some_and(|it| it.contains(&table.name));
        if !may_have_copies {
            return Ok(());
        }

        let polled = self.tables.entry(table.oid);
        let mut copies = match polled.copies() {
            StoredCopies::Listed(_) => return Ok(()),
            StoredCopies::FoundAtStart(copies) => copies.clone(),
            // Compare the stored events with the rows that are still to be read, which
            // `pending_sql` selects.
            StoredCopies::Unlisted | StoredCopies::Outdated => {
                claim.find_copies(session, source, table, state.pending_sql(table).as_str()).await?
            }
        };
        // The list is `Outdated` if the table was pinned for a backfill during this session. That
        // backfill may read an event that is older than a parked event of the same key, and
        // would queue it behind the newer one. A new session avoids that.
        if matches!(polled.copies(), StoredCopies::Outdated) && !copies.is_empty() {
            self.must_reopen = true;
        }
        // With `repeats_keys`, a backfill follows each row with all later rows of its key, even
        // processed ones. It must still omit the dead and skipped ones.
        let extent = state.plan_for(source, &self.catalog, table).backfill_extent();
        if extent.is_some_and(|it| it.repeats_keys) {
            copies.add_discarded(&claim.discarded_digests(session, source, &table.name).await?);
        }
        polled.on_copies_listed(copies);
        Ok(())
    }

    /// Pauses, for longer each time that nothing is found, or until new rows are announced.
    async fn wait_for_next_round(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let slot_will_take_over = self.polling.overlap.is_some();
        let is_short = slot_will_take_over
            || self.wakeup.misses_notifications()
            || self.pinned_tables().next().is_some();
        let interval = self.polling.source.poll_interval;
        let longest = if is_short { interval.min(MAX_SHORT_PAUSE) } else { interval };
        let pause = self.next_pause.min(longest);
        // While notifications announce new rows, there is no need to back off gradually.
        self.next_pause =
            if self.wakeup.is_listening() && !is_short { longest } else { pause * 3 / 2 };

        let notified = self.wakeup.notified();
        let paused = async {
            // A notification cannot shorten this part, which limits the rate of polls.
            sleep(pause.min(MIN_POLL_PAUSE)).await;
            drop(timeout(pause.saturating_sub(MIN_POLL_PAUSE), notified).await);
        };
        self.feed.wait_renewing_lease(session, paused).await
    }

    /// Stores the settled progress, and releases or keeps the lease. After a failure, it first
    /// waits briefly for the events in flight.
    async fn close(
        &mut self,
        session: Option<SqlSession>,
        has_failed: bool,
    ) -> Result<(), Failure> {
        let session = match session {
            Some(session) => session,
            None => self.connect().await?,
        };
        let Feed { ledger, confirmed, .. } = &mut self.feed;
        if has_failed {
            // `ledger.position` is the end of the events that were sent. Half of the timeout is
            // left for the write below.
            drop(timeout(CLOSE_TIMEOUT / 2, confirmed.wait_for(|it| *it >= ledger.position)).await);
        }

        ledger.confirm(*confirmed.borrow());
        // Stop renewing the lease, so that the write below can release it.
        ledger.owner.end_renewal();
        if !self.keeps_lease.load(Ordering::SeqCst) {
            // A lease of zero lets a standby instance take over at once.
            ledger.owner.lease = Duration::ZERO;
        }
        ledger.write(&session).await
    }

    async fn connect(&self) -> Result<SqlSession, Failure> {
        connect(&self.polling.settings, &self.polling.application_name).await
    }
}
