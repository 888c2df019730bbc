//! Passes the stored pauses to a relay, and stores its acknowledgements.
//!
//! The backend reads the pauses during its startup checks, and again before each session sends
//! anything. The monitor rereads them with every sample. The backend and the monitor use separate
//! connections, so their reads can overlap, and an older result must not replace a newer one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, warn};
use pgoutbox_relay::pause::{PauseChannel, Pauses};
use tokio::time::timeout;

use super::{Acknowledgement, StoredPauses, WRITING};
use crate::extra_row::ExtraRow;
use crate::parked::EpochClaim;

/// The longest time for which [`PauseFollower::synchronize`] may delay the monitor's sample.
const SYNCHRONIZE_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps one relay's pauses up to date. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct PauseFollower {
    pub channel: PauseChannel,
    /// The name under which the pauses are stored. It is `None` for a relay without stored state.
    set: Option<String>,
    state: Arc<Mutex<FollowerState>>,
}

#[derive(Debug, Default)]
struct FollowerState {
    finished_reads: u64,
    /// The epoch of this instance's latest session, which fences its acknowledgements.
    claim: Option<EpochClaim>,
    /// The statement that stored the last acknowledgement. It is not repeated, so an idle relay
    /// writes nothing.
    last_acknowledgement_sql: String,
}

impl PauseFollower {
    pub fn new(source: &PostgresConfig) -> Self {
        Self { set: source.sharding.set_name.clone(), ..Self::default() }
    }

    /// Reads the pauses, and passes them to the relay. A failed read changes nothing.
    #[boxed]
    pub async fn refresh(&self, session: &SqlSession) -> Result<(), Failure> {
        let Some(set) = &self.set else { return Ok(()) };
        let reads_before = self.finished_reads();
        let stored = Box::pin(StoredPauses::read(session, set)).await?;
        self.apply(stored.pauses, reads_before);
        Ok(())
    }

    /// Stores later acknowledgements under the epoch of `claim`.
    pub fn start_session(&self, claim: EpochClaim) {
        self.state.lock().claim = Some(claim);
    }

    pub fn finished_reads(&self) -> u64 {
        self.state.lock().finished_reads
    }

    /// Passes on the `pauses` from a read that began when [`Self::finished_reads`] returned
    /// `reads_before`, and stores an acknowledgement if one is due. The next call retries that if
    /// it fails.
    #[boxed]
    pub async fn synchronize(&self, session: &SqlSession, pauses: Pauses, reads_before: u64) {
        // The backend reads the pauses first, as part of its startup checks.
        if reads_before == 0 {
            return;
        }
        self.apply(pauses, reads_before);
        match timeout(SYNCHRONIZE_TIMEOUT, Box::pin(self.acknowledge(session))).await {
            Ok(Ok(())) => {}
            Ok(Err(failure)) => debug!(%failure, "cannot acknowledge the pauses"),
            Err(_) => debug!("acknowledging the pauses has timed out"),
        }
    }

    /// Applies the result of a read that began when `reads_before` reads had finished.
    fn apply(&self, pauses: Pauses, reads_before: u64) {
        let mut state = self.state.lock();
        let has_overlapped = state.finished_reads != reads_before;
        state.finished_reads += 1;

        let current = self.channel.current();
        // If another read has finished during this one, this result may be outdated, so only a
        // higher revision is accepted. Otherwise the result is current, even if a failover has
        // lowered the revision.
        if has_overlapped && pauses.revision <= current.revision {
            return;
        }
        if pauses.revision < current.revision && pauses.pauses != current.pauses {
            warn!(
                fix = "repeat the latest `pgoutbox pause` or `pgoutbox resume` if it still applies",
                "the database has lost a pause or a resume, for example in a failover"
            );
        }
        self.channel.set(pauses);
    }

    async fn acknowledge(&self, session: &SqlSession) -> Result<(), Failure> {
        let Some(sql) = self.due_acknowledgement_sql() else { return Ok(()) };
        session.batch(WRITING, &sql).await?;
        self.state.lock().last_acknowledgement_sql = sql;
        Ok(())
    }

    /// Returns the statement that stores the acknowledgement, or `None` if there is nothing new to
    /// acknowledge. The statement has no effect if the session is fenced by the time it runs.
    fn due_acknowledgement_sql(&self) -> Option<String> {
        let state = self.state.lock();
        let claim = state.claim.as_ref()?;
        let drained_revision = *self.channel.drained_revision().borrow();
        // Revision 0 means that no sink was ever paused.
        let revision = drained_revision.filter(|revision| *revision > 0)?;

        let acknowledgement = Acknowledgement { epoch: claim.epoch, revision };
        let row = ExtraRow::<Acknowledgement>::of(&claim.slot);
        // `write_sql` fails only if serialization does, which cannot happen with two numbers.
        let write = row.write_sql(&acknowledgement, &claim.lock_epoch_sql()).ok()?;
        // A local commit does not wait for a synchronous standby.
        let sql = format!("SET LOCAL synchronous_commit = local; {write}");
        (sql != state.last_acknowledgement_sql).then_some(sql)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lower_revision_applies_only_if_its_read_began_after_the_last_one_ended() {
        let follower = PauseFollower::default();
        let revision_after = |revision, reads_before| {
            follower.apply(Pauses { revision, ..Pauses::default() }, reads_before);
            follower.channel.current().revision
        };
        // These three reads overlap.
        assert_eq!(revision_after(2, 0), 2);
        assert_eq!(revision_after(1, 0), 2);
        assert_eq!(revision_after(3, 0), 3);
        // A later read finds that a failover has lost the row.
        assert_eq!(revision_after(0, 3), 0);
    }
}
