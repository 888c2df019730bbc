//! Who polls: one process at a time, since a session that holds a lock may not exist behind a pooler.
//!
//! The lease is two columns of the relay's row in `pgoutbox.relay`, and lasts for a while after its last renewal. What keeps
//! two processes apart is not the lease but the epoch, which whoever gets it raises: nothing that polling writes is written
//! under an older one.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::debug;

use super::parked::ParkingHolder;
use super::process::{NUMBERS, ThisProcess};
use crate::postgres::client::{Limits, Settings, SqlSession, connect};
use crate::postgres::replication::quote::literal;
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;

/// For how long it is valid after a renewal: a process that is gone without a word is waited for so long.
pub const LEASE: Duration = Duration::from_secs(15);

/// Sending stops this long before the lease expires, so that requests in flight can complete.
const MARGIN: Duration = Duration::from_secs(2);
/// Separates the holders whose leases a new shard has inherited.
const AND: &str = "; ";

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The other process that holds the lease of the relay `name`. One that has ended on this machine does not count.
pub async fn other_holder(session: &SqlSession, name: &str) -> Result<Option<String>, Failure> {
    let sql = "SELECT held_by FROM pgoutbox.relay WHERE slot = $1 AND held_by IS NOT NULL AND held_until > clock_timestamp()";
    let me = ThisProcess::new();
    let row = session.query_opt("reading the polling lease", sql, &[&name]).await?;
    let mut holders = row.iter().flat_map(|row| row.get::<_, &str>(0).split(AND));
    let holder = holders.find(|it| *it != me.name && !me.knows_ended(it));
    Ok(holder.and_then(|it| it.split(NUMBERS).next()).map(str::to_owned))
}

/// Makes the relay `heir` wait for the leases of `previous`, whose holders may still be sending.
pub async fn inherit(session: &SqlSession, heir: &str, previous: &[&str]) -> Result<(), Failure> {
    let sql = format!(
        "UPDATE pgoutbox.relay SET (held_by, held_until) = (
             SELECT string_agg(held_by, '{AND}'), max(held_until) FROM pgoutbox.relay
             WHERE slot = ANY ($2) AND held_by IS NOT NULL AND held_until > clock_timestamp())
         WHERE slot = $1"
    );
    session.query("handing over the polling lease", &sql, &[&heir, &previous]).await.map(drop)
}

/// Renews a lease while its holder's own session is busy with a long statement. Dropping it ends the task, and all sending.
#[derive(Debug)]
pub struct LeaseRenewal {
    pub(super) owned_until: watch::Sender<Now>,
    _task: JoinSet<()>,
}

impl LeaseRenewal {
    pub(super) fn start(
        settings: Settings,
        application_name: String,
        holder: &ParkingHolder,
        leased_at: Now,
    ) -> Self {
        let owned_until = watch::Sender::new(leased_at + (LEASE - MARGIN));
        let mut task = JoinSet::new();
        let sql = format!(
            "SET LOCAL synchronous_commit = local;
             UPDATE pgoutbox.relay SET held_until = clock_timestamp() + interval '{} seconds'
             WHERE slot = {} AND epoch = {} AND held_by IS NOT NULL AND {} RETURNING slot",
            LEASE.as_secs(),
            literal(&holder.slot),
            holder.epoch,
            holder.incarnation.condition()
        );
        let deadline = owned_until.clone();
        task.spawn(async move {
            loop {
                sleep(CHECK_INTERVAL).await;
                let now = Now::read();
                if !(now + (LEASE / 2 - MARGIN)).has_reached(*deadline.borrow()) {
                    continue;
                }
                let renew = async {
                    let session = connect(&settings, &application_name).await?;
                    session.has_rows("renewing the polling lease", Limits::INHERITED, &sql).await
                };
                match renew.await {
                    Ok(false) => return,
                    Ok(true) => drop(deadline.send_replace(now + (LEASE - MARGIN))),
                    Err(failure) => debug!(%failure, "cannot renew the polling lease"),
                }
            }
        });
        Self { owned_until, _task: task }
    }

    /// The holder has renewed the lease with a write that began `at`.
    pub(super) fn renewed(&self, at: Now) {
        self.owned_until.send_replace(at + (LEASE - MARGIN));
    }
}

impl Drop for LeaseRenewal {
    fn drop(&mut self) {
        self.owned_until.send_replace(Now::read());
    }
}
