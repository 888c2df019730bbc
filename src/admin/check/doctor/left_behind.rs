//! Slots of relays that nothing reads: each keeps WAL until the disk is full.

use crate::config::SourceMode;
use crate::postgres::preflight::Context;
use crate::postgres::store::members::Members;
use crate::postgres::store::{self, LeftBehind, TableState};
use crate::primitives::advice::DROP;
use crate::primitives::failure::Failure;
use crate::primitives::unit::show_bytes;
use crate::report::finding::Finding;

pub(super) async fn ask(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let Context { config, session, .. } = context;
    let [(_, markers), _] = store::table_states(session).await?;
    if markers == TableState::Missing {
        return Ok(Vec::new());
    }
    // A relay that polls needs none. It may have been killed on its way from or to the WAL.
    let is_read = config.source.mode == SourceMode::Wal;
    let own = config.source.slot.as_ref().filter(|_| is_read);
    let mut found = LeftBehind::all_except(session, own).await?;
    // The other shards have their own findings.
    let members =
        Members::read(session, config.source.sharding.set.as_deref().unwrap_or_default()).await?;
    found.retain(|it| {
        config.source.slot.as_ref() == Some(&it.slot)
            || members.0.iter().all(|member| member.slot != it.slot)
    });

    let finding = |it: &LeftBehind| {
        let is_own = config.source.slot.as_ref() == Some(&it.slot);
        it.finding(if is_own { "this relay (now in polling mode)" } else { "another relay" })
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
        let drop = DROP.with(["--slot", slot].iter().chain(admin));
        Finding::warning(format!("slot `{slot}`"), message)
            .fix(format!("start that relay, or drop the slot if it is no longer needed: `{drop}`"))
    }
}
