//! What the status says of the events that wait.

use std::collections::HashMap;

use super::obstacle::code;
use super::{Cause, HeldEvent, Parking};
use crate::primitives::advice::{CHECK, PARKED_LIST};
use crate::primitives::failure::{Class, Failure};
use crate::relay::parked::{Fate, may_skip};
use crate::relay::report::state::{
    BlockedDestination, HaltedEvent, ObstacleStatus, ParkedStatus, State, decide,
};
use crate::routing::SinkIndex;

/// More obstacles than these are counted but not listed.
const LISTED: usize = 100;
/// Of more obstacles than these, the state gives only the number.
const NAMED: usize = 3;

impl Parking {
    /// `sink` gives the name of a sink.
    pub fn report(&self, sink: impl Fn(SinkIndex) -> String) -> ParkedStatus {
        if self.is_empty() {
            return ParkedStatus {
                settled: self.totals.events,
                bytes: self.totals.bytes,
                max_events: self.limits.events,
                max_bytes: self.limits.bytes,
                ..ParkedStatus::default()
            };
        }
        // Events and queues of each obstacle, in the table and in all.
        let mut counts: HashMap<u32, [u64; 3]> = HashMap::new();
        let (mut events, mut keys) = (0, 0);
        for (id, queue) in &self.queues {
            let stored = u64::from(queue.stored);
            let waiting = self.awake.get(id).map_or(0, |awake| awake.waiting.len() as u64);
            let [all, parked, queues] = counts.entry(queue.obstacle).or_default();
            (*all, *parked, *queues) = (*all + stored + waiting, *parked + stored, *queues + 1);
            (events, keys) = (events + stored, keys + u64::from(stored > 0));
        }
        let standing = self
            .obstacles
            .all
            .iter()
            .filter(|(id, it)| counts.contains_key(id) || it.trying > 0 && !it.is_open);
        let mut obstacles: Vec<ObstacleStatus> = standing
            .map(|(id, it)| {
                let [all, parked, queues] = counts.get(id).copied().unwrap_or_default();
                let failure = &it.cause.failure;
                ObstacleStatus {
                    sink: it.cause.sink.map(&sink).unwrap_or_default(),
                    destination: it.cause.destination.clone(),
                    code: code(failure),
                    reason: failure.to_string(),
                    fix: fix(failure),
                    since: it.cause.since,
                    event: it.cause.event.clone(),
                    // Those that are being tried are in no queue.
                    events: if all == 0 { it.trying as u64 } else { all },
                    parked,
                    keys: queues.max(1),
                    halts: it.halts,
                }
            })
            .collect();
        obstacles.sort_by_key(|obstacle| obstacle.since);
        let more_obstacles = obstacles.len().saturating_sub(LISTED) as u64;
        obstacles.truncate(LISTED);
        ParkedStatus {
            events,
            settled: self.totals.events.saturating_sub(events),
            bytes: self.totals.bytes,
            keys,
            waiting: self.waiting as u64,
            max_events: self.limits.events,
            max_bytes: self.limits.bytes,
            failure: self.why_not_written(),
            obstacles,
            more_obstacles,
        }
    }

    /// Why the table takes nothing now.
    pub fn why_not_written(&self) -> Option<String> {
        if self.is_full() {
            return Some(format!(
                "the table of parked events is full: {} events, {} bytes (`parking.max_events`, `parking.max_bytes`)",
                self.totals.events, self.totals.bytes
            ));
        }
        self.failure.as_ref().map(|(failure, _)| failure.to_string())
    }

    /// Destinations of a sink that take nothing, judging by what was refused there.
    pub fn blocked(&self, sink: SinkIndex) -> impl Iterator<Item = BlockedDestination> + '_ {
        let of_sink = self.obstacles.all.values().filter(move |it| it.cause.sink == Some(sink));
        let blocked = of_sink.filter(|it| !it.is_open && !it.is_of_events()).take(LISTED);
        blocked.map(|it| {
            BlockedDestination::new(Some(it.cause.destination.clone()), &it.cause.failure)
        })
    }

    /// Number, ID, destination and failure of each event that waits under `refused: halt`, oldest first.
    fn halting(&self) -> Vec<(u64, &String, &String, &Failure)> {
        let mut halting: Vec<_> = self
            .held()
            .filter(|event| event.fate == Fate::Halted)
            .filter_map(|event| {
                let failure = &event.refusal.as_ref()?.failure;
                Some((event.number, &event.id, &event.destination, failure))
            })
            .collect();
        halting.sort_unstable_by_key(|(number, ..)| *number);
        if halting.is_empty() {
            // They are being tried.
            let tried = self.obstacles.all.values().filter(|it| it.halts && !it.is_open);
            let tried = tried.filter(|it| it.trying > 0).map(|it| &it.cause);
            halting = tried.map(|it| (0, &it.event, &it.destination, &it.failure)).collect();
        }
        halting
    }

    pub fn halted_events(&self) -> Vec<HaltedEvent> {
        self.halting()
            .into_iter()
            .filter(|(.., failure)| failure.class() != Class::Transient)
            .take(LISTED)
            .map(|(_, id, destination, failure)| HaltedEvent {
                id: id.clone(),
                destination: destination.clone(),
                reason: failure.to_string(),
            })
            .collect()
    }

    /// The relay's state, if an event with `refused: halt` waits: the oldest ones are named.
    pub fn state(&self) -> Option<State> {
        let mut halting = self.halting();
        let more = halting.len().saturating_sub(NAMED);
        halting.truncate(NAMED);
        halting.first()?;
        let sentence = |(_, event, destination, failure): &(_, &String, &String, &Failure)| {
            let to = match destination.as_str() {
                "" => String::new(),
                name => format!(" to `{name}`"),
            };
            format!("event `{event}` cannot be delivered{to}: {failure}")
        };
        let mut reasons: Vec<String> = halting.iter().map(sentence).collect();
        if more > 0 {
            reasons.push(format!("{more} more (`{PARKED_LIST}`)"));
        }
        let reason = reasons.join("; ");
        if halting.iter().all(|(.., failure)| failure.class() == Class::Transient) {
            return Some(State::Blocked { reason });
        }
        let mut fixes: Vec<String> = Vec::new();
        let known = halting.iter().filter_map(|(.., failure)| fix(failure));
        let invalid = halting.iter().find(|(.., failure)| may_skip(failure));
        for fix in known.chain(invalid.map(|(_, event, ..)| decide(event))) {
            if !fixes.contains(&fix) {
                fixes.push(fix);
            }
        }
        Some(State::Halted { reason, fix: Some(fixes.join("; ")) })
    }

    /// The event with this number, the sink that it waits for, and why.
    pub fn holds_back(&self, number: u64) -> Option<(&HeldEvent, Option<SinkIndex>, String)> {
        let waiting = self.awake.iter().find_map(|(id, awake)| {
            let place = awake.waiting.binary_search_by_key(&number, |event| event.number).ok()?;
            Some((id, awake.waiting.get(place)?))
        });
        let (id, event) = waiting?;
        let obstacle = self.queues.get(id).and_then(|it| self.obstacles.all.get(&it.obstacle));
        // A dead event waits for no obstacle, only for room in the table.
        let own = event.refusal.as_ref().map(|refusal| &refusal.failure);
        let reason = match (own, obstacle.map(|it| &it.cause)) {
            (Some(own), cause) if cause.is_none() || own.is_of_event() => own.to_string(),
            (_, Some(Cause { event: first, failure, .. })) if *first != event.id => {
                format!("waiting on the failure first seen for event `{first}`: {failure}")
            }
            (_, cause) => cause.map(|it| it.failure.to_string()).unwrap_or_default(),
        };
        Some((event, id.sink, reason))
    }
}

/// `None` only if the event may be skipped, which the status then suggests.
fn fix(failure: &Failure) -> Option<String> {
    failure.known_fix().map(str::to_owned).or_else(|| (!may_skip(failure)).then(restore))
}

/// The fix for a failing destination whose sink knows no better one.
fn restore() -> String {
    format!(
        "restore the destination, which `{CHECK}` tests; the relay then delivers the events automatically"
    )
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::relay::parked::ParkedTotals;

    #[test]
    fn only_an_invalid_event_is_left_without_a_fix() {
        assert_eq!(fix(&Failure::transient("no leader")), Some(restore()));
        assert_eq!(fix(&Failure::fixable("policy violation")), Some(restore()));
        assert_eq!(fix(&Failure::new(Class::Poison, "invalid record")), None);
    }

    #[test]
    fn dead_events_fill_the_table_though_nothing_waits() {
        let limits = ParkedTotals { events: 10, bytes: 10_000 };
        let totals = ParkedTotals { events: 9, bytes: 900 };
        let parking = Parking::new(limits, totals, Vec::new(), Default::default(), Instant::now());
        let status = parking.report(|_| String::new());
        assert_eq!((status.events, status.settled, status.share()), (0, 9, Some(0.9)));
    }
}
