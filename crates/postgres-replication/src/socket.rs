//! Provides the blocking socket of the replication connection, with optional TLS on top.
//!
//! Reads are [paced](super::pacing). Pacing happens below TLS, where each read is one system call.

use std::io::{self, Read, Write};
use std::os::fd::BorrowedFd;
use std::thread;
use std::time::Duration;

use pgoutbox_postgres_client::tls::Fallback;
use pgoutbox_postgres_client::{Settings, dial};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::debug;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use tokio::time::Instant;

use super::encrypted::BufferedTls;
use super::pacing::{MAX_NEARBY_ROUND_TRIP, MAX_SEGMENT_BYTES, Pacer};
use super::receive_buffer;

/// The connection counts as dead if a write, such as a status update, blocks for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The poll event that signals that the server has closed its end.
#[cfg(target_os = "linux")]
const PEER_CLOSED: PollFlags = PollFlags::RDHUP;
/// On other systems than Linux, a half-closed connection shows only when the next status update
/// fails.
#[cfg(not(target_os = "linux"))]
const PEER_CLOSED: PollFlags = PollFlags::HUP;

/// A connected TCP or Unix socket.
#[derive(Debug)]
pub(super) struct Socket {
    stream: socket2::Socket,
    /// Decides how long to sleep before each read.
    pub(super) pacer: Pacer,
    /// The size of the receive buffer in bytes. It is `None` until the round trip is measured, and
    /// for a Unix socket.
    buffer_bytes: Option<usize>,
}

impl Socket {
    pub(super) fn connect(settings: &Settings, deadline: Instant) -> Result<Self, Failure> {
        // The sizes of the segments and the receive buffer must be set before the TCP handshake.
        // Errors are ignored, because the connection also works without them.
        let stream = dial(settings, deadline, |socket| {
            drop(socket.set_tcp_mss(MAX_SEGMENT_BYTES));
            drop(socket.set_recv_buffer_size(receive_buffer::handshake_size()));
        })?;
        Self::new(stream)
            .map_err(|error| Failure::transient("cannot set up the socket").cause(error))
    }

    pub(super) fn new(stream: socket2::Socket) -> io::Result<Self> {
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        Ok(Self { pacer: Pacer::new(stream.local_addr()?.is_unix()), stream, buffer_bytes: None })
    }

    /// Limits the TCP [receive buffer](receive_buffer) to what this round-trip time needs.
    pub(super) fn tune_receive_window(&mut self, round_trip: Duration) {
        // A Unix socket has no TCP segments and no receive window.
        let Ok(segment_bytes) = self.stream.tcp_mss() else { return };
        // A small receive window needs small segments: if only a few fit into it, the server can
        // stall while it waits for room for a whole one.
        let has_small_segments = segment_bytes <= MAX_SEGMENT_BYTES;
        let bytes = if has_small_segments {
            receive_buffer::size_for(round_trip)
        } else {
            receive_buffer::handshake_size()
        };
        self.buffer_bytes = Some(bytes);
        debug!(?round_trip, buffer = bytes, "measured the replication connection");
        // For a nearby server, the pacer may pause until the receive window is full, so that the
        // server coalesces its messages into fewer packets.
        if has_small_segments && round_trip <= MAX_NEARBY_ROUND_TRIP {
            self.pacer.enable_window_filling(round_trip);
        }
    }

    pub(super) fn shut_down(&self) -> io::Result<()> {
        self.stream.shutdown(std::net::Shutdown::Both)
    }

    /// Makes the closing of the socket send a TCP reset, instead of an orderly end of the stream.
    pub(super) fn reset_on_close(&self) -> io::Result<()> {
        self.stream.set_linger(Some(Duration::ZERO))
    }

    /// Makes a read fail with `WouldBlock` or `TimedOut` if no data arrives within `timeout`.
    pub(super) fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        // The kernel counts whole microseconds, and treats zero as no timeout.
        self.stream.set_read_timeout(Some(timeout.max(Duration::from_micros(1))))
    }

    /// Waits up to `timeout` until this socket or `interrupt` is readable. Returns whether the
    /// socket is, which includes an error and the end of the stream.
    pub(super) fn wait_for_data(
        &self,
        interrupt: BorrowedFd<'_>,
        timeout: Duration,
    ) -> io::Result<bool> {
        let mut polled =
            [PollFd::new(&self.stream, PollFlags::IN), PollFd::new(&interrupt, PollFlags::IN)];
        let timeout = Timespec::try_from(timeout).unwrap_or_default();
        match poll(&mut polled, Some(&timeout)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let [socket, _] = polled;
        Ok(!socket.revents().is_empty())
    }

    /// Whether the server has closed its end, even if unread data remains. This does not block, and
    /// is the only way to notice a closed connection while the relay is not reading.
    pub(super) fn is_closed(&self) -> io::Result<bool> {
        let mut polled = [PollFd::new(&self.stream, PEER_CLOSED)];
        // The timeout of zero makes `poll` return at once.
        poll(&mut polled, Some(&Timespec::default()))?;
        let closed = PEER_CLOSED | PollFlags::HUP | PollFlags::ERR;
        Ok(polled.iter().any(|it| it.revents().intersects(closed)))
    }
}

impl Read for Socket {
    #[expect(
        clippy::disallowed_methods,
        reason = "the thread is dedicated, and tokio's timer is too coarse"
    )]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        thread::sleep(self.pacer.next_pause(Instant::now()));
        let result = match self.buffer_bytes {
            Some(size) => receive_buffer::read_with_size(&self.stream, size, buffer),
            None => self.stream.read(buffer),
        };
        self.pacer.on_read(result.as_ref().copied().unwrap_or(0), buffer.len());
        result
    }
}

impl Write for Socket {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.stream.write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// A socket, encrypted or not.
#[derive(Debug)]
pub(super) struct Transport {
    pub(super) socket: Socket,
    pub(super) tls: Option<BufferedTls>,
    /// This is set if the transport is the second attempt, without TLS, after a failed handshake.
    pub(super) fallback: Option<Box<Fallback>>,
}

impl Transport {
    pub(super) fn plain(socket: Socket) -> Self {
        Self { socket, tls: None, fallback: None }
    }
}

impl Read for Transport {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.tls {
            Some(tls) => tls.read(&mut self.socket, buffer),
            None => self.socket.read(buffer),
        }
    }
}

impl Write for Transport {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        match &mut self.tls {
            Some(tls) => tls.write(&mut self.socket, buffer),
            None => self.socket.write(buffer),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.socket.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd as _;
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::PacingMode;

    #[test]
    fn a_read_timeout_below_one_microsecond_is_not_disabled() {
        let (client, _server) = UnixStream::pair().unwrap();
        let socket = Socket::new(client.into()).unwrap();
        socket.set_read_timeout(Duration::from_nanos(1)).unwrap();
        assert!(socket.stream.read_timeout().unwrap().is_some());
    }

    #[test]
    fn a_wait_ends_with_an_interrupt_or_a_closed_connection() {
        let (client, server) = UnixStream::pair().unwrap();
        let socket = Socket::new(client.into()).unwrap();
        let (mut interrupt, mut interrupter) = UnixStream::pair().unwrap();
        let forever = Duration::from_secs(3600);

        interrupter.write_all(b"!").unwrap();
        assert!(!socket.wait_for_data(interrupt.as_fd(), forever).unwrap());
        interrupt.read_exact(&mut [0]).unwrap();
        drop(server);
        assert!(socket.wait_for_data(interrupt.as_fd(), forever).unwrap());
    }

    #[test]
    fn writes_during_a_linger_pause_are_read_together() {
        let (client, mut server) = UnixStream::pair().unwrap();
        let mut socket = Socket::new(client.into()).unwrap();
        socket.pacer.set_mode(PacingMode::Linger(Duration::from_millis(200)));
        let mut read = move || {
            let mut buffer = [0; 16];
            let read = socket.read(&mut buffer).unwrap();
            String::from_utf8(buffer[..read].to_vec()).unwrap()
        };
        // A read pauses only if the previous read emptied the socket. The first read therefore
        // returns at once, and the second pauses.
        server.write_all(b"a").unwrap();
        assert_eq!(read(), "a");
        server.write_all(b"b").unwrap();
        let reading = thread::spawn(read);
        server.write_all(b"c").unwrap();
        assert_eq!(reading.join().unwrap(), "bc");
    }
}
