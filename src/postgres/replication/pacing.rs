//! How long to pause before the next read. Pure.
//!
//! The walsender sends each pgoutput message separately. While the TCP window is open, each becomes a packet, which costs
//! the server more than decoding the row. While the window is full, its kernel coalesces them. The reader of a nearby
//! server's backlog therefore uses a small window and lets it fill. Any other reader only avoids a wakeup per message.

mod trial;

use std::time::Duration;

use tokio::time::Instant;

use self::trial::Trials;

/// A read of fewer bytes has emptied the socket.
const SHORT_READ: usize = 32 * 1024;
/// Short enough that a unix socket's buffer (208 KiB) does not fill.
const UNIX_PAUSE: Duration = Duration::from_micros(200);
const TCP_PAUSE: Duration = Duration::from_micros(500);
/// A transaction's messages are sent one right after the other.
const REST_PAUSE: Duration = Duration::from_micros(50);
const MAX_FILL_PAUSE: Duration = Duration::from_millis(20);
/// What the walsender should produce in one pause: several windows, but less than its send buffer.
const FILL_BYTES: usize = 900 * 1024;

/// Beyond this round-trip time, a window that sustains [`WINDOW_RATE`] would hardly fill.
pub(super) const NEARBY: Duration = Duration::from_micros(500);
/// Bytes per microsecond that the window must allow. A walsender sends less than half of this.
const WINDOW_RATE: usize = 400;
/// A window near [`SHORT_READ`] would make every read look like the last one.
const MIN_WINDOW: usize = 96 * 1024;
/// The default on loopback is 64 KiB. A sender whose segment does not fit into the rest of the window waits for a larger
/// one, and a receiver announces only one that has doubled (RFC 9293, section 3.8.6.2). With few segments per window, both
/// wait until the sender probes after 200 ms.
pub(super) const MAX_SEGMENT: u32 = 8 * 1024;
const _: () = assert!(MIN_WINDOW >= 8 * MAX_SEGMENT as usize, "few segments stall");

/// How what comes next is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gathering {
    /// As soon as something is there.
    Nothing,
    /// The rest of a transaction, which is on its way.
    Rest,
    /// Transactions that come often: those of this time together. Applies to one read.
    Often(Duration),
    /// A backlog.
    Backlog,
}

#[derive(Debug)]
pub(super) struct Pacer {
    gathering: Gathering,
    /// The number of consecutive reads that emptied the socket.
    short_reads: u32,
    short_pause: Duration,
    /// `None` unless the server is nearby.
    fill: Option<WindowFill>,
}

#[derive(Debug)]
struct WindowFill {
    round_trip: Duration,
    pause: Duration,
    /// When the last pause began, and the bytes read since.
    cycle: Option<(Instant, usize)>,
    trials: Trials,
}

impl Pacer {
    pub(super) fn new(is_unix: bool) -> Self {
        let short_pause = if is_unix { UNIX_PAUSE } else { TCP_PAUSE };
        Self { gathering: Gathering::Nothing, short_reads: 0, short_pause, fill: None }
    }

    /// The socket has the [`receive_buffer`] for this round-trip time.
    pub(super) fn fill_window(&mut self, round_trip: Duration) {
        self.fill = Some(WindowFill {
            round_trip,
            pause: MAX_FILL_PAUSE / 4,
            cycle: None,
            trials: Trials::default(),
        });
    }

    pub(super) fn set_gathering(&mut self, gathering: Gathering) {
        self.gathering = gathering;
        if let Some(fill) = self.fill.as_mut().filter(|_| gathering != Gathering::Backlog) {
            fill.cycle = None;
        }
    }

    pub(super) fn on_read(&mut self, bytes: usize, capacity: usize) {
        let is_short = bytes < SHORT_READ.min(capacity);
        self.short_reads = if is_short { self.short_reads.saturating_add(1) } else { 0 };
        if let Some((_, total)) = self.fill.as_mut().and_then(|it| it.cycle.as_mut()) {
            *total = total.saturating_add(bytes);
        }
    }

    pub(super) fn pause(&mut self, now: Instant) -> Duration {
        match (self.gathering, &mut self.fill) {
            _ if self.short_reads == 0 => Duration::ZERO,
            (Gathering::Nothing, _) => Duration::ZERO,
            (Gathering::Rest, _) => REST_PAUSE,
            (Gathering::Often(pause), _) => {
                self.gathering = Gathering::Nothing;
                pause
            }
            (Gathering::Backlog, None) => self.short_pause,
            // What waits in the server's send buffer arrives one round trip after the window opens.
            (Gathering::Backlog, Some(fill)) if self.short_reads == 1 && fill.trials.fills() => {
                fill.round_trip
            }
            (Gathering::Backlog, Some(fill)) => fill.next_cycle(now).unwrap_or(self.short_pause),
        }
    }
}

impl WindowFill {
    /// The pause that fills the window, unless short pauses are in use.
    fn next_cycle(&mut self, now: Instant) -> Option<Duration> {
        if let Some((began, bytes)) = self.cycle.replace((now, 0)) {
            let elapsed = now - began;
            if self.trials.fills() {
                let wanted = elapsed.mul_f64(FILL_BYTES as f64 / bytes.max(1) as f64);
                self.pause =
                    wanted.clamp(self.pause / 2, self.pause * 2).clamp(TCP_PAUSE, MAX_FILL_PAUSE);
            }
            self.trials.record(bytes, elapsed);
        }
        self.trials.fills().then_some(self.pause)
    }
}

/// `None` for a distant server, whose window is left to the kernel.
pub(super) fn receive_buffer(round_trip: Duration) -> Option<usize> {
    (round_trip <= NEARBY)
        .then(|| (round_trip.subsec_micros() as usize * WINDOW_RATE).max(MIN_WINDOW))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes per microsecond of a walsender that sends 30 into an open window and 100 into `send_buffer`.
    fn rate(send_buffer: usize) -> usize {
        let mut pacer = Pacer::new(false);
        let start = Instant::now();
        pacer.fill_window(Duration::from_micros(100));
        pacer.set_gathering(Gathering::Backlog);
        let mut now = start;
        let mut queued = 0;
        let mut total = 0;
        while now < start + Duration::from_secs(60) {
            let micros = pacer.pause(now).as_micros() as usize + 1;
            let open = micros.min(MIN_WINDOW.saturating_sub(queued) / 30);
            queued = (queued + open * 30 + (micros - open) * 100).min(MIN_WINDOW + send_buffer);
            let read = queued.min(MIN_WINDOW);
            pacer.on_read(read, MIN_WINDOW);
            now = now + Duration::from_micros(micros as u64);
            queued = queued - read;
            total = total + read;
        }
        total / 60_000_000
    }

    #[test]
    fn a_backlog_is_read_with_a_full_window() {
        assert!(rate(2 << 20) >= 70, "{}", rate(2 << 20));
    }

    #[test]
    fn a_server_with_a_small_send_buffer_is_not_throttled() {
        assert!(rate(64 << 10) >= 28, "{}", rate(64 << 10));
    }

    #[test]
    fn the_window_grows_with_the_round_trip_and_is_unlimited_for_a_distant_server() {
        let buffers = [20, 400, 1000].map(|micros| receive_buffer(Duration::from_micros(micros)));
        assert_eq!(buffers, [Some(MIN_WINDOW), Some(160_000), None]);
    }
}
