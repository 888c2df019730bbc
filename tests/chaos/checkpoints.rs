//! Checks that the relays of a chaos walk do not block PostgreSQL's checkpoints.
//!
//! A checkpoint that invalidates a slot terminates the slot's walsender, and waits for its exit.
//! The walsender cannot exit while its last error does not fit into its socket.

use crate::Result;
use crate::walk::Walk;

/// How long a terminated walsender may take to exit, and so how long a checkpoint may take.
pub const WALSENDER_EXIT_SECONDS: u32 = 20;

impl Walk<'_> {
    /// Fails unless a checkpoint completes in time. The check is left out while a relay is frozen
    /// or its link to PostgreSQL is stalled, because it can then neither read nor close its socket.
    pub fn check_checkpoint(&mut self) -> Result {
        if self.is_relay_frozen_for_postgres() {
            self.totals.add("checkpoints", "left out, because a relay is frozen", 1);
            return Ok(());
        }

        let sql = format!("SET LOCAL statement_timeout = '{WALSENDER_EXIT_SECONDS}s'; CHECKPOINT");
        if let Err(error) = self.sql.execute(&sql) {
            let waits = self.sql.value(
                "SELECT string_agg(format('%s %s: %s', backend_type, pid, wait_event), ', ') \
                 FROM pg_stat_activity WHERE backend_type IN ('checkpointer', 'walsender')",
            )?;
            return Err(
                format!("blocked: a checkpoint does not complete ({waits}): {error}").into()
            );
        }
        self.totals.add("checkpoints", "completed", 1);
        Ok(())
    }
}
