//! All sinks of a relay, each with the events that are queued for it or in flight.

mod batching;
mod blocked;
mod breakers;
mod limit;
mod slots;
mod rate;
mod returned;
mod spans;
mod outgoing;

use std::slice;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::time::Instant;

pub(super) use self::batching::Load;
pub(super) use self::outgoing::{Outcomes, Outgoing};
use self::rate::Rate;
use self::spans::SinkSpans;
use super::interface::Now;
use super::recorder::Recorder;
use crate::config::RouteConfig;
use crate::primitives::metrics::SinkMetrics;
use crate::primitives::span::SpanQueue;
use crate::relay::report::board::Board;
use crate::relay::report::journal::Journal;
use crate::relay::report::state::SinkStatus;
use crate::routing::{Router, SinkIndex};
use crate::sink::{Mailbox, Recoveries, Sink};

#[derive(Debug)]
pub struct Dispatch {
    sinks: Vec<Outgoing>,
    /// Events per second and sink.
    max_rate: Option<usize>,
    journal: Journal,
    jitter: SmallRng,
}

impl Dispatch {
    /// `seed` determines the jitter of retries.
    pub fn new(max_rate: Option<usize>, journal: Journal, seed: u64) -> Self {
        Self { sinks: Vec::new(), max_rate, journal, jitter: SmallRng::seed_from_u64(seed) }
    }

    pub fn add_sink(
        &mut self,
        name: String,
        sink: Sink,
        mailbox: Mailbox,
        metrics: SinkMetrics,
        now: Instant,
    ) {
        // A configuration has no more sinks than a byte can number.
        let index = SinkIndex(u8::try_from(self.sinks.len()).unwrap_or(u8::MAX));
        let rate = self.max_rate.map(|rate| Rate::new(rate, now));
        let board = Board::new(self.journal.clone(), now);
        self.sinks.push(Outgoing::new(index, name, sink, mailbox, metrics, rate, board));
    }

    /// Enables [adaptive batching](batching) for the sink that was added last.
    pub fn batch_adaptively(&mut self, max_delay: Duration) {
        self.sinks.last_mut().into_iter().for_each(|it| it.batch_adaptively(max_delay));
    }

    /// Records spans for the sink that was added last. `system` is its `messaging.system`.
    pub fn record_spans(&mut self, queue: SpanQueue, system: &'static str, routes: &[RouteConfig]) {
        if let Some(sink) = self.sinks.last_mut() {
            let templates =
                routes.iter().map(|it| it.target.template_with_id().map(Into::into)).collect();
            sink.spans = Some(SinkSpans { queue, system, templates });
        }
    }

    pub fn into_sinks(self) -> impl Iterator<Item = Sink> {
        self.sinks.into_iter().map(|outgoing| outgoing.sink)
    }

    pub fn statuses(&self) -> Vec<SinkStatus> {
        self.sinks().map(Outgoing::idle_status).collect()
    }

    /// Applies changed partition counts. Only between a drained session and one that starts at the stored position.
    pub fn take_new_lanes(&mut self) {
        self.sinks_mut().for_each(|outgoing| outgoing.sink.take_new_lanes());
    }

    pub(super) fn has_new_lanes(&self) -> bool {
        self.sinks().any(|outgoing| outgoing.sink.has_new_lanes())
    }

    pub(super) fn set_unconfirmed_age(&mut self, age: Duration) {
        for outgoing in self.sinks_mut() {
            outgoing.sink.set_unconfirmed_age(age);
        }
    }

    /// Forgets the events of the previous session.
    pub(super) fn begin_session(&mut self, recoveries: &Recoveries) {
        self.sinks_mut().for_each(|it| it.sink.set_recoveries(recoveries));
        self.sinks_mut().for_each(Outgoing::begin_session);
    }

    pub(super) fn sinks(&self) -> slice::Iter<'_, Outgoing> {
        self.sinks.iter()
    }

    pub(super) fn sinks_mut(&mut self) -> slice::IterMut<'_, Outgoing> {
        self.sinks.iter_mut()
    }

    #[expect(clippy::indexing_slicing, reason = "the router has its sinks from the same list")]
    pub(super) fn sink_mut(&mut self, sink: SinkIndex) -> &mut Outgoing {
        &mut self.sinks[usize::from(sink.0)]
    }

    /// The indexes of all sinks, without borrowing them.
    pub(super) fn indexes(&self) -> impl Iterator<Item = SinkIndex> + use<> {
        (0..=u8::MAX).take(self.sinks.len()).map(SinkIndex)
    }

    pub(super) fn name(&self, sink: SinkIndex) -> Option<String> {
        self.sinks.get(usize::from(sink.0)).map(|outgoing| outgoing.name.clone())
    }

    pub(super) fn is_any_reachable(&self) -> bool {
        self.sinks().any(|outgoing| !outgoing.is_away())
    }

    pub(super) fn unsettled(&self) -> usize {
        self.sinks().map(Outgoing::unsettled).sum()
    }

    /// Empties the mailboxes, and adds to `outcomes` what concerns other parts.
    pub(super) fn collect_reports(
        &mut self,
        router: &Router,
        outcomes: &mut Outcomes,
        receipts: &mut Recorder,
        now: Now,
    ) {
        for outgoing in &mut self.sinks {
            outgoing.take_reports(router, outcomes, receipts, now, &mut self.jitter);
        }
    }

    /// Hands the sinks all that they may take. Returns when a backoff, batching or the rate limit next releases an event.
    pub(super) fn flush(&mut self, load: Load, now: Instant) -> Option<Instant> {
        self.sinks_mut().for_each(|outgoing| outgoing.dispatch(load, now));
        self.sinks().filter_map(Outgoing::next_due).min()
    }

    /// Updates the per-destination figures of the web UI, which are counted only while it is open.
    pub(super) fn publish_traffic(&mut self, now: Instant) {
        if self.journal.is_watched() {
            let traffic = self.sinks_mut().flat_map(|outgoing| outgoing.traffic(now)).collect();
            self.journal.show_traffic(traffic);
        } else {
            self.sinks_mut().for_each(Outgoing::is_unwatched);
        }
    }
}
