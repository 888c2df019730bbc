//! Provides the heartbeat that shows whether the relay's main loop is still running. The supervisor
//! and the driver record heartbeats, and `/livez` checks them.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, timeout};

/// A loop without a heartbeat for this long is considered stuck.
const STALLED_AFTER: Duration = Duration::from_secs(30);
/// How often [`Liveness::beat_while`] records a heartbeat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// A shared handle to the relay's heartbeat. It is cheap to clone.
///
/// It says nothing about PostgreSQL or a broker: a relay that waits for one is alive, and killing
/// it would only cause its unconfirmed events to be redelivered.
#[derive(Clone, Debug)]
pub struct Liveness {
    /// When this heartbeat was created. Times are stored relative to it, so that they fit into an
    /// atomic integer.
    origin: Instant,
    /// The time of the last heartbeat, in milliseconds since `origin`.
    last_beat_millis: Arc<AtomicU64>,
    /// The loop count of the source's reader when it was last checked.
    reader_iterations: Arc<AtomicU64>,
}

impl Liveness {
    /// Creates a heartbeat whose last beat is now.
    pub fn new() -> Self {
        Self {
            origin: Instant::now(),
            last_beat_millis: Arc::default(),
            reader_iterations: Arc::default(),
        }
    }

    /// Records a heartbeat. The loop must call this at least every few seconds, even when it is
    /// idle.
    pub fn beat(&self) {
        self.last_beat_millis.store(self.now_millis(), Ordering::Relaxed);
    }

    /// Records a heartbeat only if the loop count of the source's reader has changed since the last
    /// call. The reader is a separate thread, which iterates about once a second even while it
    /// waits, so a count that stays the same means it is stuck.
    pub fn beat_if_reader_advanced(&self, reader_iterations: u64) {
        let previous = self.reader_iterations.swap(reader_iterations, Ordering::Relaxed);
        if previous != reader_iterations {
            self.beat();
        }
    }

    /// Awaits a future, and records heartbeats meanwhile. Use it only for long waits that have a
    /// bound of their own, such as a backoff, or a server that reads much WAL before it
    /// answers.
    pub async fn beat_while<T>(&self, waiting: impl Future<Output = T>) -> T {
        let mut waiting = pin!(waiting);
        loop {
            self.beat();
            if let Ok(outcome) = timeout(HEARTBEAT_INTERVAL, &mut waiting).await {
                return outcome;
            }
        }
    }

    /// Whether the last beat is recent enough.
    pub fn is_alive(&self) -> bool {
        let last = self.last_beat_millis.load(Ordering::Relaxed);
        Duration::from_millis(self.now_millis().saturating_sub(last)) <= STALLED_AFTER
    }

    fn now_millis(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_relay_is_alive_for_30_seconds_after_a_heartbeat() {
        let liveness = Liveness::new();
        tokio::time::advance(Duration::from_secs(30)).await;
        assert!(liveness.is_alive());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!liveness.is_alive());
        liveness.clone().beat();
        assert!(liveness.is_alive());
    }

    #[tokio::test(start_paused = true)]
    async fn a_relay_is_not_alive_until_its_stuck_reader_advances() {
        let liveness = Liveness::new();
        liveness.beat_if_reader_advanced(1);
        tokio::time::advance(2 * STALLED_AFTER).await;
        liveness.beat_if_reader_advanced(1);
        assert!(!liveness.is_alive());
        liveness.beat_if_reader_advanced(2);
        assert!(liveness.is_alive());
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_waits_on_purpose_is_alive() {
        let liveness = Liveness::new();
        let watching = liveness.clone();
        let watch = async move {
            let mut ticks = tokio::time::interval(Duration::from_secs(1));
            loop {
                ticks.tick().await;
                assert!(watching.is_alive());
            }
        };
        tokio::select! {
            biased;
            () = watch => {}
            () = liveness.beat_while(tokio::time::sleep(2 * STALLED_AFTER)) => {}
        }
    }
}
