//! Describes one sink for the relay's status and the web UI. Nothing here affects delivery.

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_sink::SinkUpdate;
use tokio::time::Instant;

use super::SinkDispatcher;
use crate::core::unsettled::Unsettled;
use crate::status::journal::Traffic;
use crate::status::state::{BlockedDestination, OldestUnsettledEvent, ReportedFailure, SinkStatus};

/// The reason that is shown for an event that may only be waiting for the rate limit.
const RATE_LIMITED_REASON: &str = "in flight, or throttled by the `max_rate` rate limit";
/// A sink that keeps the window full for this long is reported as slow.
const SLOW_AFTER: Duration = Duration::from_secs(10);
const MAX_LISTED_BREAKERS: usize = 100;

impl SinkDispatcher {
    /// Records whether the sink is *saturated*, which means that its events fill most of the
    /// window.
    pub fn set_saturated(&mut self, is_saturated: bool, now: Instant) {
        if is_saturated {
            self.saturated_since.get_or_insert(now);
        } else {
            self.saturated_since = None;
        }
    }

    /// Explains why a working sink slows delivery down, if it does: its broker enforces a quota,
    /// its receiver is overloaded, or it acknowledges too slowly.
    pub fn throttling(&self, now: Instant) -> Option<String> {
        if self.is_paused() {
            return None;
        }
        if self.outstanding_count() > 0
            && !self.is_unreachable()
            && let Some(broker_quota) = self.sink.status().throttling
        {
            return Some(broker_quota);
        }

        // A sink without a recent acknowledgement is idle or failing, rather than slow.
        let is_delivering =
            self.breakers.last_acknowledged_at().is_some_and(|at| now < at + SLOW_AFTER);
        if !is_delivering {
            return None;
        }
        if let Some(slots) = &self.slots
            && let Some(overload) = slots.throttling(now)
        {
            return Some(overload.to_string());
        }

        // If `max_rate` is delaying events, the window fills because of that setting, and not
        // because the sink is slow.
        let is_slow =
            !self.is_rate_limited && self.saturated_since.is_some_and(|at| now >= at + SLOW_AFTER);
        is_slow.then(|| "its unacknowledged events fill the window".to_owned())
    }

    /// Lists the destinations whose circuit breaker is open, and those that the sink itself reports
    /// as unavailable.
    pub fn open_breakers(&self) -> Vec<BlockedDestination> {
        // The map removes duplicate destinations.
        let open: BTreeMap<_, _> = self
            .breakers
            .open_breakers()
            .chain(self.blocked.unavailable())
            .take(MAX_LISTED_BREAKERS)
            .collect();
        open.into_iter()
            .map(|(name, failure)| BlockedDestination::new(name.cloned(), failure))
            .collect()
    }

    /// Why the whole sink accepts no events, if that is so and the sink is not paused.
    pub fn unexpected_outage(&self) -> Option<&Failure> {
        // The broker of a paused sink may well be down for maintenance.
        if self.is_paused() { None } else { self.blocked.sink_failure() }
    }

    /// The sink's connection, blocked destinations, delivery count and topic changes. Other fields
    /// keep their defaults.
    pub fn status(&self) -> SinkStatus {
        let diagnostics = self.sink.status();
        SinkStatus {
            name: self.name.clone(),
            connected: self.mailbox.is_connected(),
            blocked: self.blocked.list(),
            delivered: self.metrics.delivered.get(),
            found: self.metrics.found.get(),
            changed_topics: diagnostics.repartitioned_topics,
            recreated_topics: diagnostics.recreated_topics,
            recreated_exchanges: diagnostics.recreated_exchanges,
            exchanges_recreated_at: diagnostics.exchanges_recreated_at,
            ..SinkStatus::default()
        }
    }

    /// Returns the status while no session is running. The sink still puts updates in its mailbox
    /// then, but no core reads them, so the list of blocked destinations is outdated. The waiting
    /// updates are therefore applied to the result here, and stay in the mailbox.
    pub fn status_between_sessions(&self) -> SinkStatus {
        let mut status = self.status();
        self.mailbox.peek(|update| {
            if let SinkUpdate::Blocked { destination, .. } | SinkUpdate::Unblocked { destination } =
                update
            {
                status.blocked.retain(|it| it.destination != *destination);
            }
            if let SinkUpdate::Blocked { destination, failure } = update {
                status.blocked.push(BlockedDestination::new(destination.clone(), failure));
            }
        });
        status
    }

    /// The traffic statistics of each destination, including its queued and in-flight events, for
    /// the web UI.
    pub fn traffic(&mut self, now: Instant) -> Vec<Traffic> {
        // The events of a retry are still counted as held or parked.
        let queued = self.order.events().filter(|it| it.origin.retry().is_none());
        self.traffic_statistics.traffic(&self.name, queued.map(|it| &it.event), now)
    }

    pub fn stop_traffic_statistics(&mut self) {
        self.traffic_statistics.stop_counting();
    }

    /// Describes the event with this sequence `number`, and why it waits. Returns `None` unless the
    /// event is queued for this sink or in flight.
    pub fn describe_unsettled_event(&self, number: u64) -> Option<OldestUnsettledEvent> {
        let Unsettled { event, .. } =
            self.order.events().find(|event| event.origin.number() == Some(number))?;
        let destination = event.destination.name();
        let id = String::from_utf8_lossy(&event.id);
        let mut unsettled = OldestUnsettledEvent {
            event: id.to_string(),
            sink: self.name.clone(),
            destination: destination.to_string(),
            committed_at: Timestamp::from_micros(event.transaction.commit_time_micros),
            ..OldestUnsettledEvent::default()
        };

        if let Some(pause) = self.pause_failure() {
            unsettled.reason = Some(pause.to_string());
        } else if let Some(failure) = self.blocked.sink_failure() {
            let failure = ReportedFailure::of_delivery(&self.name, None, failure);
            unsettled = unsettled.with_failure(&id, failure);
        } else if let Some(failure) = self.blocked.destination_failure(&destination) {
            let failure = ReportedFailure::of_delivery(&self.name, Some(&*destination), failure);
            unsettled = unsettled.with_failure(&id, failure);
        } else if self.is_rate_limited {
            unsettled.reason = Some(RATE_LIMITED_REASON.to_owned());
        }
        Some(unsettled)
    }
}
