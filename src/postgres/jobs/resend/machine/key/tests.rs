//! Examples of a key's phases.

use std::time::Duration;

use super::super::fixture::{key, row};
use super::super::interface::ResendLimits;
use super::super::pacing::Pacing;
use super::*;

const ACKNOWLEDGED: ResendResult = ResendResult::Acknowledged { concurrency: None };

/// A replay of three rows, of which the first two are in flight.
fn replay() -> KeyReplay {
    let rows = vec![row(1), row(2), row(3)];
    let mut replay = KeyReplay::new(key(), rows, ReplayScope::default(), Completeness::default());
    replay.on_read(RowState::InFlight);
    replay.on_read(RowState::InFlight);
    replay
}

fn report(replay: &mut KeyReplay, index: usize, result: ResendResult) -> Option<FailedAttempt> {
    let pauses_key = !matches!(result, ResendResult::Acknowledged { .. });
    let outcome = ResendOutcome { result, destination: None, may_have_arrived: true, pauses_key };
    replay.on_outcome(index, outcome, false);
    replay.settle(&mut ResendProgress::default())
}

fn selected_places(replay: &KeyReplay, now: Instant) -> Vec<i64> {
    let limits = ResendLimits { max_rate: None, window_events: 100 };
    let mut budget = Pacing::new(None, limits, now).budget(now);
    replay.select(&mut budget, now).iter().map(|row| row.place).collect()
}

#[test]
fn a_failed_key_drains_and_then_retries_one_row() {
    let now = Instant::now();
    let mut replay = replay();
    let failure = Failure::transient("timed out");
    let attempt = FailedAttempt { failure, healthy_at: None, is_blocked: false };
    assert!(report(&mut replay, 0, ResendResult::Failed(attempt)).is_none());
    assert!(selected_places(&replay, now).is_empty());
    assert!(report(&mut replay, 1, ResendResult::Withheld).is_some());

    let due = now + Duration::from_secs(1);
    replay.schedule_retry(RowRetry { attempts: Attempts::new(now), due });
    assert!(selected_places(&replay, now).is_empty());
    assert_eq!(selected_places(&replay, due), [1]);

    replay.on_read(RowState::InFlight);
    report(&mut replay, 0, ACKNOWLEDGED);
    assert_eq!(selected_places(&replay, due), [2, 3]);
}

#[test]
fn a_key_finishes_only_when_no_live_event_remains() {
    let mut replay = replay();
    replay.on_read(RowState::InFlight);
    replay.on_catch_up_requested();
    replay.on_noted([3, 4].map(|place| NotedEvent { id: row(place).id, xid: None }).to_vec());
    assert_eq!(replay.rows().len(), 4);

    replay.on_read(RowState::InFlight);
    for index in 0..4 {
        report(&mut replay, index, ACKNOWLEDGED);
    }
    assert!(!replay.is_finished());
    assert_eq!(replay.checkpoint(), Some(2));

    replay.on_catch_up_requested();
    replay.on_noted(Vec::new());
    assert!(replay.is_finished());
}
