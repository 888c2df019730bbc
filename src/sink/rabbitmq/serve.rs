//! Publishes what is handed over on one channel, and reports how it ended.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{FutureExt as _, OptionFuture};
use lapin::{Error, Event};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};

use super::driver::{Driver, Interruption};
use super::error;
use super::gates::Way;
use super::link::{ANSWER, Link};
use super::message::AmqpMessage;
use super::probe::probe;
use super::publish::PublishChannel;
use crate::primitives::failure::Failure;
use crate::sink::{Outcome, Pace, Report};

/// How often to look for what no event reports.
const LOOK: Duration = Duration::from_secs(1);

/// How long the reason of a lost connection may take to arrive.
const REASON: Duration = Duration::from_millis(500);

/// What a stop keeps of its time for the goodbye.
const GOODBYE: Duration = Duration::from_millis(1200);

impl Driver {
    /// Publishes on the link's channel until that ends; `None` once the sink is stopped.
    pub(super) async fn serve(&mut self, link: &mut Link) -> Option<Interruption> {
        let shared = Arc::clone(&self.shared);
        let mut publisher = PublishChannel::new(link);
        let mut looks = interval(LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stopped = pin!(shared.stopped());
        let mut deadline = None;
        self.is_emptying = false;
        loop {
            if shared.gives_back() {
                self.give_back();
            }
            self.publish_new(link, &mut publisher);
            self.report();
            let is_idle = publisher.unconfirmed().next().is_none()
                && self.probe.is_none()
                && self.waiting.is_empty();
            if self.is_emptying && is_idle && !link.broker.connection.status().blocked() {
                self.is_emptying = false;
                shared.reopen(link.broker.limits);
            }
            if deadline.is_some() && is_idle {
                return None;
            }
            let ended = tokio::select! {
                () = shared.bell.notified() => None,
                confirmed = publisher.confirmed(&mut self.destinations, &mut self.reports) => confirmed.err(),
                event = link.events.next() => self.event(link, event),
                Some((id, envelope, tried)) = OptionFuture::from(self.probe.as_mut()) => {
                    self.probe = None;
                    let outcome = self.destinations.tried(id, &envelope, tried, Instant::now());
                    self.reports.push(Report::Outcome(id, outcome));
                    None
                }
                at = &mut stopped, if deadline.is_none() => {
                    // Waits for confirms until the goodbye must begin.
                    deadline = Some(at.checked_sub(GOODBYE).unwrap_or(at).max(Instant::now()));
                    None
                }
                Some(()) = OptionFuture::from(deadline.map(sleep_until)) => return None,
                _ = looks.tick() => match self.look(link, &publisher) {
                    Some(failure) => {
                        self.report_last(&mut publisher);
                        return Some(Interruption::Connection(failure));
                    }
                    None => None,
                },
            };
            if let Some(error) = ended {
                return Some(self.end(link, error, publisher).await);
            }
        }
    }

    /// Lets the relay have everything back. What is with the broker is not cut off: it would still write it, but
    /// perhaps behind what is sent later.
    fn give_back(&mut self) {
        self.report();
        self.waiting.clear();
        self.is_emptying = true;
        self.shared.mailbox.put(Report::Reset(Pace::SlowStart));
    }

    /// Publishes what was handed over, except to destinations that take nothing.
    fn publish_new(&mut self, link: &Link, publisher: &mut PublishChannel) {
        let now = Instant::now();
        if self.shared.hurries.swap(false, Ordering::AcqRel) {
            self.destinations.hurry(now);
        }
        while let Some(message) = self.waiting.pop_front() {
            if let Some(message) = self.pass(message, link, publisher, now) {
                self.waiting.push_front(message);
                break;
            }
        }
        let mut inbox = std::mem::take(&mut self.inbox);
        self.shared.take(&mut inbox);
        for message in inbox.drain(..) {
            // Where a key has several events out, nothing may overtake what waits.
            let is_behind = self.keeps_behind && !self.waiting.is_empty();
            let kept =
                if is_behind { Some(message) } else { self.pass(message, link, publisher, now) };
            self.waiting.extend(kept);
        }
        self.inbox = inbox;
    }

    /// Sends a message on its way; gives back one that has to wait.
    fn pass(
        &mut self,
        message: AmqpMessage,
        link: &Link,
        publisher: &mut PublishChannel,
        now: Instant,
    ) -> Option<AmqpMessage> {
        let may_try = self.probe.is_none();
        // If a key may have several events out, nothing may overtake one that goes alone.
        if self.keeps_behind && !may_try && self.destinations.has_suspects() {
            return Some(message);
        }
        match self.destinations.way(message.id, &message.envelope, may_try, now) {
            Way::Open if self.destinations.admit(&message.envelope, now) => {
                publisher.publish(message, now);
            }
            Way::Open => {
                let outcome = Outcome::Returned(error::nacked(&message.envelope));
                self.reports.push(Report::Outcome(message.id, outcome));
            }
            Way::Try(tries) => {
                let (broker, create) = (Arc::clone(&link.broker), self.create.clone());
                self.probe = Some(Box::pin(probe(broker, message, tries, create)));
            }
            Way::Wait => return Some(message),
            Way::Back(failure) => {
                self.reports.push(Report::Outcome(message.id, Outcome::Returned(failure)));
            }
        }
        None
    }

    /// Reports how deliveries ended, all at once.
    fn report(&mut self) {
        if self.is_emptying {
            self.reports.clear();
        }
        if self.reports.is_empty() {
            return;
        }
        let is_ack = |report: &Report| matches!(report, Report::Outcome(_, Outcome::Acknowledged));
        if self.fruitless > 0 && self.reports.iter().any(is_ack) {
            self.fruitless = 0;
        }
        let room = self.shared.done(self.reports.len());
        self.shared.mailbox.put_all(self.reports.drain(..).chain(room));
    }

    /// Reports what was acknowledged to the last: it need not be sent again.
    fn report_last(&mut self, publisher: &mut PublishChannel) {
        publisher.confirmed(&mut self.destinations, &mut self.reports).now_or_never();
        self.report();
    }

    /// What the connection reports; an error is the end of it, or of the channel.
    fn event(&mut self, link: &Link, event: Option<Event>) -> Option<Error> {
        match event {
            Some(Event::ConnectionBlocked(reason)) => {
                let message = format!("RabbitMQ has blocked publishing: {reason}");
                let failure =
                    Failure::transient(message).code("connection.blocked").fix(super::ALARM_FIX);
                self.shared.mailbox.put(Report::Blocked { destination: None, failure });
                None
            }
            Some(Event::ConnectionUnblocked) => {
                self.confirms_since = Instant::now();
                self.shared.mailbox.put(Report::Unblocked { destination: None });
                None
            }
            // The errors of other channels come here too.
            Some(Event::Error(error)) => (!link.is_up()).then_some(error),
            Some(_) => None,
            None => Some(std::io::Error::from(std::io::ErrorKind::ConnectionAborted).into()),
        }
    }

    /// Looks for what no event reports: a connection that ended silently, confirms that do not come.
    fn look(&mut self, link: &Link, publisher: &PublishChannel) -> Option<Failure> {
        let (server, now) = (&link.broker.site.server, Instant::now());
        self.destinations.forget(now);
        if !link.is_up() {
            let message = format!("lost the connection to RabbitMQ at `{server}`");
            return Some(Failure::transient(message).code("connection"));
        }
        if link.broker.is_worn() {
            let message =
                format!("the connection to RabbitMQ at `{server}` has run out of channels");
            return Some(Failure::transient(message).code("channels"));
        }
        if link.broker.connection.status().blocked() {
            self.confirms_since = now;
            return None;
        }
        let oldest = publisher.unconfirmed().next()?.at.max(self.confirms_since);
        if now.saturating_duration_since(oldest) < self.confirm_timeout {
            return None;
        }
        publisher.unconfirmed().for_each(|sent| self.destinations.doubt(&sent.envelope));
        let message = format!("RabbitMQ at `{server}` is not sending publisher confirms");
        Some(Failure::transient(message).unconfirmed())
    }

    /// What `error` has ended.
    async fn end(
        &mut self,
        link: &mut Link,
        error: Error,
        mut publisher: PublishChannel,
    ) -> Interruption {
        let error = reason(link, error).await;
        self.report_last(&mut publisher);
        if let Some(code) = error::reply_code(&error) {
            self.metrics.failed(&code.to_string());
        }
        if error.is_amqp_soft_error() && link.broker.is_connected() {
            return Interruption::Channel(error, publisher.into_unconfirmed());
        }
        Interruption::Connection(link.broker.site.connection(&error))
    }
}

/// Why a channel ended: a publish on one that is being closed fails without the reason, which comes as
/// an event.
async fn reason(link: &mut Link, error: Error) -> Error {
    if error::reply_code(&error).is_some() {
        return error;
    }
    let reported = async {
        while let Some(event) = link.events.next().await {
            if let Event::Error(error) = event {
                return Some(error);
            }
        }
        None
    };
    // A channel that the server closed always has one, however busy this machine is; without it, the
    // channel's end would be taken for the connection's, and what caused it would be published again.
    let longest = if link.broker.is_connected() { ANSWER } else { REASON };
    timeout(longest, reported).await.ok().flatten().unwrap_or(error)
}
