//! Carries out an operator's resend from Cassandra, in steps that the session's reader runs between
//! its reads of new rows.
//!
//! It scans one topic at a time with a second cursor, until that reaches the live cursor. The
//! selected rows join the relay's stream through the [`Feed`], or go to another destination through
//! the [`Redirect`].
//!
//! A key is *started* when the request first selects one of its rows. Its later rows are then
//! resent too, even if the resend is canceled, so that consumers get the key's newest event last.
//! The started keys are kept only in memory. After a restart, the scan therefore repeats from the
//! request's start, without sending, to find them again.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_outbox::{Transaction, pairs};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::info;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::RESENT_HEADER;
use tokio::time::Instant;

use super::feed::Feed;
use super::redirect::{Redirect, RedirectedPage};
use crate::offset::Cursor;
use crate::outbox::Row;
use crate::resend::{self, Selection};
use crate::scan::{Chunk, Scan};
use crate::store::progress::ResendProgress;
use crate::store::requests::ResendRequest;
use crate::store::sent::SentRows;

pub(super) struct Resender {
    /// The unfinished request, if there was one when the reader last read the stored requests.
    request: Option<Arc<ResendRequest>>,
    /// The scan of the topic in progress, and the row filter that remembers its started keys.
    current_scan: Option<(Scan, Selection)>,
    /// When the rate limit permits the next page, or `None` if there is no need to wait.
    resume_at: Option<Instant>,
    /// Submits the rows of a redirected resend to the core, and tracks the outcome for each of
    /// their keys.
    redirect: Redirect,
    /// The page that is being delivered to another destination. No more rows are read until it is
    /// finished.
    in_flight: Option<RedirectedPage>,
}

impl Resender {
    pub(super) fn new(redirect: Redirect) -> Self {
        Self { request: None, current_scan: None, resume_at: None, redirect, in_flight: None }
    }

    /// Adopts the stored request. The work in progress is discarded unless the request's time
    /// (`asked_at`) and its starting cursor in each topic (`from`) are unchanged.
    pub(super) fn set_request(&mut self, request: Option<ResendRequest>) {
        let continues = self
            .request
            .as_ref()
            .zip(request.as_ref())
            .is_some_and(|(old, new)| old.asked_at == new.asked_at && old.from == new.from);
        if !continues {
            self.current_scan = None;
            self.resume_at = None;
            self.in_flight = None;
            // Forget which keys the previous redirected resend had started or given up on.
            self.redirect.keys = None;
        }
        self.request = request.map(Arc::new);
    }

    /// Sends the next chunk of rows if possible, and advances the page in flight. Returns `true` if
    /// the next step can follow immediately, and `false` if the resender is idle or has to
    /// wait.
    pub(super) async fn step(&mut self, feed: &mut Feed) -> Result<bool, Failure> {
        let Some(request) = self.request.clone().filter(|it| it.is_unfinished(&feed.progress))
        else {
            return Ok(false);
        };

        let may_read =
            self.in_flight.is_none() && self.resume_at.is_none_or(|at| Instant::now() >= at);
        if may_read {
            self.send_next(&request, feed).await?;
        }

        let Some(mut page) = self.in_flight.take() else { return Ok(may_read) };
        match self.redirect.advance(&request, &mut page).await {
            Ok(is_finished) if is_finished => queue_resend_progress(feed, page.progress),
            Ok(_) => self.in_flight = Some(page),
            Err(failure) => {
                // Store why the resend is waiting, so that the command can show it.
                let stalled = ResendProgress {
                    waits: Some(failure.to_string()),
                    ..current_progress(&request, feed)
                };
                queue_resend_progress(feed, stalled);
                self.in_flight = Some(page);
            }
        }
        Ok(self.in_flight.is_none())
    }

    /// Sends the next chunk of rows, or prepares it as a redirected page. Ends the resend if no
    /// topic remains.
    async fn send_next(&mut self, request: &ResendRequest, feed: &mut Feed) -> Result<(), Failure> {
        let mut state = current_progress(request, feed);
        // The keys of `request.from` are the requested topics. Continue the current one, or else
        // start the next.
        let is_next = |topic: &&String| match &state.current {
            Some((current, _)) => *topic == current,
            None => {
                !request.is_canceled
                    && !state.done.contains(topic)
                    && feed.outbox.config.topics.contains(topic)
            }
        };
        let Some(topic) = request.from.keys().find(is_next) else {
            info!(events = state.sent, "the resend has read all rows");
            queue_resend_progress(
                feed,
                ResendProgress { ended_at: Some(Timestamp::now()), ..state },
            );
            return Ok(());
        };

        let rows = self.read(request, topic, &mut state, feed).await?;
        // The rate is in events per second.
        self.resume_at =
            request.rate.map(|rate| Instant::now() + Duration::from_secs(rows.len() as u64) / rate);

        // `extension` has the newer options. Its `to` replaces the routed destination.
        let is_redirected = request.extension.to.is_some();
        if is_redirected && !rows.is_empty() {
            let event = |row: &Row| {
                let extra_headers = None;
                let commit_time_micros = row.id.offset.time().as_micros();
                (
                    feed.outbox.event(topic, row, extra_headers),
                    Transaction { commit_time_micros, ..Transaction::default() },
                )
            };
            self.in_flight = Some(self.redirect.prepare_page(rows.iter().map(event), state));
        } else {
            // Each event gets a header that marks it as resent, with the time of the request.
            let header =
                pairs::encode(&[(RESENT_HEADER, Some(request.asked_at.to_string().as_bytes()))]);
            let rows_with_header = rows.iter().map(|row| (row, Some(&*header))).collect();
            state.sent += feed.send(topic, rows_with_header).await;
            queue_resend_progress(feed, state);
        }
        Ok(())
    }

    /// Returns the next rows to send, and moves `state` past them.
    async fn read(
        &mut self,
        request: &ResendRequest,
        topic: &str,
        state: &mut ResendProgress,
        feed: &Feed,
    ) -> Result<Vec<Row>, Failure> {
        let (scan, selection) = self.current_scan.get_or_insert_with(|| {
            let mut scan = resend::scan(&feed.outbox, request, topic, feed.outbox.config.shard())
                .with_late_rows();
            // A chunk has at most one second's worth of rows.
            scan.reader.max_rows =
                scan.reader.max_rows.min(request.rate.unwrap_or(u32::MAX) as usize);
            (scan, Selection::default())
        });

        // The resend has already sent this topic's rows up to this cursor, if any. A restarted scan
        // begins before it.
        let sent_up_to = state.current.as_ref().map(|(_, cursor)| *cursor);
        if request.is_canceled && state.canceled_at.is_none() {
            // `canceled_at` is not a time, but the cursor that the resend had reached. No key is
            // started after that cursor.
            state.canceled_at = Some(sent_up_to.unwrap_or_default());
        }

        let Chunk { minute, mut rows } = scan.next(feed.cursor(topic)).await?;
        rows.retain(|row| {
            let row_cursor = Cursor { minute, after: row.id.offset };
            let may_start_key = state.canceled_at.is_none_or(|end| row_cursor <= end);
            // The selection must also see the rows that were already sent, to learn their keys.
            let is_selected = selection.should_resend(request, &feed.outbox, row, may_start_key);
            let is_already_sent = sent_up_to.is_some_and(|end| row_cursor <= end);
            // A row is abandoned if its event was skipped or is a dead letter.
            is_selected && !is_already_sent && !feed.is_abandoned(topic, row)
        });

        let scanned_up_to = scan.cursor();
        let furthest = sent_up_to.map_or(scanned_up_to, |cursor| cursor.max(scanned_up_to));
        state.current = Some((topic.to_owned(), furthest));

        let may_start_key = state.canceled_at.is_none_or(|end| scanned_up_to < end);
        let has_reached_live_cursor = scanned_up_to >= feed.cursor(topic);
        // The selection is exhausted if no later row can be resent, either on its own or because
        // its key was started.
        if has_reached_live_cursor || selection.is_exhausted(request, scanned_up_to, may_start_key)
        {
            state.done.push(topic.to_owned());
            state.current = None;
            self.current_scan = None;
        }
        Ok(rows)
    }
}

/// Returns the progress of `request`, which is empty for a new one, with any reason for waiting
/// cleared.
fn current_progress(request: &ResendRequest, feed: &Feed) -> ResendProgress {
    let known = feed.progress.resend.clone().filter(|it| it.asked_at == request.asked_at);
    ResendProgress {
        asked_at: request.asked_at,
        is_extended: request.is_extended(),
        waits: None,
        ..known.unwrap_or_default()
    }
}

/// Queues `progress`, to be stored once the rows that were sent so far are settled.
fn queue_resend_progress(feed: &mut Feed, progress: ResendProgress) {
    feed.progress.resend = Some(progress);
    // Only the progress changes, because a resend adds nothing to the sent log.
    let has_late_rows = false;
    feed.queue_progress(SentRows::default(), has_late_rows);
}
