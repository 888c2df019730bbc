//! Warns, in `pgoutbox check`, of abandoned slots: those that belong to a relay, but that nothing
//! reads.
//!
//! Such a slot retains WAL until the disk is full.

use pgoutbox_postgres::monitor::InactiveSlot;
use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres_store as store;
use pgoutbox_postgres_store::TableState;
use pgoutbox_postgres_store::shards::members::Members;
use pgoutbox_primitives::advice::DROP;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::show_bytes;
use pgoutbox_report::finding::Finding;

/// Returns a warning for each abandoned slot. `needs_own_slot` says that this relay reads the WAL,
/// or has yet to drain its slot before it polls.
pub(super) async fn check(
    context: &Context<'_>,
    needs_own_slot: bool,
) -> Result<Vec<Finding>, Failure> {
    let Context { config, session, .. } = context;
    // Without the table `pgoutbox.relay`, no slot is known to belong to a relay.
    let [(_name, relay_table), _parked_table] = store::table_states(session).await?;
    if relay_table == TableState::Missing {
        return Ok(Vec::new());
    }

    // A relay that reads the WAL needs its slot, even if it is stopped at the moment. The slot of a
    // polling relay counts as abandoned once it is drained. Such a slot can remain if the relay was
    // killed while it was switching to polling.
    let needed_slot = if needs_own_slot { config.source.slot.as_ref() } else { None };
    let mut abandoned_slots = InactiveSlot::all_except(session, needed_slot).await?;

    // Leave out the slots of the other shards in this relay's set, because `pgoutbox check` reports
    // inactive shards separately.
    let set_name = config.source.sharding.set_name.as_deref().unwrap_or_default();
    let Members(shards) = Members::read(session, set_name).await?;
    abandoned_slots.retain(|abandoned| {
        let is_own = config.source.slot.as_ref() == Some(&abandoned.slot);
        is_own || shards.iter().all(|shard| shard.slot != abandoned.slot)
    });

    let finding = |abandoned: &InactiveSlot| {
        let is_own = config.source.slot.as_ref() == Some(&abandoned.slot);
        slot_finding(
            abandoned,
            if is_own { "this relay (now in polling mode)" } else { "another relay" },
        )
    };
    Ok(abandoned_slots.iter().map(finding).collect())
}

/// Builds the warning for an inactive slot. `owner` describes the relay that it belongs to.
fn slot_finding(inactive: &InactiveSlot, owner: &str) -> Finding {
    let InactiveSlot { slot, kept: retained_bytes, since, may_drop } = inactive;
    let message = format!(
        "belongs to {owner}, has been inactive since {since}, and retains {} of WAL",
        show_bytes(*retained_bytes as f64)
    );
    // `may_drop` says whether the connected role may delete the relay's stored state. If not,
    // the suggested command needs an administrator's URL.
    let admin: &[&str] = if *may_drop { &[] } else { &["--url", "ADMIN"] };
    let drop = DROP.with_args(["--slot", slot].iter().chain(admin));
    Finding::warning(format!("slot `{slot}`"), message)
        .fix(format!("start that relay, or drop the slot if it is no longer needed: `{drop}`"))
}
