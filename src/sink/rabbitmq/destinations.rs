//! Which exchanges and queues take messages, as far as it is known.
//!
//! RabbitMQ does not say what is at fault:
//!
//! - It closes a channel over one of its publishes without saying which one. The reply code tells what to
//!   suspect: the exchanges of what was out, or single messages.
//! - A quorum queue without a majority confirms nothing, and may hold up the others: RabbitMQ stops reading
//!   from a channel for a minute after the channel's first message to such a queue. So once confirms have not
//!   come, every destination is suspected until all that were in doubt confirm again.
//!
//! What is suspected is *tried*: one event at a time goes on a channel of its own ([`probe`](super::probe)). So is
//! what may have to be [created](super::create) first.
//!
//! Without I/O: the time is an argument.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::create::CreatedRoutes;
use super::error;
use super::gates::{Gates, MOST, Way, first_try};
use super::message::Envelope;
use super::nacks::Nacks;
use super::probe::Probed;
use super::state::Unconfirmed;
use crate::config::CreateExchanges;
use crate::routing::Destination;
use crate::sink::{DeliveryId, NO_ROUTE, Outcome};

/// Suspects of which none comes for this long are gone. The longest pause in a lane, and the longest probe, are
/// shorter.
const GONE: Duration = Duration::from_secs(60);

/// What is known of a sink's destinations.
#[derive(Debug, Default)]
pub(super) struct Destinations {
    /// The sink's name, for the log.
    sink: String,
    /// Deliveries of which one was refused, or was thought to be: each is published alone.
    suspects: HashSet<DeliveryId, foldhash::fast::RandomState>,
    /// When something was last learned about suspects.
    suspected: Option<Instant>,
    exchanges: Gates,
    /// Exchanges that have passed a probe. While one fails, each other needs that before it can close the shared channel.
    probed: HashSet<Arc<str>, foldhash::fast::RandomState>,
    /// Destinations that may not confirm, by their names.
    in_doubt: Gates,
    nacks: Nacks,
    /// What is known to be there, if it is our task to create what is missing.
    created: Option<CreatedRoutes>,
    /// Those that have confirmed something since there is a doubt.
    proven: HashSet<Arc<str>, foldhash::fast::RandomState>,
}

impl Destinations {
    /// With `create`, what is missing for a message is created when it is tried.
    pub(super) fn new(sink: &str, create: Option<CreateExchanges>) -> Self {
        let created = create.map(CreatedRoutes::new);
        Self { sink: sink.to_owned(), created, ..Self::default() }
    }

    /// What to do with a message; `may_try` where nothing else is being tried.
    pub(super) fn way(
        &self,
        id: DeliveryId,
        envelope: &Envelope,
        may_try: bool,
        now: Instant,
    ) -> Way {
        match self.exchanges.way(&envelope.exchange, may_try, now) {
            Way::Open | Way::Try(_) if self.suspects.contains(&id) => first_try(may_try),
            Way::Open if self.needs_probe(envelope) => first_try(may_try),
            Way::Open if self.in_doubt.is_empty() => Way::Open,
            Way::Open => {
                let name = name(envelope);
                match self.in_doubt.way(&name, may_try, now) {
                    Way::Open if !self.proven.contains(&name) => first_try(may_try),
                    way => way,
                }
            }
            way => way,
        }
    }

    fn needs_probe(&self, envelope: &Envelope) -> bool {
        let checks_exchanges = !self.exchanges.is_empty() && self.probed.len() < MOST;
        let is_uncreated = self.created.as_ref().is_some_and(|it| !it.has(envelope));
        is_uncreated || checks_exchanges && !self.probed.contains(&envelope.exchange)
    }

    /// Whether a message that may go on the shared channel is exempt from [throttling](super::nacks).
    pub(super) fn admit(&mut self, envelope: &Envelope, now: Instant) -> bool {
        self.nacks.admit(envelope, now)
    }

    /// RabbitMQ closed a channel while these were out: over one of the messages, or one of the exchanges.
    pub(super) fn suspect(&mut self, is_about_message: bool, out: &[Unconfirmed], now: Instant) {
        if is_about_message {
            self.suspected = Some(now);
            self.suspects.extend(out.iter().map(|sent| sent.id));
        } else {
            out.iter().for_each(|sent| self.exchanges.suspect(&sent.envelope.exchange));
        }
    }

    /// Forgets suspects that do not come any more: the relay has parked them, or its session has ended, and when they
    /// are sent again, they are other deliveries.
    pub(super) fn forget(&mut self, now: Instant) {
        if self.suspected.is_some_and(|at| now.saturating_duration_since(at) >= GONE) {
            self.suspected = None;
            self.suspects.clear();
        }
    }

    /// What takes no messages may be tried at once.
    pub(super) fn hurry(&mut self, now: Instant) {
        self.exchanges.hurry(now);
        self.in_doubt.hurry(now);
        self.nacks.clear();
    }

    /// Whether there are messages that must go alone.
    pub(super) fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// A confirm has not come from there, or from elsewhere on the same channel.
    pub(super) fn doubt(&mut self, envelope: &Envelope) {
        let name = name(envelope);
        self.proven.remove(&name);
        self.in_doubt.suspect(&name);
    }

    /// Learns from a message on the shared channel; returns the outcome to report.
    pub(super) fn confirmed(
        &mut self,
        envelope: &Envelope,
        outcome: Outcome,
        now: Instant,
    ) -> Outcome {
        let code =
            if let Outcome::Returned(failure) = &outcome { failure.peer_code() } else { None };
        if code == Some("nack") {
            self.nacks.on_nack(envelope, now);
            return outcome;
        }
        self.nacks.on_other_outcome(envelope);
        let created = self.created.as_mut().filter(|_| code == Some(NO_ROUTE));
        match created.and_then(|created| created.on_no_route(envelope)) {
            Some(queue) => Outcome::Returned(error::undeclared(envelope, &queue)),
            None => outcome,
        }
    }

    /// Learns from a message that was tried; how its delivery ended.
    pub(super) fn tried(
        &mut self,
        id: DeliveryId,
        envelope: &Envelope,
        tried: Probed,
        now: Instant,
    ) -> Outcome {
        let (outcome, is_silent) = match tried {
            // The default exchange is there, whatever is wrong with a queue behind it.
            Probed::Uncreated(failure) if envelope.exchange.is_empty() => {
                return Outcome::Returned(failure);
            }
            Probed::Refuses(failure) | Probed::Uncreated(failure) => {
                self.exchanges.close(&envelope.exchange, failure.clone(), now);
                return Outcome::Returned(failure);
            }
            Probed::Silent(failure) => (Outcome::Returned(failure), true),
            Probed::Takes(outcome) => (outcome, false),
        };
        self.created.iter_mut().for_each(|created| created.add(envelope));
        self.probed.extend((self.probed.len() < MOST).then(|| Arc::clone(&envelope.exchange)));
        if self.exchanges.open(&envelope.exchange) {
            let exchange = &*envelope.exchange;
            tracing::info!(sink = self.sink, exchange, "exchange accepts messages");
        }
        if self.suspects.remove(&id) {
            self.suspected = Some(now);
        }
        match &outcome {
            _ if self.in_doubt.is_empty() && !is_silent => {}
            // A queue without a majority refuses some messages after a while.
            Outcome::Returned(failure) => {
                self.in_doubt.close(&name(envelope), failure.clone(), now);
            }
            _ => self.prove(envelope),
        }
        outcome
    }

    fn prove(&mut self, envelope: &Envelope) {
        let name = name(envelope);
        self.in_doubt.open(&name);
        if self.in_doubt.is_empty() || self.proven.len() >= MOST {
            self.proven.clear();
        }
        if !self.in_doubt.is_empty() {
            self.proven.insert(name);
        }
    }
}

fn name(envelope: &Envelope) -> Arc<str> {
    let Envelope { exchange, routing_key, .. } = envelope;
    let exchange = Arc::clone(exchange);
    let routing_key = Arc::clone(routing_key);
    Destination::Exchange { exchange, routing_key }.name().into()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::config::{Config, SinkConfig};
    use crate::primitives::failure::Failure;

    fn to(routing_key: &str) -> Envelope {
        let exchange = Arc::from("x");
        let routing_key = Arc::from(routing_key);
        Envelope { exchange, routing_key, message_id: Bytes::new() }
    }

    #[tokio::test(start_paused = true)]
    async fn while_one_is_in_doubt_the_others_must_have_confirmed() {
        let mut destinations = Destinations::default();
        let now = Instant::now();
        let id = DeliveryId(1);
        let way = |it: &Destinations, key, may_try| it.way(id, &to(key), may_try, now);
        assert!(matches!(way(&destinations, "stuck", true), Way::Open));

        destinations.doubt(&to("stuck"));
        destinations.doubt(&to("well"));
        for key in ["stuck", "well", "new"] {
            assert!(matches!(way(&destinations, key, true), Way::Try(0)));
            assert!(matches!(way(&destinations, key, false), Way::Wait));
        }
        let tried = |it: &mut Destinations, key, tried| it.tried(id, &to(key), tried, now);
        tried(&mut destinations, "stuck", Probed::Silent(Failure::transient("silent")));
        tried(&mut destinations, "well", Probed::Takes(Outcome::Acknowledged));
        assert!(matches!(way(&destinations, "stuck", true), Way::Back(_)));
        assert!(matches!(way(&destinations, "well", false), Way::Open));
        assert!(matches!(way(&destinations, "new", false), Way::Wait));

        let refused = Outcome::Returned(Failure::transient("nack"));
        tried(&mut destinations, "stuck", Probed::Takes(refused));
        assert!(matches!(way(&destinations, "stuck", true), Way::Back(_)));
        tried(&mut destinations, "stuck", Probed::Takes(Outcome::Acknowledged));
        for key in ["stuck", "well", "new"] {
            assert!(matches!(way(&destinations, key, false), Way::Open));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn while_an_exchange_fails_each_other_is_probed_once() {
        let mut destinations = Destinations::default();
        let now = Instant::now();
        let id = DeliveryId(1);
        let missing = Envelope { exchange: "missing".into(), ..to("k") };
        destinations.tried(id, &missing, Probed::Refuses(Failure::fixable("missing")), now);
        assert!(matches!(destinations.way(id, &to("k"), true, now), Way::Try(0)));
        destinations.tried(id, &to("k"), Probed::Takes(Outcome::Acknowledged), now);
        assert!(matches!(destinations.way(id, &to("k"), false, now), Way::Open));
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_to_an_exchange_goes_alone_if_that_may_have_to_be_created() {
        let text = "{source: {postgres: {url: x, slot: s}}, sinks: {s: {rabbitmq: {url: amqp://h, create: {}}}}}";
        let mut config = Config::parse(text, None, &|_| None).unwrap();
        let (_, SinkConfig::RabbitMq(sink)) = config.sinks.remove(0) else { panic!() };
        let mut destinations = Destinations::new("s", sink.create);
        let now = Instant::now();
        let id = DeliveryId(1);
        let way = |it: &Destinations, may_try| it.way(id, &to("k"), may_try, now);
        assert!(matches!(way(&destinations, true), Way::Try(0)));
        assert!(matches!(way(&destinations, false), Way::Wait));
        let uncreated = Probed::Uncreated(Failure::fixable("not allowed"));
        destinations.tried(id, &to("k"), uncreated, now);
        assert!(matches!(way(&destinations, true), Way::Back(_)));
        destinations.tried(id, &to("k"), Probed::Takes(Outcome::Acknowledged), now);
        assert!(matches!(way(&destinations, false), Way::Open));
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_out_when_a_channel_was_closed_is_tried_alone() {
        let mut destinations = Destinations::default();
        let now = Instant::now();
        let sent = |id| Unconfirmed { id: DeliveryId(id), envelope: to("k"), at: now };
        let way = |it: &Destinations, id| it.way(DeliveryId(id), &to("k"), true, now);
        destinations.suspect(true, &[sent(1), sent(2)], now);
        assert!(matches!(way(&destinations, 1), Way::Try(0)));
        assert!(matches!(way(&destinations, 3), Way::Open), "it was not out");
        let poison = Outcome::Rejected(Failure::transient("large"));
        destinations.tried(DeliveryId(1), &to("k"), Probed::Takes(poison), now);
        assert!(matches!(way(&destinations, 1), Way::Open));

        assert!(matches!(way(&destinations, 2), Way::Try(0)));
        destinations.forget(now + GONE / 2);
        assert!(destinations.has_suspects());
        destinations.forget(now + GONE);
        assert!(!destinations.has_suspects(), "it has been parked");

        destinations.suspect(false, &[sent(2)], now);
        assert!(matches!(way(&destinations, 3), Way::Try(0)), "to the same exchange");
        let missing = Probed::Refuses(Failure::fixable("missing"));
        destinations.tried(DeliveryId(3), &to("k"), missing, now);
        assert!(matches!(way(&destinations, 3), Way::Back(_)));
    }
}
