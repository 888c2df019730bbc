//! Tracks which RabbitMQ destinations accept messages, so that the sink's state machine can decide
//! how to publish each one.
//!
//! RabbitMQ does not say which message has caused a problem on the shared channel:
//!
//! - It closes the channel because of one publish, without naming it. The reply code shows only
//!   whether a message or an exchange is at fault. Either all unconfirmed messages become
//!   *suspects*, or all their exchanges do.
//! - A quorum queue without a majority confirms nothing, and can delay other queues: RabbitMQ stops
//!   reading from a channel for a minute after its first message to such a queue. When confirms
//!   time out, the destinations of all unconfirmed messages therefore count as *unresponsive*.
//!   While any destination is unresponsive, others may have lost their majority too, so each must
//!   confirm a message on a separate channel before it may use the shared one.
//!
//! A publish probe shows whether a message or destination is really at fault. It also
//! [creates](super::create) a missing destination, if that is configured. An exchange or
//! destination is in [`Quarantine`] while it may be failing.
//!
//! This module does no I/O, and the caller supplies the time.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::CreateExchanges;
use pgoutbox_primitives::log;
use pgoutbox_routing::Destination;
use pgoutbox_sink::{DeliveryId, NO_ROUTE, Outcome};
use tokio::time::Instant;

use super::create::DeclaredDestinations;
use super::deleted_exchanges::DeletedExchanges;
use super::error;
use super::message::Envelope;
use super::nacks::NackThrottle;
use super::probe::PublishProbeResult;
use super::quarantine::{MAX_TRACKED_NAMES, PublishDecision, Quarantine, probe_or_wait};
use super::state::Unconfirmed;

/// The suspect messages are forgotten if none is added or probed for this long. It exceeds both the
/// relay's longest retry backoff and the longest probe.
const SUSPECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The health of a sink's exchanges and destinations.
#[derive(Debug, Default)]
pub(super) struct Destinations {
    sink: String,
    /// The messages that may have made the broker close the channel. Each is published as a probe.
    suspects: HashSet<DeliveryId, foldhash::fast::RandomState>,
    /// When a message was last added to `suspects`, or removed by a probe.
    suspects_changed_at: Option<Instant>,
    /// The exchanges that reject messages, or are suspected of it.
    quarantined_exchanges: Quarantine,
    /// The exchanges that have passed a probe. While any exchange is failing or suspected, every
    /// other must pass one first, because it might close the shared channel too.
    verified_exchanges: HashSet<Arc<str>, foldhash::fast::RandomState>,
    /// The destinations that count as unresponsive.
    unresponsive: Quarantine,
    /// Limits the rate of messages to destinations that have answered with a nack.
    nacks: NackThrottle,
    /// The destinations that are known to exist. It is `None` unless the sink is configured to
    /// create missing ones.
    created: Option<DeclaredDestinations>,
    /// The destinations that have answered a probe while another was unresponsive, and may use the
    /// shared channel.
    responsive_destinations: HashSet<Arc<str>, foldhash::fast::RandomState>,
    deleted_exchanges: DeletedExchanges,
}

impl Destinations {
    /// Creates a tracker without any known problem. With `create`, each new destination gets a
    /// probe, which creates it.
    pub(super) fn new(
        sink: &str,
        create: Option<CreateExchanges>,
        deleted_exchanges: DeletedExchanges,
    ) -> Self {
        let created = create.map(DeclaredDestinations::new);
        Self { sink: sink.to_owned(), created, deleted_exchanges, ..Self::default() }
    }

    /// Decides whether to publish a message normally, publish it as a probe, keep it waiting, or
    /// return it to the relay. `may_probe` is false while another probe is running.
    pub(super) fn decide(
        &self,
        id: DeliveryId,
        envelope: &Envelope,
        may_probe: bool,
        now: Instant,
    ) -> PublishDecision {
        match self.quarantined_exchanges.decide(&envelope.exchange, may_probe, now) {
            // A suspect message must stay off the shared channel, even if its exchange is healthy.
            PublishDecision::Publish | PublishDecision::Probe(_) if self.suspects.contains(&id) => {
                probe_or_wait(may_probe)
            }
            PublishDecision::Publish if self.needs_probe(envelope) => probe_or_wait(may_probe),
            PublishDecision::Publish if self.unresponsive.is_empty() => PublishDecision::Publish,
            // The exchange is healthy, but some destination is unresponsive. This one needs a probe
            // unless it has answered one.
            PublishDecision::Publish => {
                let name = destination_name(envelope);
                match self.unresponsive.decide(&name, may_probe, now) {
                    PublishDecision::Publish if !self.responsive_destinations.contains(&name) => {
                        probe_or_wait(may_probe)
                    }
                    decision => decision,
                }
            }
            decision => decision,
        }
    }

    /// Whether the message's destination may have to be created, or its exchange has to be
    /// verified.
    fn needs_probe(&self, envelope: &Envelope) -> bool {
        let may_be_missing =
            self.created.as_ref().is_some_and(|created| !created.contains(envelope));
        // `verified_exchanges` holds at most `MAX_TRACKED_NAMES`, to bound its memory. Stop
        // verifying once it is full, because a passed probe could not be recorded, and
        // every message to a further exchange would become a probe.
        let must_verify_exchanges = !self.quarantined_exchanges.is_empty()
            && self.verified_exchanges.len() < MAX_TRACKED_NAMES;
        may_be_missing
            || (must_verify_exchanges && !self.verified_exchanges.contains(&envelope.exchange))
    }

    /// Returns whether a message that [`Self::decide`] has cleared for the shared channel is within
    /// its destination's [rate limit](super::nacks). Returning `true` uses up the destination's
    /// allowance.
    pub(super) fn admit(&mut self, envelope: &Envelope, now: Instant) -> bool {
        self.nacks.admit(envelope, now)
    }

    /// Records that RabbitMQ has closed the shared channel. The `unconfirmed` messages become
    /// suspects if the reply code `is_about_message`, and otherwise their exchanges do.
    pub(super) fn on_channel_closed(
        &mut self,
        is_about_message: bool,
        unconfirmed: &[Unconfirmed],
        now: Instant,
    ) {
        if is_about_message {
            self.suspects_changed_at = Some(now);
            self.suspects.extend(unconfirmed.iter().map(|sent| sent.id));
        } else {
            for sent in unconfirmed {
                self.quarantined_exchanges.suspect(&sent.envelope.exchange);
            }
        }
    }

    /// Forgets the suspect messages after `SUSPECT_TIMEOUT` without a change. By then the relay has
    /// stopped retrying them, because it has parked them or its session has ended. No probe
    /// would ever remove these entries, since the events get new delivery IDs if they are sent
    /// later.
    pub(super) fn expire_suspects(&mut self, now: Instant) {
        if self
            .suspects_changed_at
            .is_some_and(|at| now.saturating_duration_since(at) >= SUSPECT_TIMEOUT)
        {
            self.suspects_changed_at = None;
            self.suspects.clear();
        }
    }

    /// Ends every backoff, so that each failing destination is tried with its next message.
    pub(super) fn end_backoffs(&mut self, now: Instant) {
        self.quarantined_exchanges.end_backoffs(now);
        self.unresponsive.end_backoffs(now);
        self.nacks.clear();
    }

    /// Marks a message's destination as unresponsive, because the message was unconfirmed when a
    /// confirm on its channel timed out.
    pub(super) fn on_confirm_timeout(&mut self, envelope: &Envelope) {
        let name = destination_name(envelope);
        self.responsive_destinations.remove(&name);
        self.unresponsive.suspect(&name);
    }

    /// Records the outcome of a message on the shared channel, and returns the outcome to report to
    /// the relay. The two differ if the message was unroutable, but the sink will declare its
    /// queue again.
    pub(super) fn on_confirmed(
        &mut self,
        envelope: &Envelope,
        outcome: Outcome,
        now: Instant,
    ) -> Outcome {
        self.record_delivery(envelope, &outcome);
        let code =
            if let Outcome::Returned(failure) = &outcome { failure.error_code() } else { None };
        if code == Some("nack") {
            self.nacks.on_nack(envelope, now);
            return outcome;
        }
        // Any answer but a nack lifts the destination's rate limit.
        self.nacks.on_other_outcome(envelope);

        // The message was unroutable although a configured queue should have received it.
        // `on_no_route` forgets that the destination exists, so the retry becomes a probe, which
        // declares the queue again.
        if code == Some(NO_ROUTE)
            && let Some(created) = &mut self.created
            && let Some(queue) = created.on_no_route(envelope)
        {
            return Outcome::Returned(error::missing_queue_failure(envelope, &queue));
        }
        outcome
    }

    /// Records the result of a probe, and returns its message's outcome.
    pub(super) fn on_probed(
        &mut self,
        id: DeliveryId,
        envelope: &Envelope,
        result: PublishProbeResult,
        now: Instant,
    ) -> Outcome {
        let (outcome, has_timed_out) = match result {
            // The default exchange routes directly to queues. If one of them could not be created,
            // the exchange must stay usable for the others.
            PublishProbeResult::CreationFailed(failure) if envelope.exchange.is_empty() => {
                return Outcome::Returned(failure);
            }
            PublishProbeResult::ExchangeRejects(failure)
            | PublishProbeResult::CreationFailed(failure) => {
                self.quarantined_exchanges.mark_failing(&envelope.exchange, failure.clone(), now);
                return Outcome::Returned(failure);
            }
            PublishProbeResult::TimedOut(failure) => (Outcome::Returned(failure), true),
            // The exchange works, but this message's own outcome can still be a failure, such as a
            // nack.
            PublishProbeResult::ExchangeAccepts(outcome) => (outcome, false),
        };

        self.record_delivery(envelope, &outcome);
        // The broker has not rejected the exchange, so it exists and accepts messages.
        if let Some(created) = &mut self.created {
            created.add(envelope);
        }
        if self.verified_exchanges.len() < MAX_TRACKED_NAMES {
            self.verified_exchanges.insert(Arc::clone(&envelope.exchange));
        }
        let was_failing = self.quarantined_exchanges.release(&envelope.exchange);
        if was_failing {
            let exchange = &*envelope.exchange;
            log::info!(sink = self.sink, exchange, "exchange accepts messages");
        }
        if self.suspects.remove(&id) {
            self.suspects_changed_at = Some(now);
        }

        // A timeout makes this destination unresponsive. Other results matter only while some
        // destination is unresponsive.
        if has_timed_out || !self.unresponsive.is_empty() {
            match &outcome {
                // A nack does not count as a response, because a queue without a majority also
                // nacks some messages after a while.
                Outcome::Returned(failure) => {
                    self.unresponsive.mark_failing(
                        &destination_name(envelope),
                        failure.clone(),
                        now,
                    );
                }
                _ => self.mark_responsive(envelope),
            }
        }
        outcome
    }

    /// Notes an exchange that has received an event. That matters only if the sink may create it
    /// again.
    fn record_delivery(&self, envelope: &Envelope, outcome: &Outcome) {
        if self.created.is_some() && matches!(outcome, Outcome::Acknowledged) {
            self.deleted_exchanges.on_delivered(&envelope.exchange);
        }
    }

    fn mark_responsive(&mut self, envelope: &Envelope) {
        let name = destination_name(envelope);
        self.unresponsive.release(&name);
        // The set is obsolete once nothing is unresponsive. A full set is cleared too, which only
        // costs further probes.
        if self.unresponsive.is_empty() || self.responsive_destinations.len() >= MAX_TRACKED_NAMES {
            self.responsive_destinations.clear();
        }
        if !self.unresponsive.is_empty() {
            self.responsive_destinations.insert(name);
        }
    }
}

pub(super) fn destination_name(envelope: &Envelope) -> Arc<str> {
    let Envelope { exchange, routing_key, .. } = envelope;
    let exchange = Arc::clone(exchange);
    let routing_key = Arc::clone(routing_key);
    Destination::Exchange { exchange, routing_key }.name().into()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use pgoutbox_config::{Config, SinkConfig};
    use pgoutbox_primitives::failure::Failure;
    use pgoutbox_sink::Lane;

    use super::*;

    // These are the values of `may_probe`.
    const MAY_PROBE: bool = true;
    const PROBE_RUNNING: bool = false;

    /// Returns an envelope for the exchange `x`. The message ID is empty, because no decision
    /// depends on it.
    fn envelope_to(routing_key: &str) -> Envelope {
        let exchange = Arc::from("x");
        let routing_key = Arc::from(routing_key);
        Envelope { exchange, routing_key, message_id: Bytes::new() }
    }

    #[tokio::test(start_paused = true)]
    async fn while_a_destination_is_unresponsive_every_other_must_pass_a_probe() {
        let mut destinations = Destinations::default();
        let now = Instant::now();
        let id = DeliveryId(1);
        let decision = |destinations: &Destinations, key, may_probe| {
            destinations.decide(id, &envelope_to(key), may_probe, now)
        };
        assert!(matches!(decision(&destinations, "stuck", MAY_PROBE), PublishDecision::Publish));

        // A confirm times out. Every destination now needs a probe, even a new one. The 0 counts
        // earlier failed probes.
        destinations.on_confirm_timeout(&envelope_to("stuck"));
        destinations.on_confirm_timeout(&envelope_to("well"));
        for key in ["stuck", "well", "new"] {
            assert!(matches!(decision(&destinations, key, MAY_PROBE), PublishDecision::Probe(0)));
            assert!(matches!(
                decision(&destinations, key, PROBE_RUNNING),
                PublishDecision::WaitForProbe
            ));
        }

        // The probe of `stuck` times out, and that of `well` succeeds.
        let finish_probe = |destinations: &mut Destinations, key, result| {
            destinations.on_probed(id, &envelope_to(key), result, now)
        };
        finish_probe(
            &mut destinations,
            "stuck",
            PublishProbeResult::TimedOut(Failure::transient("silent")),
        );
        finish_probe(
            &mut destinations,
            "well",
            PublishProbeResult::ExchangeAccepts(Outcome::Acknowledged),
        );
        assert!(matches!(
            decision(&destinations, "stuck", MAY_PROBE),
            PublishDecision::ReturnToRelay(_)
        ));
        assert!(matches!(decision(&destinations, "well", PROBE_RUNNING), PublishDecision::Publish));
        assert!(matches!(
            decision(&destinations, "new", PROBE_RUNNING),
            PublishDecision::WaitForProbe
        ));

        // A nack leaves `stuck` unresponsive, and an ack ends the probing of all destinations.
        let refused = Outcome::Returned(Failure::transient("nack"));
        finish_probe(&mut destinations, "stuck", PublishProbeResult::ExchangeAccepts(refused));
        assert!(matches!(
            decision(&destinations, "stuck", MAY_PROBE),
            PublishDecision::ReturnToRelay(_)
        ));
        finish_probe(
            &mut destinations,
            "stuck",
            PublishProbeResult::ExchangeAccepts(Outcome::Acknowledged),
        );
        for key in ["stuck", "well", "new"] {
            assert!(matches!(
                decision(&destinations, key, PROBE_RUNNING),
                PublishDecision::Publish
            ));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn while_an_exchange_fails_each_other_is_probed_once() {
        let mut destinations = Destinations::default();
        let now = Instant::now();
        let id = DeliveryId(1);
        let missing = Envelope { exchange: "missing".into(), ..envelope_to("k") };
        destinations.on_probed(
            id,
            &missing,
            PublishProbeResult::ExchangeRejects(Failure::fixable("missing")),
            now,
        );
        // The healthy exchange `x` now needs a probe too, and may use the shared channel once it
        // has passed.
        assert!(matches!(
            destinations.decide(id, &envelope_to("k"), MAY_PROBE, now),
            PublishDecision::Probe(0)
        ));
        destinations.on_probed(
            id,
            &envelope_to("k"),
            PublishProbeResult::ExchangeAccepts(Outcome::Acknowledged),
            now,
        );
        assert!(matches!(
            destinations.decide(id, &envelope_to("k"), PROBE_RUNNING, now),
            PublishDecision::Publish
        ));
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_is_a_probe_until_its_exchange_is_known_to_exist() {
        // Only `create: {}` matters, which turns on the creation of exchanges. The text comes from
        // no file, and refers to no environment variables.
        let text = "{source: {postgres: {url: x, slot: s}}, sinks: {s: {rabbitmq: {url: amqp://h, create: {}}}}}";
        let file = None;
        let mut config = Config::parse(text, file, /* env */ &|_| None).unwrap();
        let (_, SinkConfig::RabbitMq(sink)) = config.sinks.remove(0) else { panic!() };
        let mut destinations = Destinations::new("s", sink.create, DeletedExchanges::default());
        let now = Instant::now();
        let id = DeliveryId(1);

        let decision = |destinations: &Destinations, may_probe| {
            destinations.decide(id, &envelope_to("k"), may_probe, now)
        };
        assert!(matches!(decision(&destinations, MAY_PROBE), PublishDecision::Probe(0)));
        assert!(matches!(decision(&destinations, PROBE_RUNNING), PublishDecision::WaitForProbe));

        let uncreated = PublishProbeResult::CreationFailed(Failure::fixable("not allowed"));
        destinations.on_probed(id, &envelope_to("k"), uncreated, now);
        assert!(matches!(decision(&destinations, MAY_PROBE), PublishDecision::ReturnToRelay(_)));

        destinations.on_probed(
            id,
            &envelope_to("k"),
            PublishProbeResult::ExchangeAccepts(Outcome::Acknowledged),
            now,
        );
        assert!(matches!(decision(&destinations, PROBE_RUNNING), PublishDecision::Publish));
    }

    #[tokio::test(start_paused = true)]
    async fn a_closed_channel_leads_to_probes_of_the_unconfirmed_messages_or_their_exchanges() {
        let mut destinations = Destinations::default();
        let now = Instant::now();
        let sent = |id| Unconfirmed {
            id: DeliveryId(id),
            lane: Lane(id),
            envelope: envelope_to("k"),
            delay: None,
            published_at: now,
        };
        let decision = |destinations: &Destinations, id| {
            destinations.decide(DeliveryId(id), &envelope_to("k"), MAY_PROBE, now)
        };

        // The reply code blames message 1 or 2, but not 3, which was not "out", that is, in flight.
        // Probing message 1 resolves only that one.
        let is_about_message = true;
        destinations.on_channel_closed(is_about_message, &[sent(1), sent(2)], now);
        assert!(matches!(decision(&destinations, 1), PublishDecision::Probe(0)));
        assert!(matches!(decision(&destinations, 3), PublishDecision::Publish), "it was not out");
        let poison = Outcome::Rejected(Failure::transient("large"));
        destinations.on_probed(
            DeliveryId(1),
            &envelope_to("k"),
            PublishProbeResult::ExchangeAccepts(poison),
            now,
        );
        assert!(matches!(decision(&destinations, 1), PublishDecision::Publish));

        // Message 2 is never retried, so it stays a suspect until the timeout.
        assert!(matches!(decision(&destinations, 2), PublishDecision::Probe(0)));
        destinations.expire_suspects(now + SUSPECT_TIMEOUT / 2);
        assert!(!destinations.suspects.is_empty());
        destinations.expire_suspects(now + SUSPECT_TIMEOUT);
        assert!(destinations.suspects.is_empty(), "it has been parked");

        // The reply code blames an exchange, so any message to it becomes a probe.
        let is_about_message = false;
        destinations.on_channel_closed(is_about_message, &[sent(2)], now);
        assert!(
            matches!(decision(&destinations, 3), PublishDecision::Probe(0)),
            "to the same exchange"
        );
        let missing = PublishProbeResult::ExchangeRejects(Failure::fixable("missing"));
        destinations.on_probed(DeliveryId(3), &envelope_to("k"), missing, now);
        assert!(matches!(decision(&destinations, 3), PublishDecision::ReturnToRelay(_)));
    }
}
