//! Runs the streaming (CopyBoth) phase of a replication connection: receives [`Frame`]s, and sends
//! status updates.
//!
//! Bytes are read into a *chunk*, a buffer of `CHUNK_BYTES` or the size of one large frame. Frames
//! are returned as slices of it, and only an incomplete frame at its end is copied, into the next
//! chunk. Each chunk is reserved in the [`Window`] before it is allocated, so nothing is read while
//! the window is full. An oversized frame is never buffered whole: an [`OversizedMessageReader`]
//! consumes it in pieces, and discards its large values.

mod oversized;

use std::io::{Read, Write};
use std::os::fd::BorrowedFd;
use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::window::{Window, WindowReservation};
use postgres_protocol::message::backend::{COPY_DATA_TAG, Header};
use tokio::time::Instant;

use self::oversized::OversizedMessageReader;
use super::connection::{Connection, connection_failure, is_timeout};
use super::pacing::PacingMode;
use super::protocol::{
    FRAME_HEADER_BYTES, Frame, READ_ERROR_CONTEXT, XLOG_DATA_HEADER_BYTES, protocol_error,
    put_status_update, sent_micros,
};
use super::socket::Transport;

const CHUNK_BYTES: usize = 64 * 1024;
/// A chunk with less free space than this is replaced, unless the frame being received still fits.
const MIN_FREE_BYTES: usize = 2 * 1024;
const COPY_DONE_MESSAGE: &[u8] = b"c\0\0\0\x04";
const TERMINATE_MESSAGE: &[u8] = b"X\0\0\0\x04";

#[derive(Debug)]
pub struct Stream {
    transport: Transport,
    /// The unconsumed rest of the current chunk. Its first `filled` bytes came from the server,
    /// and the others are zeros.
    chunk: BytesMut,
    filled: usize,
    /// The window space that is reserved for the current chunk. The frames returned since the last
    /// [`Stream::fill`] are slices of that chunk, so this reservation also covers their
    /// memory.
    pub reservation: WindowReservation,
    window: Window,
    /// A frame above this size, including its headers, is oversized.
    max_frame_bytes: usize,
    /// This is `Some` while an oversized frame is being read.
    oversized: Option<OversizedMessageReader>,
    /// When the server sent the latest message, in microseconds since 1970 by its own clock.
    pub sent_micros: i64,
}

/// The result of one attempt to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FillOutcome {
    Received,
    /// No data arrived within the read timeout.
    TimedOut,
    /// Nothing was read, since the window has no room for this many bytes.
    WindowFull(usize),
}

impl Stream {
    /// Sends `sql`, a START_REPLICATION command, and waits up to `timeout` for the stream to begin.
    /// A pgoutput message above `max_message_bytes` counts as oversized. A server error is
    /// classified by SQLSTATE, such as 55006 if another client holds the slot.
    pub fn start(
        mut connection: Connection,
        sql: &str,
        timeout: Duration,
        window: Window,
        max_message_bytes: usize,
    ) -> Result<Self, Failure> {
        connection.start_copy_both(sql, timeout)?;
        let mut chunk = connection.inbound;
        let filled = chunk.len();
        chunk.resize(filled.max(CHUNK_BYTES), 0);
        Ok(Self {
            transport: connection.transport,
            filled,
            // The first chunk is already allocated, so it goes without a reservation if the window
            // is full.
            reservation: window.try_reserve(chunk.len()).unwrap_or_default(),
            chunk,
            window,
            max_frame_bytes: max_message_bytes
                .saturating_add(FRAME_HEADER_BYTES + XLOG_DATA_HEADER_BYTES),
            oversized: None,
            sent_micros: 0,
        })
    }

    /// Sets how long [`Stream::fill`] waits for data.
    pub fn set_read_timeout(&mut self, timeout: Duration) -> Result<(), Failure> {
        self.transport
            .socket
            .set_read_timeout(timeout)
            .map_err(|error| connection_failure(READ_ERROR_CONTEXT, error))
    }

    /// Whether the server has closed the connection, though what it sent before may still be
    /// unread.
    pub fn is_closed(&self) -> Result<bool, Failure> {
        self.transport
            .socket
            .is_closed()
            .map_err(|error| connection_failure(READ_ERROR_CONTEXT, error))
    }

    /// Waits up to `timeout` for data, or until `interrupt` is readable. Returns whether there is
    /// something to read. Call this only after [`FillOutcome::TimedOut`], because it does not see
    /// data that TLS has buffered.
    pub fn wait_for_data(
        &mut self,
        interrupt: BorrowedFd<'_>,
        timeout: Duration,
    ) -> Result<bool, Failure> {
        // The first data after a silence must be read without a pause.
        self.set_pacing_mode(PacingMode::Immediate);
        let waited = self.transport.socket.wait_for_data(interrupt, timeout);
        waited.map_err(|error| connection_failure(READ_ERROR_CONTEXT, error))
    }

    /// Sets how the socket pauses before a read to let data accumulate.
    pub fn set_pacing_mode(&mut self, mode: PacingMode) {
        self.transport.socket.pacer.set_mode(mode);
    }

    /// Reads from the socket once. The caller must first take all buffered frames with
    /// [`Stream::next_frame`].
    pub fn fill(&mut self) -> Result<FillOutcome, Failure> {
        if let Some(bytes) = self.next_chunk_size() {
            // The old reservation is released first, because one frame may need the whole window.
            self.reservation = WindowReservation::default();
            let Some(reservation) = self.window.try_reserve(bytes) else {
                return Ok(FillOutcome::WindowFull(bytes));
            };
            self.replace_chunk(bytes, reservation);
        }

        let room = self.chunk.get_mut(self.filled..).unwrap_or_default();
        match self.transport.read(room) {
            Ok(0) => Err(connection_failure(
                READ_ERROR_CONTEXT,
                std::io::ErrorKind::UnexpectedEof.into(),
            )),
            Ok(read) => {
                self.filled += read;
                Ok(FillOutcome::Received)
            }
            Err(error) if is_timeout(&error) => Ok(FillOutcome::TimedOut),
            Err(error) => Err(connection_failure(READ_ERROR_CONTEXT, error)),
        }
    }

    /// Returns the next frame, or `None` if it has not been received completely. An ErrorResponse
    /// becomes a failure, classified by SQLSTATE.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, Failure> {
        if let Some(reader) = &mut self.oversized {
            let filled = self.chunk.get(..self.filled).unwrap_or_default();
            let (used, frame) = reader.feed(filled).map_err(|error| protocol_error(&error))?;
            if frame.is_some() {
                self.oversized = None;
            }
            self.consume(used);
            return Ok(frame);
        }

        let Some((tag, frame_bytes)) = self.peek_header()? else { return Ok(None) };
        if frame_bytes > self.max_frame_bytes && tag == COPY_DATA_TAG {
            self.consume(FRAME_HEADER_BYTES);
            self.oversized = Some(OversizedMessageReader::new(frame_bytes - FRAME_HEADER_BYTES));
            return self.next_frame();
        }
        // Any other frame, such as an error, must be buffered whole. It may fill one chunk even if
        // the configured limit is lower.
        if frame_bytes > self.max_frame_bytes.max(CHUNK_BYTES) {
            return Err(protocol_error(&format!("oversized message of {frame_bytes} bytes")));
        }
        if self.filled < frame_bytes {
            return Ok(None);
        }

        let message = self.consume(frame_bytes);
        self.sent_micros = sent_micros(&message).unwrap_or(self.sent_micros);
        Frame::parse(tag, message).map(Some)
    }

    /// Whether the next [`Stream::fill`] continues in the current chunk, so that `reservation`
    /// still accounts for the frames that were already returned.
    pub fn keeps_chunk(&self) -> bool {
        self.next_chunk_size().is_none()
    }

    /// Sends a standby status update with the position `confirmed`. `want_reply` asks the server to
    /// answer with a keepalive at once.
    pub fn send_status(&mut self, confirmed: Lsn, want_reply: bool) -> Result<(), Failure> {
        let mut out = BytesMut::with_capacity(64);
        put_status_update(&mut out, confirmed, SystemTime::now(), want_reply);
        self.write(&out)
    }

    /// Reports `confirmed` for the last time, and ends the stream with CopyDone. It waits up to
    /// `timeout` for the server's reply, because a status update that is sent just before the
    /// socket closes is often lost. After a failure, it is unknown whether the server has
    /// received the update.
    pub fn finish(mut self, confirmed: Lsn, timeout: Duration) -> Result<(), Failure> {
        let deadline = Instant::now() + timeout;
        let want_reply = false;
        self.send_status(confirmed, want_reply)?;
        self.write(COPY_DONE_MESSAGE)?;

        self.set_pacing_mode(PacingMode::Immediate);
        self.set_read_timeout(Duration::from_millis(100))?;
        // The frames in flight must be read and discarded even if the relay's window is full, so
        // use a private window.
        self.window = Window::new(self.max_frame_bytes.max(CHUNK_BYTES));
        while Instant::now() < deadline {
            while let Some(frame) = self.next_frame()? {
                if matches!(frame, Frame::End) {
                    return self.write(TERMINATE_MESSAGE);
                }
            }
            self.fill()?;
        }
        Err(Failure::transient("the server did not end the stream in time"))
    }

    /// Makes the walsender exit without waiting for it. The connection may already be broken.
    pub fn terminate(&mut self) {
        drop(self.write(TERMINATE_MESSAGE));
        drop(self.transport.socket.shut_down());
        self.reservation = WindowReservation::default();
    }

    /// Makes dropping the stream reset the connection. A walsender that is blocked in a write
    /// notices a reset at once, but an orderly close only when its kernel next retransmits.
    pub fn reset_on_drop(&self) {
        // Without the option, the connection is still closed.
        drop(self.transport.socket.reset_on_close());
    }

    fn write(&mut self, out: &[u8]) -> Result<(), Failure> {
        let written = self.transport.write_all(out).and_then(|()| self.transport.flush());
        written.map_err(|error| connection_failure("send a status update", error))
    }

    /// Returns the tag and the total size of the next frame, or `None` if its header is incomplete.
    fn peek_header(&self) -> Result<Option<(u8, usize)>, Failure> {
        let filled = self.chunk.get(..self.filled).unwrap_or_default();
        let header =
            Header::parse(filled).map_err(|error| connection_failure(READ_ERROR_CONTEXT, error))?;
        // The length field does not count the tag byte.
        Ok(header.map(|header| (header.tag(), usize::try_from(header.len()).unwrap_or(0) + 1)))
    }

    fn consume(&mut self, bytes: usize) -> Bytes {
        self.filled -= bytes;
        self.chunk.split_to(bytes).freeze()
    }

    /// Returns the size of the chunk to allocate before the next read, or `None` if the current
    /// chunk suffices.
    fn next_chunk_size(&self) -> Option<usize> {
        // This many contiguous bytes are needed before parsing can continue.
        let needed = match &self.oversized {
            Some(reader) => reader.bytes_needed(),
            None => match self.peek_header() {
                Ok(Some((_, frame_bytes))) => frame_bytes,
                Ok(None) | Err(_) => FRAME_HEADER_BYTES,
            },
        };
        // An oversized frame is read in pieces, so only its header must fit.
        let needed = if needed > self.max_frame_bytes { FRAME_HEADER_BYTES } else { needed };

        let is_too_small = self.chunk.len() < needed;
        let is_nearly_full = self.chunk.len() - self.filled < MIN_FREE_BYTES;
        let is_mid_frame = needed > FRAME_HEADER_BYTES && self.filled < needed;
        // A nearly full chunk would allow only tiny reads. It is still kept to finish a frame that
        // fits, which saves copying that frame.
        let must_replace = is_too_small || (is_nearly_full && !is_mid_frame);
        must_replace.then(|| needed.max(CHUNK_BYTES))
    }

    /// Allocates a chunk of `bytes` bytes, and copies the incomplete frame into it.
    fn replace_chunk(&mut self, bytes: usize, reservation: WindowReservation) {
        let mut chunk = BytesMut::zeroed(bytes);
        let incomplete_frame = self.chunk.get(..self.filled).unwrap_or_default();
        if let Some(start) = chunk.get_mut(..self.filled) {
            start.copy_from_slice(incomplete_frame);
        }
        self.chunk = chunk;
        self.reservation = reservation;
    }
}
