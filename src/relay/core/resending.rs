//! The live events that the keys of a resend receive meanwhile. They are *noted*, and sent again after the key's old events.

mod reporter;

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use foldhash::fast::FixedState;
use tokio::time::Instant;

use self::reporter::ResendReporter;
use super::unsettled::Unsettled;
use crate::outbox::Transaction;
use crate::primitives::sabotage::{self, Fault};
use crate::relay::resend::NotedEvent;
use crate::relay::source::ReadFrom;
use crate::routing::RoutedEvent;

/// Queries may not see the latest transactions yet, but only one per connection can be in that state.
const MAX_RECENT: usize = 10_000;
/// New events are held for the end of a key only once it has no more noted events than this.
const MAX_NOTED_AT_END: usize = 500;
/// Bounds the memory of a slow resend with busy keys.
const MAX_NOTED: usize = 50_000;
const HOLD_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub struct Resending {
    /// The IDs of the latest streamed transactions. A session that reads tables has none.
    recent: VecDeque<u32>,
    watched: HashMap<u64, WatchedKey, FixedState>,
    pub reporter: ResendReporter,
    /// Numbers the resent events.
    sequence: u32,
    held: usize,
    noted: usize,
    /// Some live events were not noted, so that no key can end.
    has_overflowed: bool,
}

#[derive(Debug, Default)]
struct WatchedKey {
    noted: Vec<NotedEvent>,
    /// Since when live events are held, and which.
    held: Option<(Instant, Vec<Unsettled>)>,
}

impl Resending {
    /// Remembers a transaction that a resend may have to wait for. Polled and backfilled rows are ignored, because their
    /// transaction ID may come from another server and never become visible here.
    pub fn on_transaction(&mut self, xid: u32, read_from: ReadFrom) {
        if read_from == ReadFrom::Table && !sabotage::active(Fault::AwaitPolledXids) {
            return;
        }
        if self.recent.len() == MAX_RECENT {
            self.recent.pop_front();
        }
        self.recent.push_back(xid);
    }

    pub fn recent_transactions(&self) -> Vec<u32> {
        self.recent.iter().copied().collect()
    }

    /// The number of live events that wait for the end of their key.
    pub fn held(&self) -> usize {
        self.held
    }

    /// Replaces the watched keys, and returns the events that were held. A key that stays watched keeps its noted events.
    pub fn watch(&mut self, keys: Vec<u64>) -> Vec<Unsettled> {
        let held = self.release_all();
        let mut earlier = std::mem::take(&mut self.watched);
        if std::mem::take(&mut self.has_overflowed) {
            earlier.clear();
        }
        self.watched =
            keys.into_iter().map(|key| (key, earlier.remove(&key).unwrap_or_default())).collect();
        self.noted = self.watched.values().map(|it| it.noted.len()).sum();
        held
    }

    /// Returns the events that were held.
    pub fn unwatch(&mut self, key: u64) -> Vec<Unsettled> {
        let held = self.release_key(Some(key));
        self.noted -= self.watched.remove(&key).map_or(0, |it| it.noted.len());
        held
    }

    /// Notes a live event if its key is watched.
    pub fn note(&mut self, event: &RoutedEvent) {
        self.note_id(event.ordering_key, &event.id, &event.transaction);
    }

    /// The same for an event that is not routed yet.
    pub fn note_id(&mut self, key: Option<u64>, id: &[u8], transaction: &Transaction) {
        let key = key.filter(|_| !self.has_overflowed);
        if let Some(watched) = key.and_then(|key| self.watched.get_mut(&key)) {
            let id = String::from_utf8_lossy(id).into_owned();
            let is_streaming = !self.recent.is_empty();
            let xid = is_streaming.then(|| transaction.id());
            watched.noted.push(NotedEvent { id, xid });
            self.noted += 1;
            self.has_overflowed = self.noted > MAX_NOTED;
        }
    }

    /// Holds a live event if its key is about to end. Otherwise notes and returns it.
    pub fn hold_or_note(&mut self, event: Unsettled) -> Option<Unsettled> {
        let watched = event.event.ordering_key.and_then(|key| self.watched.get_mut(&key));
        match watched.map(|it| &mut it.held) {
            Some(Some((_, held))) => {
                held.push(event);
                self.held += 1;
                return None;
            }
            Some(None) => self.note(&event.event),
            None => {}
        }
        Some(event)
    }

    /// The key's old events are sent. Returns its noted events, and its held events if there are none.
    pub fn end_key(&mut self, key: u64, now: Instant) -> (Option<Vec<NotedEvent>>, Vec<Unsettled>) {
        let Some(watched) = self.watched.get_mut(&key).filter(|_| !self.has_overflowed) else {
            return (None, self.release_key(Some(key)));
        };
        let noted = std::mem::take(&mut watched.noted);
        self.noted -= noted.len();
        if noted.is_empty() || sabotage::active(Fault::EndStale) {
            return (Some(Vec::new()), self.release_key(Some(key)));
        }
        if noted.len() <= MAX_NOTED_AT_END {
            watched.held.get_or_insert((now, Vec::new()));
        }
        (Some(noted), Vec::new())
    }

    pub fn release_all(&mut self) -> Vec<Unsettled> {
        self.release_if(|_| true)
    }

    pub fn release_overdue(&mut self, now: Instant) -> Vec<Unsettled> {
        let has_held = self.held > 0;
        self.release_if(|since| has_held && now - since >= HOLD_TIMEOUT)
    }

    pub fn release_key(&mut self, key: Option<u64>) -> Vec<Unsettled> {
        let held = key.and_then(|key| self.watched.get_mut(&key)?.held.take());
        self.release(held.map(|(_, events)| events).unwrap_or_default())
    }

    fn release_if(&mut self, is_due: impl Fn(Instant) -> bool) -> Vec<Unsettled> {
        let due = self.watched.values_mut().filter_map(|it| it.held.take_if(|it| is_due(it.0)));
        let events = due.flat_map(|(_, events)| events).collect();
        self.release(events)
    }

    /// Notes events that were held, and returns them in commit order.
    fn release(&mut self, mut events: Vec<Unsettled>) -> Vec<Unsettled> {
        self.held -= events.len();
        events.sort_by_key(|event| event.origin.number());
        events.iter().for_each(|event| self.note(&event.event));
        events
    }

    pub fn next_number(&mut self) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        self.sequence
    }

    #[cfg(feature = "internals")]
    pub fn check_invariants(&self, origins: &[super::unsettled::Origin]) {
        let held = self.watched.values().flat_map(|it| &it.held).flat_map(|(_, events)| events);
        assert_eq!(self.held, held.count());
        assert_eq!(self.noted, self.watched.values().flat_map(|it| &it.noted).count());
        assert_eq!(self.reporter.in_flight(), origins.iter().filter_map(|it| it.ticket()).count());
    }
}
