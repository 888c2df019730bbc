//! Tests how a `KeyReplay` retries a failed row, and how it repeats live events. The row at index 0
//! has place 1.
//!
//! `on_read(RowState::InFlight)` tells the replay that its next row was read and sent.

use std::time::Duration;

use super::super::fixture::{key, row};
use super::super::interface::ResendLimits;
use super::super::pacing::Pacing;
use super::*;

/// An acknowledgement from a destination that does not limit how many keys it takes in parallel.
const ACKNOWLEDGED: ResendResult = ResendResult::Acknowledged { concurrency: None };

/// Returns a replay of three rows, of which the first two are in flight.
fn replay() -> KeyReplay {
    let rows = vec![row(1), row(2), row(3)];
    // The two defaults say that these are all the rows of the key, and that no destination has
    // received any of them yet.
    let mut replay = KeyReplay::new(key(), rows, ReplayScope::default(), Completeness::default());
    replay.on_read(RowState::InFlight);
    replay.on_read(RowState::InFlight);
    replay
}

/// Reports the result of the row at `index`. Returns a failure once it is time to schedule its
/// retry.
fn report(replay: &mut KeyReplay, index: usize, result: ResendResult) -> Option<FailedAttempt> {
    let withholds_key = !matches!(result, ResendResult::Acknowledged { .. });
    let outcome =
        ResendOutcome { result, destination: None, may_have_arrived: true, withholds_key };
    let is_optional = false;
    replay.on_outcome(index, outcome, is_optional);
    replay.finish(&mut ResendProgress::default())
}

/// Returns the places of the rows that the replay would send now, without any rate limit.
fn selected_places(replay: &KeyReplay, now: Instant) -> Vec<i64> {
    let limits = ResendLimits { max_rate: None, window_events: 100 };
    let job_rate_limit = None;
    let mut budget = Pacing::new(job_rate_limit, limits, now).budget(now);
    replay.select_rows(&mut budget, now).iter().map(|row| row.place).collect()
}

#[test]
fn a_failed_key_drains_and_then_retries_one_row() {
    let now = Instant::now();
    let mut replay = replay();
    let failure = Failure::transient("timed out");
    // This is an ordinary failure: the destination's health is unknown, and the row was not blocked
    // by parked events.
    let attempt = FailedAttempt { failure, healthy_at: None, is_blocked: false };

    // The first row fails. Nothing is sent or retried until the second row has an outcome too.
    assert!(report(&mut replay, 0, ResendResult::Failed(attempt)).is_none());
    assert!(selected_places(&replay, now).is_empty());
    // The second row is withheld, because the first has failed.
    assert!(report(&mut replay, 1, ResendResult::Withheld).is_some());

    // Only the failed row is retried, and not before it is due.
    let due = now + Duration::from_secs(1);
    replay.schedule_retry(RowRetry { attempts: Attempts::new(now), due });
    assert!(selected_places(&replay, now).is_empty());
    assert_eq!(selected_places(&replay, due), [1]);

    // After its success, the remaining rows follow.
    replay.on_read(RowState::InFlight);
    report(&mut replay, 0, ACKNOWLEDGED);
    assert_eq!(selected_places(&replay, due), [2, 3]);
}

#[test]
fn a_key_finishes_only_when_no_live_event_remains() {
    let mut replay = replay();
    // Once the third row is sent, the core reports rows 3 and 4 as live events. The replay already
    // has row 3, so it adds only row 4.
    replay.on_read(RowState::InFlight);
    replay.on_catch_up_requested();
    replay.on_noted([3, 4].map(|place| NotedEvent { id: row(place).id, xid: None }).to_vec());
    assert_eq!(replay.rows().len(), 4);

    // All four rows are acknowledged, but more live events may have arrived. `checkpoint` returns
    // the place after which a restart resumes. A restart would skip a key that has no row after
    // that place, and so miss those events. The checkpoint therefore stays at place 2, before the
    // last of the three original rows.
    replay.on_read(RowState::InFlight);
    for index in 0..4 {
        report(&mut replay, index, ACKNOWLEDGED);
    }
    assert!(!replay.is_finished());
    assert_eq!(replay.checkpoint(), Some(2));

    // The core reports no further live event.
    replay.on_catch_up_requested();
    replay.on_noted(Vec::new());
    assert!(replay.is_finished());
}
