//! Provides the waits of the integration tests, so that no test sleeps or sets a deadline itself.
//!
//! A wait repeatedly calls a *probe*, which returns either the awaited result or the progress so
//! far, such as a number of records. The wait fails once that progress stops changing, and not
//! after a fixed time, so a slow machine does not fail a test. The parameter `what` describes the
//! awaited condition in the panic message.

use std::fmt::Debug;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::is_soak;

/// The pause between two probes is a tenth of the wait so far, within these bounds.
const PROBE_INTERVAL_BOUNDS: (Duration, Duration) =
    (Duration::from_millis(10), Duration::from_millis(200));

/// The pause after a probe is at least as long as the probe took, up to this limit. That keeps an
/// expensive probe, such as one that runs a command, from occupying a CPU continuously.
const MAX_PAUSE_AFTER_SLOW_PROBE: Duration = Duration::from_secs(1);

/// A wait fails once its pauses add up to this long without progress. The probes' own time is not
/// counted, so a slow machine gets more time, up to [`HARD_STALL_TIMEOUT`].
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

/// The longest time without a change, probes included. One probe may use all of it, because it may
/// run a command that needs more than a minute on a busy machine.
const HARD_STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Calls `probe` until it returns `Some`. Use this for a condition that has no measure of progress.
///
/// # Panics
///
/// Panics if the probe still returns `None` after the stall timeout.
pub async fn wait_until<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    wait_while_progressing(what, async || probe().await.ok_or(())).await
}

/// Calls `probe` until it returns `Ok`. An `Err` holds the progress so far, and each change
/// restarts the stall timeout.
///
/// # Panics
///
/// Panics with the last progress if that stays unchanged for the stall timeout.
pub async fn wait_while_progressing<T, S: PartialEq + Debug>(
    what: &str,
    mut probe: impl AsyncFnMut() -> Result<T, S>,
) -> T {
    let mut timer = WaitTimer::new(what);
    loop {
        let began = Instant::now();
        match timeout(HARD_STALL_TIMEOUT, probe()).await {
            Ok(Ok(value)) => return value,
            Ok(Err(progress)) => {
                let regular_pause = timer.next_pause_for_progress(progress);
                let minimum_pause = began.elapsed().min(MAX_PAUSE_AFTER_SLOW_PROBE);
                sleep(regular_pause.max(minimum_pause)).await;
            }
            Err(_) => {
                panic!("waited for {what}; one probe did not return within {HARD_STALL_TIMEOUT:?}")
            }
        }
    }
}

/// Like [`wait_until`], but for a synchronous `condition` that blocks its thread.
pub async fn wait_until_blocking(what: &str, mut condition: impl FnMut() -> bool) {
    let mut timer = WaitTimer::new(what);
    while !tokio::task::block_in_place(&mut condition) {
        sleep(timer.next_pause_for_progress(())).await;
    }
}

/// Awaits `step`, which is one step of a longer process, such as receiving the next message.
///
/// # Panics
///
/// Panics if the step takes longer than [`STALL_TIMEOUT`], or the whole test run has taken too
/// long.
pub async fn with_stall_timeout<T>(what: &str, step: impl Future<Output = T>) -> T {
    assert!(!is_run_too_long(), "the whole run took too long: {what}");
    let result = timeout(STALL_TIMEOUT, step).await;
    result.unwrap_or_else(|_| panic!("nothing moves any more: {what}"))
}

/// Paces the probes of one wait, and fails the test if its progress, of type `S`, stalls.
pub struct WaitTimer<'a, S> {
    what: &'a str,
    /// The progress that the previous probe reported, or `None` before the first probe.
    last_progress: Option<S>,
    /// The sum of all pauses of this wait.
    total_paused: Duration,
    /// The sum of the pauses since the progress last changed.
    paused_since_progress: Duration,
    last_progress_at: Instant,
}

impl<'a, S: PartialEq + Debug> WaitTimer<'a, S> {
    pub fn new(what: &'a str) -> Self {
        Self {
            what,
            last_progress: None,
            total_paused: Duration::ZERO,
            paused_since_progress: Duration::ZERO,
            last_progress_at: Instant::now(),
        }
    }

    /// Records the `progress` that a probe reported, and returns how long to pause before the next
    /// probe.
    ///
    /// # Panics
    ///
    /// Panics if the progress has been unchanged for too long, or the whole test run has taken too
    /// long.
    pub fn next_pause_for_progress(&mut self, progress: S) -> Duration {
        let what = self.what;
        if self.last_progress.as_ref() != Some(&progress) {
            self.paused_since_progress = Duration::ZERO;
            self.last_progress_at = Instant::now();
        }

        let is_within_timeouts = self.paused_since_progress < STALL_TIMEOUT
            && self.last_progress_at.elapsed() < HARD_STALL_TIMEOUT;
        assert!(
            is_within_timeouts,
            "waited for {what}; nothing moves any more, seen: {progress:?}"
        );
        assert!(
            !is_run_too_long(),
            "waited for {what} when the whole run took too long: {progress:?}"
        );
        self.last_progress = Some(progress);

        let (shortest, longest) = PROBE_INTERVAL_BOUNDS;
        let pause = (self.total_paused / 10).clamp(shortest, longest);
        self.total_paused += pause;
        self.paused_since_progress += pause;
        pause
    }
}

/// Returns whether the whole test run has exceeded its time limit. This ends a wait whose progress
/// keeps changing without ever reaching its goal.
fn is_run_too_long() -> bool {
    static BEGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    // A soak run (`make test-soak`) takes longer, because it uses larger workloads and more server
    // versions.
    let hours = if is_soak() { 12 } else { 2 };
    BEGIN.elapsed() > Duration::from_secs(hours * 60 * 60)
}
