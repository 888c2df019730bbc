//! Sends a resend's pages to another destination.
//!
//! They bypass the stream, where a rejected event would be parked and hold back the live events of its key.

use std::collections::HashSet;
use std::time::Duration;

use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::cassandra::store::progress::ResendProgress;
use crate::cassandra::store::requests::ResendRequest;
use crate::config::Config;
use crate::primitives::failure::Failure;
use crate::relay::resend::{PageDone, Reply, ResendOrder, ResendPage, ResentEvent};
use crate::routing::{Routed, Router};

const RETRY: Duration = Duration::from_secs(5);
const MAX_REASONS: usize = 10;

pub(super) struct Redirect {
    router: Router,
    orders: mpsc::Sender<ResendOrder>,
    /// The ordering keys that this resend omits because they had parked events.
    pub(super) omitted: HashSet<u64>,
}

pub(super) struct RedirectedPage {
    events: Vec<ResentEvent>,
    /// What holds once the page is delivered.
    pub(super) progress: ResendProgress,
    done: Option<PageDone>,
    retry_at: Instant,
}

impl RedirectedPage {
    pub(super) fn new(events: Vec<ResentEvent>, progress: ResendProgress) -> Self {
        Self { events, progress, done: None, retry_at: Instant::now() }
    }
}

impl Redirect {
    pub(super) fn new(config: &Config, orders: mpsc::Sender<ResendOrder>) -> Self {
        Self { router: Router::new(config), orders, omitted: HashSet::new() }
    }

    /// Returns whether the page is delivered, without waiting for a broker. A later call retries after a failure.
    pub(super) async fn advance(
        &mut self,
        request: &ResendRequest,
        page: &mut RedirectedPage,
    ) -> Result<bool, Failure> {
        if page.done.is_none() && Instant::now() >= page.retry_at {
            page.done = Some(self.submit(request, page).await?);
        }
        let result = match page.done.as_mut().map(PageDone::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => return Ok(false),
            Some(result) => result.unwrap_or_else(|_| Err(ending())),
        };
        (page.done, page.retry_at) = (None, Instant::now() + RETRY);
        let (outcome, progress) = (result?, &mut page.progress);
        progress.sent += outcome.sent;
        progress.not_sent += outcome.not_sent.len() as u64;
        progress.refused.extend(outcome.not_sent);
        progress.refused.truncate(MAX_REASONS);
        Ok(true)
    }

    async fn submit(
        &mut self,
        request: &ResendRequest,
        page: &mut RedirectedPage,
    ) -> Result<PageDone, Failure> {
        let key = |it: &ResentEvent| match self.router.route(it.event.clone(), &it.transaction) {
            Routed::Deliver(event) => event.ordering_key,
            _ => None,
        };
        let keys: Vec<_> = page.events.iter().map(key).collect();
        // The core refuses a page that would overtake a parked event. Only a watch tells which keys have one.
        let parked = ask(&self.orders, |reply| {
            ResendOrder::Watch(keys.iter().flatten().copied().collect(), reply)
        })
        .await?
        .parked;
        ask(&self.orders, |reply| ResendOrder::Watch(Vec::new(), reply)).await?;
        page.progress.left_out +=
            parked.into_iter().filter(|key| self.omitted.insert(*key)).count() as u64;
        let events = page
            .events
            .iter()
            .zip(keys)
            .filter(|(_, key)| key.is_none_or(|it| !self.omitted.contains(&it)));
        let (events, (done, outcome)) =
            (events.map(|(event, _)| event.clone()).collect(), oneshot::channel());
        let (asked_at, to) = (request.asked_at.to_string(), request.extension.to.clone());
        self.orders.send(ResendOrder::Restart).await.map_err(|_| ending())?;
        ask(&self.orders, |noted| {
            ResendOrder::Send(ResendPage { events, asked_at, to, ended: Vec::new(), noted, done })
        })
        .await?;
        Ok(outcome)
    }
}

async fn ask<T>(
    orders: &mpsc::Sender<ResendOrder>,
    order: impl FnOnce(Reply<T>) -> ResendOrder,
) -> Result<T, Failure> {
    let (reply, answer) = oneshot::channel();
    orders.send(order(reply)).await.map_err(|_| ending())?;
    answer.await.map_err(|_| ending())
}

fn ending() -> Failure {
    Failure::transient("the session is ending")
}
