//! The task that reads the table. Live rows, sweeps and a resend take turns, one chunk at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::feed::Feed;
use super::resender::Resender;
use super::sweeper::Sweeper;
use crate::cassandra::offset::{Cursor, ago};
use crate::cassandra::outbox::Projection;
use crate::cassandra::scan::Scan;
use crate::cassandra::store::lease::is_retriable;
use crate::cassandra::store::registry::Start;
use crate::cassandra::store::requests::{ResendRequest, SweepRequest};
use crate::cassandra::store::sent::{SentLog, SentRows};
use crate::cassandra::store::table::StatePartition;
use crate::primitives::failure::Failure;
use crate::relay::backend::OpenContext;

/// Between two reads of the commands' requests.
const REQUESTS: Duration = Duration::from_secs(2);
/// The longest pause, so that sweeps and a rate limit need no timers.
const PAUSE: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_millis(500);
/// Reading pauses while this many rows wait for their record, as behind an event that halts.
const MOST_UNRECORDED: usize = 1_000_000;

pub(super) struct Reader {
    feed: Feed,
    rows: StatePartition,
    /// Each topic, and when it is read next.
    topics: Vec<(Scan, Instant)>,
    sweeper: Sweeper,
    resender: Resender,
    poll_interval: Duration,
    requests_at: Instant,
}

impl Reader {
    pub(super) fn new(
        feed: Feed,
        context: OpenContext<'_>,
        rows: StatePartition,
        sent: SentLog,
        starts: BTreeMap<String, Start>,
        resender: Resender,
    ) -> Self {
        let poll_interval = feed.outbox.config.poll_interval;
        let scan = |(topic, start): (&String, &Start)| {
            let partitions = start.of(feed.outbox.own_partitions());
            let mut scan =
                Scan::new(&feed.outbox, topic, partitions, Projection::Rows, feed.cursor(topic));
            scan.reader.max_bytes /= starts.len();
            (scan, Instant::now())
        };
        Self {
            topics: starts.iter().map(scan).collect(),
            feed,
            rows,
            sweeper: Sweeper::new(sent, starts, Arc::clone(context.metrics)),
            resender,
            poll_interval,
            requests_at: Instant::now(),
        }
    }

    pub(super) async fn run(mut self) -> Failure {
        loop {
            if !self.may_read() {
                sleep(PAUSE).await;
                continue;
            }
            match self.turn().await {
                Ok(true) => {}
                Ok(false) => sleep(PAUSE.min(self.poll_interval)).await,
                Err(failure) if is_retriable(&failure) => {
                    self.feed.ledger.lock().reads.note(Some(failure));
                    sleep(RETRY).await;
                    continue;
                }
                Err(failure) => return failure,
            }
            self.feed.ledger.lock().reads.note(None);
        }
    }

    /// Without a current lease, another relay may be sending the same rows.
    fn may_read(&self) -> bool {
        let ledger = self.feed.ledger.lock();
        ledger.renewed_at.elapsed() < self.feed.outbox.config.lease
            && ledger.unrecorded < MOST_UNRECORDED
    }

    /// Returns whether there is more to do at once.
    async fn turn(&mut self) -> Result<bool, Failure> {
        let is_behind = self.read_live().await?;
        if Instant::now() >= self.requests_at {
            self.read_requests().await?;
            self.requests_at = Instant::now() + REQUESTS;
        }
        Ok(is_behind
            | self.sweeper.step(&mut self.feed).await?
            | self.resender.step(&mut self.feed).await?)
    }

    async fn read_live(&mut self) -> Result<bool, Failure> {
        let feed = &mut self.feed;
        let mut is_behind = false;
        for (scan, due) in self.topics.iter_mut().filter(|(_, due)| *due <= Instant::now()) {
            let began = Instant::now();
            let to = Cursor::at(ago(feed.outbox.config.delay));
            let chunk = scan.next(to).await?;
            feed.send(scan.topic(), chunk.rows.iter().map(|row| (row, None)).collect()).await;
            let mut sent = SentRows::default();
            sent.add(scan.topic(), chunk.minute, chunk.rows.iter().map(|row| row.id));
            feed.edit(scan.topic(), |topic| topic.cursor = scan.cursor());
            feed.record(sent, false);
            match scan.cursor() < to {
                true => is_behind = true,
                false => *due = began + self.poll_interval,
            }
        }
        Ok(is_behind)
    }

    async fn read_requests(&mut self) -> Result<(), Failure> {
        self.resender.follow(ResendRequest::read_open(&self.rows, &self.feed.progress).await?);
        for (name, request) in SweepRequest::read(&self.rows).await? {
            let recorded = self
                .feed
                .ledger
                .lock()
                .stored
                .topics
                .get(&name)
                .map(|it| it.cursor)
                .unwrap_or_default();
            if !self.sweeper.is_busy_with(&name) {
                self.feed.edit(&name, |topic| {
                    if std::mem::replace(&mut topic.requested_at, request.asked_at)
                        != request.asked_at
                    {
                        topic.sweep_again(request.from, request.to.min(recorded));
                    }
                });
            }
        }
        Ok(())
    }
}
