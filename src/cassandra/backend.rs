//! Takes a group's lease, or stands by, and starts a session.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use super::offset::{Cursor, in_future};
use super::preflight::{Connected, Outcome, first_error};
pub use super::session::CassandraSource;
use super::session::Holder;
use super::setup;
use super::store::lease::{Expiry, Lease, is_fenced, is_retriable, renewal_interval};
use super::store::locks::{LockTable, OwnLocks};
use super::store::parked::ParkedStore;
use super::store::progress::{Progress, TopicProgress};
use super::store::registry::Start;
use crate::config::{CassandraConfig, Config};
use crate::outbox::Position;
use crate::primitives::failure::Failure;
use crate::relay::backend::{
    Backend, Notice, OpenContext, Opened, Setback, Settled, Storage, Stream,
};
use crate::relay::report::state::State;
use crate::relay::resend::Resender;
use crate::relay::source::Source as _;

/// Between two reads of a lease or lock that another process holds.
const STANDBY: Duration = Duration::from_millis(400);

#[derive(Debug)]
pub struct Cassandra {
    pub config: CassandraConfig,
    expiry: Expiry,
    /// This process may take the lease from this owner at once: it is its own last one.
    last_owner: Option<String>,
    locks: OwnLocks,
}

impl Backend for Cassandra {
    type Source = CassandraSource;

    fn cursor_name(&self) -> Option<String> {
        None
    }

    async fn preflight(&self, config: &Config) -> Result<Vec<Notice>, Failure> {
        let checks = Connected::open(&self.config).await?.all_checks(config).await.0;
        first_error(&checks)?;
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
        let connected = Connected::open(&self.config).await?;
        first_error(&connected.checks(context.config).await)?;
        let (lease, stored) = self.acquire(&connected, context).await?;
        let (store, progress, starts) = tokio::select! {
            prepared = Box::pin(self.prepare(&connected, context, &lease, stored.clone())) => prepared?,
            failure = renew(&lease, &stored) => return Err(failure),
        };
        lease.lock().await.save(&progress).await?;
        info!(group = self.config.group, shard = self.config.shard().index, "acquired the lease");
        let start = Position::new(progress.position, 0);
        let abandoned = store.abandoned();
        let (resender, orders) = Resender::channel();
        let locks = self.locks.clone();
        let holder = Holder { connected, orders, lease, locks, starts, progress, abandoned };
        let (source, batches) = CassandraSource::start(holder, context);
        let (store, content) = store.start(start);
        let store = Some(store);
        let storage = Storage::Ready(content);
        Ok(Opened::Stream(Box::new(Stream {
            source,
            batches,
            start,
            store,
            storage,
            resender: Some(resender),
        })))
    }

    async fn closed(
        &mut self,
        _: &Config,
        source: CassandraSource,
        failure: Failure,
        settled: Settled,
    ) -> (Failure, Option<Setback>) {
        source.confirm(settled.position);
        if let Err(failure) = source.finish().await {
            debug!(%failure, "cannot store the final progress");
        }
        (failure, None)
    }
}

impl Cassandra {
    /// Connects to nothing.
    pub fn new(config: &CassandraConfig) -> Self {
        Self {
            config: config.clone(),
            expiry: Expiry::default(),
            last_owner: None,
            locks: OwnLocks::default(),
        }
    }

    async fn acquire(
        &mut self,
        connected: &Connected,
        context: OpenContext<'_>,
    ) -> Result<(Arc<Mutex<Lease>>, Progress), Failure> {
        loop {
            let row = connected.lease(&connected.relay()).await?;
            if self.expiry.is_free(&row) || row.owner == self.last_owner {
                let mut lease = Lease::after(connected.relay(), &row);
                self.last_owner = lease.owner().map(str::to_owned);
                let progress = Progress { lease: self.config.lease, ..row.progress };
                match lease.save(&progress).await {
                    Err(failure) if is_fenced(&failure) => {}
                    saved => return saved.map(|()| (Arc::new(Mutex::new(lease)), progress)),
                }
            } else {
                stand_by(context, row.holder().unwrap_or_default().to_owned());
            }
            sleep(STANDBY).await;
        }
    }

    /// Brings the topics, the locks and the parked events in line with the configuration.
    async fn prepare(
        &self,
        connected: &Connected,
        context: OpenContext<'_>,
        lease: &Arc<Mutex<Lease>>,
        mut progress: Progress,
    ) -> Result<(ParkedStore, Progress, BTreeMap<String, Start>), Failure> {
        let Connected { outbox, registry, .. } = connected;
        let group = registry.require(&self.config).await?;
        for (topic, (start, from)) in setup::starts(outbox, Some(&group), false).await? {
            info!(topic, "adding a topic, {from}");
            registry.add_topic(&group, &topic, &start).await?;
        }
        let mut starts = registry.require(&self.config).await?.topics;
        starts.retain(|topic, _| self.config.topics.contains(topic));
        let locks = LockTable::new(outbox);
        while let Some(lock) = locks.renew(&self.locks, &progress).await? {
            stand_by(context, lock.holder());
            sleep(STANDBY).await;
        }
        self.configure(&starts, &mut progress);
        let mut store = ParkedStore::open(lease, &self.config.events).await?;
        progress.position = store.forget_from(progress.position, &self.config.topics).await?;
        store.reroute(context.config).await?;
        Ok((store, progress, starts))
    }

    fn configure(&self, starts: &BTreeMap<String, Start>, progress: &mut Progress) {
        let layout = self.config.layout();
        let latest: Vec<_> = self.config.sweeps.iter().copied().map(in_future).collect();
        for (name, start) in starts {
            let topic = progress
                .topics
                .entry(name.clone())
                .or_insert_with(|| TopicProgress::new(start.layout.clone(), start.cursor));
            topic.configure(&latest);
            if topic.layout != layout {
                warn!(
                    topic = name,
                    "the partitions or buckets have changed; sweeping for rows that were missed"
                );
                topic.sweep_again(Cursor::start(0), topic.cursor);
                topic.layout.clone_from(&layout);
            }
        }
    }
}

fn stand_by(context: OpenContext<'_>, holder: String) {
    context.waiting.send_replace(State::Standby { holder });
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
