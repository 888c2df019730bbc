//! Relays whose slots have no reader.

use serde::Deserialize;

use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

// PostgreSQL tells since when a slot has had no reader from 17 on. A relay that stops writes its marker, so on
// older servers that is nearly as good. A slot that is lost keeps nothing.
const LEFT_BEHIND: &str = "\
SELECT slot.slot_name AS slot,
       (pg_current_wal_lsn() - slot.restart_lsn)::bigint AS kept,
       coalesce(to_jsonb(slot) ->> 'inactive_since', relay.updated_at::text) AS since,
       has_table_privilege('pgoutbox.relay', 'DELETE') AS may_drop
FROM pg_replication_slots AS slot
JOIN pgoutbox.relay ON relay.slot = slot.slot_name
WHERE slot.database = current_database()
  AND slot.slot_name IS DISTINCT FROM $1::text::name
  AND slot.restart_lsn IS NOT NULL
  AND NOT slot.active
ORDER BY slot.restart_lsn";

#[derive(Debug, Deserialize)]
pub struct LeftBehind {
    pub slot: String,
    /// Bytes of WAL.
    pub kept: u64,
    pub since: String,
    /// Whether the relay's role may remove the marker too.
    pub may_drop: bool,
}

impl LeftBehind {
    pub async fn all_except(
        session: &SqlSession,
        own: Option<&String>,
    ) -> Result<Vec<Self>, Failure> {
        session.read("listing inactive slots", LEFT_BEHIND, &[&own]).await
    }
}
