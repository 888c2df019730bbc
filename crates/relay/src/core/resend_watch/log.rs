//! Keeps the IDs of all live events since the resender began to list rows.
//!
//! One list serves many batches of keys, so most keys are watched long after their rows were
//! listed. The log has the events that they received in between.

use crate::resend::NotedEvent;

/// The limit on the logged events, which bounds the memory of a slow resend.
const MAX_LOGGED_EVENTS: usize = 50_000;

#[derive(Debug, Default)]
pub(super) struct LiveLog {
    /// The events with their keys, oldest first. It is `None` unless the log is running.
    events: Option<Vec<(u64, NotedEvent)>>,
}

impl LiveLog {
    /// Returns a running log that begins with `events`.
    pub(super) fn start(events: Vec<(u64, NotedEvent)>) -> Self {
        Self { events: Some(events) }
    }

    /// Appends an event if the log is running. A full log stops, because it would have a gap.
    pub(super) fn push(&mut self, key: u64, event: impl FnOnce() -> NotedEvent) {
        self.events.take_if(|events| events.len() >= MAX_LOGGED_EVENTS);
        if let Some(events) = &mut self.events {
            events.push((key, event()));
        }
    }

    /// Returns all events since the start, or `None` if the log is not running.
    pub(super) fn events(&self) -> Option<&[(u64, NotedEvent)]> {
        self.events.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_outbox::Transaction;
    use tokio::time::Instant;

    use super::super::ResendWatch;
    use super::*;

    fn deliver(watch: &mut ResendWatch, key: u64, id: &str) {
        watch.note_id(Some(key), id.as_bytes(), &Transaction::default());
    }

    fn noted_ids(watch: &mut ResendWatch, key: u64) -> Vec<String> {
        let (noted, _) = watch.end_key(key, Instant::now());
        noted.unwrap().into_iter().map(|event| event.id).collect()
    }

    #[test]
    fn a_key_that_is_watched_later_gets_its_events_since_the_start_of_the_log() {
        let mut watch = ResendWatch::default();
        deliver(&mut watch, 2, "listed");
        watch.start_log();
        watch.watch(vec![1]);
        deliver(&mut watch, 2, "logged");
        deliver(&mut watch, 3, "of another key");
        watch.watch(vec![2]);
        deliver(&mut watch, 2, "noted");
        assert!(watch.is_logging());
        assert_eq!(noted_ids(&mut watch, 2), ["logged", "noted"]);
    }

    #[test]
    fn a_watched_key_keeps_its_events_across_a_new_log_and_its_overflow() {
        for other_events in [0, MAX_LOGGED_EVENTS] {
            let mut watch = ResendWatch::default();
            watch.watch(vec![1]);
            deliver(&mut watch, 1, "before");
            watch.start_log();
            for _ in 0..other_events {
                deliver(&mut watch, 2, "of another key");
            }
            deliver(&mut watch, 1, "after");
            watch.watch(vec![1]);
            assert_eq!(watch.is_logging(), other_events == 0);
            assert_eq!(noted_ids(&mut watch, 1), ["before", "after"]);
        }
    }
}
