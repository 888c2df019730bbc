//! Reads the Cassandra outbox table for a session. Three activities take turns, one chunk of rows
//! at a time:
//!
//! - The live scans read new rows, and stay the configured `delay` behind the current time.
//! - A sweep searches for late rows.
//! - A resend reads delivered rows again.
//!
//! Reading pauses when this instance's lease has expired, because another instance may then be
//! sending the same rows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::backend::OpenContext;
use tokio::time::{Instant, sleep};

use super::feed::Feed;
use super::resender::Resender;
use super::sweeper::Sweeper;
use crate::audit::ResolvedStrays;
use crate::offset::{Cursor, ago};
use crate::outbox::Projection;
use crate::scan::Scan;
use crate::store::lease::is_retriable;
use crate::store::registry::TopicStart;
use crate::store::requests::{ResendRequest, SweepRequest};
use crate::store::sent::{SentLog, SentRows};
use crate::store::table::StatePartition;

/// How often to check the state table for requested resends and sweeps.
const REQUEST_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The longest sleep of an idle reader. It is so short that sweeps and a resend's rate limit need
/// no timers.
const MAX_IDLE_SLEEP: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Reading pauses while this many rows are read but not yet recorded in the sent log. They pile up
/// behind an event that halts the relay, for example.
const MAX_UNRECORDED_ROWS: usize = 1_000_000;

pub(super) struct Reader {
    feed: Feed,
    /// The relay's partition of the state table, in which commands store their requests.
    relay_state: StatePartition,
    /// The live scan of each topic, with the time at which it is next due.
    live_scans: Vec<(Scan, Instant)>,
    sweeper: Sweeper,
    resender: Resender,
    poll_interval: Duration,
    next_request_poll_at: Instant,
}

impl Reader {
    /// Creates a reader for the topics in `starts`, which says where the consumer group began to
    /// read each of them.
    pub(super) fn new(
        feed: Feed,
        context: OpenContext<'_>,
        relay_state: StatePartition,
        sent_log: SentLog,
        resolved_strays: ResolvedStrays,
        starts: BTreeMap<String, TopicStart>,
        resender: Resender,
    ) -> Self {
        let poll_interval = feed.outbox.config.poll_interval;
        let live_scan = |(topic, start): (&String, &TopicStart)| {
            let partitions = start.partition_floors(feed.outbox.own_partitions());
            let mut scan =
                Scan::new(&feed.outbox, topic, partitions, Projection::Rows, feed.cursor(topic));
            // The topics share one memory limit.
            scan.reader.max_bytes /= starts.len();
            (scan, Instant::now())
        };
        Self {
            live_scans: starts.iter().map(live_scan).collect(),
            feed,
            relay_state,
            sweeper: Sweeper::new(sent_log, resolved_strays, starts, Arc::clone(context.metrics)),
            resender,
            poll_interval,
            next_request_poll_at: Instant::now(),
        }
    }

    /// Reads until a failure occurs that a retry cannot fix.
    pub(super) async fn run(mut self) -> Failure {
        loop {
            if !self.may_read() {
                sleep(MAX_IDLE_SLEEP).await;
                continue;
            }
            match self.run_once().await {
                Ok(has_more_work) => {
                    if !has_more_work {
                        sleep(MAX_IDLE_SLEEP.min(self.poll_interval)).await;
                    }
                }
                Err(failure) if is_retriable(&failure) => {
                    self.feed.ledger.lock().read_failures.record_attempt(Some(failure));
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                Err(failure) => return failure,
            }
            // A successful attempt ends any streak of failures.
            self.feed.ledger.lock().read_failures.record_attempt(None);
        }
    }

    /// Returns whether the lease is still valid, and there is room for more unrecorded rows.
    fn may_read(&self) -> bool {
        let ledger = self.feed.ledger.lock();
        ledger.lease_renewed_at.instant.elapsed() < self.feed.outbox.config.lease
            && ledger.unrecorded_rows < MAX_UNRECORDED_ROWS
    }

    /// Gives each activity one turn. Returns whether more work is ready, so that the caller should
    /// not sleep.
    async fn run_once(&mut self) -> Result<bool, Failure> {
        let is_behind = self.read_live().await?;
        if Instant::now() >= self.next_request_poll_at {
            self.read_requests().await?;
            self.next_request_poll_at = Instant::now() + REQUEST_POLL_INTERVAL;
        }
        let has_swept = self.sweeper.step(&mut self.feed).await?;
        let has_resent = self.resender.step(&mut self.feed).await?;
        Ok(is_behind || has_swept || has_resent)
    }

    /// Sends the next chunk of each topic that is due. Returns whether any of them has yet to catch
    /// up.
    async fn read_live(&mut self) -> Result<bool, Failure> {
        let feed = &mut self.feed;
        let mut is_behind = false;
        for (scan, due) in self.live_scans.iter_mut().filter(|(_, due)| *due <= Instant::now()) {
            let began = Instant::now();
            let end = Cursor::at(ago(feed.outbox.config.delay));
            let chunk = scan.next(end).await?;
            let rows_without_extra_headers = chunk.rows.iter().map(|row| (row, None)).collect();
            feed.send(scan.topic(), rows_without_extra_headers).await;

            let mut sent = SentRows::default();
            sent.add(scan.topic(), chunk.minute, chunk.rows.iter().map(|row| row.id));
            feed.update_topic_progress(scan.topic(), |topic| topic.cursor = scan.cursor());
            let has_late_rows = false;
            feed.queue_progress(sent, has_late_rows);

            if scan.cursor() < end {
                is_behind = true;
            } else {
                *due = began + self.poll_interval;
            }
        }
        Ok(is_behind)
    }

    /// Passes the stored resend request to the resender, and schedules the newly requested
    /// sweeps.
    async fn read_requests(&mut self) -> Result<(), Failure> {
        self.resender.set_request(
            ResendRequest::read_unfinished(&self.relay_state, &self.feed.progress).await?,
        );

        for (name, request) in SweepRequest::read(&self.relay_state).await? {
            let stored_cursor = self
                .feed
                .ledger
                .lock()
                .stored_progress
                .topics
                .get(&name)
                .map_or_default(|it| it.cursor);
            // A running sweep writes its progress when it ends, which would overwrite the requested
            // period. So while the topic is being swept, the request is left for a
            // later poll.
            if !self.sweeper.is_busy_with(&name) {
                self.feed.update_topic_progress(&name, |topic| {
                    // A request stays stored and is identified by its time. `requested_at` is the
                    // time of the last one accepted.
                    let is_new_request = topic.requested_at != request.asked_at;
                    if is_new_request {
                        topic.requested_at = request.asked_at;
                        // End the sweep at the stored cursor. A later row may be missing from the
                        // sent log only because it is still in flight, and
                        // the sweep would mistake it for a late row.
                        topic.sweep_again(request.from, request.to.min(stored_cursor));
                    }
                });
            }
        }
        Ok(())
    }
}
