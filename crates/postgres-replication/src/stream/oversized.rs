//! Reads an oversized XLogData message in pieces, and shortens it, so that the replication stream
//! never buffers it whole.
//!
//! - An Insert keeps its small values, so that the event can be identified and ordered. A large
//!   value leaves only its length.
//! - A logical message keeps its prefix and the length of its content.
//! - Any other message is discarded.
//!
//! The formats are in the PostgreSQL manual, "Logical Replication Message Formats".

use bytes::{BufMut, BytesMut};
use pgoutbox_config::MAX_MESSAGE_PREFIX_BYTES;
use pgoutbox_outbox::Value;

use super::super::protocol::{Frame, XLOG_DATA_HEADER_BYTES};
use crate::pgoutput::OMITTED_MESSAGE_TAG;

const MAX_KEPT_VALUE_BYTES: usize = 8 * 1024;
/// Limits the total of the kept values, because a row can have thousands of small columns.
const MAX_KEPT_ROW_BYTES: usize = 256 * 1024;
/// The size of the length field that precedes a value or a logical message's content.
const LENGTH_BYTES: usize = 4;
/// The size of a text value's kind byte and length field.
const VALUE_HEADER_BYTES: usize = 1 + LENGTH_BYTES;
/// The size of an Insert before its values: `I`, the relation ID, `N` and the number of columns.
const INSERT_HEADER_BYTES: usize = 8;
/// The size of a logical message before its prefix: `M`, the flags and the LSN.
const PREFIX_OFFSET: usize = 10;
/// The size of a logical message before its content, with the longest prefix that can be configured
/// and its NUL.
const MAX_LOGICAL_HEADER_BYTES: usize = PREFIX_OFFSET + MAX_MESSAGE_PREFIX_BYTES + 1 + LENGTH_BYTES;

/// The error for a message that is not XLogData, or whose row is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed oversized message")]
pub(super) struct Malformed;

/// An incremental parser for one oversized message.
///
/// | `remaining_columns` | State |
/// |---|---|
/// | `None` | It waits for the headers. |
/// | `Some(1..)` | It reads the values of an Insert. |
/// | `Some(0)` | It discards the rest of the message. |
#[derive(Debug)]
pub(super) struct OversizedMessageReader {
    /// The bytes of the message that have not been consumed yet.
    remaining_bytes: usize,
    /// How many of the next bytes belong to a large value that is being discarded.
    bytes_to_skip: usize,
    remaining_columns: Option<u16>,
    /// The shortened message so far. It stays empty if the whole message is discarded.
    shortened: BytesMut,
}

impl OversizedMessageReader {
    /// Starts reading a message whose CopyData body has `length` bytes.
    pub(super) fn new(length: usize) -> Self {
        Self {
            remaining_bytes: length,
            bytes_to_skip: 0,
            remaining_columns: None,
            shortened: BytesMut::new(),
        }
    }

    /// Returns how many contiguous bytes [`Self::feed`] may need in order to make progress.
    pub(super) fn bytes_needed(&self) -> usize {
        let wanted = match self.remaining_columns {
            None => XLOG_DATA_HEADER_BYTES + MAX_LOGICAL_HEADER_BYTES,
            Some(columns) if columns > 0 && self.bytes_to_skip == 0 => {
                VALUE_HEADER_BYTES + MAX_KEPT_VALUE_BYTES
            }
            // Discarding makes progress with any number of bytes.
            Some(_) => 1,
        };
        wanted.min(self.remaining_bytes).max(1)
    }

    /// Consumes as much of `bytes` as possible. Returns the number of bytes consumed and, once the
    /// message has ended, its shortened form, or `Frame::Other` if it was discarded. The caller
    /// must pass the unconsumed bytes again.
    pub(super) fn feed(&mut self, bytes: &[u8]) -> Result<(usize, Option<Frame>), Malformed> {
        let available = bytes.get(..self.remaining_bytes).unwrap_or(bytes);
        let mut rest = available;
        while !rest.is_empty() {
            let has_advanced = self.step(&mut rest)?;
            if !has_advanced {
                break;
            }
        }
        let used = available.len() - rest.len();
        self.remaining_bytes -= used;
        if self.remaining_bytes > 0 {
            return Ok((used, None));
        }

        // The message has ended. It is malformed if a column, or the rest of a skipped value, is
        // still expected.
        let frame = match (self.remaining_columns, self.bytes_to_skip) {
            (Some(0), 0) if self.shortened.is_empty() => Frame::Other,
            (Some(0), 0) => Frame::Data(self.shortened.split().freeze()),
            _ => return Err(Malformed),
        };
        Ok((used, Some(frame)))
    }

    /// Consumes the next part of the message from `rest`. Returns `false` if more bytes must arrive
    /// first.
    fn step(&mut self, rest: &mut &[u8]) -> Result<bool, Malformed> {
        if self.bytes_to_skip > 0 {
            let skipped = self.bytes_to_skip.min(rest.len());
            self.bytes_to_skip -= skipped;
            *rest = rest.get(skipped..).unwrap_or_default();
            return Ok(true);
        }
        match self.remaining_columns {
            None => self.read_headers(rest),
            Some(0) => {
                *rest = &[];
                Ok(true)
            }
            Some(remaining_columns) => self.read_column(rest, remaining_columns),
        }
    }

    /// Consumes the headers of the XLogData (`w`) and of its pgoutput message. Returns `false` if
    /// they are incomplete.
    fn read_headers(&mut self, rest: &mut &[u8]) -> Result<bool, Malformed> {
        let Some((header, message)) = rest.split_at_checked(XLOG_DATA_HEADER_BYTES) else {
            return Ok(false);
        };
        let &[b'w', ..] = header else { return Err(Malformed) };
        match message {
            [] => return Ok(false),
            [b'I', ..] => {
                let Some((header, values)) = message.split_first_chunk::<INSERT_HEADER_BYTES>()
                else {
                    return Ok(false);
                };
                // The five `_` skip the `I` and the relation ID.
                let [_, _, _, _, _, b'N', count_high, count_low] = *header else {
                    return Err(Malformed);
                };
                self.shortened.put_slice(header);
                self.remaining_columns = Some(u16::from_be_bytes([count_high, count_low]));
                *rest = values;
            }
            // `M` is a logical message. Waiting for its longest possible header is safe, because an
            // oversized message is longer still.
            [b'M', ..] if message.len() < MAX_LOGICAL_HEADER_BYTES => return Ok(false),
            [b'M', ..] => {
                if let Some(shortened) = shorten_logical_message(message) {
                    self.shortened.extend(shortened);
                }
                self.remaining_columns = Some(0);
                *rest = &[];
            }
            _ => {
                self.remaining_columns = Some(0);
                *rest = &[];
            }
        }
        Ok(true)
    }

    /// Consumes one value, or starts to skip it if it is too large. Returns `false` if more bytes
    /// must arrive first.
    fn read_column(&mut self, rest: &mut &[u8], remaining_columns: u16) -> Result<bool, Malformed> {
        let Some((&kind, tail)) = rest.split_first() else { return Ok(false) };
        *rest = match kind {
            // A NULL or an unchanged TOAST value has no data.
            b'n' | b'u' => {
                self.shortened.put_u8(kind);
                tail
            }
            b't' => {
                let Some((length, tail)) = tail.split_first_chunk::<LENGTH_BYTES>() else {
                    return Ok(false);
                };
                let length = i32::from_be_bytes(*length);
                let length = usize::try_from(length).map_err(|_| Malformed)?;
                if length > MAX_KEPT_VALUE_BYTES
                    || self.shortened.len() + length > MAX_KEPT_ROW_BYTES
                {
                    let omitted = u32::try_from(length).unwrap_or(u32::MAX);
                    Value::Omitted(omitted).encode_into(&mut self.shortened);
                    self.bytes_to_skip = length;
                    tail
                } else {
                    let Some((value, tail)) = tail.split_at_checked(length) else {
                        return Ok(false);
                    };
                    Value::Text(value).encode_into(&mut self.shortened);
                    tail
                }
            }
            _ => return Err(Malformed),
        };
        self.remaining_columns = Some(remaining_columns - 1);
        Ok(true)
    }
}

/// Returns a logical message without its content. Its type byte becomes `OMITTED_MESSAGE_TAG`.
///
/// Returns `None` if the prefix is longer than any that can be configured, because such a message
/// cannot be an event.
fn shorten_logical_message(message: &[u8]) -> Option<impl Iterator<Item = u8>> {
    let prefix_area = message.get(PREFIX_OFFSET..MAX_LOGICAL_HEADER_BYTES - LENGTH_BYTES)?;
    let prefix_bytes_with_nul = prefix_area.iter().position(|byte| *byte == 0)? + 1;
    let end = PREFIX_OFFSET + prefix_bytes_with_nul + LENGTH_BYTES;
    let header = message.get(1..end)?;
    Some(std::iter::once(OMITTED_MESSAGE_TAG).chain(header.iter().copied()))
}

#[cfg(test)]
mod tests {
    use pgoutbox_outbox::Tuple;

    use super::*;
    use crate::pgoutput::Message;

    /// Builds the XLogData of an Insert into relation 77. `None` is a NULL value.
    fn insert_message(values: &[Option<&[u8]>]) -> Vec<u8> {
        let mut bytes = vec![0; XLOG_DATA_HEADER_BYTES];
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
    fn read_in_pieces(message: &[u8], size: usize) -> Result<Frame, Malformed> {
        let mut reader = OversizedMessageReader::new(message.len());
        let mut arrived = Vec::new();
        for piece in message.chunks(size) {
            arrived.extend_from_slice(piece);
            let (used, done) = reader.feed(&arrived)?;
            arrived.drain(..used);
            if let Some(done) = done {
                assert!(arrived.is_empty());
                return Ok(done);
            }
            // The reader must make progress whenever it has the bytes that it asked for.
            assert!(arrived.len() < reader.bytes_needed(), "stands still with what it wanted");
        }
        panic!("the message ended without an outcome");
    }

    #[test]
    fn small_columns_are_kept_and_large_ones_leave_their_length() {
        let large = vec![b'p'; 100_000];
        let message = insert_message(&[Some(b"id-1"), None, Some(&large), Some(b"order")]);
        for size in [1, 7, 4096, message.len()] {
            let Ok(Frame::Data(short)) = read_in_pieces(&message, size) else { panic!("dropped") };
            let Ok(Message::Insert { relation_id: 77, columns: 4, row }) = Message::decode(short)
            else {
                panic!("not an insert");
            };
            let column_count = 4;
            let tuple = Tuple::parse(row, column_count).unwrap();
            let values: Vec<_> = tuple.values().collect();
            let expected =
                [Value::Text(b"id-1"), Value::Null, Value::Omitted(100_000), Value::Text(b"order")];
            assert_eq!(values, expected, "{size}");
        }
    }

    #[test]
    fn a_logical_message_leaves_its_prefix_and_length() {
        let mut message = vec![0; XLOG_DATA_HEADER_BYTES];
        message[0] = b'w';
        // The message is transactional, at LSN 9, and has the prefix `outbox`.
        message.extend(b"M\x01\0\0\0\0\0\0\0\x09outbox\0");
        message.put_u32(50_000);
        message.extend(vec![b'x'; 50_000]);
        for size in [1, 7, 4096, message.len()] {
            let Ok(Frame::Data(short)) = read_in_pieces(&message, size) else { panic!("dropped") };
            let Ok(Message::Logical(logical)) = Message::decode(short) else { panic!("not one") };
            // For omitted content, `Err` holds its length.
            assert_eq!((&*logical.prefix, logical.content), (&b"outbox"[..], Err(50_000)));
        }
    }

    #[test]
    fn an_oversized_update_is_discarded() {
        let mut message = vec![0; XLOG_DATA_HEADER_BYTES + 50_000];
        message[0] = b'w';
        message[XLOG_DATA_HEADER_BYTES] = b'U';
        assert!(matches!(read_in_pieces(&message, 1000), Ok(Frame::Other)));
    }

    #[test]
    fn a_row_that_ends_early_is_an_error() {
        let mut message = insert_message(&[Some(b"a"), Some(b"b")]);
        // This removes the second value: its kind, its length and one byte of data.
        message.truncate(message.len() - 6);
        assert!(read_in_pieces(&message, message.len()).is_err());
    }
}
