//! Tells a rollback to the format 0 release from a replaced slot.
//!
//! That release advances the slot without maintaining `slot_limit`, which looks exactly like a recreated slot. Its only
//! write is to correct a `timeline` that differs from the server's. So each session stores timeline 0 as a probe: if that
//! was corrected and no later session raised the epoch, the old release ran and the limit is stale.
//!
//! Only relays that may stem from that release use the probe: those without `published_from`.

use super::StateFormat;
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// No server has this timeline.
pub(super) const PROBE_TIMELINE: u32 = 0;

/// SQL for the slot limit of `relay`; NULL if it is stale. A slot that was seen missing (`0/0`) stays refused.
pub(super) const EFFECTIVE_LIMIT: &str = "\
CASE WHEN (to_jsonb(relay) ->> 'probe_epoch')::bigint >= epoch AND timeline <> 0 AND slot_limit <> '0/0'
     THEN NULL ELSE slot_limit END";

/// Sets the probe. Call it while holding the slot, before the session raises the epoch.
pub async fn set_rollback_probe(session: &SqlSession, slot: &str) -> Result<(), Failure> {
    if !StateFormat::is_recorded(session).await? {
        return Ok(());
    }
    let sql = format!(
        "UPDATE pgoutbox.relay
         SET slot_limit = {EFFECTIVE_LIMIT}, timeline = {PROBE_TIMELINE}, probe_epoch = epoch + 1
         WHERE slot = $1 AND published_from IS NULL
         RETURNING set_config('synchronous_commit', 'local', true)"
    );
    session.query("writing `pgoutbox.relay`", &sql, &[&slot]).await.map(drop)
}
