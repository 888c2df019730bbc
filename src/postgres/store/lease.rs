//! Who polls: one process at a time, since a session that holds a lock may not exist behind a pooler.
//!
//! The lease is two columns of the relay's row in `pgoutbox.relay`, and lasts for a while after its last renewal. What keeps
//! two processes apart is not the lease but the epoch, which whoever gets it raises: nothing that polling writes is written
//! under an older one.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::parked::ParkingHolder;
use super::process::{NUMBERS, ThisProcess};
use crate::postgres::client::{Settings, SqlSession, connect};
use crate::postgres::replication::quote::literal;
use crate::primitives::failure::Failure;

/// For how long it is valid after a renewal: a process that is gone without a word is waited for so long.
pub const LEASE: Duration = Duration::from_secs(15);

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The other process that holds the lease of the relay `name`. One that has ended on this machine does not count.
pub async fn other_holder(session: &SqlSession, name: &str) -> Result<Option<String>, Failure> {
    let sql = "SELECT held_by FROM pgoutbox.relay WHERE slot = $1 AND held_by IS NOT NULL AND held_until > clock_timestamp()";
    let (me, row) =
        (ThisProcess::new(), session.query_opt("reading the polling lease", sql, &[&name]).await?);
    let holder = row
        .as_ref()
        .map(|row| row.get::<_, &str>(0))
        .filter(|it| *it != me.name && !me.knows_ended(it));
    Ok(holder.and_then(|it| it.split(NUMBERS).next()).map(str::to_owned))
}

/// Renews a lease while its holder's own session is busy with a long statement. Dropping it ends the task.
#[derive(Debug)]
pub struct LeaseRenewal {
    renewed_at: watch::Sender<Instant>,
    _task: JoinSet<()>,
}

impl LeaseRenewal {
    pub(super) fn start(
        settings: Settings,
        application_name: String,
        holder: &ParkingHolder,
    ) -> Self {
        let (renewed_at, mut task) = (watch::Sender::new(Instant::now()), JoinSet::new());
        let sql = format!(
            "SET LOCAL synchronous_commit = local;
             UPDATE pgoutbox.relay SET held_until = clock_timestamp() + interval '{} seconds'
             WHERE slot = {} AND epoch = {} AND held_by IS NOT NULL AND {}",
            LEASE.as_secs(),
            literal(&holder.slot),
            holder.epoch,
            holder.incarnation.condition()
        );
        let last = renewed_at.clone();
        task.spawn(async move {
            loop {
                sleep(CHECK_INTERVAL).await;
                let now = Instant::now();
                if now < *last.borrow() + LEASE / 2 {
                    continue;
                }
                let renew = async {
                    let session = connect(&settings, &application_name).await?;
                    session.batch("renewing the polling lease", &sql).await
                };
                match renew.await {
                    Ok(()) => drop(last.send_replace(now)),
                    Err(failure) => debug!(%failure, "cannot renew the polling lease"),
                }
            }
        });
        Self { renewed_at, _task: task }
    }

    /// The holder has renewed the lease with a write that began `at`.
    pub(super) fn renewed(&self, at: Instant) {
        self.renewed_at.send_replace(at);
    }
}
