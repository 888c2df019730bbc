//! Tracks which RabbitMQ destinations accept messages, so that the sink's state machine can decide how to publish each one.
//!
//! Messages normally share one channel, and RabbitMQ does not say which of them has caused a problem:
//!
//! - It closes the channel because of one publish, without naming it. The reply code shows only whether a message or an
//!   exchange is at fault. Either all unconfirmed messages become *suspects*, or all their exchanges do.
//! - A quorum queue without a majority confirms nothing, and can delay other queues: RabbitMQ stops reading from a channel
//!   for a minute after its first message to such a queue. When confirms time out, the destinations of all unconfirmed
//!   messages are therefore *in doubt*. While any is, every other destination must also prove that it confirms.
//!
//! A *probe* settles these questions by publishing one message on a separate channel. Only one runs at a time. It also
//! [creates](super::create) a missing destination, if that is configured.
//!
//! [`Gates`] keeps a *gate* per name. A gate is open by default, needs a probe while it is suspected, and is closed after a
//! failed probe. The messages of a closed gate go back to the relay, except for one probe per backoff.
//!
//! This module does no I/O, and the caller supplies the time.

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

/// The suspect messages are forgotten if none is added or probed for this long. It exceeds both the relay's longest retry
/// backoff and the longest probe.
const GONE: Duration = Duration::from_secs(60);

/// The health of a sink's exchanges and destinations. A destination is an exchange together with a routing key.
#[derive(Debug, Default)]
pub(super) struct Destinations {
    /// The sink's name, for the log.
    sink: String,
    /// The messages that may have made the broker close the channel. Each is published as a probe.
    suspects: HashSet<DeliveryId, foldhash::fast::RandomState>,
    /// When a message was last added to `suspects`, or removed by a probe.
    suspected: Option<Instant>,
    /// The gates of the exchanges that reject messages, or are suspected of it.
    exchanges: Gates,
    /// The exchanges that have passed a probe. While any exchange is failing or suspected, every other must pass one first,
    /// because it might close the shared channel too.
    probed: HashSet<Arc<str>, foldhash::fast::RandomState>,
    /// The gates of the destinations that are in doubt.
    in_doubt: Gates,
    /// Limits the rate of messages to destinations that have answered with a nack.
    nacks: Nacks,
    /// The destinations that are known to exist. It is `None` unless the sink is configured to create missing ones.
    created: Option<CreatedRoutes>,
    /// The destinations that have answered a probe while another was in doubt, and may use the shared channel.
    proven: HashSet<Arc<str>, foldhash::fast::RandomState>,
}

impl Destinations {
    /// Creates a tracker without any known problem. With `create`, each new destination gets a probe, which creates it.
    pub(super) fn new(sink: &str, create: Option<CreateExchanges>) -> Self {
        let created = create.map(CreatedRoutes::new);
        Self { sink: sink.to_owned(), created, ..Self::default() }
    }

    /// Decides whether to publish a message normally, publish it as a probe, keep it waiting, or return it to the relay.
    /// `may_probe` is false while another probe is running.
    pub(super) fn way(
        &self,
        id: DeliveryId,
        envelope: &Envelope,
        may_probe: bool,
        now: Instant,
    ) -> Way {
        match self.exchanges.way(&envelope.exchange, may_probe, now) {
            Way::Open | Way::Try(_) if self.suspects.contains(&id) => first_try(may_probe),
            Way::Open if self.needs_probe(envelope) => first_try(may_probe),
            Way::Open if self.in_doubt.is_empty() => Way::Open,
            Way::Open => {
                let name = name(envelope);
                match self.in_doubt.way(&name, may_probe, now) {
                    Way::Open if !self.proven.contains(&name) => first_try(may_probe),
                    decision => decision,
                }
            }
            decision => decision,
        }
    }

    /// Whether the message's destination may have to be created, or its exchange has to be verified.
    fn needs_probe(&self, envelope: &Envelope) -> bool {
        let may_be_missing = self.created.as_ref().is_some_and(|created| !created.has(envelope));
        // Once the set is full, a passed probe could not be recorded, and every message would become a probe.
        let must_verify_exchanges = !self.exchanges.is_empty() && self.probed.len() < MOST;
        may_be_missing || (must_verify_exchanges && !self.probed.contains(&envelope.exchange))
    }

    /// Returns whether a message for the shared channel may be published now. After a nack, a destination gets only one message
    /// per [backoff](super::nacks), and an admitted message counts as that one.
    pub(super) fn admit(&mut self, envelope: &Envelope, now: Instant) -> bool {
        self.nacks.admit(envelope, now)
    }

    /// Records that RabbitMQ has closed the shared channel. The `unconfirmed` messages become suspects if the reply code
    /// `is_about_message`, and otherwise their exchanges do.
    pub(super) fn suspect(
        &mut self,
        is_about_message: bool,
        unconfirmed: &[Unconfirmed],
        now: Instant,
    ) {
        if is_about_message {
            self.suspected = Some(now);
            self.suspects.extend(unconfirmed.iter().map(|sent| sent.id));
        } else {
            for sent in unconfirmed {
                self.exchanges.suspect(&sent.envelope.exchange);
            }
        }
    }

    /// Forgets the suspect messages if the relay has stopped retrying them, because it has parked them or its session has
    /// ended. If it sends those events later, they have new delivery IDs.
    pub(super) fn forget(&mut self, now: Instant) {
        if self.suspected.is_some_and(|at| now.saturating_duration_since(at) >= GONE) {
            self.suspected = None;
            self.suspects.clear();
        }
    }

    /// Ends every backoff, so that each failing destination is tried with its next message.
    pub(super) fn hurry(&mut self, now: Instant) {
        self.exchanges.hurry(now);
        self.in_doubt.hurry(now);
        self.nacks.clear();
    }

    /// Whether any message is suspected of having closed the channel.
    pub(super) fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Puts a message's destination in doubt, because the message was unconfirmed when a confirm on its channel timed out.
    pub(super) fn doubt(&mut self, envelope: &Envelope) {
        let name = name(envelope);
        self.proven.remove(&name);
        self.in_doubt.suspect(&name);
    }

    /// Records the outcome of a message on the shared channel, and returns the outcome to report to the relay. The two differ
    /// if the message was unroutable, but the sink will declare its queue again.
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

        if code == Some(NO_ROUTE)
            && let Some(created) = &mut self.created
            && let Some(queue) = created.on_no_route(envelope)
        {
            return Outcome::Returned(error::undeclared(envelope, &queue));
        }
        outcome
    }

    /// Records the result of a probe, and returns its message's outcome. `Outcome::Returned` makes the relay retry later.
    pub(super) fn tried(
        &mut self,
        id: DeliveryId,
        envelope: &Envelope,
        result: Probed,
        now: Instant,
    ) -> Outcome {
        let (outcome, has_timed_out) = match result {
            // A queue could not be created. That must not close the default exchange, which serves other queues too.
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

        // The broker has not rejected the exchange, so it exists and accepts messages.
        if let Some(created) = &mut self.created {
            created.add(envelope);
        }
        if self.probed.len() < MOST {
            self.probed.insert(Arc::clone(&envelope.exchange));
        }
        let was_closed = self.exchanges.open(&envelope.exchange);
        if was_closed {
            let exchange = &*envelope.exchange;
            tracing::info!(sink = self.sink, exchange, "exchange accepts messages");
        }
        if self.suspects.remove(&id) {
            self.suspected = Some(now);
        }

        if has_timed_out || !self.in_doubt.is_empty() {
            match &outcome {
                // A nack does not remove the doubt, because a queue without a majority also nacks some messages after a while.
                Outcome::Returned(failure) => {
                    self.in_doubt.close(&name(envelope), failure.clone(), now);
                }
                _ => self.prove(envelope),
            }
        }
        outcome
    }

    /// Removes the doubt about a destination, and remembers that it answers for as long as any other is in doubt.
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

    // These are the values of `may_probe`.
    const MAY_PROBE: bool = true;
    const PROBE_RUNNING: bool = false;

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
        let decision = |destinations: &Destinations, key, may_probe| {
            destinations.way(id, &to(key), may_probe, now)
        };
        assert!(matches!(decision(&destinations, "stuck", MAY_PROBE), Way::Open));

        // A confirm times out. Every destination now needs a probe, even a new one. The 0 counts earlier failed probes.
        destinations.doubt(&to("stuck"));
        destinations.doubt(&to("well"));
        for key in ["stuck", "well", "new"] {
            assert!(matches!(decision(&destinations, key, MAY_PROBE), Way::Try(0)));
            assert!(matches!(decision(&destinations, key, PROBE_RUNNING), Way::Wait));
        }

        // The probe of `stuck` times out, and that of `well` succeeds.
        let finish_probe = |destinations: &mut Destinations, key, result| {
            destinations.tried(id, &to(key), result, now)
        };
        finish_probe(&mut destinations, "stuck", Probed::Silent(Failure::transient("silent")));
        finish_probe(&mut destinations, "well", Probed::Takes(Outcome::Acknowledged));
        assert!(matches!(decision(&destinations, "stuck", MAY_PROBE), Way::Back(_)));
        assert!(matches!(decision(&destinations, "well", PROBE_RUNNING), Way::Open));
        assert!(matches!(decision(&destinations, "new", PROBE_RUNNING), Way::Wait));

        // A nack leaves `stuck` in doubt, and an ack ends the doubt for all destinations.
        let refused = Outcome::Returned(Failure::transient("nack"));
        finish_probe(&mut destinations, "stuck", Probed::Takes(refused));
        assert!(matches!(decision(&destinations, "stuck", MAY_PROBE), Way::Back(_)));
        finish_probe(&mut destinations, "stuck", Probed::Takes(Outcome::Acknowledged));
        for key in ["stuck", "well", "new"] {
            assert!(matches!(decision(&destinations, key, PROBE_RUNNING), Way::Open));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn while_an_exchange_fails_each_other_is_probed_once() {
        let mut destinations = Destinations::default();
        let now = Instant::now();
        let id = DeliveryId(1);
        let missing = Envelope { exchange: "missing".into(), ..to("k") };
        destinations.tried(id, &missing, Probed::Refuses(Failure::fixable("missing")), now);
        assert!(matches!(destinations.way(id, &to("k"), MAY_PROBE, now), Way::Try(0)));
        destinations.tried(id, &to("k"), Probed::Takes(Outcome::Acknowledged), now);
        assert!(matches!(destinations.way(id, &to("k"), PROBE_RUNNING, now), Way::Open));
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_to_an_exchange_goes_alone_if_that_may_have_to_be_created() {
        let text = "{source: {postgres: {url: x, slot: s}}, sinks: {s: {rabbitmq: {url: amqp://h, create: {}}}}}";
        let mut config = Config::parse(text, None, &|_| None).unwrap();
        let (_, SinkConfig::RabbitMq(sink)) = config.sinks.remove(0) else { panic!() };
        let mut destinations = Destinations::new("s", sink.create);
        let now = Instant::now();
        let id = DeliveryId(1);

        let decision =
            |destinations: &Destinations, may_probe| destinations.way(id, &to("k"), may_probe, now);
        assert!(matches!(decision(&destinations, MAY_PROBE), Way::Try(0)));
        assert!(matches!(decision(&destinations, PROBE_RUNNING), Way::Wait));

        let uncreated = Probed::Uncreated(Failure::fixable("not allowed"));
        destinations.tried(id, &to("k"), uncreated, now);
        assert!(matches!(decision(&destinations, MAY_PROBE), Way::Back(_)));

        destinations.tried(id, &to("k"), Probed::Takes(Outcome::Acknowledged), now);
        assert!(matches!(decision(&destinations, PROBE_RUNNING), Way::Open));
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_out_when_a_channel_was_closed_is_tried_alone() {
        let mut destinations = Destinations::default();
        let now = Instant::now();
        let sent = |id| Unconfirmed { id: DeliveryId(id), envelope: to("k"), at: now };
        let decision = |destinations: &Destinations, id| {
            destinations.way(DeliveryId(id), &to("k"), MAY_PROBE, now)
        };

        // The reply code blames message 1 or 2. Probing message 1 resolves only that one.
        let is_about_message = true;
        destinations.suspect(is_about_message, &[sent(1), sent(2)], now);
        assert!(matches!(decision(&destinations, 1), Way::Try(0)));
        assert!(matches!(decision(&destinations, 3), Way::Open), "it was not out");
        let poison = Outcome::Rejected(Failure::transient("large"));
        destinations.tried(DeliveryId(1), &to("k"), Probed::Takes(poison), now);
        assert!(matches!(decision(&destinations, 1), Way::Open));

        // Message 2 is never retried, so it stays a suspect until the timeout.
        assert!(matches!(decision(&destinations, 2), Way::Try(0)));
        destinations.forget(now + GONE / 2);
        assert!(destinations.has_suspects());
        destinations.forget(now + GONE);
        assert!(!destinations.has_suspects(), "it has been parked");

        // The reply code blames an exchange, so any message to it becomes a probe.
        let is_about_message = false;
        destinations.suspect(is_about_message, &[sent(2)], now);
        assert!(matches!(decision(&destinations, 3), Way::Try(0)), "to the same exchange");
        let missing = Probed::Refuses(Failure::fixable("missing"));
        destinations.tried(DeliveryId(3), &to("k"), missing, now);
        assert!(matches!(decision(&destinations, 3), Way::Back(_)));
    }
}
