//! Keeps a socket's receive buffer small while the relay reads, and lets it grow while the relay does not.
//!
//! The TCP window is a promise to accept that many bytes, but small segments need more memory than their bytes. The kernel normally
//! keeps its promise by enlarging the buffer. If `SO_RCVBUF` has locked the size, it drops a segment instead, which the server
//! retransmits with exponential backoff. Reading again does not shorten that backoff, so after a long pause or outage the stream would
//! stay silent for up to two minutes.
//!
//! The kernel's autotuning, which would undo the small size, runs during a read. The size is therefore locked only for that time.

use std::io::{self, Read as _};

use socket2::Socket;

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

/// Lets the kernel resize the socket's buffers again. Linux has this option since version 5.14, and an error is ignored. Earlier
/// versions promise only half of the buffer, which leaves room for the overhead.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "neither socket2 nor rustix has this option")]
fn unlock_size(socket: &Socket) {
    use std::os::fd::AsRawFd as _;

    use libc::{SO_BUF_LOCK, SOL_SOCKET, c_int, socklen_t};

    let no_locks: c_int = 0;
    let value = (&raw const no_locks).cast();
    let length = size_of::<c_int>() as socklen_t;
    // SAFETY: the descriptor is open while `socket` is borrowed, and `value` points to `length` readable bytes.
    unsafe { libc::setsockopt(socket.as_raw_fd(), SOL_SOCKET, SO_BUF_LOCK, value, length) };
}

#[cfg(not(target_os = "linux"))]
fn unlock_size(_socket: &Socket) {}
