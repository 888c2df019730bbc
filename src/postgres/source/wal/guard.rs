//! Drives the [`Tracker`] on an ordinary connection, which shows what the replication connection cannot.
//!
//! It also detects a shutdown. A server in fast shutdown waits for its walsenders to be confirmed up to the end, which a
//! relay with a full window cannot see. An ordinary connection is ended with 57P01, and a new one is refused (57P03). A smart
//! shutdown silently waits for ordinary connections too, so this one is renewed at least every minute.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::try_join;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, warn};

use super::Subscription;
use super::link::Link;
use super::queries::Queries;
use crate::outbox::Position;
use crate::postgres::client::{CANNOT_CONNECT_NOW, Limits, SqlSession, renew_after};
use crate::postgres::replication::walsender::WalsenderProbe;
use crate::postgres::source::progress::{
    BackfillOverlap, Effects, Input, OwnedState, Tracker, TrackerConfig, Urgency,
};
use crate::postgres::source::survey::Surveys;
use crate::postgres::store::Owner;
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// Between two connection attempts, and after a failed query.
const RETRY: Duration = Duration::from_millis(500);
/// A stop does not wait longer for the last checkpoint.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Guard {
    subscription: Arc<Subscription>,
    link: Arc<Link>,
    confirmed: watch::Receiver<Position>,
    tracker: Tracker,
    effects: Effects,
    queries: Queries,
}

impl Guard {
    pub(super) fn new(
        subscription: Arc<Subscription>,
        link: Arc<Link>,
        confirmed: watch::Receiver<Position>,
        owned: Option<(Owner, Catalog, BackfillOverlap)>,
    ) -> Self {
        let Subscription { settings, application_name, source, interval, drain, .. } =
            &*subscription;
        let config = TrackerConfig {
            source: source.clone(),
            role: settings.user.clone(),
            interval: *interval,
            drain: drain.clone(),
        };
        let split = |(owner, catalog, overlap): (Owner, Catalog, BackfillOverlap)| {
            let state = owner.state().clone();
            let own_transactions = owner.transactions().clone();
            let changed = Arc::clone(&link.immediate_check);
            let surveys =
                Surveys::new(settings, application_name, &owner.holder.incarnation, changed);
            (OwnedState { state, own_transactions, catalog, overlap }, (owner, surveys))
        };
        let (state, owned) = owned.map(split).unzip();
        let mut guard = Self {
            queries: Queries { subscription: Arc::clone(&subscription), owned },
            subscription,
            link,
            confirmed,
            tracker: Tracker::new(config, state),
            effects: Effects::default(),
        };
        // Publishes the stored position.
        guard.step(Input::Tick);
        guard
    }

    /// Works until a clean stop is requested, and answers with the last idle position.
    pub(super) async fn run(
        mut self,
        session: SqlSession,
        close: oneshot::Receiver<oneshot::Sender<Position>>,
    ) {
        let answer = tokio::select! {
            answer = close => answer,
            () = self.work(session) => return,
        };
        let (Ok(answer), Some(_)) = (answer, &self.queries.owned) else { return };
        match timeout(CLOSE_TIMEOUT, self.close()).await {
            Ok(Ok(end)) => answer.send(end.into()).unwrap_or_default(),
            Ok(Err(failure)) => debug!(%failure, "cannot store the final checkpoint"),
            Err(_) => debug!("timed out storing the final checkpoint"),
        }
    }

    /// Ends only if the session is fenced.
    async fn work(&mut self, mut session: SqlSession) {
        loop {
            match self.watch(&session).await {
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
                    // The reader depends on this session, and a full server would not provide another.
                    Err(failure) if failure.peer_code() != Some(CANNOT_CONNECT_NOW) => continue,
                    Err(_) => {}
                },
            }
            // A server in smart shutdown waits for the old one.
            drop(session);
            session = self.reconnect().await;
        }
    }

    /// Runs checks until `session` is due for renewal.
    async fn watch(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let renew_at = Instant::now() + renew_after(self.subscription.source.wal_sender_timeout);
        // The reader may be waiting for the next check.
        let limits = Limits::INHERITED.with_lock(Duration::from_millis(500));
        session.set_limits("setting `lock_timeout`", limits).await?;
        let mut input = Input::Connected;
        while Instant::now() < renew_at {
            self.step(input);
            tokio::select! {
                failure = session.closed() => return Err(failure),
                result = self.check(session) => if let Err(failure) = result {
                    // What fails on this connection will fail on the next one too.
                    sleep(if Owner::is_fenced(&failure) { Duration::ZERO } else { RETRY }).await;
                    return Err(failure);
                },
            }
            input = tokio::select! {
                failure = session.closed() => return Err(failure),
                () = sleep_until(self.effects.wake_at.map_or(renew_at, |at| at.min(renew_at))) => Input::Tick,
                () = self.link.immediate_check.notified() => Input::CheckRequested(Urgency::Immediate),
                // A busy stream asks with every keepalive.
                () = self.link.routine_check.notified(), if self.tracker.accepts_routine_request() => {
                    Input::CheckRequested(Urgency::Routine)
                }
            };
        }
        Ok(())
    }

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

    /// Runs the check that is due, if any. A probe of the walsender precedes it in the same round trip.
    async fn check(&mut self, session: &SqlSession) -> Result<(), Failure> {
        if self.effects.query.is_none() {
            return Ok(());
        }
        let link = Arc::clone(&self.link);
        let subscription = Arc::clone(&self.subscription);
        let probe = async {
            let (pid, now) = (*link.silent_walsender.lock(), Instant::now());
            let probe = WalsenderProbe::read(session, &subscription.application_name, pid).await?;
            link.is_synchronous.store(probe.is_synchronous, Ordering::Relaxed);
            *link.log.lock() = subscription.budget.log(probe);
            *link.busy_at.lock() = probe.is_busy.then_some(now);
            Ok(())
        };
        try_join(probe, Box::pin(self.run_queries(session))).await.map(drop)
    }

    async fn run_queries(&mut self, session: &SqlSession) -> Result<(), Failure> {
        while let Some(query) = self.effects.query.take() {
            let response = self.queries.run(session, query).await?;
            self.step(Input::Response(response));
        }
        Ok(())
    }

    /// Gives the tracker the current positions, and then `input`.
    fn step(&mut self, input: Input) {
        let now = Instant::now();
        let confirmed = self.confirmed.borrow().lsn();
        // A full server refuses this relay, but may serve a standby. One that is shutting down serves neither.
        let is_response = match &input {
            Input::Failed(failure) => failure.peer_code() == Some(CANNOT_CONNECT_NOW),
            input => matches!(input, Input::Connected | Input::Response(_)),
        };
        if is_response && self.queries.owned.is_some() {
            self.link.contact.lock().on_response(now);
        }
        let report = self.link.report.lock().take();
        for input in [Input::Confirmed(confirmed), Input::Report(report), input] {
            self.tracker.step(now, input, &mut self.effects);
        }
        if let Some(permit) = self.effects.permit.take() {
            self.link.permit.send_replace(permit);
        }
        if std::mem::take(&mut self.effects.has_published) {
            self.link.published.notify_one();
        }
    }

    /// Connects until it succeeds, and reports a server that is shutting down.
    async fn reconnect(&mut self) -> SqlSession {
        loop {
            match self.subscription.connect().await {
                Ok(session) => {
                    self.link.stopping.send_replace(None);
                    return session;
                }
                Err(failure) => {
                    // The replication connection stands, so the server is not starting up.
                    let is_new = self.link.stopping.borrow().is_none();
                    if is_new && failure.peer_code() == Some(CANNOT_CONNECT_NOW) {
                        warn!("the server is shutting down");
                        self.link.stopping.send_replace(Some(Instant::now()));
                    }
                    self.step(Input::Failed(failure));
                    sleep(RETRY).await;
                }
            }
        }
    }
}
