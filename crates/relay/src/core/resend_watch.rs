//! Tracks the live events that an ordering key receives while it is being resent.
//!
//! A resent key must end on its newest event. The resender therefore has the core *watch* the key.
//! The keys that are watched together form one *watch*. A watched key's live events are delivered
//! as usual, but also *noted*: their IDs are kept, so that the resender can send them again after
//! the old events. A busy key would always have new noted events, so once few remain, its new live
//! events are briefly delayed here. The caller must send the events that a method returns.
//!
//! | State of a key | Its live events | The state ends when |
//! |---|---|---|
//! | Not watched | Are sent | `watch` names the key |
//! | Watched | Are noted and sent | `end_key` finds few noted events, or the key is unwatched |
//! | Delaying | Are delayed | `end_key` finds no noted events, or the delay is ended or times out |
//!
//! A key is given as its `u64` hash. If a resent event fails, the submodule `notifier` withholds
//! the key's later resent events until the resender resumes the key, which keeps their order.
//! The submodule `log` has the events that a key received before it was watched.

mod log;
mod notifier;

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use foldhash::fast::FixedState;
use pgoutbox_outbox::Transaction;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::RoutedEvent;
use tokio::time::Instant;

use self::log::LiveLog;
use self::notifier::ResendNotifier;
use super::unsettled::Unsettled;
use crate::resend::NotedEvent;
use crate::source::ReadFrom;

/// How many streamed transaction IDs are remembered. They must include every transaction that the
/// stream has delivered but queries do not see yet. A database connection has at most one of those,
/// so the limit is sized to exceed the number of connections.
const MAX_RECENT_TRANSACTIONS: usize = 10_000;
/// A key starts to delay its live events only if at most this many noted events remain to be
/// resent.
const MAX_NOTED_EVENTS_FOR_DELAY: usize = 500;
/// The limit on the noted events of all keys, which bounds the memory of a slow resend with busy
/// keys.
const MAX_NOTED_EVENTS: usize = 50_000;
/// How long a key may delay its live events.
const DELAY_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub struct ResendWatch {
    /// The IDs of the latest transactions from the replication stream. It is empty in a session
    /// that polls or backfills.
    recent_xids: VecDeque<u32>,
    watched: HashMap<u64, WatchedKey, FixedState>,
    log: LiveLog,
    pub notifier: ResendNotifier,
    /// The last number that `next_number` returned.
    sequence: u32,
    delayed_count: usize,
    noted_count: usize,
    /// Whether `MAX_NOTED_EVENTS` was exceeded. Events are then no longer noted, so no key's
    /// resend can finish until the next `watch`.
    has_overflowed: bool,
}

#[derive(Debug, Default)]
struct WatchedKey {
    noted: Vec<NotedEvent>,
    /// The time at which the delay began, and the delayed events. It is `None` unless the key is
    /// delaying.
    delayed: Option<(Instant, Vec<Unsettled>)>,
}

impl ResendWatch {
    /// Remembers a streamed transaction. The stream can deliver it before queries see its rows, so
    /// the resender must wait until it is visible, or would miss a key's newest event.
    ///
    /// Polled and backfilled rows are ignored, because they are visible already. Their transaction
    /// ID may also come from a column that was written on another server, so that a wait for it
    /// would never end.
    pub fn on_transaction(&mut self, xid: u32, read_from: ReadFrom) {
        if read_from == ReadFrom::Table && !sabotage::active(Fault::AwaitPolledXids) {
            return;
        }
        if self.recent_xids.len() == MAX_RECENT_TRANSACTIONS {
            self.recent_xids.pop_front();
        }
        self.recent_xids.push_back(xid);
    }

    /// Returns the IDs of the transactions that must be visible before the resender reads the
    /// table.
    pub fn recent_transactions(&self) -> Vec<u32> {
        self.recent_xids.iter().copied().collect()
    }

    /// Returns the number of live events that are delayed, over all keys.
    pub fn delayed_count(&self) -> usize {
        self.delayed_count
    }

    /// Starts the log anew. It begins with the noted events, so that a key which stays watched
    /// keeps them.
    pub fn start_log(&mut self) {
        let mut noted = Vec::new();
        if !self.has_overflowed {
            for (key, watched) in &self.watched {
                noted.extend(watched.noted.iter().map(|event| (*key, event.clone())));
            }
        }
        self.log = LiveLog::start(noted);
    }

    pub fn stop_log(&mut self) {
        self.log = LiveLog::default();
    }

    /// Whether the log has every live event since its start.
    pub fn is_logging(&self) -> bool {
        self.log.events().is_some()
    }

    /// Replaces the watched keys, and returns the events that were delayed. The keys' logged events
    /// become their noted ones. Without a log, a key that stays watched keeps its noted events,
    /// unless an overflow has left them incomplete.
    pub fn watch(&mut self, keys: Vec<u64>) -> Vec<Unsettled> {
        let delayed = self.release_all();
        let mut earlier = std::mem::take(&mut self.watched);
        if std::mem::take(&mut self.has_overflowed) || self.is_logging() {
            earlier.clear();
        }
        self.watched =
            keys.into_iter().map(|key| (key, earlier.remove(&key).unwrap_or_default())).collect();
        for (key, event) in self.log.events().unwrap_or_default() {
            if let Some(watched) = self.watched.get_mut(key) {
                watched.noted.push(event.clone());
            }
        }
        self.noted_count = self.watched.values().map(|it| it.noted.len()).sum();
        delayed
    }

    /// Stops watching a key, forgets its noted events, and returns the events that it delayed.
    pub fn unwatch(&mut self, key: u64) -> Vec<Unsettled> {
        let delayed = self.release_key(Some(key));
        self.noted_count -= self.watched.remove(&key).map_or(0, |it| it.noted.len());
        delayed
    }

    /// Logs a live event, and notes it if its key is watched.
    pub fn note(&mut self, event: &RoutedEvent) {
        self.note_id(event.ordering_key, &event.id, &event.transaction);
    }

    /// Logs a live event by its ID, and notes it if its ordering key is watched. The event need not
    /// be routed yet.
    pub fn note_id(&mut self, key: Option<u64>, id: &[u8], transaction: &Transaction) {
        self.log_id(key, id, transaction);
        if !self.has_overflowed
            && let Some(key) = key
            && let Some(watched) = self.watched.get_mut(&key)
        {
            watched.noted.push(noted_event(id, transaction, &self.recent_xids));
            self.noted_count += 1;
            self.has_overflowed = self.noted_count > MAX_NOTED_EVENTS;
        }
    }

    /// Logs a live event by its ID, without noting it for the current watch.
    pub fn log_id(&mut self, key: Option<u64>, id: &[u8], transaction: &Transaction) {
        if let Some(key) = key {
            self.log.push(key, || noted_event(id, transaction, &self.recent_xids));
        }
    }

    /// Keeps a live event and returns `None` if its key is delaying. Otherwise returns the event
    /// for sending, after noting it if its key is watched.
    pub fn delay_or_note(&mut self, event: Unsettled) -> Option<Unsettled> {
        let watched = event.event.ordering_key.and_then(|key| self.watched.get_mut(&key));
        if let Some((_, delayed)) = watched.and_then(|watched| watched.delayed.as_mut()) {
            delayed.push(event);
            self.delayed_count += 1;
            return None;
        }
        self.note(&event.event);
        Some(event)
    }

    /// Tries to finish the resend of a key whose known rows have all been resent. Returns two
    /// lists:
    ///
    /// - The noted events, which must be resent next. The key is finished if there are none. `None`
    ///   means that they are unknown, because the key is not watched or too many events were noted.
    /// - The delayed events that are now released. They stay delayed if there are noted events to
    ///   resend.
    pub fn end_key(&mut self, key: u64, now: Instant) -> (Option<Vec<NotedEvent>>, Vec<Unsettled>) {
        if self.has_overflowed {
            return (None, self.release_key(Some(key)));
        }
        let Some(watched) = self.watched.get_mut(&key) else {
            return (None, self.release_key(Some(key)));
        };

        let noted = std::mem::take(&mut watched.noted);
        self.noted_count -= noted.len();
        if noted.is_empty() || sabotage::active(Fault::EndStale) {
            return (Some(Vec::new()), self.release_key(Some(key)));
        }

        if noted.len() <= MAX_NOTED_EVENTS_FOR_DELAY {
            watched.delayed.get_or_insert((now, Vec::new()));
        }
        (Some(noted), Vec::new())
    }

    /// Ends every delay, and returns the delayed events.
    pub fn release_all(&mut self) -> Vec<Unsettled> {
        self.release_if(|_| true)
    }

    /// Ends the delays that have timed out, and returns their events. Does nothing while no event
    /// is delayed.
    pub fn release_overdue(&mut self, now: Instant) -> Vec<Unsettled> {
        let has_delayed = self.delayed_count > 0;
        self.release_if(|since| has_delayed && now - since >= DELAY_TIMEOUT)
    }

    /// Ends the delay of one key, and returns its events. `None` stands for an event without a key,
    /// and releases nothing.
    pub fn release_key(&mut self, key: Option<u64>) -> Vec<Unsettled> {
        let delayed = key.and_then(|key| self.watched.get_mut(&key)?.delayed.take());
        self.release(delayed.map_or_default(|(_, events)| events))
    }

    /// Ends each delay whose start time satisfies `is_due`, and returns the delayed events.
    fn release_if(&mut self, is_due: impl Fn(Instant) -> bool) -> Vec<Unsettled> {
        let due = self
            .watched
            .values_mut()
            .filter_map(|watched| watched.delayed.take_if(|(since, _)| is_due(*since)));
        let events = due.flat_map(|(_, events)| events).collect();
        self.release(events)
    }

    /// Returns formerly delayed events in commit order. They are about to be sent, so they are
    /// noted like other live events.
    fn release(&mut self, mut events: Vec<Unsettled>) -> Vec<Unsettled> {
        self.delayed_count -= events.len();
        events.sort_by_key(|event| event.origin.number());
        for event in &events {
            self.note(&event.event);
        }
        events
    }

    /// Returns a new number from which to build a resent event's place. The core tells events apart
    /// by their places, and a resent event gets none from the stream.
    pub fn next_number(&mut self) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        self.sequence
    }

    /// Recomputes the counters, and panics at a difference. `origins` are those of the events
    /// queued or in flight.
    #[cfg(feature = "internals")]
    pub fn check_invariants(&self, origins: &[super::unsettled::Origin]) {
        let delayed =
            self.watched.values().flat_map(|it| &it.delayed).flat_map(|(_, events)| events);
        assert_eq!(self.delayed_count, delayed.count());
        assert_eq!(self.noted_count, self.watched.values().flat_map(|it| &it.noted).count());
        assert_eq!(self.notifier.in_flight(), origins.iter().filter_map(|it| it.ticket()).count());
    }
}

fn noted_event(id: &[u8], transaction: &Transaction, recent_xids: &VecDeque<u32>) -> NotedEvent {
    // The resender needs the transaction ID only to wait until a streamed row is visible.
    let is_streaming = !recent_xids.is_empty();
    let xid = is_streaming.then(|| transaction.id());
    NotedEvent { id: String::from_utf8_lossy(id).into_owned(), xid }
}
