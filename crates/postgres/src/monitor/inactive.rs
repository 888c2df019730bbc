//! Lists the relays' slots that have no reader but still retain WAL, so that `pgoutbox check` can
//! report them.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

/// Selects an [`InactiveSlot`] for each relay other than `$1`. Invalidated slots retain no WAL, and
/// are omitted.
///
/// `inactive_since` exists from PostgreSQL 17 on. A relay updates its row in `pgoutbox.relay` when
/// it stops, so on older servers `updated_at` is nearly as good.
const INACTIVE_SLOTS_SQL: &str = "\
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
pub struct InactiveSlot {
    pub slot: String,
    /// The number of bytes of WAL that the slot retains.
    pub kept: u64,
    /// When the slot became inactive, as PostgreSQL prints it.
    pub since: String,
    /// Whether the connected database role may delete from `pgoutbox.relay`, which dropping the
    /// relay requires.
    pub may_drop: bool,
}

impl InactiveSlot {
    /// Lists the inactive slots of this database other than `excluded_slot`. The one that retains
    /// the most WAL is first.
    #[boxed]
    pub async fn all_except(
        session: &SqlSession,
        excluded_slot: Option<&String>,
    ) -> Result<Vec<Self>, Failure> {
        session.read("listing inactive slots", INACTIVE_SLOTS_SQL, &[&excluded_slot]).await
    }
}
