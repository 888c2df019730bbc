//! Detects that a streaming relay receives nothing although the server keeps writing WAL.
//!
//! A walsender reports its position whenever it has caught up, even if the WAL has no events. A lag
//! in one sample proves nothing, because the last WAL record can stay half written for many
//! seconds, and cannot be sent meanwhile. The WAL must therefore also have grown since the first
//! sample with a lag, while the relay made no progress.

use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::state::{RelayStatus, State};

use super::report::SlotReport;

/// A shorter [`Silence`] is never a stall, however often the monitor takes a sample.
const MIN_STALL_MICROS: i64 = 7_000_000;
/// The time that new WAL may take to reach the relay, after a sample has found it.
const TRANSIT_MICROS: i64 = 2_000_000;

/// A period in which the relay has been behind the server, and has made no progress. A silence that
/// lasts too long is a *stall*.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Silence {
    /// The time of the period's first sample.
    pub since: Timestamp,
    /// Whether either of the last two samples has found the walsender at work.
    pub is_decoding: bool,
    progress: RelayProgress,
    /// The end of the WAL in the first sample.
    wal_position: Lsn,
    /// The time from which the silence is a stall. It is `None` until the WAL has grown.
    stall_at: Option<Timestamp>,
    was_busy_in_last_sample: bool,
}

/// The counters that change when a relay receives anything. `received` stands still within a large
/// transaction, whose events raise `delivered`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RelayProgress {
    received: Lsn,
    delivered: u64,
}

impl Silence {
    /// Returns the silence after `sample`, if there is one. `earlier` is the previous result.
    pub fn after_sample(
        earlier: Option<Self>,
        sample: &SlotReport,
        relay: &RelayStatus,
        now: Timestamp,
    ) -> Option<Self> {
        let progress = RelayProgress::of(relay)?;
        // A backfill reads the tables instead of the slot.
        let reads_slot = sample.slot.is_some() && sample.backfill.is_none();
        if !reads_slot || sample.wal_position <= progress.received {
            return None;
        }

        let mut silence = earlier.filter(|it| it.progress == progress).unwrap_or(Self {
            since: now,
            is_decoding: false,
            progress,
            wal_position: sample.wal_position,
            stall_at: None,
            was_busy_in_last_sample: false,
        });
        if silence.stall_at.is_none() && sample.wal_position > silence.wal_position {
            let earliest = silence.since.plus_micros(MIN_STALL_MICROS);
            silence.stall_at = Some(earliest.max(now.plus_micros(TRANSIT_MICROS)));
        }
        let is_busy = sample.walsender.as_ref().is_some_and(|walsender| walsender.is_busy);
        silence.is_decoding = is_busy || silence.was_busy_in_last_sample;
        silence.was_busy_in_last_sample = is_busy;
        Some(silence)
    }

    /// Whether the silence has lasted too long, and `relay` has still made no progress at `now`.
    pub fn is_stall(&self, relay: &RelayStatus, now: Timestamp) -> bool {
        self.stall_at.is_some_and(|at| at <= now) && RelayProgress::of(relay) == Some(self.progress)
    }
}

impl RelayProgress {
    /// Returns `None` unless the relay is ready for more events. A relay with unsettled events may
    /// have stopped reading on purpose.
    fn of(relay: &RelayStatus) -> Option<Self> {
        let delivered = relay.sinks.iter().map(|sink| sink.delivered).sum();
        let is_waiting = relay.state == State::Streaming && relay.window_events == 0;
        is_waiting.then_some(Self { received: relay.received.lsn(), delivered })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::{SlotStatistics, Walsender};

    fn relay_at(received: u64) -> RelayStatus {
        let received = Lsn::new(received).into();
        RelayStatus { state: State::Streaming, received, ..RelayStatus::default() }
    }

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_micros(seconds * 1_000_000)
    }

    /// Samples these ends of the WAL five seconds apart, starting at second 0.
    fn silence_after(relay: &RelayStatus, wal_ends: &[u64], is_busy: bool) -> Option<Silence> {
        let mut silence = None;
        for (index, wal_end) in (0..).zip(wal_ends) {
            let sample = SlotReport {
                wal_position: Lsn::new(*wal_end),
                slot: Some(SlotStatistics::default()),
                walsender: Some(Walsender { is_busy, ..Walsender::default() }),
                ..SlotReport::default()
            };
            silence = Silence::after_sample(silence, &sample, relay, at(index * 5));
        }
        silence
    }

    #[test]
    fn a_relay_that_receives_none_of_the_growing_wal_is_stalled_until_it_does() {
        let relay = relay_at(100);
        let silence = silence_after(&relay, &[200, 300], /* is_busy */ false).unwrap();
        assert!(!silence.is_stall(&relay, at(6)));
        assert!(silence.is_stall(&relay, at(7)) && !silence.is_decoding);
        assert!(!silence.is_stall(&relay_at(200), at(7)));
    }

    #[test]
    fn an_idle_database_an_incomplete_record_and_a_full_window_are_no_stall() {
        let full_window = RelayStatus { window_events: 9, ..relay_at(100) };
        // In an idle database, the WAL ends at the relay's position. With a half-written record, it
        // ends further on, but does not grow.
        for (relay, wal_ends) in
            [(relay_at(100), [100; 3]), (relay_at(100), [108; 3]), (full_window, [200, 300, 400])]
        {
            let silence = silence_after(&relay, &wal_ends, /* is_busy */ false);
            assert!(!silence.is_some_and(|it| it.is_stall(&relay, at(600))), "{wal_ends:?}");
        }
    }

    #[test]
    fn a_busy_walsender_explains_the_silence() {
        assert!(
            silence_after(&relay_at(100), &[200, 300], /* is_busy */ true).unwrap().is_decoding
        );
    }
}
