//! Remembers which destinations a sink has reported as blocked, and whether it has reported itself
//! as blocked.
//!
//! A sink may repeat such an update as often as it likes, because this module limits how often it
//! is logged. Failures of individual events are tracked by parking instead.
//!
//! A blocked destination may or may not need an operator. It is also *unavailable* if the cause is
//! an outage, an overload or a timeout, rather than a rejection such as a missing permission.

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::log_limit::LogLimit;
use tokio::time::Instant;

use crate::status::state::BlockedDestination;

/// The status lists at most this many blocked destinations per sink.
const MAX_LISTED_DESTINATIONS: usize = 100;
/// A new cause is logged at once, and a repeated one this often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The blocked destinations of one sink.
#[derive(Debug)]
pub struct BlockedDestinations {
    sink_name: String,
    /// The key is the destination's name, or `None` for the whole sink.
    destinations: BTreeMap<Option<String>, Blockage>,
}

#[derive(Debug)]
struct Blockage {
    failure: Failure,
    log_limit: LogLimit,
}

impl BlockedDestinations {
    pub fn new(sink: String) -> Self {
        Self { sink_name: sink, destinations: BTreeMap::new() }
    }

    /// Records that a destination, or with `None` the whole sink, is blocked. This replaces its
    /// earlier failure.
    pub fn add(&mut self, destination: Option<String>, failure: Failure, now: Instant) {
        let name = destination.clone().unwrap_or_default();
        let block = self.destinations.entry(destination).or_insert_with(|| Blockage {
            failure: failure.clone(),
            log_limit: LogLimit::new(LOG_INTERVAL),
        });

        if !is_same_cause(&block.failure, &failure) {
            block.log_limit = LogLimit::new(LOG_INTERVAL);
        }
        let may_log = block.log_limit.admit(now).is_some();
        if may_log {
            let sink = &self.sink_name;
            let fix = failure.known_fix().unwrap_or("");
            warn!(sink, destination = name, %failure, fix, "blocked");
        }
        block.failure = failure;
    }

    /// Records that a destination, or with `None` the whole sink, is no longer blocked.
    pub fn remove(&mut self, destination: &Option<String>) {
        if self.destinations.remove(destination).is_some() {
            let name = destination.as_deref().unwrap_or("");
            info!(sink = self.sink_name, destination = name, "no longer blocked");
        }
    }

    /// Why the whole sink is blocked, if it is.
    pub fn sink_failure(&self) -> Option<&Failure> {
        self.destinations.get(&None).map(|block| &block.failure)
    }

    /// Why this destination is blocked, if it is. A failure of the whole sink is not considered.
    pub fn destination_failure(&self, destination: &str) -> Option<&Failure> {
        // A lookup by key would have to allocate a `String`, and the map is small, so it is
        // searched linearly.
        let has_name =
            |(name, _): &(&Option<String>, &Blockage)| name.as_deref() == Some(destination);
        self.destinations.iter().find(has_name).map(|(_, block)| &block.failure)
    }

    /// Why the whole sink is blocked, or else why one of its destinations is unavailable.
    pub fn unavailability(&self) -> Option<&Failure> {
        self.unavailable().next().map(|(_, failure)| failure)
    }

    /// Lists the whole sink (as `None`) if it is blocked, and then the destinations that are
    /// unavailable. It omits those whose broker works but rejects their events.
    pub fn unavailable(&self) -> impl Iterator<Item = (Option<&String>, &Failure)> {
        let all = self.destinations.iter().map(|(name, block)| (name.as_ref(), &block.failure));
        all.filter(|(name, failure)| name.is_none() || failure.is_unavailability())
    }

    /// Whether any individual destination is blocked.
    pub fn has_destinations(&self) -> bool {
        self.destinations.keys().any(Option::is_some)
    }

    /// Why an event to `destination` waits.
    pub fn reason(&self, destination: &str) -> Option<String> {
        self.sink_failure()
            .or_else(|| self.destination_failure(destination))
            .map(Failure::to_string)
    }

    /// Lists the blocked destinations for the status.
    pub fn list(&self) -> Vec<BlockedDestination> {
        let listed =
            self.destinations.iter().take(MAX_LISTED_DESTINATIONS).map(|(destination, block)| {
                BlockedDestination::new(destination.clone(), &block.failure)
            });
        listed.collect()
    }
}

/// Whether two failures have the same class and error code. Messages differ in details such as an
/// event ID or a port, so they are compared only if neither failure has a code.
fn is_same_cause(one: &Failure, other: &Failure) -> bool {
    let is_same = match (one.error_code(), other.error_code()) {
        (None, None) => one.to_string() == other.to_string(),
        (one, other) => one == other,
    };
    is_same && one.class() == other.class()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(blocked: &mut BlockedDestinations, destination: Option<&str>, failure: Failure) {
        blocked.add(destination.map(str::to_owned), failure, Instant::now());
    }

    #[test]
    fn a_destination_alone_does_not_block_the_sink() {
        let mut blocked = BlockedDestinations::new("tasks".to_owned());
        add(&mut blocked, Some("a"), Failure::fixable("not allowed"));
        assert!(blocked.sink_failure().is_none() && blocked.has_destinations());
        assert_eq!(blocked.reason("a").as_deref(), Some("not allowed"));
        assert_eq!(blocked.reason("b"), None);

        add(&mut blocked, None, Failure::transient("no connection"));
        assert!(blocked.sink_failure().is_some());
        assert_eq!(blocked.reason("b").as_deref(), Some("no connection"));
        assert_eq!(blocked.list().len(), 2);
        blocked.remove(&None);
        blocked.remove(&Some("a".to_owned()));
        assert!(blocked.sink_failure().is_none() && blocked.list().is_empty());
    }

    #[test]
    fn a_cause_is_the_same_until_its_code_changes() {
        // The codes are AMQP's `NO_ROUTE` (312) and `NOT_FOUND` (404).
        let nack = |text: &str, code: &str| Failure::transient(text).code(code);
        assert!(is_same_cause(&nack("event 1", "312"), &nack("event 2", "312")));
        assert!(!is_same_cause(&nack("event 1", "312"), &nack("event 1", "404")));
        assert!(!is_same_cause(&Failure::transient("no login"), &Failure::transient("no host")));
    }
}
