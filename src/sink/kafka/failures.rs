//! Finds the cause of a producer's failed deliveries. The producer must have been purged, so that
//! the list of failures is complete.
//!
//! All events of a rejected batch fail with the same code, and those queued behind it are reported
//! as purged. If a partition has exactly one rejected event, that event is therefore the culprit.
//! If it has several, they are suspects.

use std::collections::BTreeMap;

use rdkafka::error::RDKafkaErrorCode as Code;

use super::{partition, size};
use crate::sink::{DeliveryId, Lane};

/// One delivery that was reported as failed.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedDelivery {
    pub(super) id: DeliveryId,
    pub(super) lane: Lane,
    pub(super) code: Code,
    /// The size in bytes of a batch that holds only this event.
    pub(super) size: usize,
    pub(super) has_key: bool,
    /// Whether the event was transmitted, and the broker did not reject it.
    pub(super) may_be_written: bool,
}

impl FailedDelivery {
    /// Returns the index of the event's topic in the sink's list of topics.
    pub(super) fn topic(&self) -> u32 {
        let (topic_index, _partition) = partition::topic_and_partition(self.lane);
        topic_index
    }

    /// Whether the error suggests that a compacted topic rejected the event for its null key. Kafka
    /// answers `INVALID_RECORD`, or before version 2.4 `CORRUPT_MESSAGE`, which the `rdkafka`
    /// crate calls `InvalidMessage`.
    pub(super) fn lacks_key(&self) -> bool {
        !self.has_key && matches!(self.code, Code::InvalidRecord | Code::InvalidMessage)
    }
}

/// Whether an event or its batch was rejected for its size.
pub(super) fn is_size_error(code: Code) -> bool {
    matches!(code, Code::MessageSizeTooLarge | Code::MessageBatchTooLarge)
}

/// The events of rejected batches, each with its lane.
pub(super) type Suspects = BTreeMap<DeliveryId, Lane>;

/// Removes the acknowledged event `id` from the suspects, together with the earlier suspects of its
/// lane.
///
/// A lane is sent in order, so an earlier suspect that still has no outcome was not sent again: the
/// relay holds it behind a rejected event of the same key. The search for the culprit would wait
/// for it in vain.
pub(super) fn clear_suspects_up_to(suspects: &mut Suspects, id: DeliveryId, lane: Lane) {
    suspects.retain(|suspect, suspect_lane| *suspect > id || *suspect_lane != lane);
}

/// The causes of a producer's failures. Topics are identified by their index in the sink's list of
/// topics.
#[derive(Debug, Default)]
pub(super) struct Diagnosis {
    /// The events that were rejected individually.
    pub(super) culprits: Vec<FailedDelivery>,
    /// The events of batches that were rejected as a whole.
    pub(super) suspects: Suspects,
    /// The topics that reported a size error, each with the size in bytes of its largest rejected
    /// batch of several events. The size is 0 if only single events were rejected.
    pub(super) too_large: BTreeMap<u32, usize>,
    /// The topics that reject all writes, each with its error code.
    pub(super) closed_topics: BTreeMap<u32, Code>,
    /// The code of a failure that neither an event nor a topic has caused.
    pub(super) unexplained: Option<Code>,
    /// The error codes for the sink to count in the metrics. Those of culprits are left out,
    /// because the relay counts an error itself when the sink reports an event as rejected.
    pub(super) codes: Vec<Code>,
}

impl Diagnosis {
    /// Attributes each failure of one producer to an event, a batch, a topic, or none of them.
    pub(super) fn of(failures: &[FailedDelivery]) -> Self {
        let mut diagnosis = Self::default();
        let mut rejected_by_lane: BTreeMap<Lane, Vec<FailedDelivery>> = BTreeMap::new();
        for failed in failures {
            match failed.code {
                // The event is not at fault: it was purged, or shared a batch with an invalid
                // record (KIP-467).
                Code::PurgeQueue | Code::PurgeInflight | Code::InvalidDifferentRecord => continue,
                // An event in the batch is a poison event.
                Code::MessageSizeTooLarge
                | Code::MessageBatchTooLarge
                | Code::InvalidMessage
                | Code::InvalidMessageSize
                | Code::InvalidRecord
                | Code::InvalidTimestamp => {
                    rejected_by_lane.entry(failed.lane).or_default().push(*failed);
                    continue;
                }
                // The topic currently rejects all of the sink's writes.
                Code::TopicAuthorizationFailed
                | Code::UnknownTopicOrPartition
                | Code::UnknownTopic
                | Code::UnknownTopicId
                | Code::UnknownPartition
                | Code::InvalidTopic
                | Code::UnsupportedForMessageFormat
                | Code::PolicyViolation => {
                    diagnosis.closed_topics.insert(failed.topic(), failed.code);
                }
                // It is unknown whether the event was written.
                _ => {
                    diagnosis.unexplained.get_or_insert(failed.code);
                }
            }
            diagnosis.codes.push(failed.code);
        }
        for batch in rejected_by_lane.into_values() {
            diagnosis.add_rejected_batch(&batch);
        }
        diagnosis
    }

    /// Records the rejected events of one lane: a single one as a culprit, or several as suspects.
    fn add_rejected_batch(&mut self, batch: &[FailedDelivery]) {
        let mut size = 0;
        if let [only] = batch {
            self.culprits.push(*only);
        } else {
            self.suspects.extend(batch.iter().map(|failed| (failed.id, failed.lane)));
            self.codes.extend(batch.iter().map(|failed| failed.code));
            size = size::batch_of_all(batch.iter().map(|failed| failed.size));
        }
        if let Some(failed) = batch.iter().find(|failed| is_size_error(failed.code)) {
            let largest = self.too_large.entry(failed.topic()).or_default();
            *largest = size.max(*largest);
        }
    }

    /// Adds the new suspects, and removes the culprits. `is_closed` takes a topic's index, and
    /// returns whether that topic rejects all writes. The suspects of such a topic are removed
    /// too, because sending them would reveal nothing.
    ///
    /// The other suspects in a culprit's lane remain, because the batch may have held a second
    /// culprit.
    pub(super) fn update_suspects(&self, suspects: &mut Suspects, is_closed: impl Fn(u32) -> bool) {
        suspects.extend(&self.suspects);
        for culprit in &self.culprits {
            suspects.remove(&culprit.id);
        }
        suspects.retain(|_, lane| {
            let (topic_index, _partition) = partition::topic_and_partition(*lane);
            !is_closed(topic_index)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the failed delivery `id`, of 100 bytes, to a partition of topic 0.
    fn failed(id: u64, partition: u32, code: Code) -> FailedDelivery {
        let id = DeliveryId(id);
        let lane = partition::lane(0, partition);
        FailedDelivery { id, lane, code, size: 100, has_key: true, may_be_written: false }
    }

    #[test]
    fn the_only_rejected_event_of_a_partition_is_the_culprit() {
        let diagnosis = Diagnosis::of(&[
            failed(7, 1, Code::MessageSizeTooLarge),
            failed(9, 1, Code::PurgeQueue),
            failed(8, 1, Code::PurgeInflight),
        ]);
        let ids: Vec<u64> = diagnosis.culprits.iter().map(|failed| failed.id.0).collect();
        assert_eq!(ids, [7]);
        assert!(diagnosis.suspects.is_empty());
    }

    #[test]
    fn several_rejected_events_of_a_partition_are_suspects() {
        let diagnosis = Diagnosis::of(&[
            failed(1, 0, Code::MessageSizeTooLarge),
            failed(2, 0, Code::MessageSizeTooLarge),
            failed(3, 1, Code::InvalidRecord),
        ]);
        assert_eq!(diagnosis.suspects.len(), 2);
        // Each size of 100 bytes includes the batch header of 61 bytes, which the two events share.
        assert_eq!(diagnosis.too_large.get(&0), Some(&139));
        let ids: Vec<u64> = diagnosis.culprits.iter().map(|failed| failed.id.0).collect();
        assert_eq!(ids, [3], "the other partition's batch held one event");
    }

    #[test]
    fn an_invalid_timestamp_blames_the_event_and_not_the_topic() {
        let innocent = failed(2, 0, Code::InvalidDifferentRecord);
        let diagnosis = Diagnosis::of(&[failed(1, 0, Code::InvalidTimestamp), innocent]);
        assert!(diagnosis.culprits.len() == 1 && diagnosis.closed_topics.is_empty());
    }

    #[test]
    fn a_denied_topic_or_format_is_not_the_events_fault() {
        for code in [Code::TopicAuthorizationFailed, Code::UnsupportedForMessageFormat] {
            let diagnosis = Diagnosis::of(&[failed(1, 0, code)]);
            assert!(diagnosis.culprits.is_empty() && diagnosis.unexplained.is_none());
            assert_eq!(diagnosis.closed_topics.len(), 1);
        }
    }

    #[test]
    fn suspects_are_removed_by_a_rejection_an_acknowledgement_or_a_closed_topic() {
        let mut suspects = Suspects::default();
        // Each suspect has a delivery ID, and the topic and partition of its lane.
        let batch = [(1, (0, 0)), (2, (0, 0)), (3, (0, 1)), (4, (1, 0))];
        let lane = |(topic, partition)| partition::lane(topic, partition);
        let rejected =
            batch.map(|(id, topic_partition)| (DeliveryId(id), lane(topic_partition))).into();
        Diagnosis { suspects: rejected, ..Diagnosis::default() }
            .update_suspects(&mut suspects, |_| false);
        let remaining = |suspects: &Suspects| Vec::from_iter(suspects.keys().map(|id| id.0));

        let culprits = vec![failed(1, 0, Code::InvalidRecord)];
        Diagnosis { culprits, ..Diagnosis::default() }.update_suspects(&mut suspects, |_| false);
        assert_eq!(remaining(&suspects), [2, 3, 4]);

        // Event 9 of the same lane is acknowledged. Event 2 was therefore not sent again, but waits
        // outside the lane behind the rejected event 1, and is no longer a suspect. Event 3 is then
        // cleared by its own acknowledgement.
        clear_suspects_up_to(&mut suspects, DeliveryId(9), lane((0, 0)));
        assert_eq!(remaining(&suspects), [3, 4], "the second has left its lane with the first");
        clear_suspects_up_to(&mut suspects, DeliveryId(3), lane((0, 1)));
        assert_eq!(remaining(&suspects), [4]);

        // Closing topic 1 clears the last suspect.
        Diagnosis::default().update_suspects(&mut suspects, |topic| topic == 1);
        assert!(suspects.is_empty());
    }
}
