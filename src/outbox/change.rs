//! What a source reports besides rows.

use bytes::Bytes;

use crate::primitives::lsn::Lsn;

/// The transaction that rows were committed in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// 32 bits, without the epoch.
    pub xid: u32,
    /// LSN of the commit record.
    pub commit_lsn: Lsn,
    /// Microseconds since 1970-01-01T00:00:00Z.
    pub commit_time_micros: i64,
}

impl Transaction {
    /// Identifies the transaction among recent ones.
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

/// A logical decoding message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogicalMessage {
    /// One that is not comes as soon as it is written, outside of any transaction.
    pub is_transactional: bool,
    /// Where it stands in the WAL; no other message stands there.
    pub lsn: Lsn,
    pub prefix: Bytes,
    /// `Err` with its length if it was too large to be kept.
    pub content: Result<Bytes, u32>,
}
