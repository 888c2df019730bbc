//! Chooses the faster of the two strategies with which the replication socket paces its reads of a
//! backlog.
//!
//! Filling is slower than short pauses if the server or a proxy has a small send buffer, because
//! the walsender then blocks during each pause. The selector therefore alternates between a normal
//! phase and an experiment:
//!
//! | Phase | Strategy | Lasts | Ends by |
//! |---|---|---|---|
//! | Normal | The preferred one | `experiment_interval` | Storing its throughput in `baseline_rate` |
//! | Experiment | The other one | `EXPERIMENT_DURATION` | Comparing the throughputs, and preferring the winner |

use std::time::Duration;

const EXPERIMENT_DURATION: Duration = Duration::from_millis(60);
/// The time between experiments doubles within these bounds while the same strategy wins.
const MIN_EXPERIMENT_INTERVAL: Duration = Duration::from_millis(120);
const MAX_EXPERIMENT_INTERVAL: Duration = Duration::from_secs(8);
/// Short pauses cost the server more CPU, so they win only if they are faster by this factor.
const MIN_SHORT_PAUSE_SPEEDUP: f64 = 1.15;

#[derive(Debug)]
pub(super) struct StrategySelector {
    prefers_filling: bool,
    experiment_interval: Duration,
    /// The bytes per second of the preferred strategy. It is `Some` exactly during an experiment.
    baseline_rate: Option<f64>,
    phase_bytes: usize,
    phase_elapsed: Duration,
}

impl Default for StrategySelector {
    fn default() -> Self {
        Self {
            prefers_filling: true,
            experiment_interval: MAX_EXPERIMENT_INTERVAL / 8,
            baseline_rate: None,
            phase_bytes: 0,
            phase_elapsed: Duration::ZERO,
        }
    }
}

impl StrategySelector {
    /// Whether the next pause should fill the window.
    pub(super) fn should_fill_window(&self) -> bool {
        if self.is_experimenting() { !self.prefers_filling } else { self.prefers_filling }
    }

    fn is_experimenting(&self) -> bool {
        self.baseline_rate.is_some()
    }

    /// Records that `bytes` were read in the time `elapsed`, and starts the next phase if the
    /// current one is over.
    pub(super) fn record(&mut self, bytes: usize, elapsed: Duration) {
        self.phase_bytes = self.phase_bytes.saturating_add(bytes);
        self.phase_elapsed += elapsed;
        let phase_duration =
            if self.is_experimenting() { EXPERIMENT_DURATION } else { self.experiment_interval };
        if self.phase_elapsed < phase_duration {
            return;
        }

        let rate = self.phase_bytes as f64 / self.phase_elapsed.as_secs_f64();
        self.phase_bytes = 0;
        self.phase_elapsed = Duration::ZERO;
        let Some(baseline_rate) = self.baseline_rate.take() else {
            self.baseline_rate = Some(rate);
            return;
        };

        let filling_rate = if self.prefers_filling { baseline_rate } else { rate };
        let short_pause_rate = if self.prefers_filling { rate } else { baseline_rate };
        let prefers_filling = short_pause_rate < filling_rate * MIN_SHORT_PAUSE_SPEEDUP;
        let has_changed = prefers_filling != self.prefers_filling;
        self.prefers_filling = prefers_filling;
        self.experiment_interval = if has_changed {
            MIN_EXPERIMENT_INTERVAL
        } else {
            (self.experiment_interval * 2).min(MAX_EXPERIMENT_INTERVAL)
        };
    }
}
