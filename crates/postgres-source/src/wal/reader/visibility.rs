//! Makes the WAL reader wait for a commit that a synchronous standby has yet to confirm, and
//! disconnect if commits may be waiting for the reader's own walsender.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use tokio::time::{Instant, sleep};

use super::{Reader, TICK, server_shutdown};
use crate::progress::Urgency;

/// The reader disconnects from a server with synchronous standbys once the latest snapshot is this
/// old.
const MAX_SNAPSHOT_AGE: Duration = Duration::from_secs(5);
/// From this age of the latest snapshot on, the reader asks the guard for one.
pub(super) const OVERDUE_SNAPSHOT_AGE: Duration = Duration::from_secs(1);
/// For this long, the snapshots for one commit follow each other without a pause. A nearby standby
/// answers sooner than a timer could fire.
const UNPAUSED_WAIT: Duration = Duration::from_micros(500);
/// Afterwards, each pause lasts for the wait so far divided by this number. A slow standby thus
/// causes few queries, and the pauses add only a fraction to its delay.
const PAUSE_DIVISOR: u32 = 4;

impl Reader {
    /// Fails if the server treats the relay as a synchronous standby, or may do so unnoticed. It
    /// would take the commits that the relay confirms for safely replicated, and would make the
    /// others wait for the relay.
    pub(super) fn require_asynchronous(&mut self) -> Result<(), Failure> {
        let standbys = &self.channels.link.standbys;
        if standbys.matches_relay.load(Ordering::Relaxed) {
            return Err(Failure::transient(
                "disconnected because `synchronous_standby_names` matches the relay",
            ));
        }

        let Some(age) = standbys.latest.borrow().snapshot_age() else { return Ok(()) };
        if age >= MAX_SNAPSHOT_AGE {
            self.stream.reset_on_drop();
            return Err(Failure::transient(format!(
                "disconnected because the server has synchronous standbys, and no snapshot could \
                 be taken for {} s",
                MAX_SNAPSHOT_AGE.as_secs()
            )));
        }
        if age >= OVERDUE_SNAPSHOT_AGE {
            self.progress.request_check(Urgency::Routine);
        }
        Ok(())
    }

    /// Waits until the open transaction's events may be sent. Call this before each event is
    /// queued. Sets `halted` if a stop is requested first.
    pub(super) fn wait_for_standbys(&mut self) -> Result<(), Failure> {
        let Some(open) = self.transaction else { return Ok(()) };
        let xid = open.transaction.xid;
        if open.announced || self.channels.link.standbys.latest.borrow().sendable.contains(xid) {
            return Ok(());
        }

        let since = Instant::now();
        *self.channels.link.standbys.awaited_commit.lock() = Some((xid, since));
        let waited = self.request_snapshots_until_sendable(xid, since);
        *self.channels.link.standbys.awaited_commit.lock() = None;
        // The guard may have gated a table during the wait.
        self.refresh_permit();
        waited
    }

    fn request_snapshots_until_sendable(
        &mut self,
        xid: u32,
        since: Instant,
    ) -> Result<(), Failure> {
        let link = Arc::clone(&self.channels.link);
        let mut samples = link.standbys.latest.subscribe();
        while self.sync_and_check_stop()?.is_none() {
            if samples.borrow_and_update().sendable.contains(xid) {
                return Ok(());
            }
            // No further snapshot can be taken, and the shutdown waits for this connection.
            if link.shutting_down_since.borrow().is_some() {
                return Err(server_shutdown());
            }

            // The guard's checks supply the snapshots if the server refuses a further connection.
            self.progress.request_check(Urgency::Routine);
            self.keep_alive_while_blocked()?;

            let waited = since.elapsed();
            self.wait_up_to_tick(async {
                if waited > UNPAUSED_WAIT {
                    // The request must be made before the tick ends.
                    sleep((waited / PAUSE_DIVISOR).min(TICK / 2)).await;
                }
                link.standbys.snapshot_request.notify_one();
                // `changed` fails only without a sender, and `link` holds the sender.
                drop(samples.changed().await);
            });
        }
        self.halted = true;
        Ok(())
    }
}
