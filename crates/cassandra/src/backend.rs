//! Implements the relay's [`Backend`] for Cassandra: it takes the shard's lease, or stands by, and
//! starts a session.
//!
//! The *locks* are the rows of the lock table that keep consumers other than pgoutbox away from the
//! shard's partitions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{CassandraConfig, Config};
use pgoutbox_outbox::Position;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, info, warn};
use pgoutbox_relay::LeaseOwner;
use pgoutbox_relay::backend::{
    Backend, Notice, OpenContext, Opened, RecurringFailure, SettledProgress, Storage, Stream,
};
use pgoutbox_relay::ownership::Holder;
use pgoutbox_relay::resend::Resender;
use pgoutbox_relay::source::Source as _;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::latest_lease::LatestLease;
use super::offset::{Cursor, in_future};
use super::preflight::{GroupConnection, Outcome, fail_on_first_error};
pub use super::session::CassandraSource;
use super::session::SessionResources;
use super::setup;
use super::store::lease::{Lease, LeaseExpiry, is_fenced, is_retriable, renewal_interval};
use super::store::locks::{LockTable, OwnLocks};
use super::store::parked::{ParkedStore, SkipExpiry};
use super::store::progress::{Progress, TopicProgress};
use super::store::registry::TopicStart;

/// How often to check a lease or lock that another process holds.
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(400);

#[derive(Debug)]
pub struct Cassandra {
    pub config: CassandraConfig,
    /// Lets retention find out whether it may delete rows.
    pub latest_lease: LatestLease,
    last_owner: LeaseOwner,
    /// Detects that another instance has stopped renewing the lease.
    expiry: LeaseExpiry,
    /// Identifies the locks that this process has taken. It is kept across sessions.
    locks: OwnLocks,
}

impl Backend for Cassandra {
    type Source = CassandraSource;

    /// Returns `None`, because Cassandra has no counterpart of a replication slot.
    fn cursor_name(&self) -> Option<String> {
        None
    }

    async fn preflight(&self, config: &Config) -> Result<Vec<Notice>, Failure> {
        let (checks, _sampled_rows) =
            GroupConnection::open(&self.config).await?.all_checks(config).await;
        fail_on_first_error(&checks)?;
        let warnings = checks.into_iter().filter_map(|check| match check.outcome {
            Outcome::Warning(failure) => Some(Notice::Warning {
                message: format!("{}: {failure}", check.subject),
                fix: failure.known_fix().map(str::to_owned),
            }),
            Outcome::Ok(_) | Outcome::Error(_) => None,
        });
        Ok(warnings.collect())
    }

    async fn open(&mut self, context: OpenContext<'_>) -> Result<Opened<CassandraSource>, Failure> {
        let connected = GroupConnection::open(&self.config).await?;
        fail_on_first_error(&connected.basic_checks(context.config).await)?;

        let (lease, stored) = self.acquire_lease(&connected, context).await?;
        // The preparation can take longer than the lease lasts, so keep renewing it.
        let (store, progress, starts) = tokio::select! {
            prepared = Box::pin(self.prepare(&connected, context, &lease, stored.clone())) => prepared?,
            failure = renew(&lease, &stored) => return Err(failure),
        };
        lease.lock().await.save(&progress).await?;
        self.latest_lease.record(Arc::clone(&lease));
        info!(group = self.config.group, shard = self.config.shard().index, "acquired the lease");

        // `progress.position` is a page number. The 0 is `Position::sequence`.
        let start = Position::new(progress.position, 0);
        // These are the rows of skipped events and dead letters, which must not be sent again.
        let abandoned = store.abandoned();
        let (resender, resend_orders) = Resender::channel();
        let locks = self.locks.clone();
        let resources = SessionResources {
            connected,
            orders: resend_orders,
            lease,
            locks,
            starts,
            progress,
            abandoned,
        };
        let (source, batches) = CassandraSource::start(resources, context);
        let (store, stored_events) = store.start(start);
        Ok(Opened::Stream(Box::new(Stream {
            source,
            batches,
            start,
            store: Some(store),
            // This tells the core that it can park events, and which ones the store already has.
            storage: Storage::Ready(stored_events),
            resender: Some(resender),
        })))
    }

    /// Stores the final progress, and returns `failure` unchanged. The [`RecurringFailure`] is
    /// always `None`, because this backend does not detect failures that the next session is likely
    /// to meet at the same position.
    async fn close_failed_source(
        &mut self,
        _: &Config,
        source: CassandraSource,
        failure: Failure,
        settled: SettledProgress,
    ) -> (Failure, Option<RecurringFailure>) {
        source.confirm(settled.position);
        if let Err(failure) = source.finish().await {
            debug!(%failure, "cannot store the final progress");
        }
        (failure, None)
    }
}

impl Cassandra {
    /// Creates the backend without connecting to the cluster.
    pub fn new(config: &CassandraConfig, last_owner: LeaseOwner) -> Self {
        Self {
            config: config.clone(),
            latest_lease: LatestLease::default(),
            last_owner,
            expiry: LeaseExpiry::default(),
            locks: OwnLocks::default(),
        }
    }

    /// Stands by until the lease can be taken, and returns it with the progress that it stores.
    async fn acquire_lease(
        &mut self,
        connected: &GroupConnection,
        context: OpenContext<'_>,
    ) -> Result<(Arc<Mutex<Lease>>, Progress), Failure> {
        loop {
            let row = connected.read_lease(&connected.own_state()).await?;
            // The lease can be taken if it is released or expired, or if it still belongs to this
            // process.
            let is_own = row.owner == self.last_owner.get();
            if self.expiry.is_free(&row) || is_own {
                let mut lease = Lease::for_takeover(connected.own_state(), &row);
                self.last_owner.set(lease.owner());
                // The field `lease` is how long the lease lasts.
                let progress = Progress { lease: self.config.lease, ..row.progress };
                match lease.save(&progress).await {
                    // Another instance took the lease first.
                    Err(failure) if is_fenced(&failure) => {}
                    Err(failure) => return Err(failure),
                    Ok(()) => return Ok((Arc::new(Mutex::new(lease)), progress)),
                }
            } else {
                report_standby(context, row.holder().unwrap_or_default().to_owned());
            }
            sleep(STANDBY_POLL_INTERVAL).await;
        }
    }

    /// Registers new topics, takes the locks, and adapts the progress and the parked events to the
    /// configuration. Returns the store, the new progress, and where the group began to read
    /// each configured topic.
    async fn prepare(
        &self,
        connected: &GroupConnection,
        context: OpenContext<'_>,
        lease: &Arc<Mutex<Lease>>,
        mut progress: Progress,
    ) -> Result<(ParkedStore, Progress, BTreeMap<String, TopicStart>), Failure> {
        let GroupConnection { outbox, registry, .. } = connected;
        // The registry stores each group's topics, and where the group began to read them.
        let group = registry.require_group(&self.config).await?;
        let skip_existing_rows = false;
        for (topic, (start, start_description)) in
            setup::find_new_topic_starts(outbox, Some(&group), skip_existing_rows).await?
        {
            info!(topic, "adding a topic, {start_description}");
            registry.add_topic(&group, &topic, &start).await?;
        }
        let mut starts = registry.require_group(&self.config).await?.topics;
        starts.retain(|topic, _| self.config.topics.contains(topic));

        // Stand by for as long as another consumer holds one of the locks.
        let locks = LockTable::new(outbox);
        while let Some(foreign_lock) = locks.renew(&self.locks, &progress).await? {
            report_standby(context, foreign_lock.holder());
            sleep(STANDBY_POLL_INTERVAL).await;
        }

        self.adapt_progress(&starts, &mut progress);
        let mut store = ParkedStore::open(lease, &self.config.event_table).await?;
        // `position` is the number of the first unsettled page of rows. Remove the parked events
        // from that page on, because their rows will be read again. The session then
        // numbers its pages from above those of the remaining parked events.
        progress.position =
            store.remove_unsettled_from(progress.position, &self.config.topics).await?;
        // The routes may have changed since the events were parked, so update their stored sinks,
        // destinations and keys.
        store.reroute(context.config).await?;
        let expiry = SkipExpiry { outbox: Arc::clone(outbox), registry: registry.clone() };
        store.delete_skips_with_their_rows(expiry);
        Ok((store, progress, starts))
    }

    /// Adds new topics to `progress`, and applies the configured sweeps. If the layout has changed,
    /// it schedules a sweep of everything that was read under the old one.
    fn adapt_progress(&self, starts: &BTreeMap<String, TopicStart>, progress: &mut Progress) {
        let layout = self.config.layout();
        // Each minute is swept several times, once for each configured age.
        let sweep_due_times: Vec<_> = self.config.sweeps.iter().copied().map(in_future).collect();
        for (name, start) in starts {
            let topic = progress
                .topics
                .entry(name.clone())
                .or_insert_with(|| TopicProgress::new(start.layout.clone(), start.cursor));
            topic.configure_sweeps(&sweep_due_times);
            if topic.layout != layout {
                warn!(
                    topic = name,
                    "the partitions or buckets have changed; sweeping for rows that were missed"
                );
                let earliest_minute = 0;
                topic.sweep_again(Cursor::start(earliest_minute), topic.cursor);
                topic.layout.clone_from(&layout);
            }
        }
    }
}

/// Reports this instance as a standby that waits for `holder`.
fn report_standby(context: OpenContext<'_>, holder: String) {
    context.holder.send_replace(Some(Holder::Instance(holder)));
}

/// Renews the lease until a renewal fails permanently.
async fn renew(lease: &Mutex<Lease>, progress: &Progress) -> Failure {
    loop {
        sleep(renewal_interval(progress.lease)).await;
        match lease.lock().await.save(progress).await {
            Err(failure) if !is_retriable(&failure) => return failure,
            _ => {}
        }
    }
}
