//! The backoff of each key, and the order in which a group's keys are retried.

use std::collections::VecDeque;
use std::time::Duration;

use super::QueueId;
use crate::primitives::backoff::Pauses;

/// How often a backoff doubles, plus one.
const LEVELS: u8 = 6;

/// Tenths of a second since the session began. An `Instant` per key would take four times the memory.
pub(super) type Ticks = u32;

/// The default is that of a key that has not failed since its last delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyBackoff {
    /// 0 if the key has not failed itself.
    level: u8,
    pub(super) due: Ticks,
}

/// One list per level. A level has one delay, so each list is in the order in which its keys are due.
#[derive(Debug, Default)]
pub(super) struct WaitingKeys {
    untried: VecDeque<QueueId>,
    failed: [VecDeque<QueueId>; LEVELS as usize],
    /// Turns alternate between new and old failures, so that neither can starve the other.
    prefers_new: bool,
}

impl KeyBackoff {
    /// The delay grows with the `age` of the key's first failure, which is stored and so survives a restart.
    pub(super) fn new(age: Option<Duration>, pauses: Pauses, now: Ticks) -> Self {
        let doublings =
            (1..LEVELS).filter(|it| Some(pauses.whole(u32::from(it - 1))) <= age).count();
        let due = now.saturating_add(ticks(pauses.whole(doublings as u32)));
        Self { level: age.map_or(0, |_| doublings as u8 + 1), due }
    }

    /// Whether the key has failed on its own in this session, and not only as part of its group.
    pub(super) fn has_failed(self) -> bool {
        let was_restored_from_store = self.due == 0;
        self.level > 0 && !was_restored_from_store
    }
}

impl WaitingKeys {
    pub(super) fn iter(&self) -> impl Iterator<Item = &QueueId> {
        self.untried.iter().chain(self.failed.iter().flatten())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    pub(super) fn untried(&self) -> usize {
        self.untried.len()
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&QueueId) -> bool) {
        self.failed.iter_mut().chain([&mut self.untried]).for_each(|list| list.retain(&keeps));
    }

    pub(super) fn list(&mut self, backoff: KeyBackoff) -> &mut VecDeque<QueueId> {
        let index = usize::from(backoff.level).checked_sub(1);
        index.and_then(|it| self.failed.get_mut(it)).unwrap_or(&mut self.untried)
    }

    /// The next key regardless of its backoff, preferably one that has not failed. A probe alternates between the oldest
    /// and the newest of those, so that it finds a healthy key behind many failing ones.
    pub(super) fn pop(
        &mut self,
        is_probe: bool,
        due: impl Fn(&QueueId) -> Ticks,
    ) -> Option<QueueId> {
        if self.untried.is_empty() {
            return self.pop_due(Ticks::MAX, due);
        }
        self.prefers_new ^= true;
        if is_probe && self.prefers_new {
            self.untried.pop_back()
        } else {
            self.untried.pop_front()
        }
    }

    /// The key whose backoff ends first, among those that have failed.
    pub(super) fn pop_failed(&mut self, due: impl Fn(&QueueId) -> Ticks) -> Option<QueueId> {
        let lists = self.failed.iter_mut().filter(|list| !list.is_empty());
        lists.min_by_key(|list| list.front().map(&due))?.pop_front()
    }

    pub(super) fn pop_due(
        &mut self,
        now: Ticks,
        due: impl Fn(&QueueId) -> Ticks,
    ) -> Option<QueueId> {
        let lists = [&mut self.untried].into_iter().chain(&mut self.failed);
        let mut ready =
            lists.filter_map(|it| Some((due(it.front()?), it))).filter(|it| it.0 <= now);
        let (_, list) = if self.prefers_new { ready.next() } else { ready.min_by_key(|it| it.0) }?;
        self.prefers_new ^= true;
        list.pop_front()
    }
}

pub(super) fn ticks(duration: Duration) -> Ticks {
    Ticks::try_from(duration.as_millis() / 100).unwrap_or(Ticks::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox::Place;

    fn backoff(age: u64, now: Ticks) -> KeyBackoff {
        let pauses = Pauses { first: Duration::from_secs(1), longest: Duration::from_secs(30) };
        KeyBackoff::new(Some(Duration::from_secs(age)), pauses, now)
    }

    #[test]
    fn the_delay_doubles_with_the_age_of_the_first_failure() {
        let delays = [0, 1, 3, 7, 15, 31, 9999].map(|age| backoff(age, 0).due / 10);
        assert_eq!(delays, [1, 2, 4, 8, 16, 30, 30]);
    }

    #[test]
    fn a_new_failure_does_not_wait_for_many_overdue_ones() {
        let of = |key| if key == 999 { backoff(0, 5000) } else { backoff(9999, 0) };
        let mut waiting = WaitingKeys::default();
        for key in 0..1000 {
            waiting.list(of(key)).push_back(QueueId::new(None, Some(key), Place::default()));
        }
        let pop =
            |now| waiting.pop_due(now, |id| of(id.ordering_key()).due).map(QueueId::ordering_key);
        assert_eq!([0, 5000, 5010, 5010].map(pop), [None, Some(0), Some(999), Some(1)]);
    }
}
