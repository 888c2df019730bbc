//! How far a request is: what is on its way, what is done, and when the next page is due.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tracing::info;

use super::{EVENTS, over};
use crate::postgres::client::SqlSession;
use crate::postgres::resend::{self, KEYS, ResendJob};
use crate::postgres::store::parked::{OTHER_HOLDER, ParkingHolder};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::resend::{PageDone, PageOutcome};
use crate::report::resend::{ResendCursor, ResendProgress};

/// How often it is written down.
const NOTE: Duration = Duration::from_secs(1);

/// Live events of a partition wait behind a page: one that takes longer is followed by a smaller one.
const SLOW: Duration = Duration::from_millis(200);

/// Of events that are not sent, so many are named.
const NAMED: usize = 10;

/// A limited request is served so many times a second.
const TURNS: usize = 4;

#[derive(Debug)]
pub(super) struct Progressing {
    pub(super) job: ResendJob,
    /// Something has been delivered.
    pub(super) has_moved: bool,
    pub(super) has_failed_page: bool,
    /// Everything up to here was handed over.
    reached: Option<ResendCursor>,
    /// Pages on their way, each with what holds once it and those before it are delivered.
    out: VecDeque<(PageDone, Option<ResendCursor>)>,
    /// So many keys are watched at once.
    keys: usize,
    /// So many events may fit into the next page.
    fitting: usize,
    /// So many may be delivered soon enough.
    soon: usize,
    /// Events a second.
    rate: Option<usize>,
    due: Instant,
    noted: Instant,
    stored_start: Option<(String, i64)>,
}

impl Progressing {
    /// `max_rate` is for live events as well, and they come first.
    pub(super) fn new(job: ResendJob, max_rate: Option<usize>) -> Self {
        let half = max_rate.map(|rate| (rate / 2).max(1));
        Self {
            rate: job.rate.into_iter().chain(half).min(),
            reached: job.progress.cursor.clone(),
            job,
            has_moved: false,
            has_failed_page: false,
            out: VecDeque::new(),
            keys: usize::MAX,
            fitting: EVENTS,
            soon: EVENTS,
            due: Instant::now(),
            noted: Instant::now(),
            stored_start: None,
        }
    }

    pub(super) fn reached(&self) -> Option<&ResendCursor> {
        self.reached.as_ref()
    }

    /// Whether some events of the key were handed over, but not the last one.
    pub(super) fn has_begun(&self, key: i64) -> bool {
        let reached = self.reached.as_ref();
        reached.is_some_and(|reached| reached.key == key && reached.place < i64::MAX)
    }

    /// Whether a canceled job must still complete the key. After a restart, that includes those of the pages that were in flight.
    pub(super) fn must_complete(&self, table: &str, key: i64) -> bool {
        let started = self.job.progress.started.as_ref().map(|(table, key)| (table.as_str(), *key));
        self.has_begun(key) || Some((table, key)) <= started
    }

    pub(super) fn reaches(&mut self, cursor: ResendCursor) {
        let started = &mut self.job.progress.started;
        *started = started.take().max(Some((cursor.table.clone(), cursor.key)));
        let done = match self.out.back_mut() {
            Some((_, done)) => done,
            None => &mut self.job.progress.cursor,
        };
        *done = Some(cursor.clone());
        self.reached = Some(cursor);
    }

    pub(super) fn left_out(&mut self, keys: usize) {
        self.job.progress.left_out += keys as u64;
    }

    pub(super) fn keys(&self) -> usize {
        self.keys
    }

    /// They have more live events than can be noted.
    pub(super) fn takes_fewer_keys(&mut self) {
        self.keys = (self.keys.min(KEYS) / 2).max(1);
    }

    /// Most events of the next page, which must leave room for live ones.
    pub(super) fn rows(&self, window_events: usize) -> usize {
        let limited = self.rate.map(|rate| rate / TURNS);
        let most = limited.into_iter().chain([self.fitting, self.soon, window_events / 4]).min();
        most.unwrap_or(EVENTS).max(1)
    }

    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// Of so many `wanted` events some may not have fitted into the page.
    pub(super) fn has_read(&mut self, events: usize, wanted: usize) {
        self.fitting =
            if events < wanted { events } else { self.fitting.saturating_mul(2).min(EVENTS) };
        if let Some(rate) = self.rate {
            let pause =
                Duration::from_secs(events as u64) / u32::try_from(rate).unwrap_or(u32::MAX);
            self.due = self.due.max(Instant::now()) + pause;
        }
    }

    pub(super) fn sent(&mut self, done: PageDone) {
        self.out.push_back((done, None));
    }

    /// Waits until no more than so many pages are on their way.
    pub(super) async fn settle(
        &mut self,
        session: &SqlSession,
        holder: &ParkingHolder,
        most: usize,
    ) -> Result<(), Failure> {
        while self.out.len() > most
            && let Some((mut done, cursor)) = self.out.pop_front()
        {
            let outcome = loop {
                match timeout(NOTE, &mut done).await {
                    Ok(outcome) => break outcome,
                    Err(_) if self.stored_start != self.job.progress.started => {
                        self.note(session, holder).await?;
                    }
                    Err(_) => {}
                }
            };
            self.has_failed_page = matches!(outcome, Ok(Err(_)));
            let PageOutcome { sent, not_sent, stopped, took } = outcome.map_err(|_| over())??;
            self.soon =
                if took > SLOW { (self.soon / 2).max(1) } else { (self.soon * 2).min(EVENTS) };
            let progress = &mut self.job.progress;
            progress.sent += sent;
            progress.stopped += stopped;
            progress.not_sent += not_sent.len() as u64;
            let named = NAMED.saturating_sub(progress.refused.len());
            progress.refused.extend(not_sent.into_iter().take(named));
            progress.waits = None;
            progress.cursor = cursor.or(progress.cursor.take());
            self.has_moved = true;
        }
        if self.noted.elapsed() >= NOTE { self.note(session, holder).await } else { Ok(()) }
    }

    /// Waits for the pages in flight, whose events a restart would otherwise duplicate.
    pub(super) async fn discard_pages(self) {
        for (done, _) in self.out {
            done.await.ok();
        }
    }

    /// It does not go on for now.
    pub(super) async fn waits(
        &mut self,
        session: &SqlSession,
        holder: &ParkingHolder,
        why: &Failure,
    ) -> Result<(), Failure> {
        let fix = why.known_fix().map_or_else(String::new, |fix| format!("; {fix}"));
        self.job.progress.waits = Some(format!("{why}{fix}"));
        self.note(session, holder).await
    }

    pub(super) async fn end(
        mut self,
        session: &SqlSession,
        holder: &ParkingHolder,
    ) -> Result<(), Failure> {
        self.job.progress.ended_at = Some(Timestamp::now());
        self.note(session, holder).await?;
        let ResendProgress { sent, not_sent, left_out, .. } = self.job.progress;
        info!(sent, not_sent, keys_left_out = left_out, "resend finished");
        Ok(())
    }

    async fn note(&mut self, session: &SqlSession, holder: &ParkingHolder) -> Result<(), Failure> {
        let Some(job) = resend::note(session, holder, &self.job.progress).await? else {
            return Err(Failure::transient("another relay holds the slot").code(OTHER_HOLDER));
        };
        self.job.is_canceled = job.is_canceled;
        self.stored_start.clone_from(&self.job.progress.started);
        self.noted = Instant::now();
        Ok(())
    }
}
