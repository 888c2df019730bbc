//! What the alerts say of events that wait: parked ones, those in memory, and a window that is full of them.

use super::causes::{AlertCause, NAMED, blocked, each};
use super::readings::Readings;
use crate::primitives::unit::{counted, show_bytes};
use crate::relay::report::state::{HoldsBack, ObstacleStatus, ParkedStatus};

const AT_LIMIT: &str = "parking stops at either limit: events then accumulate in memory, and after that in the database";

impl Readings {
    /// How many events are parked.
    pub(super) fn parked(&self) -> String {
        let ParkedStatus { events, bytes, keys, .. } = self.relay.parked;
        let are = if events == 1 { "is" } else { "are" };
        let (events, keys) = (counted(events, "event"), counted(keys, "key"));
        format!("{events} with {keys} {are} parked ({})", show_bytes(bytes as f64))
    }

    /// How full the table is, and what follows from that.
    pub(super) fn parked_of_limits(&self) -> (String, Vec<AlertCause>) {
        let ParkedStatus { max_events, bytes, max_bytes, .. } = self.relay.parked;
        let events = self.relay.parked.stored();
        let (bytes, max_bytes) = (show_bytes(bytes as f64), show_bytes(max_bytes as f64));
        let headline = format!(
            "{events} of at most {max_events} events are parked, using {bytes} of at most {max_bytes}"
        );
        let mut causes = self.waiting();
        causes.push((AT_LIMIT.to_owned(), None));
        (headline, causes)
    }

    /// What keeps events from their destinations, the oldest first, each with its way out.
    pub(super) fn waiting(&self) -> Vec<AlertCause> {
        let ParkedStatus { obstacles, more_obstacles, failure, .. } = &self.relay.parked;
        let named = obstacles.iter().take(NAMED);
        let mut causes: Vec<AlertCause> = named.map(|it| self.obstacle(it)).collect();
        let more = obstacles.len().saturating_sub(NAMED) as u64 + more_obstacles;
        causes.extend((more > 0).then(|| (format!("{more} more causes"), None)));
        let unwritable = |failure| (format!("cannot park events: {failure}"), None);
        causes.extend(failure.as_ref().map(unwritable));
        causes
    }

    /// Why nothing is delivered. A halt comes first, because nothing else can be fixed before it.
    pub(super) fn why_not_delivered(&self) -> Vec<AlertCause> {
        let (waiting, other) = (self.waiting(), self.why_not_confirmed());
        if self.fix_of_halt().is_some() { [other, waiting] } else { [waiting, other] }.concat()
    }

    /// What the sinks that are blocked say themselves, and what refused events say of them.
    pub(super) fn why_blocked(&self) -> Vec<AlertCause> {
        let own = self.blocked().filter(|sink| !sink.blocked.is_empty());
        let refusing = self.blocked().flat_map(|sink| self.relay.holding(sink));
        let refused = refusing.take(NAMED).map(|it| {
            let (sentence, way_out) = self.obstacle(it);
            (format!("sink `{}`: {sentence}", it.sink), way_out)
        });
        each(own, blocked).into_iter().chain(refused).collect()
    }

    /// The event that everything waits for, and why it does.
    pub(super) fn full_window(&self) -> (String, Vec<AlertCause>) {
        let ParkedStatus { obstacles, .. } = &self.relay.parked;
        let Some(HoldsBack { event, sink, destination, reason, .. }) = &self.relay.blocked_by
        else {
            return ("the window is full: reading is paused".to_owned(), self.waiting());
        };
        let place = match sink.as_str() {
            "" => String::new(),
            sink => format!(" to `{destination}` of sink `{sink}`"),
        };
        let headline = format!("the window is full: delivery is blocked by event `{event}`{place}");
        let own = match (obstacles.iter().find(|it| it.event == *event), reason) {
            (Some(obstacle), _) => Some(self.obstacle(obstacle)),
            // It waits behind another event, so skipping it would not help.
            (None, Some(reason)) => {
                let obstacle = obstacles.iter().find(|it| it.destination == *destination);
                Some((reason.clone(), obstacle.or(obstacles.first()).map(ObstacleStatus::way_out)))
            }
            (None, None) => None,
        };
        let others = self.waiting().into_iter().filter(|it| Some(it) != own.as_ref());
        (headline, own.iter().cloned().chain(others).collect())
    }

    fn obstacle(&self, obstacle: &ObstacleStatus) -> AlertCause {
        (obstacle.sentence(self.time), Some(obstacle.way_out()))
    }
}
