//! Stores what `init` must know to adopt the offsets that a consumer group has committed in the
//! application's lock table.
//!
//! When `init` sets up a group, the new relay (the *successor*) starts from those offsets. The
//! offsets alone are not enough, for two reasons. They do not name their outbox table. And a relay
//! commits an offset before it has swept that far, so a successor would miss the late rows.
//!
//! A *handover* record therefore names the outbox table, and says how far each partition was swept.
//! It is stored in the state table, and is kept when the group is dropped.

use std::collections::BTreeMap;

use pgoutbox_config::CassandraConfig;
use pgoutbox_primitives::failure::Failure;
use serde::{Deserialize, Serialize};

use super::lease::LeaseRow;
use super::registry::{ConsumerGroup, Registry};
use super::requests::unswept_from;
use super::table::StatePartition;
use crate::client::Client;
use crate::offset::Offset;

/// The value of the state table's `kind` column for handover records.
const KIND: &str = "handover";

/// The handover record of one group and topic.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Handover {
    /// The outbox table to which the offsets refer.
    table: String,
    /// How far a successor must go back, by partition number.
    rewinds: BTreeMap<u32, Rewind>,
}

/// The stretch of one partition that the relay had read but not swept, which a successor rereads.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Rewind {
    /// The furthest offset that the relay may have committed to the lock table.
    committed: Offset,
    /// The offset up to which the relay had swept, and from which a successor must resume.
    swept: Offset,
}

impl Handover {
    /// Returns the record, creating it for the configured outbox table if necessary. Fails if it
    /// names another table.
    pub async fn claim(
        client: &Client,
        config: &CassandraConfig,
        topic: &str,
    ) -> Result<Self, Failure> {
        let (state, name) = record_location(client, config, topic);
        let CassandraConfig { table, group, lock_table, .. } = config;
        loop {
            let new = Self { table: table.clone(), rewinds: BTreeMap::new() };
            match state.get::<Self>(KIND, &name).await? {
                Some(stored) if stored.table == *table => return Ok(stored),
                Some(Self { table: other, .. }) => {
                    return Err(Failure::fixable(format!(
                        "in `{lock_table}`, the offsets of group `{group}` for topic `{topic}` belong to table `{other}`"
                    ))
                    .fix("set `source.cassandra.group` to another name"));
                }
                None => {
                    // Expecting `None` makes this an insert. If another process was faster, read
                    // its record.
                    let is_inserted = state.compare_and_set(KIND, &name, None, &new).await?;
                    if is_inserted {
                        return Ok(new);
                    }
                }
            }
        }
    }

    /// Stores how far the group's relays have swept the topic. Call this before the topic is
    /// unregistered.
    pub async fn record_swept_offsets(
        client: &Client,
        config: &CassandraConfig,
        group: &ConsumerGroup,
        topic: &str,
    ) -> Result<(), Failure> {
        let mut rewinds = BTreeMap::new();
        for (shard, shard_state) in (0..).zip(Registry::new(client, config).relay_states(group)) {
            let progress = LeaseRow::read(&shard_state).await?.map_or_default(|row| row.progress);
            let Some((progress, start)) = progress.topics.get(topic).zip(group.topics.get(topic))
            else {
                continue;
            };
            let committed = progress.cursor.offset();
            // The swept period ends where the earliest pending sweep starts.
            let swept = unswept_from(&shard_state, topic, progress).await?.offset();
            let shard_partitions =
                (0..config.partitions).filter(|partition| partition % group.shards == shard);
            for (partition, floor) in start.partition_floors(shard_partitions) {
                // The rows up to `floor` were consumed or skipped before the group began, so no
                // rewind goes below it.
                rewinds.insert(partition, Rewind { committed, swept: swept.max(floor) });
            }
        }

        // Merge the rewinds into the stored record, and retry if it has changed meanwhile.
        let (state, name) = record_location(client, config, topic);
        loop {
            let old = state.get::<Self>(KIND, &name).await?;
            let mut new = old
                .clone()
                .unwrap_or_else(|| Self { table: config.table.clone(), rewinds: BTreeMap::new() });
            new.rewinds.extend(&rewinds);
            if state.compare_and_set(KIND, &name, old.as_ref(), &new).await? {
                return Ok(());
            }
        }
    }

    /// Returns the offset up to which a partition counts as consumed. `lock_offset` is the
    /// partition's offset in the lock table.
    ///
    /// An offset beyond anything that the relay committed comes from another consumer, and is
    /// returned unchanged. Any other offset may be the relay's, so the result goes back to
    /// where the relay had swept.
    pub fn floor(&self, partition: u32, lock_offset: Offset) -> Offset {
        match self.rewinds.get(&partition) {
            Some(rewind) if lock_offset <= rewind.committed => rewind.swept.min(lock_offset),
            _ => lock_offset,
        }
    }
}

/// Returns the partition of the state table and the row name under which the record is stored. The
/// partition is named after the lock table, with a leading slash that sets it apart from the
/// partitions that are named after outbox tables.
fn record_location(
    client: &Client,
    config: &CassandraConfig,
    topic: &str,
) -> (StatePartition, String) {
    (
        StatePartition::new(client, config, format!("/{}", config.lock_table)),
        format!("{}/{topic}", config.group),
    )
}
