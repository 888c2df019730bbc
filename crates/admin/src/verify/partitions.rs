//! Tracks the Kafka partitions that `pgoutbox verify` reads, and which of their records Kafka may
//! have removed.
//!
//! With the partition index, an event in memory can refer to its sink, topic and partition with one
//! number.
//!
//! A partition's *deletion cutoff*, `deleted_until_ms`, is the time up to which Kafka's retention
//! may have deleted records. An event from before the cutoff is not reported as missing. The cutoff
//! is `None` if no record of the compared period was deleted.

use std::collections::HashMap;
use std::sync::Arc;

use pgoutbox_sink_kafka::log::{PartitionSpan, TopicLogs};

use super::compared::PartitionRetention;

/// The provisional cutoff of a partition that has lost records. The timestamp of its oldest
/// remaining record replaces it.
const ALL_MAY_BE_DELETED: i64 = i64::MAX;

/// A topic of one sink.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ComparedTopic {
    /// The sink's index in the configuration.
    pub(super) sink: usize,
    pub(super) name: Arc<str>,
}

/// The partitions of all compared topics.
#[derive(Debug, Default)]
pub(super) struct PartitionTable {
    /// The index of each topic's first partition, and its partition count.
    topics: HashMap<ComparedTopic, (u32, u32)>,
    /// The topic and the Kafka partition number, by partition index.
    partitions: Vec<(ComparedTopic, u32)>,
    /// Which records retention or compaction may have removed, by partition index.
    pub(super) retentions: Vec<PartitionRetention>,
}

impl PartitionTable {
    /// Returns the partition's index, and registers its topic if that is new. A topic that does not
    /// exist counts as having one partition, and a partition number that is too high stands for
    /// the last one.
    pub(super) fn index_of(
        &mut self,
        topic: &ComparedTopic,
        partition: u32,
        logs: &TopicLogs,
    ) -> u32 {
        let (first, count) = match self.topics.get(topic) {
            Some(known) => *known,
            None => self.add_topic(topic, logs.partitions(&topic.name).max(1)),
        };
        first + partition.min(count - 1)
    }

    /// Registers a topic with `count` partitions. Returns the index of the first, and `count`.
    fn add_topic(&mut self, topic: &ComparedTopic, count: u32) -> (u32, u32) {
        let first = u32::try_from(self.partitions.len()).unwrap_or(u32::MAX);
        self.partitions.extend((0..count).map(|partition| (topic.clone(), partition)));
        self.retentions.resize(self.partitions.len(), PartitionRetention::default());
        self.topics.insert(topic.clone(), (first, count));
        (first, count)
    }

    pub(super) fn topics(&self) -> Vec<ComparedTopic> {
        let mut topics: Vec<_> = self.topics.keys().cloned().collect();
        topics.sort();
        topics
    }

    pub(super) fn contains_topic(&self, topic: &ComparedTopic) -> bool {
        self.topics.contains_key(topic)
    }

    /// Returns the topic and the Kafka partition number for a partition index.
    pub(super) fn topic_and_partition(
        &self,
        partition_index: u32,
    ) -> Option<&(ComparedTopic, u32)> {
        self.partitions.get(partition_index as usize)
    }

    /// Records that a topic keeps only the last record of each key.
    pub(super) fn set_compacted(&mut self, topic: &ComparedTopic) {
        for ((partition_topic, _), retention) in self.partitions.iter().zip(&mut self.retentions) {
            if partition_topic == topic {
                retention.is_compacted = true;
            }
        }
    }

    /// Resets the partition's deletion cutoff before the offsets in `span` are read. If Kafka has
    /// deleted the start of the requested range, any record may be gone until
    /// [`Self::observe_timestamp`] has seen the oldest remaining one.
    pub(super) fn begin_reading(&mut self, partition_index: u32, span: &PartitionSpan) {
        if let Some(retention) = self.retentions.get_mut(partition_index as usize) {
            retention.deleted_until_ms = span.is_truncated.then_some(ALL_MAY_BE_DELETED);
        }
    }

    /// Takes a record's timestamp as the deletion cutoff, if that is still undetermined. Call it in
    /// offset order.
    pub(super) fn observe_timestamp(&mut self, partition_index: u32, timestamp_ms: i64) {
        if let Some(retention) = self.retentions.get_mut(partition_index as usize)
            && retention.deleted_until_ms == Some(ALL_MAY_BE_DELETED)
        {
            retention.deleted_until_ms = Some(timestamp_ms);
        }
    }
}
