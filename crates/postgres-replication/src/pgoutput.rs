//! Defines the messages of the output plugin `pgoutput`, protocol versions 1 and 2, which the WAL
//! reader decodes.
//!
//! ```text
//!  XLogData's payload ──▶ Message::decode ──▶ Message, whose row is a slice of those bytes
//! ```
//!
//! Everything here follows the PostgreSQL manual, "Logical Replication Message Formats" and
//! "Logical Streaming Replication Protocol". Protocol 1 sends a transaction only after its commit,
//! whole and in commit order, so the decoder keeps no state between messages. Protocol 2 also sends
//! large transactions in blocks while they run. Only the messages that delimit these blocks are
//! decoded, never the changes inside.
//!
//! Whatever a server sends, the decoder does not panic, and checks every length before it
//! allocates.

mod decode;

use bytes::Bytes;
use pgoutbox_outbox::{Column, LogicalMessage, Transaction};
use pgoutbox_primitives::lsn::Lsn;

/// A pgoutput message, reduced to the fields that the relay needs. Each variant's comment starts
/// with its type byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// `B`: the changes that follow were committed together.
    Begin(Transaction),
    /// `C`: the transaction is complete. `end_lsn` is the end of its commit record, and is the
    /// position to confirm.
    Commit { end_lsn: Lsn },
    /// `R`: describes a table's columns. It precedes the table's first row, and is repeated
    /// whenever they may have changed.
    Relation(Relation),
    /// `Y`: names a type that is not built in. It precedes the Relation that uses the type. An
    /// empty schema means `pg_catalog`.
    Type { id: u32, schema: String, name: String },
    /// `I`: a row was inserted.
    Insert {
        relation_id: u32,
        /// The number of values that the server announced. The code that parses `row` verifies it.
        columns: u16,
        /// The unparsed TupleData, without its leading column count.
        row: Bytes,
    },
    /// `U`: a row was updated. Its values are not decoded, because only inserts are events.
    Update { relation_id: u32 },
    /// `D`: a row was deleted. Its values are not decoded.
    Delete { relation_id: u32 },
    /// `T`: tables were emptied.
    Truncate { relation_ids: Vec<u32> },
    /// `M`: a message was written with `pg_logical_emit_message`.
    Logical(LogicalMessage),
    /// `O`: names the transaction's replication origin, which the relay ignores.
    Other,
    /// A message of protocol 2. [`Streamed`] lists the type bytes.
    Streamed(Streamed),
}

/// A message of protocol 2 about a transaction that is sent while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Streamed {
    /// `S`: a block begins.
    Start { xid: u32 },
    /// A row, logical message, Relation or Type in a block.
    Content,
    /// `E`: the block ends.
    Stop,
    /// `c`: the transaction has committed, and its commit record ends at `end_lsn`.
    Commit { xid: u32, end_lsn: Lsn },
    /// `A`: the subtransaction `subxid` was rolled back, or the whole transaction if both IDs are
    /// equal.
    Abort { xid: u32, subxid: u32 },
}

/// A type byte that pgoutput does not use. The relay's replication client discards the content of
/// an oversized logical message while receiving it. It then replaces the type byte `M` with this
/// one, to tell the decoder that the message ends after the content's length.
pub const OMITTED_MESSAGE_TAG: u8 = b'm';

/// The name and columns of a published table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relation {
    /// The table's OID, or that of its partition root with `publish_via_partition_root`.
    pub id: u32,
    /// An empty string means `pg_catalog`.
    pub schema: String,
    pub name: String,
    /// The published columns, in the order of a row's values.
    pub columns: Vec<Column>,
}

/// The reason why some bytes are not a valid pgoutput message.
///
/// Only a broken connection, a broken server or another plugin can cause this error. It ends the
/// stream, because continuing could skip an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("pgoutput message without a kind byte")]
    Empty,
    #[error("unknown pgoutput message kind {0:#04x}")]
    Kind(u8),
    #[error("pgoutput {message} message ends inside its {field}")]
    Truncated { message: &'static str, field: &'static str },
    #[error("{bytes} bytes follow a pgoutput {message} message")]
    Trailing { message: &'static str, bytes: usize },
    #[error("{field} of a pgoutput {message} message is not UTF-8")]
    NotUtf8 { message: &'static str, field: &'static str },
    #[error("{field} of a pgoutput {message} message is {value}")]
    Negative { message: &'static str, field: &'static str, value: i32 },
    #[error("{field} of a pgoutput {message} message is {byte:#04x}")]
    Unexpected { message: &'static str, field: &'static str, byte: u8 },
}
