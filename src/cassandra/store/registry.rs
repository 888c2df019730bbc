//! The consumer groups of an outbox table, and where each began to read its topics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::table::StatePartition;
use crate::cassandra::client::Client;
use crate::cassandra::offset::{Cursor, Offset};
use crate::config::CassandraConfig;
use crate::primitives::advice::{DROP, INIT};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

const FORMAT: u32 = 1;
const GROUP: &str = "group";
const TOPIC: &str = "topic";
const CLEANED: &str = "cleaned";

#[derive(Clone, Debug)]
pub struct Registry {
    rows: StatePartition,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    pub name: String,
    pub shards: u32,
    pub topics: BTreeMap<String, Start>,
    /// Part of its relays' keys, so that nothing of a dropped group counts for a new one.
    generation: String,
}

#[derive(Debug, Deserialize, Serialize)]
struct StoredGroup {
    format: u32,
    shards: u32,
    generation: String,
}

/// Where a group began to read a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Start {
    pub cursor: Cursor,
    /// The partition count and bucket names under which `cursor` was found.
    pub layout: String,
    /// By partition, the offset up to which rows were consumed before, or skipped.
    pub floors: BTreeMap<u32, Offset>,
}

impl Registry {
    pub fn new(client: &Client, config: &CassandraConfig) -> Self {
        Self { rows: StatePartition::new(client, config, config.table.clone()) }
    }

    pub async fn groups(&self) -> Result<Vec<Group>, Failure> {
        let stored = self.rows.list(GROUP).await?;
        let topics = self.rows.list::<Start>(TOPIC).await?;
        let group = |(name, StoredGroup { format, shards, generation }): (String, StoredGroup)| {
            if format > FORMAT || shards == 0 {
                return Err(Failure::definite(format!(
                    "group `{name}` has the unknown state format {format}"
                ))
                .fix("run the pgoutbox version that wrote it, or a later one"));
            }
            let prefix = format!("{generation}/");
            let own = topics.iter().filter_map(|(key, start)| {
                Some((key.strip_prefix(&prefix)?.to_owned(), start.clone()))
            });
            Ok(Group { name, shards, topics: own.collect(), generation })
        };
        stored.into_iter().map(group).collect()
    }

    pub async fn group(&self, name: &str) -> Result<Option<Group>, Failure> {
        Ok(self.groups().await?.into_iter().find(|group| group.name == name))
    }

    /// The configured group, which must have the configured number of shards.
    pub async fn require(&self, config: &CassandraConfig) -> Result<Group, Failure> {
        let group = self.group(&config.group).await?.ok_or_else(|| no_state(&config.group))?;
        if group.shards == config.shard().of {
            return Ok(group);
        }
        let Group { name, shards, .. } = group;
        Err(Failure::fixable(format!("group `{name}` has {shards} shards, but the configuration has {}", config.shard().of))
            .fix(format!(
                "set `source.cassandra.shard.of` to {shards}; to change the count, stop all its relays, then run \
                 `{DROP}` and `{INIT}`"
            )))
    }

    /// Returns whether the group is new.
    pub async fn add_group(&self, config: &CassandraConfig) -> Result<bool, Failure> {
        let generation = format!("{:016x}", rand::random::<u64>());
        let group = StoredGroup { format: FORMAT, shards: config.shard().of, generation };
        self.rows.replace(GROUP, &config.group, None, &group).await
    }

    /// A topic that is registered already keeps its start.
    pub async fn add_topic(
        &self,
        group: &Group,
        topic: &str,
        start: &Start,
    ) -> Result<(), Failure> {
        self.rows.replace(TOPIC, &group.topic_key(topic), None, start).await.map(drop)
    }

    pub async fn remove_topic(&self, group: &Group, topic: &str) -> Result<(), Failure> {
        self.rows.remove(TOPIC, &group.topic_key(topic)).await
    }

    pub async fn remove_group(&self, group: &Group) -> Result<(), Failure> {
        // First: without its topics, a relay of the group would register them again.
        self.rows.remove(GROUP, &group.name).await?;
        for topic in group.topics.keys() {
            self.remove_topic(group, topic).await?;
        }
        Ok(())
    }

    /// Retention may have deleted the topic's rows before this time.
    pub async fn cleaned(&self, topic: &str) -> Result<Option<Timestamp>, Failure> {
        self.rows.get(CLEANED, topic).await
    }

    pub async fn raise_cleaned(&self, topic: &str, time: Timestamp) -> Result<(), Failure> {
        loop {
            let old = self.cleaned(topic).await?;
            if old >= Some(time) || self.rows.replace(CLEANED, topic, old.as_ref(), &time).await? {
                return Ok(());
            }
        }
    }

    /// The state of one of the group's relays.
    pub fn relay(&self, group: &Group, shard: u32) -> StatePartition {
        let key = format!("{}/{}/{}/{shard}", self.rows.key, group.name, group.generation);
        StatePartition { key, ..self.rows.clone() }
    }

    pub fn relays(&self, group: &Group) -> Vec<StatePartition> {
        (0..group.shards).map(|shard| self.relay(group, shard)).collect()
    }
}

impl Group {
    fn topic_key(&self, topic: &str) -> String {
        format!("{}/{topic}", self.generation)
    }
}

impl Start {
    pub fn floor(&self, partition: u32) -> Offset {
        self.floors.get(&partition).copied().unwrap_or(Offset::MIN)
    }

    /// Each partition with its floor.
    pub fn of(&self, partitions: impl IntoIterator<Item = u32>) -> Vec<(u32, Offset)> {
        partitions.into_iter().map(|partition| (partition, self.floor(partition))).collect()
    }
}

pub fn no_state(group: &str) -> Failure {
    Failure::fixable(format!("group `{group}` has no relay state")).fix(format!("`{INIT}`"))
}
