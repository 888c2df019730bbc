//! Computes the backoff of each blocked key, and orders the keys of a group for their retries.
//!
//! A key that has failed itself has a *level* from 1 up, and each level doubles the delay. The
//! [scheduler](super::schedule) pops the keys that it retries, and supplies `due_time`, which looks
//! up the end of a key's backoff.

use std::collections::VecDeque;
use std::time::Duration;

use pgoutbox_primitives::backoff::BackoffPolicy;

use super::QueueId;

/// The highest level, from which the delay no longer doubles.
const MAX_LEVEL: u8 = 6;

/// A time in *ticks*: tenths of a second since the session began. An `Instant` per key would take
/// four times the memory.
pub(super) type Deciseconds = u32;

/// The backoff of one key. The default value is that of an untried key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyBackoff {
    /// The level is 0 for an untried key.
    level: u8,
    /// When the backoff ends. It is 0 for a key that was restored from the store, which may be
    /// retried at once.
    pub(super) due: Deciseconds,
}

/// The waiting keys of one group. All keys of a level have the same delay, so each list is ordered
/// by due time.
#[derive(Debug, Default)]
pub(super) struct WaitingKeys {
    untried: VecDeque<QueueId>,
    /// The failed keys, with one list per level, starting at level 1.
    failed: [VecDeque<QueueId>; MAX_LEVEL as usize],
    /// Whether the next choice favors a *new* key, which began to wait or to fail recently, over
    /// the one that has waited longest. It flips with each choice, so that neither kind can
    /// starve the other.
    prefers_new: bool,
}

impl KeyBackoff {
    /// Starts a backoff at `now`. `age` is the time since the key's first failure, or `None` if it
    /// is untried.
    ///
    /// The level is derived from the age instead of being counted up in memory. The time of the
    /// first failure is stored with a parked event, so a restart does not reset the level.
    pub(super) fn new(age: Option<Duration>, policy: BackoffPolicy, now: Deciseconds) -> Self {
        let delay = |doublings: u8| policy.delay(u32::from(doublings));
        let Some(age) = age else {
            return Self { level: 0, due: now.saturating_add(ticks(delay(0))) };
        };

        // Double the delay until it exceeds the age.
        let mut doublings = 0;
        while doublings < MAX_LEVEL - 1 && delay(doublings) <= age {
            doublings += 1;
        }
        Self { level: doublings + 1, due: now.saturating_add(ticks(delay(doublings))) }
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

    pub(super) fn untried_count(&self) -> usize {
        self.untried.len()
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&QueueId) -> bool) {
        for list in &mut self.failed {
            list.retain(&keeps);
        }
        self.untried.retain(&keeps);
    }

    /// The list in which a key with this backoff belongs.
    pub(super) fn list_for(&mut self, backoff: KeyBackoff) -> &mut VecDeque<QueueId> {
        let index = usize::from(backoff.level).checked_sub(1);
        index.and_then(|it| self.failed.get_mut(it)).unwrap_or(&mut self.untried)
    }

    /// Removes the next key regardless of its backoff, preferably an untried one.
    ///
    /// `is_probe` says that the key is wanted for a group probe. The choice then alternates between
    /// the oldest and the newest untried key, so that a healthy key is found even behind many
    /// failing ones.
    pub(super) fn pop(
        &mut self,
        is_probe: bool,
        due_time: impl Fn(&QueueId) -> Deciseconds,
    ) -> Option<QueueId> {
        if self.untried.is_empty() {
            // At the latest possible time, every backoff has ended.
            return self.pop_due(Deciseconds::MAX, due_time);
        }
        self.prefers_new = !self.prefers_new;
        if is_probe && self.prefers_new {
            self.untried.pop_back()
        } else {
            self.untried.pop_front()
        }
    }

    /// Removes the failed key whose backoff ends first, even if it has not ended yet.
    pub(super) fn pop_failed(
        &mut self,
        due_time: impl Fn(&QueueId) -> Deciseconds,
    ) -> Option<QueueId> {
        let lists = self.failed.iter_mut().filter(|list| !list.is_empty());
        lists.min_by_key(|list| list.front().map(&due_time))?.pop_front()
    }

    /// Removes a key whose backoff has ended. It alternates between a new key, from the lowest
    /// level, and the most overdue one.
    pub(super) fn pop_due(
        &mut self,
        now: Deciseconds,
        due_time: impl Fn(&QueueId) -> Deciseconds,
    ) -> Option<QueueId> {
        let lists = [&mut self.untried].into_iter().chain(&mut self.failed);
        let mut due_lists = lists.filter_map(|list| {
            let due = due_time(list.front()?);
            (due <= now).then_some((due, list))
        });
        let (_, list) = if self.prefers_new {
            due_lists.next()?
        } else {
            due_lists.min_by_key(|(due, _)| *due)?
        };
        self.prefers_new = !self.prefers_new;
        list.pop_front()
    }
}

pub(super) fn ticks(duration: Duration) -> Deciseconds {
    Deciseconds::try_from(duration.as_millis() / 100).unwrap_or(Deciseconds::MAX)
}

#[cfg(test)]
mod tests {
    use pgoutbox_outbox::Place;

    use super::*;

    fn backoff(age_seconds: u64, now: Deciseconds) -> KeyBackoff {
        let policy =
            BackoffPolicy { first: Duration::from_secs(1), longest: Duration::from_secs(30) };
        KeyBackoff::new(Some(Duration::from_secs(age_seconds)), policy, now)
    }

    #[test]
    fn the_delay_doubles_with_the_age_of_the_first_failure() {
        // Each backoff starts at tick 0, so `due` is its delay in tenths of a second.
        let delay_seconds =
            [0, 1, 3, 7, 15, 31, 9999].map(|age_seconds| backoff(age_seconds, 0).due / 10);
        assert_eq!(delay_seconds, [1, 2, 4, 8, 16, 30, 30]);
    }

    #[test]
    fn a_new_failure_does_not_wait_for_many_overdue_ones() {
        // Keys 0 to 998 have failed for a long time, and are due at tick 300. Key 999 first fails
        // at tick 5000, and is due at tick 5010.
        let backoff_of = |key| if key == 999 { backoff(0, 5000) } else { backoff(9999, 0) };
        let mut waiting = WaitingKeys::default();
        // Only the key matters here, so the sink and the place of each queue are arbitrary.
        let sink = None;
        for key in 0..1000 {
            waiting.list_for(backoff_of(key)).push_back(QueueId::new(
                sink,
                Some(key),
                Place::default(),
            ));
        }
        let pop = |now| {
            waiting.pop_due(now, |id| backoff_of(id.ordering_key()).due).map(QueueId::ordering_key)
        };
        // Nothing is due at tick 0. As soon as key 999 is due, it goes ahead of the 998 keys that
        // are still overdue.
        assert_eq!([0, 5000, 5010, 5010].map(pop), [None, Some(0), Some(999), Some(1)]);
    }
}
