//! Runs a resend as a second cursor, which ends when it reaches the live one.
//!
//! After a restart it reads again from the request's start, without sending, to learn which keys it had begun.

use std::time::Duration;

use tokio::time::Instant;
use tracing::info;

use super::feed::Feed;
use crate::cassandra::offset::Cursor;
use crate::cassandra::outbox::Projection;
use crate::cassandra::resend::Selection;
use crate::cassandra::scan::{Scan, whole};
use crate::cassandra::store::progress::ResendProgress;
use crate::cassandra::store::requests::ResendRequest;
use crate::cassandra::store::sent::SentRows;
use crate::outbox::pairs;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::routing::RESENT;

#[derive(Default)]
pub(super) struct Resender {
    request: Option<ResendRequest>,
    current: Option<(Scan, Selection)>,
    /// The rate limit permits the next page then.
    resume_at: Option<Instant>,
}

impl Resender {
    pub(super) fn follow(&mut self, request: Option<ResendRequest>) {
        let id = |request: &Option<ResendRequest>| request.as_ref().map(|it| it.asked_at);
        self.current.take_if(|_| id(&self.request) != id(&request));
        self.request = request;
    }

    /// Reads one chunk. Returns whether there was anything to do.
    pub(super) async fn step(&mut self, feed: &mut Feed) -> Result<bool, Failure> {
        let Some(request) = self.request.as_ref().filter(|it| it.is_open(&feed.progress)) else {
            return Ok(false);
        };
        if self.resume_at.is_some_and(|at| Instant::now() < at) {
            return Ok(false);
        }
        let known = feed.progress.resend.clone().filter(|it| it.asked_at == request.asked_at);
        let mut state = known
            .unwrap_or(ResendProgress { asked_at: request.asked_at, ..ResendProgress::default() });
        let is_next = |topic: &String| match &state.current {
            Some((current, _)) => topic == current,
            None => {
                !request.is_canceled
                    && !state.done.contains(topic)
                    && feed.outbox.config.topics.contains(topic)
            }
        };
        if let Some((topic, from)) = request.from.iter().find(|(topic, _)| is_next(topic)) {
            let (scan, selection) = self.current.get_or_insert_with(|| {
                let mut scan = Scan::new(
                    &feed.outbox,
                    topic,
                    whole(feed.outbox.own_partitions()),
                    Projection::Rows,
                    *from,
                );
                scan.max_rows =
                    request.rate.map_or(scan.max_rows, |rate| scan.max_rows.min(rate as usize));
                (scan, Selection::default())
            });
            let sent = send(request, &mut state, scan, selection, feed).await?;
            self.resume_at =
                request.rate.map(|rate| Instant::now() + Duration::from_secs(sent) / rate);
            let may_start = state.canceled_at.is_none_or(|at| scan.cursor() < at);
            if scan.cursor() >= feed.cursor(topic)
                || selection.is_exhausted(request, scan.cursor(), may_start)
            {
                state.done.push(topic.clone());
                (state.current, self.current) = (None, None);
            }
        } else {
            info!(events = state.sent, "the resend has read all rows");
            state.ended_at = Some(Timestamp::now());
        }
        feed.progress.resend = Some(state);
        feed.record(SentRows::default(), false);
        Ok(true)
    }
}

/// Sends the next chunk's rows, and returns their number.
async fn send(
    request: &ResendRequest,
    state: &mut ResendProgress,
    scan: &mut Scan,
    selection: &mut Selection,
    feed: &mut Feed,
) -> Result<u64, Failure> {
    let sent_to = state.current.as_ref().map(|(_, cursor)| *cursor).unwrap_or_default();
    state.canceled_at = state.canceled_at.or(request.is_canceled.then_some(sent_to));
    let chunk = scan.next(feed.cursor(&scan.topic)).await?;
    let (header, mut rows) =
        (pairs::encode(&[(RESENT, Some(request.asked_at.to_string().as_bytes()))]), Vec::new());
    for row in &chunk.rows {
        let at = Cursor { minute: chunk.minute, after: row.id.offset };
        if selection.takes(
            request,
            &feed.outbox,
            row,
            state.canceled_at.is_none_or(|end| at <= end),
        ) && at > sent_to
        {
            rows.push((row, Some(&*header)));
        }
    }
    let sent = feed.send(&scan.topic, rows).await;
    state.sent += sent;
    state.current = Some((scan.topic.to_string(), sent_to.max(scan.cursor())));
    Ok(sent)
}
