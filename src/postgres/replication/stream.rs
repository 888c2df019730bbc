//! CopyBoth: frames in, status updates out.
//!
//! Bytes are read into a chunk of 64 KiB (or of one large frame) and handed out as slices of it;
//! only the cut-off start of a frame is copied, into the next chunk. A chunk is made once its share
//! of the [`Window`] has been taken; without room, nothing is read.

mod skim;

use std::io::{Read, Write};
use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use postgres_protocol::message::backend::{COPY_DATA_TAG, Header};
use tokio::time::Instant;

use self::skim::Skim;
use super::connection::{Connection, is_timeout, lost};
use super::pacing::Gathering;
use super::protocol::{
    DOING, FRAME_HEADER, Frame, XLOG_DATA_HEADER, broken, put_status_update, sent_micros,
};
use super::socket::Transport;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::window::{Share, Window};

const CHUNK: usize = 64 * 1024;
/// A chunk with less room than this at its end is left for a new one.
const MIN_ROOM: usize = 2 * 1024;

#[derive(Debug)]
pub struct Stream {
    transport: Transport,
    /// Initialised throughout; the first `filled` bytes came from the server.
    chunk: BytesMut,
    filled: usize,
    /// The share of the window that all frames since the last [`Stream::fill`] hold.
    pub share: Share,
    window: Window,
    max_frame: usize,
    skim: Option<Skim>,
    /// When the last message was sent, in microseconds since 1970 by the server's clock.
    pub sent_micros: i64,
}

/// The result of one attempt to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filled {
    Some,
    /// Nothing within the read timeout.
    Nothing,
    /// Nothing was read, since the window has no room for this many bytes.
    NoRoom(usize),
}

impl Stream {
    /// Sends `sql`, a START_REPLICATION command, and waits for at most `bound` until the server
    /// streams. A message above `max_message` bytes is not kept whole. The server's refusal is classified
    /// by SQLSTATE (55006: another client holds the slot).
    pub fn start(
        mut connection: Connection,
        sql: &str,
        bound: Duration,
        window: Window,
        max_message: usize,
    ) -> Result<Self, Failure> {
        connection.start_copy_both(sql, bound)?;
        let mut chunk = connection.inbound;
        let filled = chunk.len();
        chunk.resize(filled.max(CHUNK), 0);
        Ok(Self {
            transport: connection.transport,
            filled,
            // If others hold the whole window at this moment, the first chunk is beyond it.
            share: window.try_take(chunk.len()).unwrap_or_default(),
            chunk,
            window,
            max_frame: max_message.saturating_add(FRAME_HEADER + XLOG_DATA_HEADER),
            skim: None,
            sent_micros: 0,
        })
    }

    /// How long a [`Stream::fill`] waits for bytes.
    pub fn set_read_timeout(&mut self, timeout: Duration) -> Result<(), Failure> {
        self.transport.socket.set_read_timeout(timeout).map_err(|error| lost(DOING, error))
    }

    /// Whether the server has closed the connection, though what it sent before may still be unread.
    pub fn is_closed(&self) -> Result<bool, Failure> {
        self.transport.socket.is_closed().map_err(|error| lost(DOING, error))
    }

    /// How to let bytes gather before the next read.
    pub fn set_gathering(&mut self, gathering: Gathering) {
        self.transport.socket.pacer.set_gathering(gathering);
    }

    /// Reads once. Take all frames with [`Stream::next_frame`] before.
    pub fn fill(&mut self) -> Result<Filled, Failure> {
        if let Some(bytes) = self.chunk_needed() {
            // Given back first: a frame as large as the window needs all of it.
            self.share = Share::default();
            let Some(share) = self.window.try_take(bytes) else {
                return Ok(Filled::NoRoom(bytes));
            };
            self.renew_chunk(bytes, share);
        }
        let room = self.chunk.get_mut(self.filled..).unwrap_or_default();
        match self.transport.read(room) {
            Ok(0) => Err(lost(DOING, std::io::ErrorKind::UnexpectedEof.into())),
            Ok(read) => {
                self.filled += read;
                Ok(Filled::Some)
            }
            Err(error) if is_timeout(&error) => Ok(Filled::Nothing),
            Err(error) => Err(lost(DOING, error)),
        }
    }

    /// The next whole message, if it has been read. The server's own error is a failure, classified by
    /// SQLSTATE.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, Failure> {
        if let Some(skim) = &mut self.skim {
            let filled = self.chunk.get(..self.filled).unwrap_or_default();
            let (used, frame) = skim.feed(filled).map_err(|error| broken(&error))?;
            if frame.is_some() {
                self.skim = None;
            }
            self.take(used);
            return Ok(frame);
        }
        let Some((tag, total)) = self.header()? else { return Ok(None) };
        if total > self.max_frame && tag == COPY_DATA_TAG {
            self.take(FRAME_HEADER);
            self.skim = Some(Skim::new(total - FRAME_HEADER));
            return self.next_frame();
        }
        if total > self.max_frame.max(CHUNK) {
            return Err(broken(&format!("oversized message of {total} bytes")));
        }
        if self.filled < total {
            return Ok(None);
        }
        let message = self.take(total);
        self.sent_micros = sent_micros(&message).unwrap_or(self.sent_micros);
        Frame::read(tag, message).map(Some)
    }

    /// Whether the next [`Stream::fill`] reads into the chunk that the last frames are slices of, so that
    /// `share` still stands for them after it.
    pub fn keeps_chunk(&self) -> bool {
        self.chunk_needed().is_none()
    }

    pub fn send_status(&mut self, confirmed: Lsn, want_reply: bool) -> Result<(), Failure> {
        let mut out = BytesMut::with_capacity(64);
        put_status_update(&mut out, confirmed, SystemTime::now(), want_reply);
        self.write(&out)
    }

    /// Reports `confirmed` for the last time and ends the stream in the protocol's way: a status sent
    /// just before closing the socket is often lost, so this waits for the server's answer, for at
    /// most `bound`. After a failure it is unknown whether the server has the last status.
    pub fn finish(mut self, confirmed: Lsn, bound: Duration) -> Result<(), Failure> {
        let deadline = Instant::now() + bound;
        self.send_status(confirmed, false)?;
        self.write(b"c\0\0\0\x04")?;
        self.set_gathering(Gathering::Nothing);
        self.set_read_timeout(Duration::from_millis(100))?;
        // What is still on its way is read and dropped, even if the window is full.
        self.window = Window::new(self.max_frame.max(CHUNK));
        while Instant::now() < deadline {
            while let Some(frame) = self.next_frame()? {
                if matches!(frame, Frame::End) {
                    return self.write(b"X\0\0\0\x04");
                }
            }
            self.fill()?;
        }
        Err(Failure::transient("the server did not end the stream in time"))
    }

    /// Makes the walsender exit without waiting for it. The connection may already be broken.
    pub fn terminate(&mut self) {
        drop(self.write(b"X\0\0\0\x04"));
        drop(self.transport.socket.shut_down());
        self.share = Share::default();
    }

    fn write(&mut self, out: &[u8]) -> Result<(), Failure> {
        let written = self.transport.write_all(out).and_then(|()| self.transport.flush());
        written.map_err(|error| lost("send a status update", error))
    }

    /// Tag and whole length of the frame at the front.
    fn header(&self) -> Result<Option<(u8, usize)>, Failure> {
        let filled = self.chunk.get(..self.filled).unwrap_or_default();
        let header = Header::parse(filled).map_err(|error| lost(DOING, error))?;
        Ok(header.map(|header| (header.tag(), usize::try_from(header.len()).unwrap_or(0) + 1)))
    }

    fn take(&mut self, bytes: usize) -> Bytes {
        self.filled -= bytes;
        self.chunk.split_to(bytes).freeze()
    }

    /// How large the next chunk must be, if the present one cannot take what comes.
    fn chunk_needed(&self) -> Option<usize> {
        let wanted = match &self.skim {
            Some(skim) => skim.wanted(),
            None => self.header().ok().flatten().map_or(FRAME_HEADER, |(_, total)| total),
        };
        // A frame that will be skimmed needs no room for itself.
        let wanted = if wanted > self.max_frame { FRAME_HEADER } else { wanted };
        let room = self.chunk.len() - self.filled;
        let fits = wanted > FRAME_HEADER && self.filled < wanted && wanted <= self.chunk.len();
        let is_spent = self.chunk.len() < wanted || room < MIN_ROOM && !fits;
        is_spent.then(|| wanted.max(CHUNK))
    }

    fn renew_chunk(&mut self, bytes: usize, share: Share) {
        let mut chunk = BytesMut::zeroed(bytes);
        let begun = self.chunk.get(..self.filled).unwrap_or_default();
        if let Some(start) = chunk.get_mut(..self.filled) {
            start.copy_from_slice(begun);
        }
        self.chunk = chunk;
        self.share = share;
    }
}
