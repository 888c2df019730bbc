//! Owns all sinks of a relay, each with the events that are queued for it or in flight.
//!
//! Every sink is wrapped in a [`SinkDispatcher`], which decides when its events are sent. The sinks
//! are added once, at startup, and outlive a session. The core then calls [`Dispatch::flush`] to
//! send queued events, and [`Dispatch::collect_updates`] to learn their outcomes.
//!
//! This folder adds these terms to [those of the core](crate::core):
//!
//! - A *delivery* is an event that is queued for a sink or in flight.
//! - The sink *closes* a lane while it cannot send there, for example because the topic is blocked.
//! - A *request slot* is the capacity for one request in flight, in a sink that limits its
//!   concurrent requests.
//! - A *key probe* is a delivery that is likely to fail, because its key's last attempt has failed.
//! - A *test event* is sent while its circuit breaker is open, to show whether the destination has
//!   recovered.
//! - In a *reset*, the sink's client drops everything in flight, and those deliveries return to
//!   their lanes.
//!
//! The submodules are the dispatcher and its parts:
//!
//! - `outgoing` has the [`SinkDispatcher`] itself.
//! - `lookups` decides which events a sink may find in its broker, instead of sending them again.
//! - `batching` briefly delays the events of a backlog, so that they reach Kafka in large batches.
//! - `blocked` lists the destinations that the sink has reported as blocked.
//! - `breakers` has the circuit breakers, which open when deliveries keep failing.
//! - `slots` shares the request slots among the destinations.
//! - `limit` lowers the number of concurrent requests while the receiver is overloaded.
//! - `rate` enforces the setting `max_rate`, in events per second.
//! - `returned` is the retry policy for events that a broker declines for now, as with a nack.
//! - `spans` records OpenTelemetry spans for acknowledged and rejected events.

mod batching;
mod blocked;
mod breakers;
mod limit;
mod slots;
mod rate;
mod returned;
mod spans;
mod lookups;
mod outgoing;

use std::slice;
use std::time::Duration;

use pgoutbox_config::RouteConfig;
use pgoutbox_outbox::Position;
use pgoutbox_primitives::log::info;
use pgoutbox_primitives::metrics::SinkMetrics;
use pgoutbox_primitives::span::SpanQueue;
use pgoutbox_routing::{Router, SinkIndex};
use pgoutbox_sink::{Mailbox, SessionNews, Sink};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::time::Instant;

pub(super) use self::batching::Load;
use self::lookups::Lookups;
pub(super) use self::outgoing::{Outcomes, SinkDispatcher};
use self::rate::RateLimiter;
use self::spans::SinkSpans;
use super::interface::Now;
use super::recorder::Recorder;
use crate::pause::PausedSink;
use crate::status::board::TrafficBoard;
use crate::status::journal::Journal;
use crate::status::state::SinkStatus;
use crate::store::SessionStart;

#[derive(Debug)]
pub struct Dispatch {
    /// The dispatchers, indexed by [`SinkIndex`].
    sinks: Vec<SinkDispatcher>,
    /// The most events per second that each sink is handed, or `None` for no limit.
    max_rate: Option<usize>,
    /// Receives the traffic statistics of each destination, for the web UI.
    journal: Journal,
    jitter: SmallRng,
    /// This is `None` between sessions, and once a session has caught up.
    lookups: Option<Lookups>,
}

impl Dispatch {
    /// `seed` determines the jitter of retries.
    pub fn new(max_rate: Option<usize>, journal: Journal, seed: u64) -> Self {
        let jitter = SmallRng::seed_from_u64(seed);
        Self { sinks: Vec::new(), max_rate, journal, jitter, lookups: None }
    }

    /// Adds a sink that reports through `mailbox`. Sinks must be added in the order of the
    /// configuration.
    pub fn add_sink(
        &mut self,
        name: String,
        sink: Sink,
        mailbox: Mailbox,
        metrics: SinkMetrics,
        now: Instant,
    ) {
        // The configuration limits the number of sinks, so the index fits into a byte.
        let index = SinkIndex(u8::try_from(self.sinks.len()).unwrap_or(u8::MAX));
        let rate = self.max_rate.map(|rate| RateLimiter::new(rate, now));
        let traffic_statistics = TrafficBoard::new(self.journal.clone(), now);
        self.sinks.push(SinkDispatcher::new(
            index,
            name,
            sink,
            mailbox,
            metrics,
            rate,
            traffic_statistics,
        ));
    }

    /// Enables [adaptive batching](batching) for the sink that was added last.
    pub fn batch_adaptively(&mut self, max_delay: Duration) {
        if let Some(dispatcher) = self.sinks.last_mut() {
            dispatcher.batch_adaptively(max_delay);
        }
    }

    /// Enables OpenTelemetry spans for the sink that was added last. `system` is their
    /// `messaging.system` attribute.
    pub fn record_spans(&mut self, queue: SpanQueue, system: &'static str, routes: &[RouteConfig]) {
        if let Some(sink) = self.sinks.last_mut() {
            // A destination template such as `/orders/{id}` yields countless destinations, so its
            // spans are named after the template instead. `template_with_id` returns
            // such a template, and `None` for any other.
            let templates = routes
                .iter()
                .map(|route| route.target.template_with_id().map(Into::into))
                .collect();
            sink.spans = Some(SinkSpans { queue, system, templates });
        }
    }

    pub fn into_sinks(self) -> impl Iterator<Item = Sink> {
        self.sinks.into_iter().map(|dispatcher| dispatcher.sink)
    }

    /// The status of each sink while no session is running.
    pub fn statuses(&self) -> Vec<SinkStatus> {
        self.sinks().map(SinkDispatcher::status_between_sessions).collect()
    }

    /// Fills in each pause's `is_drained` and `in_doubt` while no session is running.
    pub fn describe_pauses_between_sessions(&self, pauses: &mut [PausedSink]) {
        for sink in &self.sinks {
            if let Some(pause) = pauses.iter_mut().find(|pause| pause.sink == sink.name) {
                sink.describe_pause_between_sessions(pause);
            }
        }
    }

    /// Makes the Kafka sinks use the new partition count of each topic whose count has changed.
    /// This moves keys to other lanes.
    ///
    /// Call it only between sessions, when all unconfirmed events are about to be read and sent
    /// again from the beginning. Otherwise an event could reach its new partition after later
    /// events of its key.
    pub fn apply_new_lanes(&mut self) {
        for dispatcher in self.sinks_mut() {
            // An event that still waits in its former lane would arrive after its key's later ones.
            if dispatcher.sink.has_new_lanes() {
                dispatcher.abort_deliveries();
                dispatcher.sink.adopt_new_lanes();
            }
        }
    }

    /// Whether a topic's partition count has changed, and [`Self::apply_new_lanes`] has not applied
    /// that yet.
    pub(super) fn has_new_lanes(&self) -> bool {
        self.sinks().any(|dispatcher| dispatcher.sink.has_new_lanes())
    }

    pub(super) fn inform(&mut self, news: SessionNews<'_>) {
        self.sinks_mut().for_each(|dispatcher| dispatcher.sink.inform(news));
    }

    /// Forgets the events of the previous session, and begins the [lookups] of the next.
    pub(super) fn begin_session(&mut self, start: &SessionStart, now: Instant) {
        self.inform(SessionNews::Began(&start.deduplication));
        self.sinks_mut().for_each(SinkDispatcher::begin_session);
        self.lookups = Some(Lookups::new(start.candidate_commits.clone(), now));
    }

    /// Ends the lookups if no candidate remains. All events up to `settled` are settled.
    pub(super) fn end_lookups_if_caught_up(&mut self, settled: Position, now: Instant) {
        if self.lookups.as_ref().is_some_and(|lookups| lookups.is_caught_up(settled)) {
            self.end_lookups(now);
        }
    }

    /// Stops asking the sinks about events for the rest of the session, and logs what they have
    /// found.
    pub(super) fn end_lookups(&mut self, now: Instant) {
        let Some(Lookups { found_count: events, .. }) = self.lookups.take() else { return };
        if events > 0 {
            info!(events, "found events that Kafka already has, and did not send them again");
        }
        self.inform(SessionNews::CaughtUp);
        self.sinks_mut().for_each(|dispatcher| dispatcher.end_lookups(now));
    }

    /// Makes every sink's client give up its events, because another instance may take the stream.
    pub fn abort_deliveries(&mut self) {
        self.sinks_mut().for_each(SinkDispatcher::abort_deliveries);
    }

    /// Returns the name and the mailbox of each sink.
    pub fn mailboxes(&self) -> Vec<(&str, &Mailbox)> {
        self.sinks().map(|sink| (sink.name.as_str(), &sink.mailbox)).collect()
    }

    pub(super) fn sinks(&self) -> slice::Iter<'_, SinkDispatcher> {
        self.sinks.iter()
    }

    pub(super) fn sinks_mut(&mut self) -> slice::IterMut<'_, SinkDispatcher> {
        self.sinks.iter_mut()
    }

    #[expect(clippy::indexing_slicing, reason = "the router has its sinks from the same list")]
    pub(super) fn sink_mut(&mut self, sink: SinkIndex) -> &mut SinkDispatcher {
        &mut self.sinks[usize::from(sink.0)]
    }

    /// The indexes of all sinks, without borrowing them.
    pub(super) fn indexes(&self) -> impl Iterator<Item = SinkIndex> + use<> {
        (0..=u8::MAX).take(self.sinks.len()).map(SinkIndex)
    }

    pub(super) fn sink_name(&self, sink: SinkIndex) -> Option<String> {
        self.sinks.get(usize::from(sink.0)).map(|dispatcher| dispatcher.name.clone())
    }

    pub(super) fn is_any_reachable(&self) -> bool {
        self.sinks().any(|dispatcher| !dispatcher.is_unreachable())
    }

    pub(super) fn paused_sinks(&self) -> impl Iterator<Item = &SinkDispatcher> {
        self.sinks().filter(|dispatcher| dispatcher.is_paused())
    }

    /// How many events are queued for any sink or in flight.
    pub(super) fn outstanding_count(&self) -> usize {
        self.sinks().map(SinkDispatcher::outstanding_count).sum()
    }

    /// Handles the updates in all mailboxes, and adds the settled and rejected events to
    /// `outcomes`, which the module `parking` then handles.
    pub(super) fn collect_updates(
        &mut self,
        router: &Router,
        outcomes: &mut Outcomes,
        receipts: &mut Recorder,
        now: Now,
    ) {
        for dispatcher in &mut self.sinks {
            dispatcher.handle_updates(router, outcomes, receipts, now, &mut self.jitter);
        }
    }

    /// Hands each sink the events that it may send now. Returns the next time at which a backoff,
    /// adaptive batching or the rate limit releases an event, if any of them delays one.
    ///
    /// `load` says how the relay is keeping up with its source, which determines whether events may
    /// be delayed for batching. Call [`Self::settle_found`] next.
    pub(super) fn flush(&mut self, load: Load, now: Instant) -> Option<Instant> {
        for dispatcher in &mut self.sinks {
            dispatcher.dispatch(load, self.lookups.as_ref(), now);
        }
        self.sinks().filter_map(SinkDispatcher::next_due).min()
    }

    /// Records the receipts of the events that the sinks have found during [`Self::flush`], and
    /// adds those events to `outcomes`.
    pub(super) fn settle_found(
        &mut self,
        outcomes: &mut Outcomes,
        receipts: &mut Recorder,
        now: Now,
    ) {
        let Some(lookups) = &mut self.lookups else { return };
        for dispatcher in &mut self.sinks {
            dispatcher.settle_found(lookups, outcomes, receipts, now);
        }
    }

    /// Updates the per-destination statistics of the web UI, which are collected only while
    /// somebody has it open.
    pub(super) fn update_traffic_statistics(&mut self, now: Instant) {
        if self.journal.is_watched() {
            let traffic = self.sinks_mut().flat_map(|dispatcher| dispatcher.traffic(now)).collect();
            self.journal.set_traffic(traffic);
        } else {
            self.sinks_mut().for_each(SinkDispatcher::stop_traffic_statistics);
        }
    }
}
