//! A blocking socket that can let bytes gather.
//!
//! The walsender sends each pgoutput message with a `send` of its own, and each `send` costs more if a
//! reader wakes for it. So before the next read there is a pause, and the kernel hands over many messages at
//! once:
//!
//! - While the relay is behind, for a fixed time, or on loopback for as long as the wanted bytes take.
//! - Once it has caught up, for a few milliseconds, and only if transactions come often: one that comes alone
//!   is read at once. What is read together goes together through all that follows, to the broker and back,
//!   and each wake-up on that way costs more than the event itself.
//!
//! The pause is below TLS, where reads are still the kernel's.

use std::io::{self, Read, Write};
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::time::Instant;

use super::encrypted::Encrypted;
use crate::postgres::client::tls::Fallback;
use crate::postgres::client::{Settings, dial};
use crate::primitives::failure::Failure;

/// A read of fewer bytes leaves a pause before the next.
const SHORT_READ: usize = 32 * 1024;
/// Long enough for tens of messages to gather, short enough that a unix socket's buffer (208 KiB)
/// does not fill.
const UNIX_PAUSE: Duration = Duration::from_micros(200);
/// TCP's buffers are larger, and waking up for it costs more.
const TCP_PAUSE: Duration = Duration::from_micros(500);
/// A transaction's messages are sent one right after the other.
const REST_PAUSE: Duration = Duration::from_micros(50);
/// Between these, a loopback connection's pause is as long as [`GATHERED`] takes to come.
const LOOPBACK_PAUSES: (Duration, Duration) =
    (Duration::from_micros(500), Duration::from_millis(20));
/// More than the window, so that it fills, and less than the walsender's send buffer, so that the walsender
/// does not block. Throughput collapses above about 450 KiB.
const GATHERED: usize = 350 * 1024;
/// Bytes that a loopback connection may have on their way. While the window is full, the kernel
/// appends what the walsender sends to the packet that waits, which is cheap; with room in it, each
/// `send` becomes a packet of its own.
const LOOPBACK_WINDOW: usize = 128 * 1024;
/// Size of a loopback connection's segments, in bytes; 64 KiB by default. A sender whose segment does not
/// fit into the rest of the window waits for a larger one, and a receiver announces only one that has
/// doubled (RFC 9293, section 3.8.6.2): with segments of half the window both wait,
/// until the sender's timer probes after 200 ms.
const LOOPBACK_SEGMENT: u32 = 16 * 1024;
const _: () = assert!(LOOPBACK_WINDOW >= 8 * LOOPBACK_SEGMENT as usize, "few segments stall");
/// A status update that cannot be written for this long has found a dead connection.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after one in which `gathered` bytes came: at most twice or half as long, within bounds.
#[expect(clippy::cast_precision_loss, reason = "a pause need not be exact")]
fn next_pause(pause: Duration, gathered: usize) -> Duration {
    let wanted = pause.mul_f64(GATHERED as f64 / gathered.max(1) as f64);
    wanted.clamp(pause / 2, pause * 2).clamp(LOOPBACK_PAUSES.0, LOOPBACK_PAUSES.1)
}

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

/// One connected socket, TCP or unix.
#[derive(Debug)]
pub(super) struct Socket {
    stream: socket2::Socket,
    pub(super) gathering: Gathering,
    /// The last read took all that was there.
    is_drained: bool,
    pause: Duration,
    /// Whether the pause follows what gathers in it.
    adapts: bool,
    /// Bytes read since the last pause.
    gathered: usize,
}

impl Socket {
    /// To the server of `settings`.
    pub(super) fn connect(settings: &Settings, deadline: Instant) -> Result<Self, Failure> {
        let stream = dial(settings, deadline, |socket, address| {
            // Settled in the handshake, as the window's scale is. If the kernel does not take the segment's
            // size, a small window would stall.
            if address.is_loopback() && socket.set_tcp_mss(LOOPBACK_SEGMENT).is_ok() {
                socket.set_recv_buffer_size(LOOPBACK_WINDOW)?;
            }
            Ok(())
        })?;
        let peer = stream.peer_addr().ok().and_then(|address| address.as_socket());
        let (pause, adapts) = match peer {
            None => (UNIX_PAUSE, false),
            Some(address) if address.ip().is_loopback() => (LOOPBACK_PAUSES.1, true),
            Some(_) => (TCP_PAUSE, false),
        };
        Self::new(stream, pause, adapts)
            .map_err(|error| Failure::transient("cannot set up the socket").cause(error))
    }

    pub(super) fn new(stream: socket2::Socket, pause: Duration, adapts: bool) -> io::Result<Self> {
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        Ok(Self {
            stream,
            gathering: Gathering::Nothing,
            is_drained: false,
            pause,
            adapts,
            gathered: 0,
        })
    }

    /// A read that brings nothing in this time fails with `WouldBlock` or `TimedOut`.
    pub(super) fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        // The kernel counts microseconds, and takes none for no timeout at all.
        self.stream.set_read_timeout(Some(timeout.max(Duration::from_micros(1))))
    }

    /// Whether the server has closed its end, though what it sent before may still be unread: the only
    /// sign of it while nothing is read.
    pub(super) fn is_closed(&self) -> io::Result<bool> {
        let mut polled = [PollFd::new(&self.stream, PollFlags::RDHUP)];
        poll(&mut polled, Some(&Timespec::default()))?;
        let closed = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
        Ok(polled.iter().any(|it| it.revents().intersects(closed)))
    }

    /// Sleeps for less than any timer of tokio's, on a thread that has nothing else to do.
    #[expect(clippy::disallowed_methods, reason = "what is waited for is that bytes gather")]
    fn gather(&mut self) {
        let pause = match self.gathering {
            Gathering::Rest => REST_PAUSE,
            Gathering::Often(pause) => {
                self.gathering = Gathering::Nothing;
                pause
            }
            Gathering::Nothing => return,
            Gathering::Backlog => {
                if self.adapts {
                    self.pause = next_pause(self.pause, self.gathered);
                }
                self.pause
            }
        };
        self.gathered = 0;
        thread::sleep(pause);
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.is_drained {
            self.gather();
        }
        let read = self.stream.read(buffer)?;
        self.gathered = self.gathered.saturating_add(read);
        self.is_drained = read < SHORT_READ.min(buffer.len());
        Ok(read)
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
    pub(super) tls: Option<Encrypted>,
    /// Until the login: this is the second attempt, after a failed handshake.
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
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn the_last_moment_of_a_wait_is_not_endless() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let socket = Socket::new(ours.into(), UNIX_PAUSE, false).unwrap();
        socket.set_read_timeout(Duration::from_nanos(1)).unwrap();
        assert!(socket.stream.read_timeout().unwrap().is_some());
    }

    #[test]
    fn what_comes_often_is_read_together() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut socket = Socket::new(ours.into(), UNIX_PAUSE, false).unwrap();
        socket.gathering = Gathering::Often(Duration::from_millis(200));
        let mut read = move || {
            let mut buffer = [0; 16];
            let read = socket.read(&mut buffer).unwrap();
            String::from_utf8(buffer[..read].to_vec()).unwrap()
        };
        theirs.write_all(b"a").unwrap();
        assert_eq!(read(), "a");
        theirs.write_all(b"b").unwrap();
        let reading = thread::spawn(read);
        theirs.write_all(b"c").unwrap();
        assert_eq!(reading.join().unwrap(), "bc");
    }

    #[test]
    fn a_pause_becomes_as_long_as_the_wanted_bytes_take() {
        // 100 bytes a microsecond.
        let mut pause = LOOPBACK_PAUSES.1;
        for _ in 0..10 {
            pause = next_pause(pause, usize::try_from(pause.as_micros()).unwrap() * 100);
        }
        // To the microsecond, in which it is measured here.
        assert!(pause.as_micros().abs_diff(GATHERED as u128 / 100) <= 1, "{pause:?}");
    }

    #[test]
    fn a_pause_stays_within_its_bounds() {
        let (shortest, longest) = LOOPBACK_PAUSES;
        assert_eq!(next_pause(longest, 0), longest);
        assert_eq!(next_pause(shortest, usize::MAX), shortest);
    }
}
