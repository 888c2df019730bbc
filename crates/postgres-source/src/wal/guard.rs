//! The *guard* is the task that drives the [`Tracker`]. It runs the tracker's *checks*, the queries
//! that verify the catalog and store the progress, on an ordinary SQL connection, and passes the
//! resulting permits to the WAL reader.
//!
//! It also detects a shutdown. A server in fast shutdown waits until its walsenders' clients have
//! confirmed everything, and a relay with a full window does not notice, because it is not reading.
//! However, the server ends the guard's connection (SQLSTATE 57P01) and refuses a new one (57P03).
//! A smart shutdown silently waits for ordinary connections too, so the guard renews its connection
//! periodically.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_outbox::Position;
use pgoutbox_postgres_client::{CANNOT_CONNECT_NOW, Limits, SqlSession, renew_after};
use pgoutbox_postgres_store::StateOwner;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, warn};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Subscription;
use super::link::Link;
use super::queries::Queries;
use crate::progress::{
    BackfillOverlap, Effects, Input, OwnedState, QUIET_PAUSE, Tracker, TrackerConfig, Urgency,
};
use crate::survey::Surveys;

/// How long to wait after a failed connection attempt or query.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a clean stop waits for the final progress to be stored.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Guard {
    subscription: Arc<Subscription>,
    link: Arc<Link>,
    /// The position up to which the core has settled all events.
    confirmed: watch::Receiver<Position>,
    tracker: Tracker,
    /// The tracker's output, such as the next query, permit and wake-up time.
    effects: Effects,
    /// Runs the tracker's queries. Its field `owned` has the handle for writing the stored state,
    /// and is `None` if the session stores none.
    queries: Queries,
}

impl Guard {
    /// Creates the guard and issues the first permit. `owned` is `None` if the session stores no
    /// state. Otherwise it consists of:
    ///
    /// - the handle through which this session writes the stored state;
    /// - the description of the outbox tables from which that state was derived;
    /// - the events that an earlier backfill has settled, and that the slot may stream again.
    pub(super) fn new(
        subscription: Arc<Subscription>,
        link: Arc<Link>,
        confirmed: watch::Receiver<Position>,
        owned: Option<(StateOwner, Catalog, BackfillOverlap)>,
    ) -> Self {
        let Subscription {
            settings,
            application_name,
            source,
            check_interval: interval,
            final_snapshot,
            ..
        } = &*subscription;
        let config = TrackerConfig {
            source: source.clone(),
            role: settings.user.clone(),
            interval: *interval,
            quiet_pause: QUIET_PAUSE.min(*interval),
            final_snapshot: final_snapshot.clone(),
        };

        // The tracker gets a copy of the state, and the query runner gets the right to write it.
        let split = |(owner, catalog, overlap): (StateOwner, Catalog, BackfillOverlap)| {
            let state = owner.state().clone();
            // These are the transactions in which the relay wrote its state, which the tracker must
            // not mistake for new outbox rows.
            let own_transactions = owner.transactions().clone();
            // Surveys measure backfills in the background, and request a check through this signal.
            let changed = Arc::clone(&link.immediate_check);
            let surveys =
                Surveys::new(settings, application_name, &owner.claim.server_run, changed);
            (OwnedState { state, own_transactions, catalog, overlap }, (owner, surveys))
        };
        let (state, owned) = owned.map(split).unzip();

        let mut guard = Self {
            queries: Queries::new(Arc::clone(&subscription), Arc::clone(&link), owned),
            subscription,
            link,
            confirmed,
            tracker: Tracker::new(config, state),
            effects: Effects::default(),
        };
        // The first step issues a permit, which tells the reader the stored position.
        guard.step(Input::Tick);
        guard
    }

    /// Runs checks until `close` requests a clean stop. It then stores the final progress, and
    /// replies with the position to confirm.
    pub(super) async fn run(
        mut self,
        session: SqlSession,
        close: oneshot::Receiver<oneshot::Sender<Position>>,
    ) {
        let reply_sender = tokio::select! {
            reply_sender = close => reply_sender,
            () = self.run_until_fenced(session) => return,
        };
        let Ok(reply_sender) = reply_sender else { return };
        if self.queries.owned.is_none() {
            return;
        }
        match timeout(CLOSE_TIMEOUT, self.close()).await {
            Ok(Ok(end)) => reply_sender.send(end.into()).unwrap_or_default(),
            Ok(Err(failure)) => debug!(%failure, "cannot store the final checkpoint"),
            Err(_) => debug!("timed out storing the final checkpoint"),
        }
    }

    /// Runs checks, and renews or replaces the SQL connection as needed. It returns only if the
    /// relay's session is fenced.
    async fn run_until_fenced(&mut self, mut session: SqlSession) {
        loop {
            match self.check_until_renewal(&session).await {
                Err(failure) => {
                    self.step(Input::Failed(failure));
                    if self.link.permit.borrow().fenced.is_some() {
                        return;
                    }
                }
                Ok(()) => match self.subscription.connect().await {
                    Ok(renewed) => {
                        session = renewed;
                        continue;
                    }
                    // The login failed, for example at `max_connections`. Keep the old connection,
                    // because the reader needs the checks.
                    Err(failure) if failure.error_code() != Some(CANNOT_CONNECT_NOW) => continue,
                    // The server is shutting down.
                    Err(_) => {}
                },
            }
            // Close the old connection first, because a server in smart shutdown waits for it.
            drop(session);
            session = self.reconnect().await;
        }
    }

    /// Runs checks until `session` is due for renewal.
    async fn check_until_renewal(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let renew_at = Instant::now() + renew_after(self.subscription.source.wal_sender_timeout);
        // Keep lock waits short, because the reader may be waiting for the next check. The other
        // timeouts stay as they are.
        let limits = Limits::INHERITED.with_lock(Duration::from_millis(500));
        session.set_limits("setting `lock_timeout`", limits).await?;

        let mut input = Input::Connected;
        while Instant::now() < renew_at {
            self.step(input);
            tokio::select! {
                failure = session.closed() => return Err(failure),
                result = self.check(session) => if let Err(failure) = result {
                    // The query would probably fail on the next connection too, so pause first. A
                    // fenced session does not retry.
                    sleep(if StateOwner::is_fenced(&failure) { Duration::ZERO } else { RETRY_DELAY }).await;
                    return Err(failure);
                },
            }
            input = tokio::select! {
                failure = session.closed() => return Err(failure),
                () = sleep_until(self.effects.wake_at.map_or(renew_at, |at| at.min(renew_at))) => Input::Tick,
                Ok(()) = self.confirmed.changed(), if self.tracker.awaits_confirmation() => Input::Tick,
                () = self.link.immediate_check.notified() => Input::CheckRequested(Urgency::Immediate),
                // A busy reader requests a check with every keepalive, so ignore further requests
                // while one is pending.
                () = self.link.routine_check.notified(), if self.tracker.accepts_request(Urgency::Routine) => {
                    Input::CheckRequested(Urgency::Routine)
                }
                () = self.link.deferred_check.notified(), if self.tracker.accepts_request(Urgency::Deferred) => {
                    Input::CheckRequested(Urgency::Deferred)
                }
            };
        }
        Ok(())
    }

    /// Runs the tracker's clean stop on a new connection, and returns the last position to confirm.
    async fn close(&mut self) -> Result<Lsn, Failure> {
        let session = self.subscription.connect().await?;
        self.step(Input::Close);
        loop {
            self.run_queries(&session).await?;
            if let Some(position) = self.effects.final_position {
                return Ok(position);
            }
            sleep_until(self.effects.wake_at.unwrap_or_else(Instant::now)).await;
            self.step(Input::Tick);
        }
    }

    /// Runs the check that is due, if any.
    async fn check(&mut self, session: &SqlSession) -> Result<(), Failure> {
        if self.effects.query.is_none() {
            return Ok(());
        }
        // The reader needs a sample of the walsender from every check. The snapshot's statement
        // takes one, but it needs the stored state, which may be why the last check has failed.
        let has_failed = self.link.permit.borrow().failure.is_some();
        if has_failed || self.queries.owned.is_none() {
            self.queries.sample_walsender(session).await?;
        }
        Box::pin(self.run_queries(session)).await
    }

    async fn run_queries(&mut self, session: &SqlSession) -> Result<(), Failure> {
        while let Some(query) = self.effects.query.take() {
            let response = self.queries.run(session, query).await?;
            self.step(Input::Response(response));
        }
        Ok(())
    }

    /// Gives the tracker the current positions and then `input`, and passes its permit on to the
    /// reader.
    fn step(&mut self, input: Input) {
        sabotage::panic_if_requested("wal_guard");
        let now = Instant::now();
        let confirmed = self.confirmed.borrow().lsn();
        // The relay sends events only while it has had recent contact with the server, because
        // after a long silence, a standby instance may have taken over the slot.
        //
        // A login that is refused because of a shutdown counts as contact, since no standby
        // instance can connect either. Any other refusal, such as at `max_connections`, does not
        // count.
        let is_contact = match &input {
            Input::Failed(failure) => failure.error_code() == Some(CANNOT_CONNECT_NOW),
            input => matches!(input, Input::Connected | Input::Response(_)),
        };
        // A session without stored state keeps sending however long the server is silent. The
        // deadline applies only after a first `on_response`, so such a session never calls it.
        if is_contact && self.queries.owned.is_some() {
            self.link.contact.lock().on_response(now);
        }

        let reader_progress = self.link.reader_progress.lock().take();
        for input in [Input::Confirmed(confirmed), Input::ReaderProgress(reader_progress), input] {
            self.tracker.step(now, input, &mut self.effects);
        }

        if let Some(permit) = self.effects.permit.take() {
            self.link.permit.send_replace(permit);
        }
        if std::mem::take(&mut self.effects.has_written_state) {
            // The new state may count more rows as processed, so wake the background task that sets
            // their status column.
            self.link.rows_processed.notify_one();
        }
    }

    /// Connects until it succeeds, and reports a server that is shutting down.
    async fn reconnect(&mut self) -> SqlSession {
        loop {
            match self.subscription.connect().await {
                Ok(session) => {
                    self.link.shutting_down_since.send_replace(None);
                    return session;
                }
                Err(failure) => {
                    // A server that is starting up refuses with the same code. However, a restart
                    // would have ended the replication connection, and with it this session, so
                    // here the code means a shutdown.
                    let is_unreported = self.link.shutting_down_since.borrow().is_none();
                    if is_unreported && failure.error_code() == Some(CANNOT_CONNECT_NOW) {
                        warn!("the server is shutting down");
                        self.link.shutting_down_since.send_replace(Some(Instant::now()));
                    }
                    self.step(Input::Failed(failure));
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}
