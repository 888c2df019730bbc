//! Decodes one pgoutput [`Message`] from its bytes (PostgreSQL manual, "Logical Replication Message
//! Formats").
//!
//! Every read is bounds-checked, and every count is checked against the remaining bytes before
//! anything is allocated.

use bytes::{Buf, Bytes, TryGetError};
use pgoutbox_outbox::{Column, LogicalMessage, Transaction};
use pgoutbox_primitives::lsn::Lsn;

use super::{DecodeError, Message, OMITTED_MESSAGE_TAG, Relation, Streamed};

/// The microseconds from the Unix epoch to PostgreSQL's epoch, 2000-01-01.
const POSTGRES_EPOCH_MICROS: i64 = 946_684_800_000_000;
/// The minimum size of a column in a Relation message: flags (1), an empty name (1), type (4) and
/// modifier (4).
const MIN_COLUMN_BYTES: usize = 10;

impl Message {
    /// Decodes `bytes`, the payload of one XLogData, as exactly one message. The row of an Insert
    /// remains an unparsed slice of `bytes`, which the caller must validate.
    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let kind = bytes.try_get_u8().map_err(|_| DecodeError::Empty)?;
        let body = |message_name| Body { message: message_name, rest: bytes };
        match kind {
            b'I' => body("Insert").parse_with(insert),
            b'B' => body("Begin").parse_with(begin),
            b'C' => body("Commit")
                .parse_with(|body| Ok(Self::Commit { end_lsn: commit_end_lsn(body)? })),
            b'R' => body("Relation").parse_with(relation),
            b'Y' => body("Type").parse_with(type_message),
            // `K` (the old key) or `O` (the old row) may come before `N` (the new row).
            b'U' => body("Update").parse_with(|body| {
                Ok(Self::Update { relation_id: body.relation_id_skipping_tuples(b"KON")? })
            }),
            b'D' => body("Delete").parse_with(|body| {
                Ok(Self::Delete { relation_id: body.relation_id_skipping_tuples(b"KO")? })
            }),
            b'T' => body("Truncate").parse_with(truncate),
            b'O' => body("Origin").parse_with(origin),
            // `OMITTED_MESSAGE_TAG` marks a logical message whose oversized content was discarded.
            b'M' | OMITTED_MESSAGE_TAG => {
                let has_content = kind == b'M';
                body("Message").parse_with(|body| logical_message(body, has_content))
            }
            b'S' => body("Stream Start").parse_with(stream_start),
            b'E' => body("Stream Stop").parse_with(|_| Ok(Self::Streamed(Streamed::Stop))),
            b'c' => body("Stream Commit").parse_with(stream_commit),
            b'A' => body("Stream Abort").parse_with(stream_abort),
            kind => Err(DecodeError::Kind(kind)),
        }
    }

    /// Decodes a message between a Stream Start and a Stream Stop. Only Stream Stop (`E`) and
    /// Origin (`O`) are parsed. The other messages have an additional transaction ID there, which
    /// `decode` does not expect. Each is returned as [`Streamed::Content`], which carries none of
    /// its data.
    pub fn decode_in_block(bytes: Bytes) -> Result<Self, DecodeError> {
        match bytes.first() {
            Some(b'E' | b'O') => Self::decode(bytes),
            _ => Ok(Self::Streamed(Streamed::Content)),
        }
    }
}

fn stream_start(body: &mut Body) -> Result<Message, DecodeError> {
    let xid = body.u32("xid")?;
    body.u8("first segment")?;
    Ok(Message::Streamed(Streamed::Start { xid }))
}

fn stream_commit(body: &mut Body) -> Result<Message, DecodeError> {
    Ok(Message::Streamed(Streamed::Commit {
        xid: body.u32("xid")?,
        end_lsn: commit_end_lsn(body)?,
    }))
}

fn stream_abort(body: &mut Body) -> Result<Message, DecodeError> {
    Ok(Message::Streamed(Streamed::Abort { xid: body.u32("xid")?, subxid: body.u32("subxid")? }))
}

fn begin(body: &mut Body) -> Result<Message, DecodeError> {
    let commit_lsn = body.lsn("final LSN")?;
    let commit_time_micros = body.time("commit time")?;
    let xid = body.u32("xid")?;
    Ok(Message::Begin(Transaction { xid, commit_lsn, commit_time_micros }))
}

/// Reads the fields that Commit and Stream Commit share, and returns the end of the commit record.
fn commit_end_lsn(body: &mut Body) -> Result<Lsn, DecodeError> {
    body.u8("flags")?;
    body.lsn("commit LSN")?;
    let end_lsn = body.lsn("end LSN")?;
    body.time("commit time")?;
    Ok(end_lsn)
}

fn relation(body: &mut Body) -> Result<Message, DecodeError> {
    let id = body.u32("relation id")?;
    let schema = body.text("schema")?;
    let name = body.text("name")?;
    body.u8("replica identity")?;
    let count = usize::from(body.u16("column count")?);
    body.require_remaining(count.saturating_mul(MIN_COLUMN_BYTES), "columns")?;
    let columns = (0..count).map(|_| column(body)).collect::<Result<_, _>>()?;
    Ok(Message::Relation(Relation { id, schema, name, columns }))
}

fn column(body: &mut Body) -> Result<Column, DecodeError> {
    body.u8("column flags")?;
    let column = Column { name: body.text("column name")?, type_oid: body.u32("column type")? };
    body.u32("column type modifier")?;
    Ok(column)
}

fn type_message(body: &mut Body) -> Result<Message, DecodeError> {
    Ok(Message::Type {
        id: body.u32("type id")?,
        schema: body.text("schema")?,
        name: body.text("name")?,
    })
}

fn insert(body: &mut Body) -> Result<Message, DecodeError> {
    let relation_id = body.u32("relation id")?;
    body.expect_one_of(b"N", "row kind")?;
    let columns = body.u16("column count")?;
    // Every value takes at least one byte, which gives its kind.
    body.require_remaining(usize::from(columns), "row")?;
    Ok(Message::Insert { relation_id, columns, row: std::mem::take(&mut body.rest) })
}

fn truncate(body: &mut Body) -> Result<Message, DecodeError> {
    let count = body.count("relation count")?;
    body.u8("options")?;
    body.require_remaining(count.saturating_mul(size_of::<u32>()), "relation ids")?;
    let relation_ids = (0..count).map(|_| body.u32("relation ids")).collect::<Result<_, _>>()?;
    Ok(Message::Truncate { relation_ids })
}

fn origin(body: &mut Body) -> Result<Message, DecodeError> {
    body.lsn("commit LSN")?;
    body.text("name")?;
    Ok(Message::Other)
}

fn logical_message(body: &mut Body, has_content: bool) -> Result<Message, DecodeError> {
    let is_transactional = body.u8("flags")? & 1 == 1;
    let lsn = body.lsn("LSN")?;
    let prefix = body.bytes_until_nul("prefix")?;
    let length = body.count("content length")?;
    let content = if has_content {
        body.require_remaining(length, "content")?;
        Ok(body.rest.split_to(length))
    } else {
        // This `Err` is not a decoding error. It is how a `LogicalMessage` records the length of
        // content that was discarded.
        Err(u32::try_from(length).unwrap_or(u32::MAX))
    };
    Ok(Message::Logical(LogicalMessage { is_transactional, lsn, prefix, content }))
}

/// A cursor over the body of one message. Each method's `field` is the name of the field for error
/// messages.
struct Body {
    /// The name of the message type, for error messages.
    message: &'static str,
    /// The bytes that have not been read yet.
    rest: Bytes,
}

impl Body {
    /// Decodes the whole body with `parse`. Trailing bytes are an error.
    fn parse_with(
        mut self,
        parse: impl FnOnce(&mut Self) -> Result<Message, DecodeError>,
    ) -> Result<Message, DecodeError> {
        let message = parse(&mut self)?;
        match self.rest.len() {
            0 => Ok(message),
            bytes => Err(DecodeError::Trailing { message: self.message, bytes }),
        }
    }

    fn u8(&mut self, field: &'static str) -> Result<u8, DecodeError> {
        self.rest.try_get_u8().map_err(self.truncated(field))
    }

    fn u16(&mut self, field: &'static str) -> Result<u16, DecodeError> {
        self.rest.try_get_u16().map_err(self.truncated(field))
    }

    fn u32(&mut self, field: &'static str) -> Result<u32, DecodeError> {
        self.rest.try_get_u32().map_err(self.truncated(field))
    }

    fn lsn(&mut self, field: &'static str) -> Result<Lsn, DecodeError> {
        self.rest.try_get_u64().map(Lsn::new).map_err(self.truncated(field))
    }

    /// Reads a timestamp, and converts it to microseconds since 1970, saturating at `i64::MAX`.
    fn time(&mut self, field: &'static str) -> Result<i64, DecodeError> {
        let micros = self.rest.try_get_i64().map_err(self.truncated(field))?;
        Ok(micros.saturating_add(POSTGRES_EPOCH_MICROS))
    }

    /// Reads a NUL-terminated string, which must be UTF-8.
    fn text(&mut self, field: &'static str) -> Result<String, DecodeError> {
        let message = self.message;
        let text = Vec::from(self.bytes_until_nul(field)?);
        String::from_utf8(text).map_err(|_| DecodeError::NotUtf8 { message, field })
    }

    /// Reads a NUL-terminated string in any encoding, and returns it without the NUL.
    fn bytes_until_nul(&mut self, field: &'static str) -> Result<Bytes, DecodeError> {
        let end = self.rest.iter().position(|&byte| byte == 0);
        let end = end.ok_or(DecodeError::Truncated { message: self.message, field })?;
        let bytes = self.rest.split_to(end);
        self.rest.advance(1);
        Ok(bytes)
    }

    /// Reads a length or count, which must not be negative. The caller must check it against the
    /// remaining bytes.
    fn count(&mut self, field: &'static str) -> Result<usize, DecodeError> {
        let value = self.rest.try_get_i32().map_err(self.truncated(field))?;
        let message = self.message;
        usize::try_from(value).map_err(|_| DecodeError::Negative { message, field, value })
    }

    /// Fails if fewer than `length` bytes remain.
    fn require_remaining(&self, length: usize, field: &'static str) -> Result<(), DecodeError> {
        if self.rest.len() < length {
            return Err(DecodeError::Truncated { message: self.message, field });
        }
        Ok(())
    }

    /// Reads a byte, which must be one of `allowed`.
    fn expect_one_of(&mut self, allowed: &[u8], field: &'static str) -> Result<(), DecodeError> {
        let byte = self.u8(field)?;
        if allowed.contains(&byte) {
            return Ok(());
        }
        Err(DecodeError::Unexpected { message: self.message, field, byte })
    }

    /// Reads the relation ID of an Update or Delete, and discards its tuples. The first tuple must
    /// have one of the `kinds`.
    fn relation_id_skipping_tuples(&mut self, kinds: &[u8]) -> Result<u32, DecodeError> {
        let relation_id = self.u32("relation id")?;
        self.expect_one_of(kinds, "row kind")?;
        self.u16("column count")?;
        self.rest.clear();
        Ok(relation_id)
    }

    /// Returns a function for `map_err`, which reports that the message ends inside `field`.
    fn truncated(&self, field: &'static str) -> impl FnOnce(TryGetError) -> DecodeError + use<> {
        let message = self.message;
        move |_| DecodeError::Truncated { message, field }
    }
}

#[cfg(test)]
mod tests;
