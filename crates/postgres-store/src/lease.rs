//! Reads and renews the polling lease, which lets one process at a time send rows from a relay's
//! tables. An advisory lock could not do that, because a connection pooler does not preserve SQL
//! sessions.
//!
//! The active instance also holds the lease between its sessions, even in WAL mode, so that no
//! standby takes over meanwhile.
//!
//! The lease is the columns `held_by` and `held_until` of the relay's row in `pgoutbox.relay`. The
//! stored state is protected separately, by the epoch, which each session raises when it takes the
//! relay over.

use std::time::Duration;

use pgoutbox_postgres_client::{Limits, Settings, SqlSession, connect};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, warn};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::parked::EpochClaim;
use super::process::{IDENTITY_SEPARATOR, ThisProcess};

/// How long the lease is valid after a renewal, and so how long a standby instance waits for a
/// crashed holder.
pub const LEASE_DURATION: Duration = Duration::from_secs(15);

/// Sending stops this long before the lease expires, so that requests in flight can complete.
const SEND_MARGIN: Duration = Duration::from_secs(2);
/// Separates the processes in `held_by`. There are several if a new shard has inherited the leases
/// of the shards it replaces.
const HOLDER_SEPARATOR: &str = "; ";

/// How often [`LeaseRenewal`] checks whether the lease needs renewing.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Describes another process that holds the lease of the relay `name`, as in `pid 7 on web-1`. A
/// process that is known to have exited on this machine does not count.
pub async fn other_holder(session: &SqlSession, name: &str) -> Result<Option<String>, Failure> {
    let sql = "SELECT held_by FROM pgoutbox.relay WHERE slot = $1 AND held_by IS NOT NULL AND held_until > clock_timestamp()";
    let me = ThisProcess::new();
    let row = session.query_opt("reading the polling lease", sql, &[&name]).await?;
    let mut holders = row.iter().flat_map(|row| row.get::<_, &str>(0).split(HOLDER_SEPARATOR));
    let holder = holders.find(|process| *process != me.name && !me.can_prove_exit_of(process));
    // Show only the readable part of the process's name, without the unique identifier that follows
    // it.
    Ok(holder.and_then(|process| process.split(IDENTITY_SEPARATOR).next()).map(str::to_owned))
}

/// Whether this process holds the lease of the relay `name`.
pub async fn is_own(session: &SqlSession, name: &str) -> Result<bool, Failure> {
    let sql = "SELECT FROM pgoutbox.relay WHERE slot = $1 AND held_by = $2 AND held_until > clock_timestamp()";
    let me = ThisProcess::new().name;
    Ok(session.query_opt("reading the polling lease", sql, &[&name, &me]).await?.is_some())
}

/// Gives this process the lease for [`LEASE_DURATION`]. Fails if the session of `claim` is fenced.
pub async fn take(session: &SqlSession, claim: &EpochClaim) -> Result<(), Failure> {
    // A local commit does not wait for a synchronous standby.
    let sql = format!(
        "SET LOCAL synchronous_commit = local;
         UPDATE pgoutbox.relay SET held_by = {}, held_until = clock_timestamp() + interval '{} seconds'
         WHERE slot = {} AND epoch = {} AND {} RETURNING slot",
        literal(&ThisProcess::new().name),
        LEASE_DURATION.as_secs(),
        literal(&claim.slot),
        claim.epoch,
        claim.server_run.condition()
    );
    if session.has_rows("taking the lease", Limits::INHERITED, &sql).await? {
        Ok(())
    } else {
        Err(Failure::transient("another session has taken over, or the server has restarted"))
    }
}

/// Releases the lease of the relay `name`, if this process holds it. No event may be in flight.
pub async fn release(session: &SqlSession, name: &str) -> Result<(), Failure> {
    let sql = format!(
        "SET LOCAL synchronous_commit = local;
         UPDATE pgoutbox.relay SET held_by = NULL, held_until = clock_timestamp()
         WHERE slot = {} AND held_by = {}",
        literal(name),
        literal(&ThisProcess::new().name)
    );
    session.batch("releasing the lease", &sql).await
}

/// Makes `new_slot`'s relay wait for the leases of `old_slots`, which it replaces. Their holders
/// may still be sending.
pub async fn inherit(
    session: &SqlSession,
    new_slot: &str,
    old_slots: &[&str],
) -> Result<(), Failure> {
    let sql = format!(
        "UPDATE pgoutbox.relay SET (held_by, held_until) = (
             SELECT string_agg(held_by, '{HOLDER_SEPARATOR}'), max(held_until) FROM pgoutbox.relay
             WHERE slot = ANY ($2) AND held_by IS NOT NULL AND held_until > clock_timestamp())
         WHERE slot = $1"
    );
    session.query("handing over the polling lease", &sql, &[&new_slot, &old_slots]).await.map(drop)
}

/// Lets a standby end a lease that has not changed for [`LEASE_DURATION`] on its own monotonic
/// clock. If the database's clock steps back, a dead holder's lease would otherwise last for the
/// whole step.
///
/// The holder has stopped sending by then, because it counts from before its last renewal, and the
/// standby from after it. The stored lease is ended, so that all its readers agree.
#[derive(Debug, Default)]
pub struct LeaseWatch {
    /// The latest value of `held_until`, in seconds since 1970, and when it was first read.
    last_seen: Option<(String, Instant)>,
}

impl LeaseWatch {
    /// Reads the lease of the relay `name`, and ends it if it has stayed the same for too long.
    pub async fn expire_if_unchanged(
        &mut self,
        session: &SqlSession,
        name: &str,
    ) -> Result<(), Failure> {
        let sql = "SELECT extract(epoch FROM held_until)::text FROM pgoutbox.relay WHERE slot = $1 AND held_until > clock_timestamp()";
        let row = session.query_opt("reading the polling lease", sql, &[&name]).await?;
        let Some(row) = row else { return Ok(()) };
        let held_until: String = row.get(0);

        self.last_seen.take_if(|(seen, _)| *seen != held_until);
        let (held_until, first_read_at) =
            self.last_seen.get_or_insert_with(|| (held_until, Instant::now()));
        if first_read_at.elapsed() < LEASE_DURATION {
            return Ok(());
        }

        // The comparison spares a lease that was renewed or taken since the read. A local commit
        // does not wait for a synchronous standby.
        let sql = format!(
            "SET LOCAL synchronous_commit = local;
             UPDATE pgoutbox.relay SET held_until = clock_timestamp()
             WHERE slot = {} AND extract(epoch FROM held_until)::text = {} RETURNING slot",
            literal(name),
            literal(held_until)
        );
        if session.has_rows("ending an abandoned lease", Limits::INHERITED, &sql).await? {
            warn!(
                "ended a lease that its holder no longer renews; the database's clock may have \
                 stepped back"
            );
        }
        Ok(())
    }
}

/// A background task that renews the lease while its holder's own SQL session is busy with a long
/// statement. Dropping it ends the task and moves `owned_until` to the present, which stops all
/// sending.
#[derive(Debug)]
pub struct LeaseRenewal {
    /// The deadline after which the relay must stop sending. Despite its name, a [`Now`] can be in
    /// the future: it is one point in time on both the monotonic and the wall clock.
    pub(super) owned_until: watch::Sender<Now>,
    _task: JoinSet<()>,
}

impl LeaseRenewal {
    /// Starts the task for a lease that was taken at `leased_at`. It opens a connection for each
    /// renewal.
    pub(super) fn start(
        settings: Settings,
        application_name: String,
        claim: &EpochClaim,
        leased_at: Now,
    ) -> Self {
        let owned_until = watch::Sender::new(leased_at + (LEASE_DURATION - SEND_MARGIN));
        let mut task = JoinSet::new();
        // This extends the lease unless it was released, the epoch has changed, or the server has
        // restarted or failed over. A local commit does not wait for a synchronous standby.
        let sql = format!(
            "SET LOCAL synchronous_commit = local;
             UPDATE pgoutbox.relay SET held_until = clock_timestamp() + interval '{} seconds'
             WHERE slot = {} AND epoch = {} AND held_by IS NOT NULL AND {} RETURNING slot",
            LEASE_DURATION.as_secs(),
            literal(&claim.slot),
            claim.epoch,
            claim.server_run.condition()
        );

        let deadline = owned_until.clone();
        task.spawn(async move {
            loop {
                sleep(CHECK_INTERVAL).await;
                let now = Now::read();
                // The holder's own writes usually renew the lease, so this task waits until only
                // half of the lease remains. `SEND_MARGIN` is subtracted because `deadline` is that
                // much earlier than the lease's expiry.
                let is_half_elapsed =
                    (now + (LEASE_DURATION / 2 - SEND_MARGIN)).has_reached(*deadline.borrow());
                if !is_half_elapsed {
                    continue;
                }

                let renew = async {
                    let session = connect(&settings, &application_name).await?;
                    session.has_rows("renewing the polling lease", Limits::INHERITED, &sql).await
                };
                match renew.await {
                    // No row was updated, so this process no longer holds the lease.
                    Ok(false) => return,
                    Ok(true) => drop(deadline.send_replace(now + (LEASE_DURATION - SEND_MARGIN))),
                    Err(failure) => debug!(%failure, "cannot renew the polling lease"),
                }
            }
        });
        Self { owned_until, _task: task }
    }

    /// Extends the deadline after the holder has renewed the lease with a write of its own.
    pub(super) fn record_renewal(&self, write_began_at: Now) {
        self.owned_until.send_replace(write_began_at + (LEASE_DURATION - SEND_MARGIN));
    }
}

impl Drop for LeaseRenewal {
    fn drop(&mut self) {
        self.owned_until.send_replace(Now::read());
    }
}
