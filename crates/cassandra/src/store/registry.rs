//! Registers the consumer groups of a Cassandra outbox table, and where each began to read its
//! topics.
//!
//! `init` adds a group and `drop` removes it. Relays find their state
//! through the registry, and retention learns from it which groups it must wait for.

use std::collections::BTreeMap;

use pgoutbox_config::CassandraConfig;
use pgoutbox_primitives::advice::{DROP, INIT};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

use super::table::StatePartition;
use crate::client::Client;
use crate::offset::{Cursor, Offset};

/// The version of the stored state that this release writes, and the newest that it reads.
const STATE_FORMAT_VERSION: u32 = 1;

// These are the values of the state table's `kind` column for the registry's rows.
const GROUP_KIND: &str = "group";
const TOPIC_KIND: &str = "topic";
/// A row of this kind has the time up to which retention has deleted a topic's rows.
const CLEANED_KIND: &str = "cleaned";

#[derive(Clone, Debug)]
pub struct Registry {
    /// The partition of `pgoutbox_state` that is named after the outbox table.
    partition: StatePartition,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerGroup {
    pub name: String,
    /// The number of shards.
    pub shards: u32,
    /// The start of each registered topic, by name.
    pub topics: BTreeMap<String, TopicStart>,
    /// A random ID that is part of the keys of the group's state, so that a new group inherits
    /// nothing from a dropped one.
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
pub struct TopicStart {
    /// The point at which the first scan begins.
    pub cursor: Cursor,
    /// The layout when the topic was registered, so that a relay can detect a change.
    pub layout: String,
    /// The floor of each partition, by partition number.
    pub floors: BTreeMap<u32, Offset>,
}

impl Registry {
    pub fn new(client: &Client, config: &CassandraConfig) -> Self {
        Self { partition: StatePartition::new(client, config, config.table.clone()) }
    }

    /// Reads all groups with their topics. Fails if a group is stored in an unknown format.
    pub async fn groups(&self) -> Result<Vec<ConsumerGroup>, Failure> {
        let stored = self.partition.list(GROUP_KIND).await?;
        let topics = self.partition.list::<TopicStart>(TOPIC_KIND).await?;
        let group = |(name, StoredGroup { format, shards, generation }): (String, StoredGroup)| {
            if format > STATE_FORMAT_VERSION || shards == 0 {
                return Err(Failure::definite(format!(
                    "group `{name}` has the unknown state format {format}"
                ))
                .fix("run the pgoutbox version that wrote it, or a later one"));
            }
            // A topic's row is named "<generation>/<topic>", so the prefix selects this group's
            // topics.
            let prefix = format!("{generation}/");
            let group_topics = topics.iter().filter_map(|(key, start)| {
                Some((key.strip_prefix(&prefix)?.to_owned(), start.clone()))
            });
            Ok(ConsumerGroup { name, shards, topics: group_topics.collect(), generation })
        };
        stored.into_iter().map(group).collect()
    }

    #[boxed]
    pub async fn group(&self, name: &str) -> Result<Option<ConsumerGroup>, Failure> {
        Ok(self.groups().await?.into_iter().find(|group| group.name == name))
    }

    /// Reads the configured group. Fails unless it exists and has the configured number of shards.
    #[boxed]
    pub async fn require_group(&self, config: &CassandraConfig) -> Result<ConsumerGroup, Failure> {
        let group =
            self.group(&config.group).await?.ok_or_else(|| missing_state_failure(&config.group))?;
        if group.shards == config.shard().count {
            return Ok(group);
        }
        let ConsumerGroup { name, shards, .. } = group;
        Err(Failure::fixable(format!("group `{name}` has {shards} shards, but the configuration has {}", config.shard().count))
            .fix(format!(
                "set `source.cassandra.shard.of` to {shards}; to change the count, stop all its relays, then run \
                 `{DROP}` and `{INIT}`"
            )))
    }

    /// Registers the configured group unless it exists. Returns whether it is new.
    pub async fn add_group(&self, config: &CassandraConfig) -> Result<bool, Failure> {
        let generation = format!("{:016x}", rand::random::<u64>());
        let group =
            StoredGroup { format: STATE_FORMAT_VERSION, shards: config.shard().count, generation };
        // Expecting `None` writes the row only if it is missing.
        self.partition.compare_and_set(GROUP_KIND, &config.group, None, &group).await
    }

    /// Registers a topic for the group. A topic that is already registered keeps its start.
    #[boxed]
    pub async fn add_topic(
        &self,
        group: &ConsumerGroup,
        topic: &str,
        start: &TopicStart,
    ) -> Result<(), Failure> {
        // Expecting `None` writes the row only if it is missing.
        let expected_start = None;
        self.partition
            .compare_and_set(TOPIC_KIND, &group.topic_key(topic), expected_start, start)
            .await
            .map(drop)
    }

    pub async fn remove_topic(&self, group: &ConsumerGroup, topic: &str) -> Result<(), Failure> {
        self.partition.remove(TOPIC_KIND, &group.topic_key(topic)).await
    }

    pub async fn remove_group(&self, group: &ConsumerGroup) -> Result<(), Failure> {
        // The group is removed first, because a relay that found it without its topics would
        // register them again.
        self.partition.remove(GROUP_KIND, &group.name).await?;
        for topic in group.topics.keys() {
            self.remove_topic(group, topic).await?;
        }
        Ok(())
    }

    /// Returns the time before which retention may have deleted the topic's rows, or `None` if it
    /// has deleted none.
    #[boxed]
    pub async fn cleaned_before(&self, topic: &str) -> Result<Option<Timestamp>, Failure> {
        self.partition.get(CLEANED_KIND, topic).await
    }

    /// Advances [`Self::cleaned_before`] to `time`, unless it is already later. Retries after a
    /// concurrent change.
    pub async fn advance_cleaned_before(
        &self,
        topic: &str,
        time: Timestamp,
    ) -> Result<(), Failure> {
        loop {
            let old = self.cleaned_before(topic).await?;
            let is_up_to_date = old.is_some_and(|stored| stored >= time);
            if is_up_to_date
                || self.partition.compare_and_set(CLEANED_KIND, topic, old.as_ref(), &time).await?
            {
                return Ok(());
            }
        }
    }

    /// Returns the partition of the state table that belongs to the relay of one shard.
    pub fn relay_state(&self, group: &ConsumerGroup, shard: u32) -> StatePartition {
        let key = format!("{}/{}/{}/{shard}", self.partition.key, group.name, group.generation);
        StatePartition { key, ..self.partition.clone() }
    }

    /// Returns the state partitions of all the group's relays, in shard order.
    pub fn relay_states(&self, group: &ConsumerGroup) -> Vec<StatePartition> {
        (0..group.shards).map(|shard| self.relay_state(group, shard)).collect()
    }
}

impl ConsumerGroup {
    fn topic_key(&self, topic: &str) -> String {
        format!("{}/{topic}", self.generation)
    }
}

impl TopicStart {
    /// Returns the offset up to which the group does not read the partition's rows.
    pub fn floor(&self, partition: u32) -> Offset {
        self.floors.get(&partition).copied().unwrap_or(Offset::MIN)
    }

    /// Pairs each partition number with its floor.
    pub fn partition_floors(
        &self,
        partitions: impl IntoIterator<Item = u32>,
    ) -> Vec<(u32, Offset)> {
        partitions.into_iter().map(|partition| (partition, self.floor(partition))).collect()
    }
}

/// Returns the failure for a group that `init` has not set up.
pub fn missing_state_failure(group: &str) -> Failure {
    Failure::fixable(format!("group `{group}` has no relay state")).fix(format!("`{INIT}`"))
}
