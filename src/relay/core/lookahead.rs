//! Reads past a full window during an outage, to find out whether a destination further on accepts events.
//!
//! Nothing that is read here is kept, numbered or confirmed. A few events per destination are sent as *probes*, each the
//! first outstanding event of its ordering key, so they cannot overtake anything. Any acknowledgement ends the outage and
//! the session. The next session reads again from the confirmed position, and parks what is still undeliverable.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;

use super::context::Context;
use super::dispatch::Outgoing;
use super::parking::{Parker, prefix_key, unroutable_key};
use super::unsettled::{Origin, Unsettled};
use crate::outbox::Place;
use crate::primitives::sabotage;
use crate::primitives::window::Share;
use crate::routing::{Destination, Routed, RoutedEvent, SinkIndex};
use crate::sink::Lane;

/// Reading pauses while this many probes are outstanding.
const MAX_PROBES: usize = 64;
/// Probes per destination and [`PROBE_INTERVAL`]. One is not enough, because the event itself may be rejected.
const PROBES_PER_TARGET: u8 = 3;
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// Rejected probes that are kept for a retry. Below [`MAX_PROBES`], so that the retries do not stop reading.
const MAX_RETRIES: usize = 32;
/// Bounds the memory for ordering keys to about 4 MiB.
const MAX_KEYS: usize = 200_000;
/// A source that sends nothing for this long, with the window's memory in use, is waiting for that memory.
const STARVED_AFTER: Duration = Duration::from_secs(2);

/// What can fail on its own.
type Target = (SinkIndex, Destination, Option<Lane>);

#[derive(Debug)]
pub(super) struct Lookahead {
    /// Keys with an event that was passed over. Without a sink: an event that has no route.
    keys: HashSet<(Option<SinkIndex>, u64)>,
    /// Probes since `counted_since`.
    targets: HashMap<Target, u8>,
    /// One rejected probe per target. Its key allows no other probe, and the target may have no other key.
    retries: Vec<(Target, Unsettled)>,
    counted_since: Instant,
    /// Exact after a tick, and an upper bound otherwise.
    probes: usize,
    /// An event further ahead than the store's capacity could not be reached by parking.
    events_left: u64,
    read_at: Instant,
}

impl Lookahead {
    pub(super) fn new(cx: &Context<'_>) -> Self {
        Self {
            keys: HashSet::new(),
            targets: HashMap::new(),
            retries: Vec::new(),
            counted_since: cx.now.instant,
            probes: 0,
            events_left: cx.pipeline.limits.parked.events,
            read_at: cx.now.instant,
        }
    }

    pub(super) fn wants_changes(&self) -> bool {
        self.events_left > 0 && self.keys.len() < MAX_KEYS && self.probes < MAX_PROBES
    }

    pub(super) fn is_starved(&self, cx: &Context<'_>) -> bool {
        self.wants_changes()
            && cx.pipeline.is_out_of_memory()
            && cx.now.instant >= self.read_at + STARVED_AFTER
    }

    /// The source cannot read any further.
    pub(super) fn finish(&mut self) {
        self.events_left = 0;
    }

    pub(super) fn on_tick(
        &mut self,
        cx: &mut Context<'_>,
        parker: &Parker,
        rejected: Vec<Unsettled>,
    ) {
        self.probes = cx.pipeline.dispatch.sinks().map(Outgoing::probes).sum();
        for probe in rejected {
            let target = target_of(cx, &probe.event);
            if self.retries.len() < MAX_RETRIES && self.retries.iter().all(|it| it.0 != target) {
                let destination = probe.event.destination.name();
                debug!(%destination, "a probe was rejected, and will be retried");
                self.retries.push((target, probe));
            }
        }
        if self.is_starved(cx) {
            self.retries.clear();
        }
        if cx.now.instant >= self.counted_since + PROBE_INTERVAL.min(sabotage::max_wait()) {
            self.targets.clear();
            self.counted_since = cx.now.instant;
            for (target, probe) in std::mem::take(&mut self.retries) {
                if is_unblocked(cx, parker, &probe.event, probe.place)
                    && self.take_probe(cx, &probe.event)
                {
                    cx.send(probe);
                } else {
                    self.retries.push((target, probe));
                }
            }
        }
    }

    pub(super) fn on_event(
        &mut self,
        cx: &mut Context<'_>,
        parker: &Parker,
        routed: Routed,
        place: Place,
        share: &Share,
    ) {
        self.events_left = self.events_left.saturating_sub(1);
        self.read_at = cx.now.instant;
        match routed {
            Routed::Deliver(event) => {
                let is_first =
                    !self.follows_passed_event(&event) && is_unblocked(cx, parker, &event, place);
                self.keys.extend(event.ordering_key.map(|key| (Some(event.sink), key)));
                if is_first && self.take_probe(cx, &event) {
                    cx.send(Unsettled::new(event, place, Origin::Probe, share.clone()));
                }
            }
            Routed::Undeliverable(event) => {
                self.keys.extend(unroutable_key(&event).map(|key| (event.sink, key)));
            }
            Routed::Dropped(..) | Routed::Unmatched(_) => {}
        }
    }

    fn follows_passed_event(&self, event: &RoutedEvent) -> bool {
        let keys = [event.ordering_key, prefix_key(event)].into_iter().flatten();
        keys.flat_map(|key| [(None, key), (Some(event.sink), key)])
            .any(|key| self.keys.contains(&key))
    }

    /// Counts a probe to the event's destination, if one is due.
    fn take_probe(&mut self, cx: &mut Context<'_>, event: &RoutedEvent) -> bool {
        if cx.pipeline.dispatch.sink_mut(event.sink).is_away() {
            return false;
        }
        let sent = self.targets.entry(target_of(cx, event)).or_default();
        if *sent == PROBES_PER_TARGET {
            return false;
        }
        *sent += 1;
        self.probes += 1;
        true
    }
}

fn target_of(cx: &mut Context<'_>, event: &RoutedEvent) -> Target {
    let partition = cx.pipeline.dispatch.sink_mut(event.sink).partition(event);
    (event.sink, event.destination.clone(), partition)
}

/// Whether no event that is parked, or held for a resend, must precede it.
fn is_unblocked(cx: &Context<'_>, parker: &Parker, event: &RoutedEvent, place: Place) -> bool {
    parker.blocking_group(event, place).is_none() && cx.resending.held() == 0
}
