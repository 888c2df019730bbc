//! Decides how long the replication socket pauses before each read. It does no I/O and reads no
//! clock.
//!
//! In this module and its submodule, *window* means the TCP receive window, not the relay's memory
//! window. The walsender sends each pgoutput message separately. While the window is open, each
//! becomes a packet, which costs the server more than decoding the row. While the window is full,
//! the server's kernel coalesces them. There are therefore two strategies for reading a backlog:
//!
//! - *Filling* uses a small window, and pauses long enough to let it fill. It suits only a nearby
//!   server.
//! - *Short pauses* merely avoid a wakeup per message.
//!
//! For a nearby server, [`StrategySelector`] measures which is faster. A pause only follows a read
//! that emptied the socket.

mod strategy;

use std::time::Duration;

use tokio::time::Instant;

use self::strategy::StrategySelector;

/// A read that returns fewer bytes than this is *short*, and is assumed to have emptied the socket.
const SHORT_READ_BYTES: usize = 32 * 1024;
/// The short pause on a Unix socket. It ends before the socket's buffer (208 KiB) can fill.
const UNIX_SHORT_PAUSE: Duration = Duration::from_micros(200);
const TCP_SHORT_PAUSE: Duration = Duration::from_micros(500);
/// The pause within a transaction. It is brief, because a transaction's messages are sent back to
/// back.
const MID_TRANSACTION_PAUSE: Duration = Duration::from_micros(50);
const MAX_FILL_PAUSE: Duration = Duration::from_millis(20);
/// How much the walsender should produce in one filling pause: several windows, but less than its
/// send buffer.
const TARGET_BYTES_PER_PAUSE: usize = 900 * 1024;

/// A server is *nearby* up to this round-trip time. The window must hold one round trip's worth of
/// data, so a more distant server needs a window that is too large to fill regularly.
pub(super) const MAX_NEARBY_ROUND_TRIP: Duration = Duration::from_micros(500);
/// The smallest window to use. It is well above [`SHORT_READ_BYTES`], or even a read of a full
/// window could count as short.
pub(super) const MIN_WINDOW_BYTES: usize = 96 * 1024;
/// The TCP maximum segment size to request, in place of loopback's default of 64 KiB.
///
/// A sender whose segment does not fit into the rest of the window waits for a larger window, and a
/// receiver announces only a window that has doubled (RFC 9293, section 3.8.6.2). With few segments
/// per window, both would wait until the sender's persist timer expires after 200 ms.
pub(super) const MAX_SEGMENT_BYTES: u32 = 8 * 1024;
const _: () = assert!(MIN_WINDOW_BYTES >= 8 * MAX_SEGMENT_BYTES as usize, "few segments stall");

/// Tells the pacer what traffic the WAL reader expects next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacingMode {
    /// Data is read as soon as it arrives.
    Immediate,
    /// The rest of a transaction is in flight.
    MidTransaction,
    /// Commits are frequent, so the next read waits this long to get several. The mode then reverts
    /// to `Immediate`.
    Linger(Duration),
    /// The relay is behind, so throughput matters more than latency.
    Backlog,
}

#[derive(Debug)]
pub(super) struct Pacer {
    mode: PacingMode,
    /// The number of consecutive reads that emptied the socket.
    short_reads: u32,
    short_pause: Duration,
    /// `None` unless the server is nearby.
    fill: Option<WindowFill>,
}

/// The state of the filling strategy. A *cycle* is one pause and the reads that follow it.
#[derive(Debug)]
struct WindowFill {
    round_trip: Duration,
    /// The current filling pause, which adapts to the walsender's rate.
    pause: Duration,
    /// When the last pause began, and the bytes read since.
    cycle: Option<(Instant, usize)>,
    selector: StrategySelector,
}

impl Pacer {
    pub(super) fn new(is_unix: bool) -> Self {
        let short_pause = if is_unix { UNIX_SHORT_PAUSE } else { TCP_SHORT_PAUSE };
        Self { mode: PacingMode::Immediate, short_reads: 0, short_pause, fill: None }
    }

    /// Enables the filling strategy. The socket must already have the [buffer
    /// size](super::receive_buffer) for this round-trip time.
    pub(super) fn enable_window_filling(&mut self, round_trip: Duration) {
        self.fill = Some(WindowFill {
            round_trip,
            // This is only a first guess, which every cycle adjusts.
            pause: MAX_FILL_PAUSE / 4,
            cycle: None,
            selector: StrategySelector::default(),
        });
    }

    pub(super) fn set_mode(&mut self, mode: PacingMode) {
        self.mode = mode;
        if mode != PacingMode::Backlog
            && let Some(fill) = &mut self.fill
        {
            fill.cycle = None;
        }
    }

    /// Records that a read returned `bytes` bytes, into a buffer of `capacity` bytes.
    pub(super) fn on_read(&mut self, bytes: usize, capacity: usize) {
        let is_short = bytes < SHORT_READ_BYTES.min(capacity);
        self.short_reads = if is_short { self.short_reads.saturating_add(1) } else { 0 };
        if let Some((_, total)) = self.fill.as_mut().and_then(|it| it.cycle.as_mut()) {
            *total = total.saturating_add(bytes);
        }
    }

    /// Returns how long to sleep before the next read.
    pub(super) fn next_pause(&mut self, now: Instant) -> Duration {
        match (self.mode, &mut self.fill) {
            _ if self.short_reads == 0 => Duration::ZERO,
            (PacingMode::Immediate, _) => Duration::ZERO,
            (PacingMode::MidTransaction, _) => MID_TRANSACTION_PAUSE,
            (PacingMode::Linger(pause), _) => {
                self.mode = PacingMode::Immediate;
                pause
            }
            (PacingMode::Backlog, None) => self.short_pause,
            // After the first short read, the server's send buffer may still hold data, which
            // arrives one round trip after that read has opened the window. The next
            // cycle therefore begins only after a second short read.
            (PacingMode::Backlog, Some(fill))
                if self.short_reads == 1 && fill.selector.should_fill_window() =>
            {
                fill.round_trip
            }
            (PacingMode::Backlog, Some(fill)) => fill.next_cycle(now).unwrap_or(self.short_pause),
        }
    }
}

impl WindowFill {
    /// Ends the current cycle and starts the next. Returns the filling pause, or `None` while short
    /// pauses are in use.
    fn next_cycle(&mut self, now: Instant) -> Option<Duration> {
        if let Some((began, bytes)) = self.cycle.replace((now, 0)) {
            let elapsed = now - began;
            if self.selector.should_fill_window() {
                // The pause moves towards the one that would yield `TARGET_BYTES_PER_PAUSE`, by at
                // most a factor of two per cycle.
                let ideal = elapsed.mul_f64(TARGET_BYTES_PER_PAUSE as f64 / bytes.max(1) as f64);
                let damped = ideal.clamp(self.pause / 2, self.pause * 2);
                self.pause = damped.clamp(TCP_SHORT_PAUSE, MAX_FILL_PAUSE);
            }
            self.selector.record(bytes, elapsed);
        }
        self.selector.should_fill_window().then_some(self.pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The simulated walsender's bytes per microsecond while the window is open.
    const OPEN_WINDOW_RATE: usize = 30;
    /// Its bytes per microsecond while the window is full, and it only appends to its send buffer.
    const FULL_WINDOW_RATE: usize = 100;

    /// Simulates 60 s of reading a backlog from a server with a send buffer of `send_buffer` bytes.
    /// Returns the average bytes per microsecond.
    fn simulated_throughput(send_buffer: usize) -> usize {
        let is_unix = false;
        let mut pacer = Pacer::new(is_unix);
        let start = Instant::now();
        pacer.enable_window_filling(Duration::from_micros(100));
        pacer.set_mode(PacingMode::Backlog);

        let mut now = start;
        let mut queued = 0;
        let mut total = 0;
        while now < start + Duration::from_secs(60) {
            // The read itself takes one microsecond.
            let micros = pacer.next_pause(now).as_micros() as usize + 1;
            // The walsender produces at the slow rate until the window is full, and at the fast
            // rate for the rest of the time. It blocks once its send buffer is full
            // too.
            let open_micros =
                micros.min(MIN_WINDOW_BYTES.saturating_sub(queued) / OPEN_WINDOW_RATE);
            let produced =
                open_micros * OPEN_WINDOW_RATE + (micros - open_micros) * FULL_WINDOW_RATE;
            queued = (queued + produced).min(MIN_WINDOW_BYTES + send_buffer);

            let read = queued.min(MIN_WINDOW_BYTES);
            pacer.on_read(read, MIN_WINDOW_BYTES);
            now += Duration::from_micros(micros as u64);
            queued -= read;
            total += read;
        }
        let simulated_micros = 60_000_000;
        total / simulated_micros
    }

    #[test]
    fn a_backlog_is_read_with_a_full_window() {
        // With a send buffer of 2 MiB, the throughput is closer to `FULL_WINDOW_RATE` than to
        // `OPEN_WINDOW_RATE`.
        assert!(simulated_throughput(2 << 20) >= 70, "{}", simulated_throughput(2 << 20));
    }

    #[test]
    fn a_server_with_a_small_send_buffer_is_not_throttled() {
        // With a send buffer of 64 KiB, the throughput still almost reaches `OPEN_WINDOW_RATE`.
        assert!(simulated_throughput(64 << 10) >= 28, "{}", simulated_throughput(64 << 10));
    }
}
