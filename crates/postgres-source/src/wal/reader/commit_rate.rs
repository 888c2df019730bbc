//! Tells the WAL reader whether transactions commit often enough that a pause before the next read
//! would batch several.

use std::time::Duration;

use pgoutbox_postgres_replication::PacingMode;

/// Estimates the rate of commits from their timestamps. The intervals between the reader's reads
/// would be misleading, because keepalives also end a read, and the reader's own pauses delay one.
#[derive(Debug)]
pub(super) struct CommitRate {
    /// The configured length of the pause.
    pause: Duration,
    last_commit_micros: i64,
    /// The exponential moving average of the time between commits. The newest sample has a weight
    /// of one quarter.
    mean_gap: Duration,
    /// Whether a commit was recorded since the last call of [`Self::next_read_pacing`].
    has_new_commit: bool,
}

impl CommitRate {
    pub(super) fn new(pause: Duration) -> Self {
        Self { pause, last_commit_micros: 0, mean_gap: pause, has_new_commit: false }
    }

    pub(super) fn record(&mut self, commit_micros: i64) {
        // The sample is capped at four pauses, so that a burst after a long silence is soon
        // batched.
        let gap = Duration::from_micros(commit_micros.abs_diff(self.last_commit_micros))
            .min(self.pause * 4);
        self.mean_gap = (self.mean_gap * 3 + gap) / 4;
        self.last_commit_micros = commit_micros;
        self.has_new_commit = true;
    }

    /// Chooses the pacing of a read between transactions. The reader pauses only if there was a new
    /// commit and commits are frequent.
    pub(super) fn next_read_pacing(&mut self) -> PacingMode {
        if std::mem::take(&mut self.has_new_commit) && self.mean_gap < self.pause {
            PacingMode::Linger(self.pause)
        } else {
            PacingMode::Immediate
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_commits_cause_a_pause() {
        let mut rate = CommitRate::new(Duration::from_millis(8));
        let mut now = 0;
        // Eight commits let the average adapt to each gap. A gap is negative if commit timestamps
        // are out of order.
        for (gap_ms, should_pause) in
            [(1, true), (10, false), (60_000, false), (2, true), (-1, true)]
        {
            for _ in 0..8 {
                now += gap_ms * 1000;
                rate.record(now);
            }
            assert_eq!(
                rate.next_read_pacing() != PacingMode::Immediate,
                should_pause,
                "{gap_ms} ms"
            );
            // A second call without a new commit stands for a read that brought only a keepalive.
            assert_eq!(rate.next_read_pacing(), PacingMode::Immediate, "after a keepalive");
        }
    }
}
