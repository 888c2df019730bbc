//! Chooses the faster of the two strategies with which the replication socket paces its reads of a backlog.
//!
//! *Filling* pauses until the TCP receive window is full, so that the server coalesces messages. It is slower than *short
//! pauses* if the server or a proxy has a small send buffer, because the walsender then blocks during each pause. The
//! selector therefore alternates between two phases:
//!
//! | Phase | Strategy | Lasts | Ends by |
//! |---|---|---|---|
//! | Normal | The preferred one | `probe_interval` | Storing its throughput in `baseline_rate` |
//! | Probe | The other one | `PROBE_DURATION` | Comparing the throughputs, and preferring the winner |

use std::time::Duration;

const TRIAL: Duration = Duration::from_millis(60);
/// The time between probes doubles within these bounds while the same strategy wins.
const MIN_INTERVAL: Duration = Duration::from_millis(120);
const MAX_INTERVAL: Duration = Duration::from_secs(8);
/// Short pauses cost the server more CPU, so they win only if they are faster by this factor.
const MARGIN: f64 = 1.15;

#[derive(Debug)]
pub(super) struct Trials {
    prefers_filling: bool,
    interval: Duration,
    /// The bytes per second of the preferred strategy. It is `Some` exactly during a probe.
    reference: Option<f64>,
    bytes: usize,
    elapsed: Duration,
}

impl Default for Trials {
    fn default() -> Self {
        Self {
            prefers_filling: true,
            // The first probe starts after one second.
            interval: MAX_INTERVAL / 8,
            reference: None,
            bytes: 0,
            elapsed: Duration::ZERO,
        }
    }
}

impl Trials {
    /// Whether the next pause should fill the window.
    pub(super) fn fills(&self) -> bool {
        if self.is_probing() { !self.prefers_filling } else { self.prefers_filling }
    }

    fn is_probing(&self) -> bool {
        self.reference.is_some()
    }

    /// Records that `bytes` were read in the time `elapsed`, and starts the next phase if the current one is over.
    pub(super) fn record(&mut self, bytes: usize, elapsed: Duration) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.elapsed += elapsed;
        let phase_duration = if self.is_probing() { TRIAL } else { self.interval };
        if self.elapsed < phase_duration {
            return;
        }

        let rate = self.bytes as f64 / self.elapsed.as_secs_f64();
        self.bytes = 0;
        self.elapsed = Duration::ZERO;
        let Some(baseline_rate) = self.reference.take() else {
            // The normal phase has ended, and a probe begins.
            self.reference = Some(rate);
            return;
        };

        let filling_rate = if self.prefers_filling { baseline_rate } else { rate };
        let short_pause_rate = if self.prefers_filling { rate } else { baseline_rate };
        let prefers_filling = short_pause_rate < filling_rate * MARGIN;
        let has_changed = prefers_filling != self.prefers_filling;
        self.prefers_filling = prefers_filling;
        self.interval =
            if has_changed { MIN_INTERVAL } else { (self.interval * 2).min(MAX_INTERVAL) };
    }
}
