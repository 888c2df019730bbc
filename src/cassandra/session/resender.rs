//! Runs a resend as a second cursor, which ends when it reaches the live one.
//!
//! After a restart it reads again from the request's start, without sending, to learn which keys it had begun.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::info;

use super::feed::Feed;
use super::redirect::{Redirect, RedirectedPage};
use crate::cassandra::offset::Cursor;
use crate::cassandra::outbox::Row;
use crate::cassandra::resend::{self, Selection};
use crate::cassandra::scan::{Chunk, Scan};
use crate::cassandra::store::progress::ResendProgress;
use crate::cassandra::store::requests::ResendRequest;
use crate::cassandra::store::sent::SentRows;
use crate::outbox::{Transaction, pairs};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::routing::RESENT;

pub(super) struct Resender {
    request: Option<Arc<ResendRequest>>,
    current: Option<(Scan, Selection)>,
    /// The rate limit permits the next page then.
    resume_at: Option<Instant>,
    redirect: Redirect,
    in_flight: Option<RedirectedPage>,
}

impl Resender {
    pub(super) fn new(redirect: Redirect) -> Self {
        Self { request: None, current: None, resume_at: None, redirect, in_flight: None }
    }

    pub(super) fn follow(&mut self, request: Option<ResendRequest>) {
        let continues = self
            .request
            .as_ref()
            .zip(request.as_ref())
            .is_some_and(|(old, new)| old.asked_at == new.asked_at && old.from == new.from);
        if !continues {
            self.current = None;
            self.resume_at = None;
            self.in_flight = None;
            self.redirect.keys = None;
        }
        self.request = request.map(Arc::new);
    }

    /// Reads one chunk. Returns whether there was anything to do.
    pub(super) async fn step(&mut self, feed: &mut Feed) -> Result<bool, Failure> {
        let Some(request) = self.request.clone().filter(|it| it.is_open(&feed.progress)) else {
            return Ok(false);
        };
        let reads =
            self.in_flight.is_none() && self.resume_at.is_none_or(|at| Instant::now() >= at);
        if reads {
            self.send_next(&request, feed).await?;
        }
        let Some(mut page) = self.in_flight.take() else { return Ok(reads) };
        match self.redirect.advance(&request, &mut page).await {
            Ok(true) => record(feed, page.progress),
            Ok(false) => self.in_flight = Some(page),
            Err(failure) => {
                record(
                    feed,
                    ResendProgress { waits: Some(failure.to_string()), ..progress(&request, feed) },
                );
                self.in_flight = Some(page);
            }
        }
        Ok(self.in_flight.is_none())
    }

    async fn send_next(&mut self, request: &ResendRequest, feed: &mut Feed) -> Result<(), Failure> {
        let mut state = progress(request, feed);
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
            record(feed, ResendProgress { ended_at: Some(Timestamp::now()), ..state });
            return Ok(());
        };
        let rows = self.read(request, topic, &mut state, feed).await?;
        self.resume_at =
            request.rate.map(|rate| Instant::now() + Duration::from_secs(rows.len() as u64) / rate);
        if request.extension.to.is_some() && !rows.is_empty() {
            let event = |row: &Row| {
                let commit_time_micros = row.id.offset.time().as_micros();
                (
                    feed.outbox.event(topic, row, None),
                    Transaction { commit_time_micros, ..Transaction::default() },
                )
            };
            self.in_flight = Some(self.redirect.page(rows.iter().map(event), state));
        } else {
            let header = pairs::encode(&[(RESENT, Some(request.asked_at.to_string().as_bytes()))]);
            state.sent +=
                feed.send(topic, rows.iter().map(|row| (row, Some(&*header))).collect()).await;
            record(feed, state);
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
        let (scan, selection) = self.current.get_or_insert_with(|| {
            let mut scan = resend::scan(&feed.outbox, request, topic, feed.outbox.config.shard())
                .with_late_rows();
            scan.reader.max_rows =
                scan.reader.max_rows.min(request.rate.unwrap_or(u32::MAX) as usize);
            (scan, Selection::default())
        });
        let sent_to = state.current.as_ref().map(|(_, cursor)| *cursor);
        state.canceled_at =
            state.canceled_at.or(request.is_canceled.then_some(sent_to.unwrap_or_default()));
        let Chunk { minute, mut rows } = scan.next(feed.cursor(topic)).await?;
        rows.retain(|row| {
            let at = Cursor { minute, after: row.id.offset };
            selection.takes(
                request,
                &feed.outbox,
                row,
                state.canceled_at.is_none_or(|end| at <= end),
            ) && Some(at) > sent_to
                && !feed.is_abandoned(topic, row)
        });
        state.current = sent_to.max(Some(scan.cursor())).map(|cursor| (topic.to_owned(), cursor));
        let may_start = state.canceled_at.is_none_or(|at| scan.cursor() < at);
        if scan.cursor() >= feed.cursor(topic)
            || selection.is_exhausted(request, scan.cursor(), may_start)
        {
            state.done.push(topic.to_owned());
            state.current = None;
            self.current = None;
        }
        Ok(rows)
    }
}

fn progress(request: &ResendRequest, feed: &Feed) -> ResendProgress {
    let known = feed.progress.resend.clone().filter(|it| it.asked_at == request.asked_at);
    ResendProgress {
        asked_at: request.asked_at,
        is_extended: request.is_extended(),
        waits: None,
        ..known.unwrap_or_default()
    }
}

fn record(feed: &mut Feed, progress: ResendProgress) {
    feed.progress.resend = Some(progress);
    feed.record(SentRows::default(), false);
}
