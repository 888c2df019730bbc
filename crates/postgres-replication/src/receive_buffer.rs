//! Limits a socket's receive buffer while the relay reads, and lets it grow while the relay does
//! not.
//!
//! The TCP window is a promise to accept that many bytes, but small segments need more memory than
//! their bytes. The kernel normally keeps its promise by enlarging the buffer. If `SO_RCVBUF` has
//! *locked* the size, or it has reached the system's maximum, the kernel drops a segment instead,
//! which the server retransmits with exponential backoff. Reading again does not shorten that
//! backoff, so after a long pause or outage the stream would stay silent for up to two minutes.
//!
//! Whenever the relay stops reading, the buffer must therefore be unlocked and far below the
//! maximum. In a backlog, the kernel's autotuning would grow it to that maximum. Autotuning runs
//! only during a read, so this module prevents it by locking the size for each read.

use std::fs;
use std::io::{self, Read as _};
use std::time::Duration;

use socket2::Socket;

use super::pacing::MIN_WINDOW_BYTES;

/// The throughput that the window should allow. A walsender sends less than half of this.
const WINDOW_BYTES_PER_MICROSECOND: usize = 400;
/// How many times larger than the requested size the buffer must be able to become. The kernel
/// doubles the request, and a window full of tiny messages takes about eight times the doubled size
/// in kernel memory.
const GROWTH_FACTOR: usize = 16;
/// This file has the minimum, initial and maximum size of a TCP receive buffer.
const SYSTEM_SIZES_PATH: &str = "/proc/sys/net/ipv4/tcp_rmem";
/// The maximum to assume if that file is unreadable. This is the default of most Linux versions.
const DEFAULT_SYSTEM_MAX_BYTES: usize = 6 * 1024 * 1024;

/// Returns the buffer size in bytes for a server that answers within `round_trip`.
pub(super) fn size_for(round_trip: Duration) -> usize {
    let sizes = fs::read_to_string(SYSTEM_SIZES_PATH).unwrap_or_default();
    let system_max_bytes = sizes.split_whitespace().nth(2).and_then(|text| text.parse().ok());
    size_within(round_trip, system_max_bytes.unwrap_or(DEFAULT_SYSTEM_MAX_BYTES))
}

/// Returns the size that the buffer must have during the TCP handshake, which is the largest that
/// [`size_for`] returns.
///
/// The handshake fixes the unit in which windows are announced, the *window scale*. Unless the
/// buffer has a size, Linux derives that unit from the system's maximum. It rounds every window up
/// to a multiple of the unit. With a unit of 1 KiB, a transaction below 1 KiB would therefore not
/// shrink the window. The window would then never reach zero while the relay does not read, and the
/// buffer would grow to the system's maximum.
pub(super) fn handshake_size() -> usize {
    size_for(Duration::MAX)
}

fn size_within(round_trip: Duration, system_max_bytes: usize) -> usize {
    let micros = usize::try_from(round_trip.as_micros()).unwrap_or(usize::MAX);
    let for_full_speed = micros.saturating_mul(WINDOW_BYTES_PER_MICROSECOND);
    for_full_speed.min(system_max_bytes / GROWTH_FACTOR).max(MIN_WINDOW_BYTES)
}

/// Reads from `socket` while its receive buffer is locked at `size` bytes.
pub(super) fn read_with_size(
    mut socket: &Socket,
    size: usize,
    buffer: &mut [u8],
) -> io::Result<usize> {
    socket.set_recv_buffer_size(size)?;
    let result = socket.read(buffer);
    unlock_size(socket);
    result
}

/// Lets the kernel resize the socket's buffers again. Linux before 5.14 rejects this option, and
/// the error is ignored. Those versions promise only half of the buffer, which leaves room for the
/// overhead of small segments.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "neither socket2 nor rustix has this option")]
fn unlock_size(socket: &Socket) {
    use std::os::fd::AsRawFd as _;

    use libc::{SO_BUF_LOCK, SOL_SOCKET, c_int, socklen_t};

    let no_locks: c_int = 0;
    let value = (&raw const no_locks).cast();
    let length = size_of::<c_int>() as socklen_t;
    // SAFETY: the descriptor is open while `socket` is borrowed, and `value` points to `length`
    // readable bytes.
    unsafe { libc::setsockopt(socket.as_raw_fd(), SOL_SOCKET, SO_BUF_LOCK, value, length) };
}

#[cfg(not(target_os = "linux"))]
fn unlock_size(_socket: &Socket) {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_buffer_grows_with_the_round_trip_but_stays_far_below_the_maximum() {
        // With a system maximum of 32 MiB, `GROWTH_FACTOR` limits the size to 2 MiB.
        let size = |micros| size_within(Duration::from_micros(micros), 32 << 20);
        assert_eq!(size(20), MIN_WINDOW_BYTES);
        assert_eq!(size(2_000), 800_000);
        assert_eq!(size(70_000), 2 << 20);
    }
}
