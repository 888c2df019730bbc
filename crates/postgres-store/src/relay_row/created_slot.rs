//! Records that `init` has created a slot, in the transaction that creates it.
//!
//! `init` can store a relay's state only once it knows the slot's position. If it is interrupted in
//! between, this record distinguishes the slot from another client's, which would get no automatic
//! WAL budget and which `drop` would keep.
//!
//! The record is the otherwise empty state row, `<slot>/state`, with the slot's position in
//! `created_lsn`. It applies only while the slot is still at that position, so it never claims a
//! slot that another client has advanced or has created again.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_replication::slot::SlotInfo;
use pgoutbox_primitives::failure::Failure;

/// Writes the record, without waiting for a synchronous standby. `$slot$` is replaced with the
/// slot's name. The columns other than `created_lsn` get the values of any new state row.
///
/// A state row that holds a checkpoint, which is stored in the column `polled`, is left alone. A
/// concurrent `init` may have written it, and an update would change its `xmin`, which makes it
/// look as if it had been restored from a dump.
const RECORD_SQL: &str = "\
SET LOCAL synchronous_commit = local;
INSERT INTO pgoutbox.relay AS state (slot, system_identifier, timeline, created_lsn, home)
SELECT slot_name || '/state', '', 0, confirmed_flush_lsn, NULL FROM pg_replication_slots WHERE slot_name = $slot$
ON CONFLICT (slot) DO UPDATE SET created_lsn = excluded.created_lsn WHERE state.polled IS NULL";

const IS_RECORDED_SQL: &str = "\
SELECT EXISTS (SELECT FROM pgoutbox.relay WHERE slot = $1 || '/state' AND created_lsn = $2::text::pg_lsn)";

/// Returns the statements that record the new slot `name`.
pub fn record_sql(name: &str) -> String {
    RECORD_SQL.replace("$slot$", &literal(name))
}

/// Whether `init` has created `slot`, and nobody has advanced it since. The table `pgoutbox.relay`
/// must exist.
pub async fn is_recorded(
    session: &SqlSession,
    name: &str,
    slot: Option<&SlotInfo>,
) -> Result<bool, Failure> {
    let Some(position) = slot.and_then(|slot| slot.confirmed_flush_lsn) else { return Ok(false) };
    let error_context = "reading `pgoutbox.relay`";
    let row =
        session.query_one(error_context, IS_RECORDED_SQL, &[&name, &position.to_string()]).await?;
    Ok(row.get(0))
}
