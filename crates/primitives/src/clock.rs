//! Pairs the monotonic clock with the wall clock. State machines take the pair as an argument
//! instead of reading a clock themselves, so that tests control the time.

use std::ops::Add;
use std::time::Duration;

use tokio::time::Instant;

use super::timestamp::Timestamp;

/// One point in time on both clocks: the current time, or a deadline that was computed from it.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The monotonic time, which is used for timeouts.
    pub instant: Instant,
    /// The wall-clock time, which is used for timestamps that are stored or shown.
    pub wall: Timestamp,
}

impl Now {
    pub fn read() -> Self {
        Self { instant: Instant::now(), wall: Timestamp::now() }
    }

    /// Returns whether either clock has reached `deadline`. One clock alone could miss it: the
    /// monotonic clock stops while the host is suspended, and the wall clock can be set back.
    pub fn has_reached(self, deadline: Self) -> bool {
        self.instant >= deadline.instant || self.wall >= deadline.wall
    }
}

impl Add<Duration> for Now {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        let micros = i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
        Self { instant: self.instant + duration, wall: self.wall.plus_micros(micros) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_passes_on_either_clock() {
        let now = Now::read();
        let deadline = now + Duration::from_secs(1);
        assert!(!now.has_reached(deadline));
        assert!(Now { wall: deadline.wall, ..now }.has_reached(deadline));
        assert!(Now { instant: deadline.instant, ..now }.has_reached(deadline));
    }
}
