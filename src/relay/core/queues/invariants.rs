//! Recomputes every counter and list. The simulation calls this after each step.

use super::retries::RetryKind;
use super::{KeyState, Queues};
use crate::relay::core::unsettled::Origin;
use crate::relay::parked::Fate;

impl Queues {
    /// `origins` are those of the events that are with the sinks.
    pub fn check_invariants(&self, origins: &[Origin]) {
        let Self { keys, held, due, stale, retries, groups, store, .. } = self;
        assert_eq!(self.held_count, self.held().count());
        assert_eq!(store.parked, keys.values().map(|it| u64::from(it.stored)).sum::<u64>());
        let loaded = origins.iter().filter(|it| matches!(it, Origin::Stored { .. }));
        let loaded: Vec<_> = loaded.filter_map(|it| retries.all.get(&it.retry()?)).collect();
        assert!(loaded.iter().all(|it| it.cost_per_event > 0));
        assert_eq!(retries.loaded_events, loaded.len());
        assert_eq!(retries.loaded_cost, loaded.iter().map(|it| it.cost_per_event).sum::<usize>());
        assert!(origins.iter().filter_map(|it| it.retry()).all(|it| retries.all.contains_key(&it)));
        let waiting: usize = groups.all.values().map(|it| it.waiting.iter().count()).sum();
        let listed = keys.values().filter(|it| it.retry().is_none()).count();
        assert_eq!(listed, waiting + due.len() + stale.len());
        for (id, group) in &groups.all {
            let of_group = loaded.iter().filter(|it| it.group == *id);
            assert_eq!(group.loaded_cost, of_group.map(|it| it.cost_per_event).sum::<usize>());
            assert_eq!(group.keys, keys.values().filter(|it| it.group == *id).count());
            assert_eq!(group.retries, retries.all.values().filter(|it| it.group == *id).count());
        }
        for (id, key) in keys {
            let in_flight = key.retry().and_then(|it| retries.all.get(&it)).map(|it| it.in_flight);
            let is_complete = key
                .next_page()
                .map_or(key.stored == 0 && held.contains_key(id), |_| key.stored > 0);
            let is_valid = groups.all.get(&key.group).is_some_and(|group| match key.state {
                KeyState::Waiting => is_complete && group.waiting.iter().any(|it| it == id),
                KeyState::Due => is_complete && due.contains(id),
                KeyState::Stale => stale.contains(id),
                KeyState::Loading(retry) => retries.loading.contains(&retry),
                KeyState::Sending(_) | KeyState::Recalling(_) => in_flight > Some(0),
                KeyState::Removing(_) => in_flight == Some(0),
            });
            assert!(is_valid, "{key:?}");
        }
        for (id, retry) in &retries.all {
            let rows = retries.delivered.iter().chain(&retries.removing);
            assert_eq!(retry.unremoved, rows.filter(|(_, of)| *of == Some(*id)).count());
            assert_eq!(
                retry.in_flight,
                origins.iter().filter(|it| it.retry() == Some(*id)).count()
            );
            assert_eq!(retry.in_flight + retry.unremoved == 0, retries.loading.contains(id));
            let is_held = matches!(retry.kind, RetryKind::Held { .. });
            assert!(is_held || self.owner(*id).is_some() || stale.contains(&retry.queue));
        }
        for (id, held) in held {
            assert!(
                held.events
                    .front()
                    .is_some_and(|it| it.fate == Fate::Dead || keys.contains_key(id))
            );
            assert_eq!(held.writing > 0, store.writing.iter().any(|(it, _)| it == id));
            assert!(held.events.range(held.writing..).is_sorted_by_key(|it| it.number));
        }
    }
}
