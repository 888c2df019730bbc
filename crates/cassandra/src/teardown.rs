//! Implements `pgoutbox drop` for Cassandra, which removes the state of a consumer group and its
//! relays.
//!
//! The group's offsets stay in the lock table, so any consumer can resume from them.
//! Such a consumer would miss the parked events, and the late rows that no sweep has found yet.

use std::sync::Arc;

use pgoutbox_config::{CassandraConfig, Shard};
use pgoutbox_primitives::advice::PARKED_LIST;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use pgoutbox_relay::parked::ParkedState;
use tokio::time::sleep;

use super::client::Client;
use super::outbox::{Outbox, Projection};
use super::scan::Scan;
use super::schema;
use super::store::handover::Handover;
use super::store::lease::{Lease, LeaseRow, is_fenced, renewal_interval};
use super::store::parked::ParkedIndex;
use super::store::progress::Progress;
use super::store::registry::{ConsumerGroup, Registry};
use super::store::requests::unswept_from;
use super::store::sent::SentLog;
use super::store::table::StatePartition;

/// The removal of a group. It covers every shard that the registry lists for the group, even if the
/// configuration has another shard count.
#[derive(Debug)]
pub struct Teardown {
    client: Client,
    config: CassandraConfig,
    registry: Registry,
    pub group: ConsumerGroup,
}

impl Teardown {
    /// Connects and looks up the configured group. Returns `None` if the group has no state.
    #[boxed]
    pub async fn find(config: &CassandraConfig) -> Result<Option<Self>, Failure> {
        let client = Client::connect(config).await?;
        // No group has any state if the table `pgoutbox_state` does not exist.
        if schema::state(config).describe(&client).await?.is_none() {
            return Ok(None);
        }
        let registry = Registry::new(&client, config);
        let group = registry.group(&config.group).await?;
        Ok(group.map(|group| Self { client, config: config.clone(), registry, group }))
    }

    /// Returns why dropping the group would lose events or stop a running relay, or `None` if it is
    /// safe.
    ///
    /// The failure's fix is an unfinished sentence, to which the caller appends the `drop --force`
    /// command.
    #[boxed]
    pub async fn reason_to_refuse(&self) -> Result<Option<Failure>, Failure> {
        let name = &self.group.name;
        let outbox = Outbox::describe(self.client.clone(), &self.config).await?;
        let mut parked = 0;
        let mut late = 0;
        for (index, relay) in (0..).zip(self.registry.relay_states(&self.group)) {
            let Some(row) = LeaseRow::read(&relay).await? else { continue };
            if let Some(holder) = row.holder() {
                // A crashed relay is still recorded as the holder. Only a running relay renews its
                // lease, which changes the row's `version`, so wait long enough for
                // three renewals. `progress.lease` is the lease's duration.
                sleep(3 * renewal_interval(row.progress.lease)).await;
                if LeaseRow::read(&relay)
                    .await?
                    .is_some_and(|current| current.version != row.version)
                {
                    let failure = Failure::fixable(format!("group `{name}` is in use by {holder}"));
                    return Ok(Some(failure.fix("stop its relays first, or stop them with")));
                }
            }

            // Count the parked events and dead letters.
            let records = ParkedIndex::read(&relay, &self.config.event_table).await?.records;
            let undelivered = records
                .values()
                .filter(|record| matches!(record.state, ParkedState::Parked | ParkedState::Dead));
            parked += undelivered.count() as u64;
            let shard = Shard { index, count: self.group.shards };
            late += self.count_late_rows(&outbox, &relay, shard, &row.progress).await?;
        }

        let (undelivered, fix) = match (parked, late) {
            (0, 0) => return Ok(None),
            (0, late) => (
                counted(late, "undelivered late row"),
                "run the relay until its next sweep has sent them",
            ),
            (parked, _) => (
                counted(parked, "parked event"),
                &*format!("deliver or skip them (`{PARKED_LIST}`)"),
            ),
        };
        Ok(Some(
            Failure::fixable(format!("group `{name}` has {undelivered}"))
                .fix(format!("{fix}, or discard them with")),
        ))
    }

    /// Records how far the group has swept, and then deletes its state. This can be repeated after
    /// an interruption.
    #[boxed]
    pub async fn execute(&self) -> Result<(), Failure> {
        // A *handover* record outlives the group. If the group is set up again, it starts from the
        // swept offsets in that record, and so misses no late row.
        for topic in self.group.topics.keys() {
            Handover::record_swept_offsets(&self.client, &self.config, &self.group, topic).await?;
        }
        for relay in self.registry.relay_states(&self.group) {
            // `destroy` deletes the shard's whole state, provided that the lease still equals
            // `row`. It fails as *fenced* if a running relay has renewed the lease
            // meanwhile, so repeat it until the lease is gone.
            while let Some(row) = LeaseRow::read(&relay).await? {
                match Lease::for_takeover(relay.clone(), &row).destroy().await {
                    Err(failure) if !is_fenced(&failure) => return Err(failure),
                    _ => {}
                }
            }
            SentLog::new(&relay, &self.config).delete_all().await?;
        }
        self.registry.remove_group(&self.group).await
    }

    /// Counts the late rows of one shard that a pending sweep would send. `relay` is the partition
    /// that holds the shard's stored state.
    async fn count_late_rows(
        &self,
        outbox: &Arc<Outbox>,
        relay: &StatePartition,
        shard: Shard,
        progress: &Progress,
    ) -> Result<u64, Failure> {
        let sent_log = SentLog::new(relay, &self.config);
        let mut late = 0;
        for (name, start) in &self.group.topics {
            let Some(topic) = progress.topics.get(name) else { continue };
            // `start` says where the group began to read the topic, which gives each partition's
            // floor.
            let partitions = start.partition_floors(
                (0..self.config.partitions).filter(|it| shard.owns_partition(*it)),
            );
            // Read the offsets from where the pending sweeps begin up to the cursor, and count
            // those that the sent log lacks.
            let from = unswept_from(relay, name, topic).await?;
            let mut scan = Scan::new(outbox, name, partitions, Projection::Offsets, from);
            while scan.cursor() < topic.cursor {
                let chunk = scan.next(topic.cursor).await?;
                let every_row = |_| true;
                late += sent_log.unrecorded_in_chunk(name, &chunk, every_row).await?.len() as u64;
            }
        }
        Ok(late)
    }
}
