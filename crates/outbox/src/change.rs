//! Defines what a source reports besides the values of rows: transactions, column descriptions and
//! logical messages.

use bytes::Bytes;
use pgoutbox_primitives::lsn::Lsn;

/// The transaction that rows were committed in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// The 32-bit transaction ID, without the wraparound count that an `xid8` has.
    pub xid: u32,
    /// LSN of the commit record.
    pub commit_lsn: Lsn,
    /// Microseconds since 1970-01-01T00:00:00Z.
    pub commit_time_micros: i64,
}

impl Transaction {
    /// Returns the transaction ID. It wraps around, so it is unique only among recent transactions.
    pub fn id(&self) -> u32 {
        self.xid
    }
}

/// One column of a table; its type is a `pg_type.oid`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Column {
    pub name: String,
    pub type_oid: u32,
}

/// A logical decoding message, which an application writes with `pg_logical_emit_message`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogicalMessage {
    /// Whether the message is part of its transaction. Otherwise the server sends it immediately,
    /// outside any transaction.
    pub is_transactional: bool,
    /// The message's position in the WAL, which is unique to it.
    pub lsn: Lsn,
    pub prefix: Bytes,
    /// The content, or `Err` with its length in bytes if the source discarded it because it
    /// exceeds the size limit.
    pub content: Result<Bytes, u32>,
}
