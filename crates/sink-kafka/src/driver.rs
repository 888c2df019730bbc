//! Runs the Kafka sink's background thread. It polls the producers, runs the monitor, and carries
//! out the actions of the [pool](super::pool).
//!
//! The monitor's `health` says whether the sink accepts events, at which pace, and whether the
//! producers must be replaced.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_primitives::log::info;
use pgoutbox_primitives::sabotage;
use pgoutbox_sink::SinkUpdate;
use tokio::time::Instant;

use super::block::Until;
use super::health::{ProducerHealth, Replacement};
use super::monitor_shell::MonitorShell;
use super::pool::{Action, Observation, Pool};
use super::producers::Producers;
use super::properties;
use super::replacement::{REPLACEMENT_BACKOFF, Replacer};
use super::shared::Shared;
use super::slow_path::SlowPaths;

/// How long a resize waits for the old producers to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How often to look for batches that have been in flight for so long that the broker may forget
/// their producer. It could then write them out of order, so the producers must be replaced first.
const STALE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The pool and its producers, under one lock. The relay holds that lock while it sends, so that no
/// event reaches a producer after the pool has *closed*, which means that it has stopped accepting
/// events.
pub(super) struct ActivePool {
    pub(super) pool: Pool,
    /// This is `None` while the producers are being replaced.
    pub(super) producers: Option<Arc<Producers>>,
}

/// The producers that a resize will switch to.
enum NextProducers {
    Connecting(Receiver<Producers>),
    Connected(Producers),
}

pub(super) struct Driver {
    shared: Arc<Shared>,
    active: Arc<Mutex<ActivePool>>,
    monitor: MonitorShell,
    next: Option<NextProducers>,
    /// The updates about the events of closed producers. They are sent with the next
    /// `SinkUpdate::Reset`.
    updates: Vec<SinkUpdate>,
    next_stale_check: Instant,
    slow_paths: SlowPaths,
    /// Whether the limit of `slow_paths` has risen above the batch size of the current producers.
    may_grow_batches: bool,
}

impl Driver {
    pub(super) fn new(shared: Arc<Shared>, active: Arc<Mutex<ActivePool>>) -> Self {
        Self {
            monitor: MonitorShell::new(Arc::clone(&shared)),
            slow_paths: SlowPaths::new(
                properties::socket_timeout(&shared.client_properties),
                properties::batch_size(&shared.client_properties),
            ),
            may_grow_batches: false,
            shared,
            active,
            next: None,
            updates: Vec::new(),
            next_stale_check: Instant::now(),
        }
    }

    /// Runs until the sink is stopped.
    pub(super) fn run(mut self) {
        let size = self.active.lock().pool.size();
        self.shared.metrics.set_producers(size);
        loop {
            sabotage::panic_if_requested("kafka_driver");
            let next_lookup = self.poll();
            let observed = self.observe();
            let action = self.active.lock().pool.step(observed, Instant::now());
            match action {
                Action::Wait(interval) => thread::park_timeout(interval.min(next_lookup)),
                Action::TimeOutEarly => self.monitor.on_window_full(),
                Action::Stop(deadline) => return self.stop(deadline),
                Action::Replace(why) => self.replace(why),
                Action::Create(size) => self.create_producers(size),
                Action::Connect(size) => self.begin_resize(size),
                Action::Switch(pause) => self.finish_resize(pause),
                Action::Abandon(reason) => {
                    info!(sink = %self.shared.name, reason, "abandoned resizing the producer pool");
                    close_in_background(self.next.take());
                }
                Action::Resume => self.resume(),
            }
        }
    }

    fn producers(&self) -> Option<Arc<Producers>> {
        self.active.lock().producers.clone()
    }

    /// Polls the producers and the monitor, and returns the time until the next topic lookup.
    fn poll(&mut self) -> Duration {
        let Some(producers) = self.producers() else { return Duration::MAX };
        // Lookups use only the first producer, so a successful one does not prove that the
        // connections of the others work.
        self.monitor.has_several_producers = self.active.lock().pool.has_several_producers();
        let next_lookup = self.monitor.poll_lookups(&producers);
        let acknowledged = producers.poll();
        self.active.lock().pool.on_polled(&acknowledged, Instant::now());
        self.monitor.observe(&producers);
        self.check_for_stale_batches(&producers);
        self.check_for_slow_paths(&producers);

        // A topic must not be retired between the relay's check that it is open and the moment when
        // its event counts as in flight. The relay holds this lock throughout that time.
        let active = self.active.lock();
        self.monitor.retire_idle_topics();
        drop(active);
        next_lookup
    }

    fn check_for_stale_batches(&mut self, producers: &Producers) {
        let now = Instant::now();
        if now < self.next_stale_check {
            return;
        }
        self.next_stale_check = now + STALE_CHECK_INTERVAL;
        if producers.has_stale_batches() {
            self.monitor.health().request_replacement(Replacement::Planned);
        }
    }

    /// Gives the producers' statistics to `slow_paths`, and asks for new producers if its limit has
    /// changed.
    fn check_for_slow_paths(&mut self, producers: &Producers) {
        let all_totals = producers.take_totals();
        if all_totals.is_empty() {
            return;
        }
        let now = Instant::now();
        let is_throttled = self.monitor.health().is_throttled(now);
        let old_limit = self.slow_paths.limit();
        for (connection, totals) in all_totals {
            self.slow_paths.observe(connection, totals, producers.batch_size, is_throttled, now);
        }
        if old_limit.is_some() {
            let leaders = self.leaders();
            self.slow_paths.retain_leaders(|broker| leaders.contains(&broker));
        }
        if self.slow_paths.limit() == old_limit {
            return;
        }

        let bytes = self.batch_size();
        self.may_grow_batches = bytes > producers.batch_size;
        if bytes < producers.batch_size {
            info!(
                sink = %self.shared.name, bytes,
                "lowering the batch size, because requests time out although the broker is reachable"
            );
            // A resize would wait for the very requests that cannot get through.
            self.monitor.health().request_replacement(Replacement::TimedOut);
        } else if self.may_grow_batches {
            info!(sink = %self.shared.name, bytes, "raising the batch size again");
        }
    }

    /// Returns the IDs of the brokers that lead a partition of a known topic.
    fn leaders(&self) -> BTreeSet<i32> {
        let mut leaders = BTreeSet::new();
        for topic in &self.shared.topics().list {
            leaders.extend(topic.lock().tracker.leaders.values().copied());
        }
        leaders
    }

    /// Returns the batch size for new producers, which suits every topic and every path.
    fn batch_size(&self) -> u32 {
        let max = Producers::max_batch_size(&self.shared);
        self.slow_paths.limit().map_or(max, |limit| limit.min(max))
    }

    /// Collects the inputs for the pool's next decision.
    fn observe(&mut self) -> Observation {
        let producers = self.producers();
        let has_failed = producers.as_ref().is_some_and(|it| it.deliveries.has_failed());
        // The producers' librdkafka properties are outdated if the cluster has since turned out to
        // be Redpanda, which needs a longer request timeout.
        let is_outdated = producers.is_some_and(|it| it.has_outdated_properties());
        let accepts_events = self.monitor.health().accepts_events();
        // The pace is fixed when producers are created, so the end of isolation needs a replacement
        // to restore the normal pace.
        let planned = (accepts_events && self.isolation_is_over()).then_some(Replacement::Planned);
        let topics = self.monitor.active_topic_count();
        let replacement = if has_failed {
            Some(Replacement::Failed)
        } else {
            self.monitor.health().replacement().or(planned)
        };
        Observation {
            replacement,
            accepts_events,
            cluster: self.monitor.cluster_state(),
            pace: self.monitor.health().pace(),
            active_topics: topics,
            // The monitor asks for new producers if most topics are retired, because librdkafka
            // never frees a topic that a producer has used.
            needs_renewal: is_outdated
                || self.may_grow_batches
                || self.monitor.needs_new_producers(),
            has_connected: self.has_connected(),
        }
    }

    /// Returns whether the producers of a resize have connected, or `None` if there is no result
    /// yet.
    fn has_connected(&mut self) -> Option<bool> {
        if let NextProducers::Connecting(result) = self.next.as_ref()? {
            match result.try_recv() {
                Ok(producers) => self.next = Some(NextProducers::Connected(producers)),
                Err(TryRecvError::Empty) => return None,
                Err(TryRecvError::Disconnected) => return Some(false),
            }
        }
        Some(true)
    }

    /// Reports the progress of isolation to the monitor, and returns whether it is over. Returns
    /// `false` if none has begun.
    fn isolation_is_over(&mut self) -> bool {
        let topics = self.shared.topics();
        let suspects = self.shared.suspects.lock();
        let is_in_flight = suspects.values().any(|lane| topics.has_in_flight(*lane));
        self.monitor.health().on_suspects(suspects.len(), is_in_flight, Instant::now())
    }

    /// Purges and closes the current producers, and abandons any resize. After a backoff, the pool
    /// will ask for new producers with `Action::Create`.
    fn replace(&mut self, why: Replacement) {
        close_in_background(self.next.take());
        let Some(producers) = self.active.lock().producers.take() else { return };
        if self.isolation_is_over() {
            self.shared.suspects.lock().clear();
        }
        let (updates, backoff) =
            Replacer { shared: &self.shared, monitor: &mut self.monitor }.close(producers, why);
        self.updates = updates;
        self.active.lock().pool.back_off(Instant::now() + backoff);
    }

    /// Completes a replacement by creating `size` producers. If that fails, the sink is reported as
    /// blocked until its next acknowledgement.
    fn create_producers(&mut self, size: usize) {
        let suspects = self.shared.suspects.lock().len();
        let pace = ProducerHealth::pace_for(suspects);
        let created = Producers::with_batch_size(&self.shared, size, pace, self.batch_size());
        // Isolation begins only now. A slow creation could otherwise make it time out before any
        // suspect is sent, and the same request would be rejected again and again.
        self.monitor.health().on_replaced(suspects, Instant::now());
        match created {
            Ok(producers) => self.activate(producers),
            Err(failure) => {
                self.monitor.block_sink(failure, Until::Acked(self.shared.topics().acked()));
                self.active
                    .lock()
                    .pool
                    .on_creation_failed(Instant::now() + REPLACEMENT_BACKOFF.longest);
            }
        }
    }

    /// Starts a resize by connecting `size` new producers on another thread.
    fn begin_resize(&mut self, size: usize) {
        let (sender, result) = sync_channel(1);
        self.next = Some(NextProducers::Connecting(result));
        let batch_size = self.batch_size();
        let shared = Arc::clone(&self.shared);
        let driver = thread::current();
        // Any failure drops the sender, which `has_connected` detects.
        spawn(move || {
            let Some(producers) = Producers::connect(&shared, size, batch_size) else { return };
            if sender.send(producers).is_ok() {
                driver.unpark();
            }
        });
    }

    /// Switches to the connected producers. `pause` is how long the pool has been closed for this
    /// resize, and is only logged.
    fn finish_resize(&mut self, pause: Duration) {
        let producers = match self.next.take() {
            // A topic with a lower size limit may have opened while the producers connected.
            Some(NextProducers::Connected(it)) if it.batch_size <= self.batch_size() => it,
            unusable => {
                // There is nothing to switch to, so fall back to a replacement.
                close_in_background(unusable);
                self.monitor.health().request_replacement(Replacement::Planned);
                return;
            }
        };

        let from = self.active.lock().pool.size();
        let to = producers.size();
        // The old producers are closed first, because with many topics both sets together would
        // double the memory.
        let old = self.active.lock().producers.take();
        let began = Instant::now();
        close_in_background(old).recv_timeout(CLOSE_TIMEOUT).ok();
        self.activate(producers);

        let pause = pause + began.elapsed();
        info!(sink = %self.shared.name, from, to, pause_ms = u64::try_from(pause.as_millis()).ok(), "resized the producer pool");
    }

    /// Starts to use new producers. Events are accepted only once the relay has read the
    /// `SinkUpdate::Reset`. Until then, the relay believes that its purged events are still in
    /// flight, so any new event that it sent would overtake them.
    fn activate(&mut self, producers: Producers) {
        self.monitor.on_producers_created();
        self.slow_paths.on_producers_created();
        // The limit may have risen again while the producers of a resize connected.
        self.may_grow_batches &= producers.batch_size < self.batch_size();
        self.updates.push(SinkUpdate::Reset(self.monitor.health().pace()));
        // These updates make the relay reconsider the events that wait in closed lanes.
        // They must follow the reset, which first returns the events in flight to their lanes.
        self.updates.extend(
            self.shared.topics().list.iter().flat_map(|topic| topic.closed_lane_announcements()),
        );

        self.shared.metrics.set_producers(producers.size());
        let mut active = self.active.lock();
        active.pool.on_created(producers.size(), Instant::now());
        active.pool.set_merged_request_bytes(producers.merged_request_bytes());
        active.producers = Some(Arc::new(producers));
        if self.monitor.health().accepts_events() {
            self.shared.mailbox.open(self.updates.drain(..));
        } else {
            self.shared.mailbox.put_all(self.updates.drain(..));
        }
    }

    /// Reopens the pool, for example after librdkafka's queue was full. Events are accepted once
    /// the relay has read the `SinkUpdate::Room`.
    fn resume(&mut self) {
        self.shared.mailbox.open([SinkUpdate::Room]);
        let pace = self.monitor.health().pace();
        let interval = self.active.lock().pool.poll_interval(pace, Instant::now());
        // librdkafka's queue may still be full, so wait to avoid a busy loop with the relay.
        thread::park_timeout(interval);
    }

    /// Closes the producers, whose events in flight may be acknowledged until `deadline`, and marks
    /// the sink as disconnected.
    fn stop(self, deadline: Instant) {
        let producers = self.active.lock().producers.take();
        if let Some(producers) = &producers {
            producers.close(deadline);
        }
        self.shared.mailbox.set_connected(false);
    }
}

/// Closes idle producers. This happens on another thread, because closing blocks. The returned
/// channel disconnects when all are closed.
fn close_in_background(producers: Option<impl Send + 'static>) -> Receiver<()> {
    let (sender, closed) = sync_channel(0);
    if producers.is_some() {
        // A tuple's fields are dropped in order, so the channel disconnects only after the
        // producers have closed.
        spawn(move || drop((producers, sender)));
    }
    closed
}

/// Runs the task on a new thread, or drops it if no thread can be started.
fn spawn(task: impl FnOnce() + Send + 'static) {
    thread::Builder::new().name("kafka-resize".to_owned()).spawn(task).ok();
}
