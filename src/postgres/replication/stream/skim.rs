//! Reading a message that is too large to be kept, in pieces.
//!
//! An Insert becomes a short one: its small columns are kept, so that the event can be named and its
//! place in the order is known, and a large value leaves only its length. Of a logical message, prefix and length
//! are kept. Any other message is dropped.
//! Forms: PostgreSQL manual, "Logical Replication Message Formats".

use bytes::{BufMut, BytesMut};

use super::super::protocol::{Frame, XLOG_DATA_HEADER};
use crate::config::MAX_PREFIX;
use crate::outbox::Value;
use crate::postgres::replication::pgoutput::OMITTED_MESSAGE;

/// A value up to this long is kept.
const KEPT_VALUE: usize = 8 * 1024;
/// And all kept values together; a row of thousands of columns must not become large again.
const KEPT_ROW: usize = 256 * 1024;
/// Kind `I`, relation id, `N`, number of columns.
const INSERT_HEADER: usize = 8;
/// Kind `M`, flags, LSN.
const LOGICAL_HEADER: usize = 10;
/// The same with the longest prefix that an event can have, its NUL and the content's length.
const WHOLE_LOGICAL_HEADER: usize = LOGICAL_HEADER + MAX_PREFIX + 1 + 4;

/// A message that is not an XLogData message with a well-formed row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed oversized message")]
pub(super) struct Malformed;

/// Reads one such message, fed with whatever has arrived.
#[derive(Debug)]
pub(super) struct Skim {
    /// Bytes of the message still to come.
    left: usize,
    /// The first of them, which belong to a large value.
    dropped: usize,
    /// Columns still to come; `None` before the header.
    columns: Option<u16>,
    /// The short message; empty for one that is dropped.
    short: BytesMut,
}

impl Skim {
    /// The message's content has `length` bytes, none of which has been fed yet.
    pub(super) fn new(length: usize) -> Self {
        Self { left: length, dropped: 0, columns: None, short: BytesMut::new() }
    }

    /// Bytes that must be there together before [`Skim::feed`] gets any further.
    pub(super) fn wanted(&self) -> usize {
        let wanted = match self.columns {
            None => XLOG_DATA_HEADER + WHOLE_LOGICAL_HEADER,
            Some(left) if left > 0 && self.dropped == 0 => 5 + KEPT_VALUE,
            Some(_) => 1,
        };
        wanted.min(self.left).max(1)
    }

    /// Takes what it can of `bytes`: gives how much, and at the message's end what is left of it.
    pub(super) fn feed(&mut self, bytes: &[u8]) -> Result<(usize, Option<Frame>), Malformed> {
        let whole = bytes.get(..self.left).unwrap_or(bytes);
        let mut rest = whole;
        while !rest.is_empty() && self.step(&mut rest)? {}
        let used = whole.len() - rest.len();
        self.left -= used;
        if self.left > 0 {
            return Ok((used, None));
        }
        let frame = match (self.columns, self.dropped) {
            (Some(0), 0) if self.short.is_empty() => Frame::Other,
            (Some(0), 0) => Frame::Data(self.short.split().freeze()),
            _ => return Err(Malformed),
        };
        Ok((used, Some(frame)))
    }

    /// One step; `false` if more must arrive first.
    fn step(&mut self, rest: &mut &[u8]) -> Result<bool, Malformed> {
        if self.dropped > 0 {
            let dropped = self.dropped.min(rest.len());
            self.dropped -= dropped;
            *rest = rest.get(dropped..).unwrap_or_default();
            return Ok(true);
        }
        match self.columns {
            None => self.header(rest),
            Some(0) => {
                *rest = &[];
                Ok(true)
            }
            Some(left) => self.column(rest, left),
        }
    }

    fn header(&mut self, rest: &mut &[u8]) -> Result<bool, Malformed> {
        let Some((header, message)) = rest.split_at_checked(XLOG_DATA_HEADER) else {
            return Ok(false);
        };
        let &[b'w', ..] = header else { return Err(Malformed) };
        match message {
            [] => return Ok(false),
            [b'I', ..] => {
                let Some((header, values)) = message.split_first_chunk::<INSERT_HEADER>() else {
                    return Ok(false);
                };
                let [_, _, _, _, _, b'N', high, low] = *header else { return Err(Malformed) };
                self.short.put_slice(header);
                self.columns = Some(u16::from_be_bytes([high, low]));
                *rest = values;
            }
            [b'M', ..] if message.len() < WHOLE_LOGICAL_HEADER => return Ok(false),
            [b'M', ..] => {
                self.short.extend(logical_header(message).into_iter().flatten());
                self.columns = Some(0);
                *rest = &[];
            }
            _ => {
                self.columns = Some(0);
                *rest = &[];
            }
        }
        Ok(true)
    }

    fn column(&mut self, rest: &mut &[u8], left: u16) -> Result<bool, Malformed> {
        let Some((&kind, tail)) = rest.split_first() else { return Ok(false) };
        *rest = match kind {
            b'n' | b'u' => {
                self.short.put_u8(kind);
                tail
            }
            b't' => {
                let Some((length, tail)) = tail.split_first_chunk::<4>() else { return Ok(false) };
                let length = i32::from_be_bytes(*length);
                let length = usize::try_from(length).map_err(|_| Malformed)?;
                if length > KEPT_VALUE || self.short.len() + length > KEPT_ROW {
                    let omitted = u32::try_from(length).unwrap_or(u32::MAX);
                    Value::Omitted(omitted).put(&mut self.short);
                    self.dropped = length;
                    tail
                } else {
                    let Some((value, tail)) = tail.split_at_checked(length) else {
                        return Ok(false);
                    };
                    Value::Text(value).put(&mut self.short);
                    tail
                }
            }
            _ => return Err(Malformed),
        };
        self.columns = Some(left - 1);
        Ok(true)
    }
}

/// What is kept of a logical message; `None` if no event has so long a prefix.
fn logical_header(message: &[u8]) -> Option<impl Iterator<Item = u8>> {
    let prefix = message.get(LOGICAL_HEADER..WHOLE_LOGICAL_HEADER - 4)?;
    let end = LOGICAL_HEADER + prefix.iter().position(|byte| *byte == 0)? + 1 + 4;
    let header = message.get(1..end)?;
    Some(std::iter::once(OMITTED_MESSAGE).chain(header.iter().copied()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox::Tuple;
    use crate::postgres::replication::pgoutput::Message;

    fn message(values: &[Option<&[u8]>]) -> Vec<u8> {
        let mut bytes = vec![0; XLOG_DATA_HEADER];
        bytes[0] = b'w';
        bytes.put_u8(b'I');
        bytes.put_u32(77);
        bytes.put_u8(b'N');
        bytes.put_u16(u16::try_from(values.len()).unwrap());
        for value in values {
            let Some(value) = value else {
                bytes.put_u8(b'n');
                continue;
            };
            bytes.put_u8(b't');
            bytes.put_u32(u32::try_from(value.len()).unwrap());
            bytes.put_slice(value);
        }
        bytes
    }

    /// Feeds `message` in pieces of `size` bytes, as a socket would.
    fn skim(message: &[u8], size: usize) -> Result<Frame, Malformed> {
        let mut skim = Skim::new(message.len());
        let mut arrived = Vec::new();
        for piece in message.chunks(size) {
            arrived.extend_from_slice(piece);
            let (used, done) = skim.feed(&arrived)?;
            arrived.drain(..used);
            if let Some(done) = done {
                assert!(arrived.is_empty());
                return Ok(done);
            }
            assert!(arrived.len() < skim.wanted(), "stands still with what it wanted");
        }
        panic!("the message ended without an outcome");
    }

    #[test]
    fn small_columns_are_kept_and_large_ones_leave_their_length() {
        let large = vec![b'p'; 100_000];
        let message = message(&[Some(b"id-1"), None, Some(&large), Some(b"order")]);
        for size in [1, 7, 4096, message.len()] {
            let Ok(Frame::Data(short)) = skim(&message, size) else { panic!("dropped") };
            let Ok(Message::Insert { relation_id: 77, columns: 4, row }) = Message::decode(short)
            else {
                panic!("not an insert");
            };
            let tuple = Tuple::parse(row, 4).unwrap();
            let values: Vec<_> = tuple.values().collect();
            let expected =
                [Value::Text(b"id-1"), Value::Null, Value::Omitted(100_000), Value::Text(b"order")];
            assert_eq!(values, expected, "{size}");
        }
    }

    #[test]
    fn a_logical_message_leaves_its_prefix_and_length() {
        let mut message = vec![0; XLOG_DATA_HEADER];
        message[0] = b'w';
        message.extend(b"M\x01\0\0\0\0\0\0\0\x09outbox\0");
        message.put_u32(50_000);
        message.extend(vec![b'x'; 50_000]);
        for size in [1, 7, 4096, message.len()] {
            let Ok(Frame::Data(short)) = skim(&message, size) else { panic!("dropped") };
            let Ok(Message::Logical(logical)) = Message::decode(short) else { panic!("not one") };
            assert_eq!((&*logical.prefix, logical.content), (&b"outbox"[..], Err(50_000)));
        }
    }

    #[test]
    fn another_kind_is_dropped() {
        let mut message = vec![0; XLOG_DATA_HEADER + 50_000];
        message[0] = b'w';
        message[XLOG_DATA_HEADER] = b'U';
        assert!(matches!(skim(&message, 1000), Ok(Frame::Other)));
    }

    #[test]
    fn a_row_that_ends_early_is_an_error() {
        let mut message = message(&[Some(b"a"), Some(b"b")]);
        message.truncate(message.len() - 6);
        assert!(skim(&message, message.len()).is_err());
    }
}
