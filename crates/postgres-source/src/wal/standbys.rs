//! Follows the server's synchronous replication for the WAL reader, which holds a transaction back
//! until it is among the [`SendableCommits`].
//!
//! A *sample* has `synchronous_standby_names` and, if that is set, a snapshot. Two tasks take them:
//!
//! - The guard takes one with each check, and so notices a change of the setting. A server without
//!   synchronous standbys needs nothing more.
//! - While the setting is not empty, [`take_snapshots`] takes one whenever the reader asks. It has
//!   its own connection, so that a snapshot never waits for a write of the stored state.
//!
//! If the setting comes to match the relay, commits wait for the relay's own walsender while the
//! reader waits for those commits. The reader therefore disconnects as soon as a sample shows such
//! a match, and also if there is no recent sample to rule it out.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_postgres_client::{CANNOT_CONNECT_NOW, SqlSession, connect};
use pgoutbox_postgres_replication::Connection;
use pgoutbox_postgres_replication::walsender::{SERVER_START_SQL, WalsenderSample};
use pgoutbox_postgres_table::PgSnapshot;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, warn};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::Subscription;
use crate::progress::SendableCommits;

/// The time between two snapshots while the reader asks for none.
const IDLE_SNAPSHOT_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait after a failed connection attempt or query.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A commit that stays invisible for this long is reported as a stall.
const STALL_THRESHOLD: Duration = Duration::from_secs(5);

/// The state that the reader shares with the tasks that take samples.
#[derive(Debug, Default)]
pub(super) struct Standbys {
    /// Whether `synchronous_standby_names` matches the relay.
    pub(super) matches_relay: AtomicBool,
    pub(super) latest: watch::Sender<StandbySample>,
    /// Asks for a new snapshot.
    pub(super) snapshot_request: Notify,
    /// The ID of the transaction that the reader is waiting for, and when that wait began.
    pub(super) awaited_commit: Mutex<Option<(u32, Instant)>>,
    /// When the walsender's server has started. It stays unset in a session that does not wait for
    /// standbys, whose `latest` sample therefore never changes.
    server_start: OnceLock<String>,
}

#[derive(Debug)]
pub(super) struct StandbySample {
    pub(super) sendable: SendableCommits,
    /// When the query was sent.
    taken_at: Instant,
}

/// What a replication connection has read about its server before it began to stream.
#[derive(Debug)]
pub(super) struct InitialSetting {
    server_start: String,
    has_standbys: bool,
}

impl Default for StandbySample {
    fn default() -> Self {
        Self { sendable: SendableCommits::All, taken_at: Instant::now() }
    }
}

impl StandbySample {
    /// Returns the age of the snapshot, or `None` if the server has no synchronous standbys.
    pub(super) fn snapshot_age(&self) -> Option<Duration> {
        self.has_standbys().then(|| self.taken_at.elapsed())
    }

    fn has_standbys(&self) -> bool {
        matches!(self.sendable, SendableCommits::VisibleIn(_))
    }
}

impl InitialSetting {
    /// Reads the setting. This blocks.
    pub(super) fn read(connection: &mut Connection) -> Result<Self, Failure> {
        let doing = "read `synchronous_standby_names`";
        let sql = format!(
            "SELECT {SERVER_START_SQL}, pg_catalog.current_setting('synchronous_standby_names')"
        );
        match connection.query(doing, &sql)?.concat().as_slice() {
            [Some(server_start), Some(names)] => {
                Ok(Self { server_start: server_start.clone(), has_standbys: !names.is_empty() })
            }
            _ => Err(Failure::transient(format!("cannot {doing}"))),
        }
    }
}

impl Standbys {
    /// Begins to follow the walsender's server. Call this before the first message is read.
    pub(super) fn follow(&self, initial: InitialSetting) {
        self.server_start.get_or_init(|| initial.server_start);
        if initial.has_standbys {
            let sendable = SendableCommits::VisibleIn(PgSnapshot::default());
            self.latest.send_replace(StandbySample { sendable, taken_at: Instant::now() });
        }
    }

    /// Records the result of a query that was sent at `taken_at`.
    pub(super) fn record(
        &self,
        sample: &WalsenderSample,
        taken_at: Instant,
    ) -> Result<(), Failure> {
        self.matches_relay.store(sample.is_synchronous, Ordering::Relaxed);
        if sample.is_synchronous {
            // This wakes the reader, which must disconnect.
            self.latest.send_modify(|_| {});
        }
        // After a failover, an SQL connection can reach the new primary while the reader still has
        // a commit of the old one. The new primary's snapshots would soon see that transaction ID,
        // although the commit is lost.
        if self.server_start.get() != Some(&sample.server_start) {
            return Ok(());
        }

        let sendable = match &sample.snapshot {
            Some(text) => {
                let snapshot = text.parse::<PgSnapshot>().map_err(Failure::transient)?;
                SendableCommits::VisibleIn(snapshot)
            }
            None => SendableCommits::All,
        };
        // The samples of the two connections can arrive out of order.
        self.latest.send_if_modified(|latest| {
            let is_newer = latest.taken_at <= taken_at;
            if is_newer {
                *latest = StandbySample { sendable, taken_at };
            }
            is_newer
        });
        Ok(())
    }

    /// Describes the reader's wait for a commit, if that has lasted for [`STALL_THRESHOLD`].
    pub(super) fn stall(&self) -> Option<Failure> {
        let (xid, since) = (*self.awaited_commit.lock())?;
        if since.elapsed() < STALL_THRESHOLD {
            return None;
        }
        let message = format!("the commit of transaction {xid} waits for a synchronous standby");
        let fix = "check that the standbys in `synchronous_standby_names` are connected";
        Some(Failure::transient(message).fix(fix))
    }
}

/// Takes snapshots whenever the server has synchronous standbys, and has no connection otherwise.
/// This never returns.
///
/// The connection is not renewed, because events would wait for each login. It cannot hold up a
/// smart shutdown, since it closes with the relay's session.
pub(super) async fn take_snapshots(subscription: &Subscription, standbys: &Standbys) {
    let mut session = None;
    let mut samples = standbys.latest.subscribe();
    let mut consecutive_failures = 0_u64;
    loop {
        let has_standbys = samples.borrow_and_update().has_standbys();
        if !has_standbys {
            session = None;
            // `changed` fails only without a sender, and `standbys` holds the sender.
            drop(samples.changed().await);
            continue;
        }

        match take_snapshot(&mut session, subscription, standbys).await {
            Ok(()) => {
                consecutive_failures = 0;
                // The next snapshot is due in either case.
                drop(timeout(IDLE_SNAPSHOT_INTERVAL, standbys.snapshot_request.notified()).await);
            }
            Err(failure) => {
                consecutive_failures += 1;
                let is_server_stopping = failure.error_code() == Some(CANNOT_CONNECT_NOW);
                if consecutive_failures == 2 && !is_server_stopping {
                    warn!(%failure, fix = failure.known_fix(), "cannot take snapshots, so events wait longer for a synchronous standby");
                } else {
                    debug!(%failure, "cannot take a snapshot");
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Takes one snapshot. `open` is the connection, which is kept only if its query succeeds.
async fn take_snapshot(
    open: &mut Option<SqlSession>,
    subscription: &Subscription,
    standbys: &Standbys,
) -> Result<(), Failure> {
    let Subscription { settings, application_name, .. } = subscription;
    let session = match open.take() {
        Some(session) => session,
        None => Box::pin(connect(settings, &format!("{application_name} snapshot"))).await?,
    };

    let taken_at = Instant::now();
    let walsender_to_observe = None;
    let sample = WalsenderSample::read(&session, application_name, walsender_to_observe).await?;
    *open = Some(session);
    standbys.record(&sample, taken_at)
}
