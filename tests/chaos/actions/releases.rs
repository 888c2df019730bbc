//! Rolling updates from `CHAOS_OLD_BIN`, and rollbacks to it.

use rand::Rng;

use crate::Result;
use crate::ledger::Exposure;
use crate::walk::Walk;

impl Walk<'_> {
    /// Returns false if that binary runs already.
    pub fn deploy_binary(&mut self, old: bool) -> Result<bool> {
        if std::mem::replace(&mut self.runs_old_binary, old) == old {
            return Ok(false);
        }
        self.note(if old { "old binary" } else { "new binary" });
        for relay in self.live_relays() {
            // Importing old state may start a backfill.
            self.expose(relay, None, Exposure::TableRead);
            if self.rng.random_bool(0.7) { self.roll(relay) } else { self.restart(relay) }?;
        }
        Ok(true)
    }
}

pub fn upgrade(walk: &mut Walk, relay: usize) -> Result<bool> {
    let upgraded = walk.deploy_binary(false)?;
    if upgraded && walk.rng.random() {
        walk.try_command(relay, &["init"])?;
    }
    Ok(upgraded)
}

/// Settles first, because the old binary cannot repair gaps or reroute parked events.
/// It also rejects the state of a shard.
pub fn downgrade(walk: &mut Walk, _: usize) -> Result<bool> {
    let is_sharded = walk.relays.iter().any(|relay| !relay.dropped && relay.shards > 1);
    if walk.options.old_binary.is_none() || walk.runs_old_binary || is_sharded {
        return Ok(false);
    }
    walk.settle()?;
    walk.write()?;
    walk.deploy_binary(true)
}
