//! Reads past a full window during an outage, to find out whether a destination further on accepts
//! events.
//!
//! Nothing that is read here is numbered or confirmed, and most events are discarded. A few per
//! destination are sent as lookahead probes, which this file simply calls probes. A probe is always
//! the first undelivered event of its ordering key, so it cannot overtake anything.
//!
//! Any acknowledgement shows that a destination works, which ends the outage and the session. The
//! next session reads again from the confirmed position, and parks what is still undeliverable, to
//! make room for the events that can be delivered.
//!
//! Intake starts the lookahead, and passes it each event that it reads from then on.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use pgoutbox_outbox::Place;
use pgoutbox_primitives::log::debug;
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::window::WindowReservation;
use pgoutbox_routing::{Destination, Routed, RoutedEvent, SinkIndex};
use pgoutbox_sink::Lane;
use tokio::time::Instant;

use super::context::Context;
use super::dispatch::SinkDispatcher;
use super::parking::{Parker, table_wide_key, unroutable_key};
use super::unsettled::{Origin, Unsettled};

/// Reading pauses while this many probes are outstanding.
const MAX_OUTSTANDING_PROBES: usize = 64;
/// Each [`FailureDomain`] gets this many probes per [`PROBE_INTERVAL`]. One is not enough, because
/// a working destination would also reject an invalid event.
const PROBES_PER_DOMAIN: u8 = 3;
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// At most this many rejected probes are kept for a retry. It is below [`MAX_OUTSTANDING_PROBES`],
/// so that retries alone never pause reading.
const MAX_RETRIES: usize = 32;
/// Reading stops once this many ordering keys have been seen, which bounds their memory.
const MAX_KEYS: usize = 200_000;
/// If the window's memory is used up and the source has sent nothing for this long, the source is
/// assumed to be waiting for that memory.
const STARVED_AFTER: Duration = Duration::from_secs(2);

/// What one probe tests, because it can fail on its own: a destination of a sink or,
/// for Kafka, one partition of it.
type FailureDomain = (SinkIndex, Destination, Option<Lane>);

#[derive(Debug)]
pub(super) struct Lookahead {
    /// The sink and ordering key of every event that was read. The sink is `None` for an event
    /// without a route.
    seen_keys: HashSet<(Option<SinkIndex>, u64)>,
    /// How many probes each [`FailureDomain`] has been sent in the current interval.
    probes_per_domain: HashMap<FailureDomain, u8>,
    /// At most one rejected probe per failure domain, which is sent again in the next interval. A
    /// later event of the same key cannot take its place, because that would overtake it.
    /// Without retries, a failure domain whose events all have one key could therefore be
    /// probed only once.
    retries: Vec<(FailureDomain, Unsettled)>,
    interval_started_at: Instant,
    /// How many probes are queued or in flight. The count is exact after a tick, and an upper
    /// bound between ticks.
    outstanding_probes: usize,
    /// How many more events may be read. It starts at the limit on parked events. To reach a
    /// healthy destination, the next session must park all the events before it, so finding
    /// one beyond that limit would be of no use.
    events_left: u64,
    last_read_at: Instant,
}

impl Lookahead {
    pub(super) fn new(cx: &Context<'_>) -> Self {
        Self {
            seen_keys: HashSet::new(),
            probes_per_domain: HashMap::new(),
            retries: Vec::new(),
            interval_started_at: cx.now.instant,
            outstanding_probes: 0,
            events_left: cx.pipeline.limits.parked.events,
            last_read_at: cx.now.instant,
        }
    }

    /// Whether the core should take more events from the source, which it should until one of the
    /// lookahead's limits is reached.
    pub(super) fn wants_changes(&self) -> bool {
        self.events_left > 0
            && self.seen_keys.len() < MAX_KEYS
            && self.outstanding_probes < MAX_OUTSTANDING_PROBES
    }

    /// Whether the lookahead wants to read on, but the source seems to be waiting for window
    /// memory.
    pub(super) fn is_starved(&self, cx: &Context<'_>) -> bool {
        self.wants_changes()
            && cx.pipeline.is_out_of_memory()
            && cx.now.instant >= self.last_read_at + STARVED_AFTER
    }

    /// Stops reading, because the source has halted. Rejected probes are still retried.
    pub(super) fn stop_reading(&mut self) {
        self.events_left = 0;
    }

    /// Keeps the probes that were `rejected` since the last tick, and retries the kept ones when a
    /// new interval starts.
    pub(super) fn on_tick(
        &mut self,
        cx: &mut Context<'_>,
        parker: &Parker,
        rejected: Vec<Unsettled>,
    ) {
        self.outstanding_probes =
            cx.pipeline.dispatch.sinks().map(SinkDispatcher::lookahead_probe_count).sum();
        for probe in rejected {
            let domain = failure_domain_of(cx, &probe.event);
            let has_retry = self.retries.iter().any(|(known_domain, _)| *known_domain == domain);
            if self.retries.len() < MAX_RETRIES && !has_retry {
                let destination = probe.event.destination.name();
                debug!(%destination, "a probe was rejected, and will be retried");
                self.retries.push((domain, probe));
            }
        }
        // The kept probes occupy window memory, which the source needs in order to read on.
        if self.is_starved(cx) {
            self.retries.clear();
        }

        if cx.now.instant >= self.interval_started_at + PROBE_INTERVAL.min(sabotage::max_wait()) {
            self.probes_per_domain.clear();
            self.interval_started_at = cx.now.instant;
            for (domain, probe) in std::mem::take(&mut self.retries) {
                if is_unblocked(cx, parker, &probe.event, probe.place)
                    && self.try_reserve_probe(cx, &probe.event)
                {
                    cx.send(probe);
                } else {
                    self.retries.push((domain, probe));
                }
            }
        }
    }

    /// Records the event's key, and sends the event as a probe if that is safe and its failure
    /// domain is due for one.
    pub(super) fn on_event(
        &mut self,
        cx: &mut Context<'_>,
        parker: &Parker,
        routed: Routed,
        place: Place,
        reservation: &WindowReservation,
    ) {
        self.events_left = self.events_left.saturating_sub(1);
        self.last_read_at = cx.now.instant;
        match routed {
            Routed::Deliver(event) => {
                let is_first_of_key =
                    !self.follows_seen_event(&event) && is_unblocked(cx, parker, &event, place);
                if let Some(key) = event.ordering_key {
                    self.seen_keys.insert((Some(event.sink), key));
                }
                if is_first_of_key && self.try_reserve_probe(cx, &event) {
                    cx.send(Unsettled::new(
                        event,
                        place,
                        Origin::LookaheadProbe,
                        reservation.clone(),
                    ));
                }
            }
            Routed::Undeliverable(event) => {
                // The event cannot be sent, but later events of its key must not overtake it.
                if let Some(key) = unroutable_key(&event) {
                    self.seen_keys.insert((event.sink, key));
                }
            }
            Routed::Dropped(..) | Routed::Unmatched(_) => {}
        }
    }

    /// Whether the lookahead has already read an event that must be delivered before this one. That
    /// is an event with the same ordering key, or with the table-wide key of this event's table.
    /// Its sink is either the same, or unknown because it could not be routed.
    fn follows_seen_event(&self, event: &RoutedEvent) -> bool {
        let mut keys = [event.ordering_key, Some(table_wide_key(event))].into_iter().flatten();
        keys.any(|key| {
            self.seen_keys.contains(&(None, key))
                || self.seen_keys.contains(&(Some(event.sink), key))
        })
    }

    /// Counts a probe if the sink is reachable and the event's failure domain has one left in this
    /// interval. Returns whether it did.
    fn try_reserve_probe(&mut self, cx: &mut Context<'_>, event: &RoutedEvent) -> bool {
        if cx.pipeline.dispatch.sink_mut(event.sink).is_unreachable() {
            return false;
        }
        let sent = self.probes_per_domain.entry(failure_domain_of(cx, event)).or_default();
        if *sent == PROBES_PER_DOMAIN {
            return false;
        }
        *sent += 1;
        self.outstanding_probes += 1;
        true
    }
}

fn failure_domain_of(cx: &mut Context<'_>, event: &RoutedEvent) -> FailureDomain {
    let partition = cx.pipeline.dispatch.sink_mut(event.sink).partition(event);
    (event.sink, event.destination.clone(), partition)
}

/// Whether the event can be sent without overtaking one that waits elsewhere in the core.
///
/// That is the case if neither its key nor its destination is blocked, and no resend delays any
/// live event.
fn is_unblocked(cx: &Context<'_>, parker: &Parker, event: &RoutedEvent, place: Place) -> bool {
    parker.blocking_group(event, place).is_none() && cx.resend_watch.delayed_count() == 0
}
