//! Messages of the output plugin `pgoutput`, protocol versions 1 and 2.
//!
//! ```text
//!  XLogData's payload ──▶ Message::decode ──▶ Message, whose row is a slice of those bytes
//! ```
//!
//! Everything here follows the PostgreSQL manual, "Logical Replication Message Formats" and
//! "Logical Streaming Replication Protocol". Protocol 1 sends a transaction only after its commit,
//! whole and in commit order, so nothing has to be remembered between two messages. Protocol 2 also sends large transactions
//! in blocks while they run. Only the frames of these blocks are decoded, never their content.
//!
//! Whatever a server sends, this neither panics nor allocates by a length that was not checked.

mod decode;

use bytes::Bytes;

use crate::outbox::{Column, LogicalMessage, Transaction};
use crate::primitives::lsn::Lsn;

/// What the relay needs of one message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// `B`: the changes that follow were committed together.
    Begin(Transaction),
    /// `C`: the transaction is complete. `end_lsn` follows its commit record: it may be confirmed.
    Commit {
        end_lsn: Lsn,
    },
    /// `R`: the form of a table from here on; comes before the table's first row, and again after
    /// anything that may have changed it.
    Relation(Relation),
    /// `Y`: a type that is not built in, before the Relation that has a column of it. An empty schema
    /// stands for `pg_catalog`.
    Type {
        id: u32,
        schema: String,
        name: String,
    },
    /// `I`: one new row, from its first value's kind byte on. Whether it really holds as many values as the
    /// server announced is checked in the same pass that reads them.
    Insert {
        relation_id: u32,
        columns: u16,
        row: Bytes,
    },
    /// `U`: one changed row. Its images are not read: an outbox is read by its inserts.
    Update {
        relation_id: u32,
    },
    /// `D`: one removed row. Its image is not read.
    Delete {
        relation_id: u32,
    },
    /// `T`: tables were emptied.
    Truncate {
        relation_ids: Vec<u32>,
    },
    /// `M`: what was written with `pg_logical_emit_message`.
    Logical(LogicalMessage),
    /// `O`: where the transaction was replicated from.
    Other,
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
    /// `c`.
    Commit { xid: u32, end_lsn: Lsn },
    /// `A`: the whole transaction if both IDs are equal, and otherwise a savepoint.
    Abort { xid: u32, subxid: u32 },
}

/// The kind of a logical message whose content was read and dropped, and only its length is there. pgoutput has no
/// such kind.
pub const OMITTED_MESSAGE: u8 = b'm';

/// The form of one published table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relation {
    /// `pg_class.oid`; with `publish_via_partition_root` that of the root.
    pub id: u32,
    /// An empty one stands for `pg_catalog`.
    pub schema: String,
    pub name: String,
    /// The published columns, in the order of a row's values.
    pub columns: Vec<Column>,
}

/// Bytes that are not a pgoutput message.
///
/// Only a broken connection, a broken server or another plugin can cause one. To go on after it would
/// be to skip something unseen, so it ends the stream.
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
