//! From bytes to one [`Message`].

use bytes::{Buf, Bytes, TryGetError};

use super::{DecodeError, Message, OMITTED_MESSAGE, Relation, Streamed};
use crate::outbox::{Column, LogicalMessage, Transaction};
use crate::primitives::lsn::Lsn;

/// Microseconds from 1970-01-01 to 2000-01-01, where PostgreSQL's own time begins.
const POSTGRES_EPOCH_MICROS: i64 = 946_684_800_000_000;

impl Message {
    /// Reads `bytes`, the payload of one XLogData, as exactly one message. The row of an Insert stays a
    /// slice of `bytes`, and whether it is one is the caller's to check.
    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let kind = bytes.try_get_u8().map_err(|_| DecodeError::Empty)?;
        let body = |message| Body { message, rest: bytes };
        match kind {
            b'I' => body("Insert").read(insert),
            b'B' => body("Begin").read(begin),
            b'C' => body("Commit").read(|body| Ok(Self::Commit { end_lsn: commit_end(body)? })),
            b'R' => body("Relation").read(relation),
            b'Y' => body("Type").read(type_),
            // `K` (the old key) or `O` (the old row) may come before `N` (the new row).
            b'U' => body("Update")
                .read(|body| Ok(Self::Update { relation_id: body.relation_of_images(b"KON")? })),
            b'D' => body("Delete")
                .read(|body| Ok(Self::Delete { relation_id: body.relation_of_images(b"KO")? })),
            b'T' => body("Truncate").read(truncate),
            b'O' => body("Origin").read(origin),
            b'M' => body("Message").read(|body| logical_message(body, true)),
            OMITTED_MESSAGE => body("Message").read(|body| logical_message(body, false)),
            b'S' => body("Stream Start").read(stream_start),
            b'E' => body("Stream Stop").read(|_| Ok(Self::Streamed(Streamed::Stop))),
            b'c' => body("Stream Commit").read(stream_commit),
            b'A' => body("Stream Abort").read(stream_abort),
            kind => Err(DecodeError::Kind(kind)),
        }
    }

    /// The same between Stream Start and Stream Stop, where changes have another format.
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
    Ok(Message::Streamed(Streamed::Commit { xid: body.u32("xid")?, end_lsn: commit_end(body)? }))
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

fn commit_end(body: &mut Body) -> Result<Lsn, DecodeError> {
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
    // Flags, an empty name, type and modifier: the least that a column takes.
    body.need(count.saturating_mul(10), "columns")?;
    let columns = (0..count).map(|_| column(body)).collect::<Result<_, _>>()?;
    Ok(Message::Relation(Relation { id, schema, name, columns }))
}

fn column(body: &mut Body) -> Result<Column, DecodeError> {
    body.u8("column flags")?;
    let column = Column { name: body.text("column name")?, type_oid: body.u32("column type")? };
    body.u32("column type modifier")?;
    Ok(column)
}

fn type_(body: &mut Body) -> Result<Message, DecodeError> {
    Ok(Message::Type {
        id: body.u32("type id")?,
        schema: body.text("schema")?,
        name: body.text("name")?,
    })
}

fn insert(body: &mut Body) -> Result<Message, DecodeError> {
    let relation_id = body.u32("relation id")?;
    body.one_of(b"N", "row kind")?;
    let columns = body.u16("column count")?;
    // Every value has a kind byte.
    body.need(usize::from(columns), "row")?;
    Ok(Message::Insert { relation_id, columns, row: std::mem::take(&mut body.rest) })
}

fn truncate(body: &mut Body) -> Result<Message, DecodeError> {
    let count = body.count("relation count")?;
    body.u8("options")?;
    body.need(count.saturating_mul(4), "relation ids")?;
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
    let prefix = body.bytes("prefix")?;
    let length = body.count("content length")?;
    let content = if has_content {
        body.need(length, "content")?;
        Ok(body.rest.split_to(length))
    } else {
        Err(u32::try_from(length).unwrap_or(u32::MAX))
    };
    Ok(Message::Logical(LogicalMessage { is_transactional, lsn, prefix, content }))
}

/// What is left of one message. `field`, everywhere, names what is read in errors.
struct Body {
    message: &'static str,
    rest: Bytes,
}

impl Body {
    /// Reads the whole message with `read`; bytes after it are an error.
    fn read(
        mut self,
        read: impl FnOnce(&mut Self) -> Result<Message, DecodeError>,
    ) -> Result<Message, DecodeError> {
        let message = read(&mut self)?;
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

    /// A time in microseconds since 1970; one beyond what 64 bits hold becomes the last that they do.
    fn time(&mut self, field: &'static str) -> Result<i64, DecodeError> {
        let micros = self.rest.try_get_i64().map_err(self.truncated(field))?;
        Ok(micros.saturating_add(POSTGRES_EPOCH_MICROS))
    }

    /// A text up to its NUL byte.
    fn text(&mut self, field: &'static str) -> Result<String, DecodeError> {
        let message = self.message;
        let text = Vec::from(self.bytes(field)?);
        String::from_utf8(text).map_err(|_| DecodeError::NotUtf8 { message, field })
    }

    /// The same as it was sent.
    fn bytes(&mut self, field: &'static str) -> Result<Bytes, DecodeError> {
        let end = self.rest.iter().position(|&byte| byte == 0);
        let end = end.ok_or(DecodeError::Truncated { message: self.message, field })?;
        let bytes = self.rest.split_to(end);
        self.rest.advance(1);
        Ok(bytes)
    }

    /// A length or count that is not negative. It may still exceed what is there.
    fn count(&mut self, field: &'static str) -> Result<usize, DecodeError> {
        let value = self.rest.try_get_i32().map_err(self.truncated(field))?;
        let message = self.message;
        usize::try_from(value).map_err(|_| DecodeError::Negative { message, field, value })
    }

    /// Refuses a message that has fewer than `length` bytes left.
    fn need(&self, length: usize, field: &'static str) -> Result<(), DecodeError> {
        if self.rest.len() < length {
            return Err(DecodeError::Truncated { message: self.message, field });
        }
        Ok(())
    }

    /// A byte that must be one of `allowed`.
    fn one_of(&mut self, allowed: &[u8], field: &'static str) -> Result<(), DecodeError> {
        let byte = self.u8(field)?;
        if allowed.contains(&byte) {
            return Ok(());
        }
        Err(DecodeError::Unexpected { message: self.message, field, byte })
    }

    /// The relation of a row whose images, of one of these `kinds` at first, are left unread.
    fn relation_of_images(&mut self, kinds: &[u8]) -> Result<u32, DecodeError> {
        let relation_id = self.u32("relation id")?;
        self.one_of(kinds, "row kind")?;
        self.u16("column count")?;
        self.rest.clear();
        Ok(relation_id)
    }

    fn truncated(&self, field: &'static str) -> impl FnOnce(TryGetError) -> DecodeError + use<> {
        let message = self.message;
        move |_| DecodeError::Truncated { message, field }
    }
}

#[cfg(test)]
mod tests;
