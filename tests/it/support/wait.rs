//! The only place that sleeps, and the only one that gives up.
//!
//! A wait ends when nothing moves any more, not when a time is over: a slow machine is slow, and not
//! wrong. So tests name no deadlines.

use std::fmt::Debug;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::is_soak;

/// The pause between two probes is a tenth of the wait so far, within these bounds.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(200));

/// A probe that runs a command costs far more CPU than a request. The pause after a probe is at least as long as the probe
/// was, up to this limit.
const LONGEST_REST: Duration = Duration::from_secs(1);

/// A wait gives up when nothing has changed for this long. The probes' own time is not counted, so a slow machine gets
/// more time, up to [`LIMIT`].
const PATIENCE: Duration = Duration::from_secs(90);

/// The longest time without a change, probes included. One probe may use all of it, because it may run a command that
/// needs more than a minute on a busy machine.
const LIMIT: Duration = Duration::from_secs(300);

/// Looks until `probe` gives a value, where nothing can be seen to move until it does.
///
/// # Panics
///
/// Where it gives none for a long time, naming `what`.
pub(crate) async fn wait_until<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    wait_while_moving(what, async || probe().await.ok_or(())).await
}

/// Looks until `probe` gives a value, and as long as what it sees in its place changes.
///
/// # Panics
///
/// Where it has seen the same for a long time, naming `what` and what was seen.
pub(crate) async fn wait_while_moving<T, S: PartialEq + Debug>(
    what: &str,
    mut probe: impl AsyncFnMut() -> Result<T, S>,
) -> T {
    let mut patience = Patience::new(what);
    loop {
        let began = Instant::now();
        match timeout(LIMIT, probe()).await {
            Ok(Ok(value)) => return value,
            Ok(Err(seen)) => {
                sleep(patience.pause_after(seen).max(began.elapsed().min(LONGEST_REST))).await;
            }
            Err(_) => panic!("waited for {what}; one probe did not return within {LIMIT:?}"),
        }
    }
}

/// The same where a look blocks its thread.
pub(crate) async fn wait_blocked(what: &str, mut is_it: impl FnMut() -> bool) {
    let mut patience = Patience::new(what);
    while !tokio::task::block_in_place(&mut is_it) {
        sleep(patience.pause_after(())).await;
    }
}

/// Waits for one thing to happen of many that have to follow one another.
///
/// # Panics
///
/// Where it does not for a long time, naming `what` has come of them so far.
pub(crate) async fn next_move<T>(what: &str, step: impl Future<Output = T>) -> T {
    assert!(!is_run_too_long(), "the whole run took too long: {what}");
    let moved = timeout(PATIENCE, step).await;
    moved.unwrap_or_else(|_| panic!("nothing moves any more: {what}"))
}

/// How long to wait until the next look, and whether there shall be one.
pub(crate) struct Patience<'a, S> {
    what: &'a str,
    seen: Option<S>,
    /// Pauses since the beginning, and since something moved.
    waited: Duration,
    still: Duration,
    moved: Instant,
}

impl<'a, S: PartialEq + Debug> Patience<'a, S> {
    pub(crate) fn new(what: &'a str) -> Self {
        let (waited, still) = Default::default();
        Self { what, seen: None, waited, still, moved: Instant::now() }
    }

    /// Takes what a look has seen, and gives the pause until the next.
    ///
    /// # Panics
    ///
    /// Where that has been the same for too long, or the whole run has taken too long.
    pub(crate) fn pause_after(&mut self, seen: S) -> Duration {
        let what = self.what;
        if self.seen.as_ref() != Some(&seen) {
            self.still = Duration::ZERO;
            self.moved = Instant::now();
        }
        let is_patient = self.still < PATIENCE && self.moved.elapsed() < LIMIT;
        assert!(is_patient, "waited for {what}; nothing moves any more, seen: {seen:?}");
        assert!(!is_run_too_long(), "waited for {what} when the whole run took too long: {seen:?}");
        self.seen = Some(seen);
        let (shortest, longest) = PAUSES;
        let pause = (self.waited / 10).clamp(shortest, longest);
        self.waited += pause;
        self.still += pause;
        pause
    }
}

/// The far bound: for what moves, and never gets anywhere.
fn is_run_too_long() -> bool {
    static BEGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let hours = if is_soak() { 12 } else { 2 };
    BEGIN.elapsed() > Duration::from_secs(hours * 60 * 60)
}
