//! Defines chaos actions that upgrade from the old binary, and roll back to it.

use rand::RngExt;

use crate::Result;
use crate::walk::Walk;

impl Walk<'_> {
    /// Moves all relays to the old binary or to the current one. Returns false if they already run
    /// it.
    pub fn deploy_binary(&mut self, use_old: bool) -> Result<bool> {
        if self.runs_old_binary == use_old {
            return Ok(false);
        }
        self.runs_old_binary = use_old;
        self.log_detail(if use_old { "old binary" } else { "new binary" });
        for relay in self.live_relays() {
            // Most deployments are rolling ones, in which both releases run side by side for a
            // while. The exact share is arbitrary.
            if self.rng.random_bool(0.7) {
                self.rolling_restart(relay)?;
            } else {
                self.restart(relay)?;
            }
        }
        Ok(true)
    }
}

/// Deploys the current binary. Half of the time it then runs `init`, which is killed after a random
/// time limit.
pub fn upgrade(walk: &mut Walk, relay: usize) -> Result<bool> {
    let use_old = false;
    let upgraded = walk.deploy_binary(use_old)?;
    if upgraded && walk.rng.random() {
        // The slots of other relays look like subscribers of a publication `FOR ALL TABLES`.
        walk.run_interruptible_command(relay, &["init", "--yes"])?;
    }
    Ok(upgraded)
}

/// Rolls back to the old binary. A settle point first ensures that no gap or parked event is left,
/// as the changelog's steps for a rollback require.
pub fn downgrade(walk: &mut Walk, _: usize) -> Result<bool> {
    if walk.options.old_binary.is_none() || walk.runs_old_binary {
        return Ok(false);
    }
    walk.run_settle_point()?;
    // Commit a random batch of events just before the rollback.
    walk.write()?;
    let use_old = true;
    walk.deploy_binary(use_old)
}
