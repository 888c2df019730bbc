//! Checks that the counters and lists of [`Queues`] agree with each other. The simulation does this
//! after each step.

use std::collections::HashMap;

use super::retries::RetryKind;
use super::{KeyState, Queues};
use crate::core::unsettled::Origin;
use crate::parked::ParkedState;

impl Queues {
    /// Panics if anything is inconsistent. `origins` has the origin of every event that is queued
    /// for a sink or in flight.
    pub fn check_invariants(&self, origins: &[Origin]) {
        let Self { keys, held, due, stale, retries, groups, store, .. } = self;
        // The totals of held and parked events match the sums over all keys.
        assert_eq!(self.held_count, self.held_events().count());
        assert_eq!(
            store.parked_events,
            keys.values().map(|key| u64::from(key.stored_count)).sum::<u64>()
        );

        // `loaded` has the events in `origins` that came from the store, and the totals match it.
        let from_store = origins.iter().filter(|origin| matches!(origin, Origin::Stored { .. }));
        assert_eq!(retries.loaded.len(), from_store.count());
        assert_eq!(retries.loaded_cost, retries.loaded.values().map(|it| it.cost).sum::<usize>());
        let mut large_bytes_by_page = HashMap::<_, usize>::new();
        for ((retry, _), memory) in &retries.loaded {
            *large_bytes_by_page.entry(retry).or_default() += memory.large_bytes;
        }
        assert_eq!(retries.loaded_large_bytes, large_bytes_by_page.values().sum::<usize>());
        // Large events exceed their limit by at most one page.
        let largest_page = large_bytes_by_page.into_values().max().unwrap_or(0);
        assert!(self.capacity.accepts_large_events(retries.loaded_large_bytes - largest_page));
        assert!(self.large_pages.iter().all(|id| keys.contains_key(id)));
        // Every retried event belongs to a running retry.
        assert!(
            origins
                .iter()
                .filter_map(|origin| origin.retry())
                .all(|id| retries.all.contains_key(&id))
        );

        // Every key without a running retry is on one of the lists of waiting, due and stale keys.
        let waiting: usize = groups.all.values().map(|group| group.waiting.iter().count()).sum();
        let keys_without_retry = keys.values().filter(|key| key.retry().is_none()).count();
        assert_eq!(keys_without_retry, waiting + due.len() + stale.len());

        // Each group's counters match its keys and retries.
        for (id, group) in &groups.all {
            let is_of_group = |retry| retries.all.get(retry).is_some_and(|it| it.group == *id);
            let of_group = retries.loaded.iter().filter(|((retry, _), _)| is_of_group(retry));
            assert_eq!(group.loaded_cost, of_group.map(|(_, memory)| memory.cost).sum::<usize>());
            assert_eq!(group.key_count, keys.values().filter(|key| key.group == *id).count());
            assert_eq!(
                group.running_retries,
                retries.all.values().filter(|retry| retry.group == *id).count()
            );
        }

        // Each key's state matches the list that it is on, or the progress of its retry.
        for (id, key) in keys {
            let running_retry = key.retry().and_then(|retry| retries.all.get(&retry));
            let in_flight = running_retry.map(|retry| retry.in_flight);
            // A waiting or due key needs something to retry: a next page of stored events, or else
            // held events.
            let has_events_to_retry = match key.next_page() {
                Some(_) => key.stored_count > 0,
                None => key.stored_count == 0 && held.contains_key(id),
            };
            let is_valid = groups.all.get(&key.group).is_some_and(|group| match key.state {
                KeyState::Waiting => {
                    has_events_to_retry && group.waiting.iter().any(|waiting_id| waiting_id == id)
                }
                KeyState::Due => has_events_to_retry && due.contains(id),
                KeyState::Stale => stale.contains(id),
                KeyState::Loading(retry) => retries.loading.contains(&retry),
                KeyState::Sending(_) | KeyState::Recalling(_) => {
                    in_flight.is_some_and(|count| count > 0)
                }
                KeyState::Removing(_) => in_flight == Some(0),
            });
            assert!(is_valid, "{key:?}");
        }

        // Each retry's counters match its delivered rows and its events that are queued for a sink
        // or in flight.
        for (id, retry) in &retries.all {
            // The rows in `delivered` wait to be deleted from the store, and those in `removing`
            // are being deleted now.
            let rows = retries.delivered.iter().chain(&retries.removing);
            assert_eq!(
                retry.awaiting_removal,
                rows.filter(|(_, row_retry)| *row_retry == Some(*id)).count()
            );
            assert_eq!(
                retry.in_flight,
                origins.iter().filter(|origin| origin.retry() == Some(*id)).count()
            );
            // A retry ends with its last event, so it can be without events only while its page is
            // still loading.
            let has_no_events = retry.in_flight + retry.awaiting_removal == 0;
            assert_eq!(has_no_events, retries.loading.contains(id));
            // A key's state must name this retry, with two exceptions: a retry of held events
            // unblocks its key, and a key that becomes stale forgets its retry.
            let is_held = matches!(retry.kind, RetryKind::Held { .. });
            assert!(is_held || self.key_of_retry(*id).is_some() || stale.contains(&retry.queue));
        }

        // Held events belong to a blocked key or are dead letters. A key's first `writing_count`
        // held events are being written to the store, and `store.writing` lists the key if there
        // are any. The others are in commit order.
        for (id, held) in held {
            assert!(
                held.events
                    .front()
                    .is_some_and(|first| first.state == ParkedState::Dead || keys.contains_key(id))
            );
            assert_eq!(
                held.writing_count > 0,
                store.writing.iter().any(|(written_id, _)| written_id == id)
            );
            assert!(held.events.range(held.writing_count..).is_sorted_by_key(|event| event.number));
        }
    }
}
