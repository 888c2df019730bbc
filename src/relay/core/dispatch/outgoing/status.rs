//! What the status says about one sink.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::Outgoing;
use crate::primitives::timestamp::Timestamp;
use crate::relay::core::unsettled::Unsettled;
use crate::relay::report::journal::Traffic;
use crate::relay::report::state::{BlockedDestination, HoldsBack, SinkStatus, State};
use crate::sink::Report;

/// Nothing is wrong, but it may take long.
const LIMITED: &str = "in flight, or throttled by the `max_rate` rate limit";
/// A sink that keeps the window full for this long is named as slow.
const SLOW_AFTER: Duration = Duration::from_secs(10);
const MAX_LISTED: usize = 100;

impl Outgoing {
    pub fn set_saturated(&mut self, is_saturated: bool, now: Instant) {
        self.saturated_since = is_saturated.then(|| self.saturated_since.unwrap_or(now));
    }

    /// Why a sink that works limits the rate of delivery.
    pub fn throttling(&self, now: Instant) -> Option<String> {
        let by_broker = self.sink.throttling().filter(|_| self.unsettled() > 0 && !self.is_away());
        if by_broker.is_some()
            || self.breakers.acknowledged_at().is_none_or(|at| now >= at + SLOW_AFTER)
        {
            return by_broker;
        }
        let overload = self.slots.as_ref().and_then(|it| it.throttling(now));
        let is_slow =
            !self.is_limited && self.saturated_since.is_some_and(|at| now >= at + SLOW_AFTER);
        let slow = || is_slow.then(|| "its unacknowledged events fill the window".to_owned());
        overload.map(ToString::to_string).or_else(slow)
    }

    /// Those that failures have opened, and those that the sink itself reports.
    pub fn open_breakers(&self) -> Vec<BlockedDestination> {
        let open: BTreeMap<_, _> =
            self.breakers.open().chain(self.blocked.unavailable()).take(MAX_LISTED).collect();
        open.into_iter()
            .map(|(name, failure)| BlockedDestination::new(name.cloned(), failure))
            .collect()
    }

    /// The relay's state if the sink as a whole takes nothing.
    pub fn state(&self) -> Option<State> {
        self.blocked.state()
    }

    pub fn status(&self) -> SinkStatus {
        SinkStatus {
            name: self.name.clone(),
            connected: self.mailbox.is_connected(),
            blocked: self.blocked.list(),
            delivered: self.metrics.delivered.get(),
            changed_topics: self.sink.changed_topics(),
            recreated_topics: self.sink.recreated_topics(),
            ..SinkStatus::default()
        }
    }

    /// The status between sessions, while the sink's reports wait in the mailbox.
    pub fn idle_status(&self) -> SinkStatus {
        let mut status = self.status();
        self.mailbox.peek(|report| {
            if let Report::Blocked { destination, .. } | Report::Unblocked { destination } = report
            {
                status.blocked.retain(|it| it.destination != *destination);
            }
            if let Report::Blocked { destination, failure } = report {
                status.blocked.push(BlockedDestination::new(destination.clone(), failure));
            }
        });
        status
    }

    /// What goes to its destinations, for those who look at the page.
    pub fn traffic(&mut self, now: Instant) -> Vec<Traffic> {
        self.board.traffic(&self.name, self.order.events().map(|it| &it.event), now)
    }

    /// Nobody looks at the page.
    pub fn is_unwatched(&mut self) {
        self.board.rest();
    }

    /// What is known of the event with this number, if the sink has it.
    pub fn holds_back(&self, number: u64) -> Option<HoldsBack> {
        let Unsettled { event, .. } =
            self.order.events().find(|event| event.origin.number() == Some(number))?;
        let destination = event.destination.name();
        let reason = self.blocked.reason(&destination);
        Some(HoldsBack {
            event: String::from_utf8_lossy(&event.id).into_owned(),
            sink: self.name.clone(),
            reason: reason.or_else(|| self.is_limited.then(|| LIMITED.to_owned())),
            destination: destination.into_owned(),
            committed_at: Timestamp::from_micros(event.transaction.commit_time_micros),
        })
    }
}
