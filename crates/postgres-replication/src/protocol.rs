//! Parses the messages that the server sends on a replication stream, and encodes the client's
//! status updates.
//!
//! `stream` does the I/O. The formats are in the PostgreSQL manual, "Streaming Replication
//! Protocol".

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use postgres_protocol::message::backend::{COPY_DATA_TAG, Message};

use super::connection::{connection_failure, server_failure};

/// Completes the error message "cannot …".
pub(super) const READ_ERROR_CONTEXT: &str = "read the replication stream";

/// Seconds from 1970-01-01 to 2000-01-01, where PostgreSQL's clock begins.
const POSTGRES_EPOCH: Duration = Duration::from_secs(946_684_800);

/// The size of the tag and the length that start every protocol message.
pub(super) const FRAME_HEADER_BYTES: usize = 5;
/// The size of XLogData before its payload: type byte, start LSN, end LSN and send time.
pub(super) const XLOG_DATA_HEADER_BYTES: usize = 25;
/// The size of a keepalive: type byte, end LSN, send time and reply flag.
const KEEPALIVE_BYTES: usize = 18;
/// The length field of a status update: the field itself, type byte, three LSNs and the time, and
/// reply flag.
const STATUS_UPDATE_BYTES: i32 = 4 + 1 + 8 * 4 + 1;

/// One message from the server.
#[derive(Debug)]
pub enum Frame {
    /// XLogData: one message of the output plugin. Its two LSNs can be 0 and are not monotonic, so
    /// they are left out: positions come from commits and keepalives.
    Data(Bytes),
    /// The server is alive and has sent everything up to `wal_end`. It may want a status update at
    /// once.
    Keepalive { wal_end: Lsn, reply_requested: bool },
    /// A NoticeResponse, such as a warning. It is classified by its SQLSTATE like an error.
    Notice(Failure),
    /// The server has ended the stream.
    End,
    /// Nothing that the relay acts on.
    Other,
}

impl Frame {
    /// Parses one complete message, including its header. An ErrorResponse becomes a failure,
    /// classified by SQLSTATE.
    pub(super) fn parse(tag: u8, mut message: Bytes) -> Result<Self, Failure> {
        if tag == COPY_DATA_TAG {
            message.advance(FRAME_HEADER_BYTES);
            return Self::parse_copy_data(message);
        }
        let message = Message::parse(&mut BytesMut::from(&*message));
        match message.map_err(|error| connection_failure(READ_ERROR_CONTEXT, error))? {
            Some(Message::ErrorResponse(error)) => {
                Err(server_failure(READ_ERROR_CONTEXT, error.fields()))
            }
            Some(Message::NoticeResponse(notice)) => {
                Ok(Self::Notice(server_failure(READ_ERROR_CONTEXT, notice.fields())))
            }
            // CopyDone is followed by CommandComplete and ReadyForQuery.
            Some(Message::ReadyForQuery(_)) => Ok(Self::End),
            Some(Message::CopyDone | Message::CommandComplete(_) | Message::ParameterStatus(_)) => {
                Ok(Self::Other)
            }
            _ => Err(protocol_error(&format!("unexpected message tag {:?}", char::from(tag)))),
        }
    }

    /// Parses the body of a CopyData message, which is XLogData (`w`) or a keepalive (`k`).
    fn parse_copy_data(mut bytes: Bytes) -> Result<Self, Failure> {
        let length = bytes.len();
        match bytes.first() {
            Some(b'w') if length >= XLOG_DATA_HEADER_BYTES => {
                bytes.advance(XLOG_DATA_HEADER_BYTES);
                Ok(Self::Data(bytes))
            }
            Some(b'k') if length >= KEEPALIVE_BYTES => {
                // The type byte before `wal_end` and the send time after it are skipped.
                bytes.advance(1);
                let wal_end = Lsn::new(bytes.get_u64());
                bytes.advance(8);
                Ok(Self::Keepalive { wal_end, reply_requested: bytes.get_u8() != 0 })
            }
            kind => {
                let kind = kind.copied().map(char::from);
                Err(protocol_error(&format!(
                    "unexpected replication message of kind {kind:?} and {length} bytes"
                )))
            }
        }
    }
}

/// Returns the send time of a complete XLogData or keepalive message, in microseconds since 1970.
/// Other messages have none.
pub(super) fn sent_micros(message: &[u8]) -> Option<i64> {
    // Cut the message off after the time, so that the time is its last 8 bytes. The time ends
    // XLogData's header, and in a keepalive only the reply flag follows it. The four `_` skip
    // the length field.
    let up_to_time = match message {
        [COPY_DATA_TAG, _, _, _, _, b'w', ..] => {
            message.get(..FRAME_HEADER_BYTES + XLOG_DATA_HEADER_BYTES)?
        }
        [COPY_DATA_TAG, _, _, _, _, b'k', fields @ .., _] => fields,
        _ => return None,
    };
    let postgres_micros = i64::from_be_bytes(*up_to_time.last_chunk()?);
    let epoch_micros = i64::try_from(POSTGRES_EPOCH.as_micros()).ok()?;
    postgres_micros.checked_add(epoch_micros)
}

pub(super) fn protocol_error(what: &dyn std::fmt::Display) -> Failure {
    Failure::transient(format!("protocol error in the replication stream: {what}"))
}

/// Appends a standby status update, as a whole CopyData message, that reports `confirmed` as
/// written, flushed and applied.
///
/// Reporting the received position as written would confuse monitoring. Its only effect on the
/// server would be fewer keepalives: the server sends them unprompted only while the written and
/// flushed positions both lag.
pub(super) fn put_status_update(
    out: &mut BytesMut,
    confirmed: Lsn,
    now: SystemTime,
    want_reply: bool,
) {
    let since_1970 = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let micros = since_1970.saturating_sub(POSTGRES_EPOCH).as_micros();

    out.put_u8(COPY_DATA_TAG);
    out.put_i32(STATUS_UPDATE_BYTES);
    out.put_u8(b'r');
    for _ in ["written", "flushed", "applied"] {
        out.put_u64(confirmed.as_u64());
    }
    out.put_i64(i64::try_from(micros).unwrap_or(i64::MAX));
    out.put_u8(u8::from(want_reply));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keepalive_has_the_wal_end_and_the_reply_request() {
        // After the type `k` come 8 bytes for the end of the WAL, 8 zero bytes for the send time,
        // and the reply flag.
        let bytes = Bytes::from_static(b"k\0\0\0\x16\xB3\x74\xD8\x48\0\0\0\0\0\0\0\0\x01");
        let Ok(Frame::Keepalive { wal_end, reply_requested: true }) = Frame::parse_copy_data(bytes)
        else {
            panic!("not a keepalive that wants a reply");
        };
        assert_eq!(wal_end, Lsn::new(0x16_B374_D848));
    }

    #[test]
    fn xlog_data_is_what_follows_its_header() {
        let mut bytes = vec![0; XLOG_DATA_HEADER_BYTES];
        bytes[0] = b'w';
        bytes.extend(b"B...");
        let Ok(Frame::Data(data)) = Frame::parse_copy_data(bytes.into()) else { panic!("no data") };
        assert_eq!(data, &b"B..."[..]);
    }

    #[test]
    fn a_status_update_encodes_its_length_position_time_and_reply_flag() {
        let mut out = BytesMut::new();
        let now = UNIX_EPOCH + POSTGRES_EPOCH + Duration::from_micros(7);
        let want_reply = true;
        put_status_update(&mut out, Lsn::new(0x0102), now, want_reply);
        // Byte 0 is the tag, 1..5 the length, 5 the type, 6..30 the three LSNs, 30..38 the time,
        // and 38 the reply flag.
        assert_eq!(out.len(), 1 + 38);
        assert_eq!(out[1..5], 38i32.to_be_bytes());
        assert_eq!(out[6..14], 0x0102u64.to_be_bytes());
        assert_eq!(out[30..38], 7i64.to_be_bytes());
        assert_eq!(out[38], 1);
    }
}
