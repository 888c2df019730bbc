//! The topics that are compared, and what their partitions still have.

use std::collections::HashMap;
use std::sync::Arc;

use super::compared::PartitionRest;
use crate::sink::kafka::log::{PartitionSpan, TopicLogs};

/// A topic of one sink.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ComparedTopic {
    pub(super) sink: usize,
    pub(super) name: Arc<str>,
}

/// All partitions of these topics, numbered.
#[derive(Debug, Default)]
pub(super) struct PartitionTable {
    /// The number of each topic's first partition, and how many it has.
    topics: HashMap<ComparedTopic, (u32, u32)>,
    partitions: Vec<(ComparedTopic, u32)>,
    pub(super) kept: Vec<PartitionRest>,
}

impl PartitionTable {
    /// The number of a partition; a topic that does not exist has one all the same.
    pub(super) fn lane(&mut self, topic: &ComparedTopic, partition: u32, logs: &TopicLogs) -> u32 {
        let (first, count) = match self.topics.get(topic) {
            Some(known) => *known,
            None => self.add(topic, logs.partitions(&topic.name).max(1)),
        };
        first + partition.min(count - 1)
    }

    fn add(&mut self, topic: &ComparedTopic, count: u32) -> (u32, u32) {
        let first = u32::try_from(self.partitions.len()).unwrap_or(u32::MAX);
        self.partitions.extend((0..count).map(|partition| (topic.clone(), partition)));
        self.kept.resize(self.partitions.len(), PartitionRest::default());
        self.topics.insert(topic.clone(), (first, count));
        (first, count)
    }

    pub(super) fn topics(&self) -> Vec<ComparedTopic> {
        let mut topics: Vec<_> = self.topics.keys().cloned().collect();
        topics.sort();
        topics
    }

    pub(super) fn has(&self, topic: &ComparedTopic) -> bool {
        self.topics.contains_key(topic)
    }

    pub(super) fn at(&self, lane: u32) -> Option<&(ComparedTopic, u32)> {
        self.partitions.get(lane as usize)
    }

    /// Notes that a topic keeps only the last record of each key.
    pub(super) fn compact(&mut self, topic: &ComparedTopic) {
        for ((its, _), kept) in self.partitions.iter().zip(&mut self.kept) {
            kept.is_compacted |= its == topic;
        }
    }

    /// Of a partition whose beginning was deleted, nothing is known up to its first record that is left.
    pub(super) fn begin(&mut self, lane: u32, span: &PartitionSpan) {
        if let Some(kept) = self.kept.get_mut(lane as usize) {
            kept.deleted_until = span.is_cut.then_some(i64::MAX);
        }
    }

    /// Notes the time of a partition's record, the first ones first.
    pub(super) fn hear(&mut self, lane: u32, time: i64) {
        if let Some(kept) = self.kept.get_mut(lane as usize)
            && kept.deleted_until == Some(i64::MAX)
        {
            kept.deleted_until = Some(time);
        }
    }
}
