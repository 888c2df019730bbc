//! Tests that keys and destinations are served fairly, and within the memory limits, during a
//! catch-up.
//!
//! The capacity for loaded events is all of the window's bytes, but only half of its number of
//! events. Of that capacity, one destination may take half of what the others leave free.

use std::ops::Range;

use pgoutbox_outbox::{Transaction, Tuple, Value};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::SinkIndex;

use super::*;
use crate::core::queues::fixture::placeholder_row;
use crate::core::queues::{LoadCapacity, StoredQueue};
use crate::core::unsettled::Origin;
use crate::parked::{ParkedEvent, ParkedPage, ParkedState, ParkedTotals};

const WINDOW_EVENTS: usize = 15_000;
const WINDOW_BYTES: usize = 16 << 20;
/// This is so large that no key runs out of parked events during a test.
const EVENTS_PER_KEY: u32 = 100_000;

/// The place of a key's event. Each key's events were committed in a transaction of their own,
/// whose LSN is the key.
fn place(key: u64, ordinal: u32) -> Place {
    Place { commit_lsn: Lsn::new(key), ordinal }
}

/// Returns a parked event in which only the place and the size of the row matter. The other fields
/// are placeholders.
fn parked_event(place: Place, tuple: Tuple) -> ParkedEvent {
    ParkedEvent {
        place,
        transaction: Transaction::default(),
        event: placeholder_row(tuple),
        id: place.to_string(),
        sink: None,
        destination: String::new(),
        key: None,
        refusal: None,
        state: ParkedState::Parked,
        is_value_missing: false,
    }
}

/// The queues after an outage, with a store that answers every load.
struct CatchUp {
    queues: Queues,
    now: Instant,
    /// The row of every event, unless its key is in `huge_keys`.
    row: Tuple,
    /// The keys whose events have `huge_row`.
    huge_keys: Range<u64>,
    huge_row: Tuple,
    /// How many huge events the store has read.
    huge_reads: usize,
}

/// What an outage has left in the store. Key `n` goes to destination `n % destinations`.
#[derive(Clone, Copy)]
struct Backlog {
    keys: u64,
    destinations: u64,
    /// This many of the keys were attempted, and so have a backoff of their own.
    failed_keys: u64,
}

struct LoadedEvent {
    key: u64,
    retry: RetryId,
    place: Place,
}

impl CatchUp {
    /// Starts a session that finds this backlog in the store.
    fn new(Backlog { keys, destinations, failed_keys }: Backlog) -> Self {
        let sink = Some(SinkIndex(0));
        let stored_queue = |key: u64| {
            let cause = Cause {
                sink,
                destination: (key % destinations).to_string(),
                failure: Failure::transient("connection refused"),
                event_id: key.to_string(),
                since: Timestamp::from_micros(0),
                // Only an event that was attempted has an age, the time for which it has been
                // failing.
                age: (key < failed_keys).then_some(Duration::from_secs(60)),
            };
            let first = place(key, 0);
            let id = QueueId::new(sink, Some(key), first);
            StoredQueue { id, first, event_count: EVENTS_PER_KEY, cause, whole_table: None }
        };
        let now = Instant::now();
        let capacity = LoadCapacity::for_window(WINDOW_EVENTS, WINDOW_BYTES);
        // The first argument is the store's size limit. It can be zero, because these tests park
        // nothing new.
        let mut queues = Queues::new(ParkedTotals::default(), capacity, now);
        // Build the queues from the stored events, none of which an operator has skipped.
        let is_skipped = |_: &HeldEvent| false;
        queues.reconcile((0..keys).map(stored_queue).collect(), is_skipped, now);
        let row = Tuple::from_values([]);
        Self { queues, now, huge_keys: 0..0, huge_row: row.clone(), row, huge_reads: 0 }
    }

    /// Makes each event of these keys almost as large as the capacity.
    fn with_huge_events(self, huge_keys: Range<u64>) -> Self {
        let huge_row = Tuple::from_values([Value::Text(&vec![b'x'; 15 << 20])]);
        Self { huge_keys, huge_row, ..self }
    }

    /// Like [`new`](Self::new), but each destination has accepted its probe.
    fn recovered(backlog: Backlog) -> Self {
        let mut catch_up = Self::new(backlog);
        let probes = catch_up.deliver_one_load();
        assert_eq!(probes.len() as u64, backlog.destinations, "one key probes each destination");
        catch_up
    }

    /// Starts the retries that are due, answers their load, and returns the events to send. Pages
    /// are full, but a huge event exceeds the size limit of a load, and so ends it.
    fn load(&mut self) -> Vec<LoadedEvent> {
        let batch = self.queues.begin_retries(self.now);
        let mut pages = Vec::new();
        for &first in &batch.pages {
            let key = first.commit_lsn.as_u64();
            let is_huge = self.huge_keys.contains(&key);
            let (row, count) =
                if is_huge { (&self.huge_row, 1) } else { (&self.row, batch.page_size) };
            let end = first.ordinal + u32::try_from(count).unwrap();
            let events =
                (first.ordinal..end).map(|ordinal| parked_event(place(key, ordinal), row.clone()));
            pages.push(ParkedPage { first, events: events.collect(), next: Some(place(key, end)) });
            if is_huge {
                self.huge_reads += 1;
                break;
            }
        }
        let loaded = self.queues.on_loaded(pages, self.now);
        loaded
            .into_iter()
            .map(|(queue, retry, event)| LoadedEvent {
                key: queue.ordering_key(),
                retry,
                place: event.place,
            })
            .collect()
    }

    /// Runs more loads than a test has keys, while nothing is delivered.
    fn load_repeatedly(&mut self) -> Vec<LoadedEvent> {
        (0..100).flat_map(|_| self.load()).collect()
    }

    /// Loads all that the capacity allows while nothing is delivered.
    fn load_until_full(&mut self) -> Vec<LoadedEvent> {
        let loads = std::iter::repeat_with(|| self.load());
        loads.take_while(|events| !events.is_empty()).flatten().collect()
    }

    /// Reports these events as delivered, and answers the removal that follows.
    fn deliver_and_remove(&mut self, events: &[LoadedEvent]) {
        for event in events {
            self.queues.on_settled(Origin::Stored { retry: event.retry }, event.place);
        }
        let delivered = self.queues.begin_removal().unwrap();
        self.queues.on_removed(delivered.len());
    }

    /// Loads, delivers and removes one batch of pages, and returns their keys.
    fn deliver_one_load(&mut self) -> Vec<u64> {
        let events = self.load();
        self.deliver_and_remove(&events);
        keys_of(&events)
    }
}

/// The key of each page.
fn keys_of(events: &[LoadedEvent]) -> Vec<u64> {
    let mut keys: Vec<_> = events.iter().map(|event| event.key).collect();
    keys.dedup();
    keys
}

/// Checks twice that, given just enough loads for one page per key, each key is served exactly
/// once. The number of keys must be a multiple of `MAX_KEYS_PER_LOAD`.
#[track_caller]
fn assert_every_key_is_served_once_per_round(backlog: Backlog) {
    let mut catch_up = CatchUp::recovered(backlog);
    let every_key: Vec<u64> = (0..backlog.keys).collect();
    for _round in 0..2 {
        let mut served_keys = Vec::new();
        for _ in 0..every_key.len() / MAX_KEYS_PER_LOAD {
            served_keys.extend(catch_up.deliver_one_load());
        }
        served_keys.sort_unstable();
        assert_eq!(served_keys, every_key);
    }
}

#[test]
fn keys_take_turns() {
    assert_every_key_is_served_once_per_round(Backlog {
        keys: 600,
        destinations: 1,
        failed_keys: 0,
    });
}

#[test]
fn keys_that_failed_during_the_outage_get_their_turns_too() {
    assert_every_key_is_served_once_per_round(Backlog {
        keys: 600,
        destinations: 1,
        failed_keys: 10,
    });
}

#[test]
fn destinations_take_turns() {
    assert_every_key_is_served_once_per_round(Backlog {
        keys: 600,
        destinations: 3,
        failed_keys: 0,
    });
}

#[test]
fn keys_with_one_event_each_fill_a_load() {
    let keys = 3000;
    let mut catch_up = CatchUp::recovered(Backlog { keys, destinations: 1, failed_keys: 0 });
    for key in 0..keys {
        let id = QueueId::new(Some(SinkIndex(0)), Some(key), place(key, 0));
        catch_up.queues.update_stored(id, |key| key.stored_count = 1);
    }

    let batch = catch_up.queues.begin_retries(catch_up.now);
    assert!(batch.pages.len() > MAX_EVENTS_PER_LOAD / 2, "{}", batch.pages.len());
    // The limit holds even if the keys have more events than expected.
    assert!(batch.pages.len() * batch.page_size <= MAX_EVENTS_PER_LOAD);
}

/// The capacity is divided among at most 400 keys. Up to that number, all keys have a page loaded
/// at the same time.
#[test]
fn up_to_400_keys_are_active_at_once() {
    for keys in [5, 100, 400] {
        let loaded =
            CatchUp::recovered(Backlog { keys, destinations: 1, failed_keys: 0 }).load_until_full();
        assert_eq!(keys_of(&loaded).len() as u64, keys);
    }
}

#[test]
fn a_slow_destination_leaves_room_for_one_that_recovers_later() {
    let mut catch_up = CatchUp::new(Backlog { keys: 2000, destinations: 2, failed_keys: 0 });
    let probes = catch_up.load();
    // The first destination recovers and loads all that it may, but delivers none of it.
    catch_up.deliver_and_remove(&probes[..1]);
    let of_slow_destination = catch_up.load_until_full();

    // The second then gets half of the remaining capacity, which is about half as much as the first
    // has.
    catch_up.deliver_and_remove(&probes[1..]);
    let of_later_destination = catch_up.load_until_full();
    // A key's destination is `key % 2`.
    assert!(of_later_destination.iter().all(|event| event.key % 2 == probes[1].key % 2));
    // About half is expected, so a third leaves a margin.
    assert!(of_later_destination.len() > of_slow_destination.len() / 3);
}

#[test]
fn many_destinations_together_leave_half_of_the_window_free() {
    let loaded = CatchUp::recovered(Backlog { keys: 3000, destinations: 30, failed_keys: 0 })
        .load_until_full();
    // The upper bound is the capacity. The lower one shows that at least half of the capacity is
    // used.
    assert!((WINDOW_EVENTS / 4..WINDOW_EVENTS / 2).contains(&loaded.len()), "{}", loaded.len());
}

#[test]
fn large_events_are_limited_by_their_size_and_spread_over_the_keys() {
    let event_size = 100_000;
    let mut catch_up = CatchUp::new(Backlog { keys: 1000, destinations: 1, failed_keys: 0 });
    catch_up.row = Tuple::from_values([Value::Text(&vec![b'x'; event_size])]);
    // The probe shows the scheduler how large the events are.
    catch_up.deliver_one_load();

    let loaded = catch_up.load_until_full();
    // A single destination gets about half of the window's bytes. The bounds allow a factor of two
    // either way.
    assert!((WINDOW_BYTES / 4..WINDOW_BYTES).contains(&(loaded.len() * event_size)));
    // Each page has a single event.
    assert_eq!(keys_of(&loaded).len(), loaded.len());
}

/// Each removal costs a commit, so it normally waits for the next timer tick. An *urgent* removal
/// starts immediately.
#[test]
fn a_removal_becomes_urgent_only_when_enough_keys_idle() {
    // A key idles from the delivery of its page until the removal. A sixteenth of the keys, rounded
    // up, is enough.
    for (keys, idle_keys) in [(5, 1), (100, 7)] {
        let mut catch_up = CatchUp::recovered(Backlog { keys, destinations: 1, failed_keys: 0 });
        let loaded = catch_up.load_until_full();
        let pages = loaded.chunk_by(|event, next| event.key == next.key);
        for event in pages.take(idle_keys).flatten() {
            assert!(!catch_up.queues.is_removal_urgent());
            catch_up.queues.on_settled(Origin::Stored { retry: event.retry }, event.place);
        }
        assert!(catch_up.queues.is_removal_urgent());
    }
}

#[test]
fn huge_events_are_loaded_one_at_a_time_and_each_key_gets_its_turn() {
    let mut catch_up = CatchUp::recovered(Backlog { keys: 30, destinations: 3, failed_keys: 0 })
        .with_huge_events(0..30);
    let mut served_keys = HashSet::new();
    for _ in 0..30 {
        let loaded = catch_up.load_repeatedly();
        assert_eq!(loaded.len(), 1);
        served_keys.insert(loaded[0].key);
        catch_up.deliver_and_remove(&loaded);
    }
    assert_eq!(served_keys.len(), 30);
    // A delivered event is read at most twice, and each key's next one once, to find its size.
    assert!(catch_up.huge_reads <= 3 * 30, "{}", catch_up.huge_reads);
}

#[test]
fn a_huge_event_in_flight_does_not_delay_the_small_events_of_its_destination() {
    let mut catch_up = CatchUp::recovered(Backlog { keys: 10, destinations: 1, failed_keys: 0 })
        .with_huge_events(0..5);
    let mut served_keys = HashSet::new();
    for _ in 0..10 {
        let mut loaded = catch_up.load_repeatedly();
        // The huge event is never answered.
        loaded.retain(|event| event.key >= 5);
        served_keys.extend(keys_of(&loaded));
        catch_up.deliver_and_remove(&loaded);
    }
    assert_eq!(served_keys, (5..10).collect());
    assert_eq!(catch_up.queues.loaded_count(), 1);
}

#[test]
fn a_requested_retry_reaches_every_huge_event_although_each_is_rejected() {
    let mut catch_up = CatchUp::new(Backlog { keys: 10, destinations: 1, failed_keys: 10 })
        .with_huge_events(0..10);
    catch_up.queues.retry_groups(|_| true);
    let cause = catch_up.queues.groups.all.values().next().unwrap().cause.clone();
    let mut served_keys = HashSet::new();
    for _ in 0..10 {
        let [event] = &catch_up.load_repeatedly()[..] else { panic!("expected one event") };
        served_keys.insert(event.key);
        catch_up.queues.on_stored_rejected(event.retry, event.place, cause.clone(), catch_up.now);
    }
    assert_eq!(served_keys.len(), 10);
}
