//! Records the *copies* that the stream delivers: rows of a partitioned table whose `xid` column
//! names another transaction than the one that inserted them.
//!
//! PostgreSQL streams a row that moves between partitions as a new insert. Its event is then sent
//! again, possibly after newer events of its key. The audit finds such rows among the copies, and
//! repairs their keys.
//!
//! The copies are listed in `pgoutbox.unaccounted`, which needs no DDL. Their list has a name of
//! its own in the column `relay`, so no release takes them for unaccounted rows.

use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;
use pgoutbox_outbox::{OutboxEvent, Role, Transaction, Value, types};
use pgoutbox_postgres_client::RenewedSession;
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::log::debug;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::ReceiptKey;

use super::{AuditStore, MAX_UNACCOUNTED, UnaccountedRow};

/// The copies that have been read, but are not listed yet. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct CopiedRows(Arc<Mutex<Vec<UnaccountedRow>>>);

impl CopiedRows {
    /// Returns the name under which the copies of `relay` are listed. No slot can have that name.
    pub fn list_name(relay: &str) -> String {
        format!("{relay}/copies")
    }

    /// Remembers the row of `event` if it is a copy. `find_table` is called only for a row that
    /// names another transaction, so ordinary rows need no lookup.
    pub fn note<'a>(
        &self,
        event: &OutboxEvent,
        transaction: &Transaction,
        find_table: impl FnOnce() -> Option<&'a Arc<Table>>,
    ) {
        let Some(column) = event.shape.column_of_type(types::XID8) else { return };
        let Some(Value::Text(text)) = event.tuple.value(column) else { return };
        let xid = str::from_utf8(text).ok().and_then(|text| text.parse::<u64>().ok());
        // The stream has only the low 32 bits of a transaction ID.
        if xid.is_none_or(|xid| xid & u64::from(u32::MAX) == u64::from(transaction.xid)) {
            return;
        }

        let Some(table) = find_table() else { return };
        let has_partitions = table.is_partitioned || table.member_oids.len() > 1;
        if !has_partitions || table.xid_column.is_none() {
            return;
        }
        let Some(created) = event.receipt_time() else { return };
        let id = event.text(Role::Id).unwrap_or_default();

        let mut rows = self.0.lock();
        if rows.len() < MAX_UNACCOUNTED {
            rows.push(UnaccountedRow {
                table_oid: table.oid,
                table: table.name.to_string(),
                id: String::from_utf8_lossy(id).into_owned(),
                id_column: table.id_signature(),
                created_at: Some(created),
                found_at: Timestamp::now(),
                key: ReceiptKey::new(id, Some(created)),
            });
        }
    }

    /// Adds the remembered copies to the list of `relay`. After a failure, they are kept for the
    /// next call, because the list must not hold up delivery.
    pub(super) async fn store(&self, session: &mut RenewedSession, relay: &str) {
        let rows = mem::take(&mut *self.0.lock());
        if rows.is_empty() {
            return;
        }
        let list_name = Self::list_name(relay);
        let attempt = async {
            let list = AuditStore { session: session.get().await?, relay: &list_name };
            list.add_unaccounted(&rows).await
        };
        if let Err(failure) = attempt.await {
            debug!(%failure, "cannot list copied rows yet");
            let mut waiting = self.0.lock();
            waiting.extend(rows);
            waiting.truncate(MAX_UNACCOUNTED);
        }
    }
}
