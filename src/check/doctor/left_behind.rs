//! Slots of relays that nothing reads: each keeps WAL until the disk is full.

use serde::Deserialize;

use super::super::{Context, Finding};
use crate::config::SourceMode;
use crate::failure::Failure;
use crate::replication::marker::{self, TableState};
use crate::shell;
use crate::unit::show_bytes;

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
struct LeftBehind {
    slot: String,
    /// Bytes of WAL.
    kept: u64,
    since: String,
    /// Whether the relay's role may remove the marker too.
    may_drop: bool,
}

pub(super) async fn ask(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let Context { config, session, .. } = context;
    let [(_, markers), _] = marker::table_states(session).await?;
    if markers == TableState::Missing {
        return Ok(Vec::new());
    }
    // A relay that polls needs none. It may have been killed on its way from or to the WAL.
    let is_read = config.source.mode == SourceMode::Wal;
    let own = config.source.slot.as_ref().filter(|_| is_read);
    let doing = "listing inactive slots";
    let found = session.read::<LeftBehind>(doing, LEFT_BEHIND, &[&own]).await?;
    let file = config.file.as_deref();
    let finding = |it: &LeftBehind| {
        let is_own = config.source.slot.as_ref() == Some(&it.slot);
        let finding =
            it.finding(if is_own { "this relay (now in polling mode)" } else { "another relay" });
        let fix = finding.fix.as_ref().map(|fix| super::super::with_file(fix, file));
        Finding { fix, ..finding }
    };
    Ok(found.iter().map(finding).collect())
}

impl LeftBehind {
    fn finding(&self, owner: &str) -> Finding {
        let Self { slot, kept, since, may_drop } = self;
        let message = format!(
            "belongs to {owner}, has been inactive since {since}, and retains {} of WAL",
            show_bytes(*kept as f64)
        );
        let admin: &[&str] = if *may_drop { &[] } else { &["--url", "ADMIN"] };
        let drop = shell::command(["pgoutbox", "drop", "--slot", slot].iter().chain(admin));
        Finding::warning(format!("slot `{slot}`"), message)
            .fix(format!("start that relay, or drop the slot if it is no longer needed: `{drop}`"))
    }
}
