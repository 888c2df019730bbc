//! What a group's offsets in the lock table leave unsaid. It outlives the group.
//!
//! They do not name their outbox table. And a relay commits them ahead of its sweeps, so a successor that adopted them
//! would miss the late rows of that period.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::lease::LeaseRow;
use super::registry::{Group, Registry};
use super::requests::unswept_from;
use super::table::StatePartition;
use crate::cassandra::client::Client;
use crate::cassandra::offset::Offset;
use crate::config::CassandraConfig;
use crate::primitives::failure::Failure;

const KIND: &str = "handover";

/// For one group and topic.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Handover {
    table: String,
    /// By partition.
    rewinds: BTreeMap<u32, Rewind>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Rewind {
    committed: Offset,
    swept: Offset,
}

impl Handover {
    /// Reserves the offsets for the configured table.
    pub async fn claim(
        client: &Client,
        config: &CassandraConfig,
        topic: &str,
    ) -> Result<Self, Failure> {
        let (rows, name) = row(client, config, topic);
        let CassandraConfig { table, group, lock_table, .. } = config;
        loop {
            let new = Self { table: table.clone(), rewinds: BTreeMap::new() };
            match rows.get::<Self>(KIND, &name).await? {
                Some(stored) if stored.table == *table => return Ok(stored),
                Some(Self { table: other, .. }) => {
                    return Err(Failure::fixable(format!(
                        "in `{lock_table}`, the offsets of group `{group}` for topic `{topic}` belong to table `{other}`"
                    ))
                    .fix("set `source.cassandra.group` to another name"));
                }
                None if rows.replace(KIND, &name, None, &new).await? => return Ok(new),
                None => {}
            }
        }
    }

    /// Stores how far the group's relays have swept the topic, before it is unregistered.
    pub async fn record(
        client: &Client,
        config: &CassandraConfig,
        group: &Group,
        topic: &str,
    ) -> Result<(), Failure> {
        let mut rewinds = BTreeMap::new();
        for (shard, relay) in (0..).zip(Registry::new(client, config).relays(group)) {
            let progress =
                LeaseRow::read(&relay).await?.map(|row| row.progress).unwrap_or_default();
            let Some((progress, start)) = progress.topics.get(topic).zip(group.topics.get(topic))
            else {
                continue;
            };
            let committed = progress.cursor.offset();
            let swept = unswept_from(&relay, topic, progress).await?.offset();
            let partitions =
                start.of((0..config.partitions).filter(|it| it % group.shards == shard));
            rewinds.extend(partitions.into_iter().map(|(partition, floor)| {
                (partition, Rewind { committed, swept: swept.max(floor) })
            }));
        }
        let (rows, name) = row(client, config, topic);
        loop {
            let old = rows.get::<Self>(KIND, &name).await?;
            let mut new = old
                .clone()
                .unwrap_or_else(|| Self { table: config.table.clone(), rewinds: BTreeMap::new() });
            new.rewinds.extend(&rewinds);
            if rows.replace(KIND, &name, old.as_ref(), &new).await? {
                return Ok(());
            }
        }
    }

    /// The offset up to which a partition counts as consumed: the one in the lock table, unless a relay wrote that.
    pub fn floor(&self, partition: u32, locked: Offset) -> Offset {
        let rewind = self.rewinds.get(&partition).filter(|rewind| locked <= rewind.committed);
        rewind.map_or(locked, |rewind| rewind.swept.min(locked))
    }
}

fn row(client: &Client, config: &CassandraConfig, topic: &str) -> (StatePartition, String) {
    (
        StatePartition::new(client, config, format!("/{}", config.lock_table)),
        format!("{}/{topic}", config.group),
    )
}
