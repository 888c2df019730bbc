//! A moment on both of the process's clocks.

use std::ops::Add;
use std::time::Duration;

use tokio::time::Instant;

use super::timestamp::Timestamp;

#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// For timeouts.
    pub instant: Instant,
    /// For timestamps that are stored or shown.
    pub wall: Timestamp,
}

impl Now {
    pub fn read() -> Self {
        Self { instant: Instant::now(), wall: Timestamp::now() }
    }

    /// Either clock suffices: the monotonic one stops while the host is suspended, and the other can be set back.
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
