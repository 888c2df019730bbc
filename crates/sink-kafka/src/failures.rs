//! Finds the cause of the producers' failed deliveries. The producers must have been purged, so
//! that the list of failures has every batch of a rejected request.
//!
//! All events of a rejected batch fail with the same code, and those queued behind it are reported
//! as purged. Kafka judges each batch by itself, but a gateway may reject a whole merged request
//! because of one of them. The client does not reveal which batches shared a request, so any two
//! partitions that failed may have.
//!
//! A rejected event is therefore the *culprit* only if it is the only one of its partition, and
//! either no other partition failed or requests were not merged. Otherwise it is a *suspect*. In
//! the same way, a topic is not blamed for an error that another topic may have caused.

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_sink::{DeliveryId, Lane};
use rdkafka::error::RDKafkaErrorCode as Code;

use super::{partition, size};

/// The lower bound for the estimate of a size limit that cannot be read.
const MIN_ESTIMATED_LIMIT_BYTES: u32 = 1024;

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

    /// Whether the delivery failed only because its producer was purged or had already failed.
    fn was_cancelled(&self) -> bool {
        matches!(self.code, Code::PurgeQueue | Code::PurgeInflight | Code::Fatal)
    }
}

/// Whether an event or its batch was rejected for its size.
pub(super) fn is_size_error(code: Code) -> bool {
    matches!(code, Code::MessageSizeTooLarge | Code::MessageBatchTooLarge)
}

/// The events that may have caused a rejection, each with its lane.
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

/// What is known about a list of failures, besides their error codes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Circumstances {
    /// Whether the producers could send the batches of several partitions in one request.
    pub(super) merges_requests: bool,
    /// Whether the purge timed out, so that the list may lack some batches of a rejected request.
    pub(super) may_lack_reports: bool,
    /// Whether `POLICY_VIOLATION` means that a quota is exceeded, and not that a topic is at
    /// fault.
    pub(super) is_backpressure: bool,
}

impl Circumstances {
    /// Whether a partition or topic may have failed only because it shared a request with another.
    /// `failed` is the number of partitions, or of topics, that have failed.
    fn may_spread_errors(self, failed: usize) -> bool {
        self.merges_requests && (failed > 1 || self.may_lack_reports)
    }
}

/// The causes of a producer's failures. Topics are identified by their index in the sink's list of
/// topics.
#[derive(Debug, Default)]
pub(super) struct Diagnosis {
    /// The events that were rejected individually.
    pub(super) culprits: Vec<FailedDelivery>,
    /// The events of batches or requests that may have been rejected as a whole.
    pub(super) suspects: Suspects,
    /// The topics that reported a size error.
    pub(super) too_large: BTreeSet<u32>,
    /// The total size in bytes of the batches of suspects that got a size error.
    too_large_bytes: usize,
    /// The size in bytes of the largest event in those batches.
    largest_suspect_bytes: usize,
    /// The topics that reject all writes, each with its error code.
    pub(super) closed_topics: BTreeMap<u32, Code>,
    /// The code of a failure that neither an event nor a topic has caused.
    pub(super) unexplained: Option<Code>,
    /// The error codes for the sink to count in the metrics. Those of culprits are left out,
    /// because the relay counts an error itself when the sink reports an event as rejected.
    pub(super) codes: Vec<Code>,
}

impl Diagnosis {
    /// Attributes each failure to an event, a group of suspects, a topic, or none of them.
    pub(super) fn of(failures: &[FailedDelivery], circumstances: Circumstances) -> Self {
        let uncancelled = failures.iter().filter(|failed| !failed.was_cancelled());
        let failed_lanes = BTreeSet::from_iter(uncancelled.clone().map(|failed| failed.lane));
        let failed_topics = BTreeSet::from_iter(uncancelled.map(FailedDelivery::topic));
        let may_be_other_lane = circumstances.may_spread_errors(failed_lanes.len());
        let may_be_other_topic = circumstances.may_spread_errors(failed_topics.len());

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
                Code::PolicyViolation if circumstances.is_backpressure => {}
                // Only a write shows which topic causes these errors. That differs from a missing
                // topic, which a lookup soon opens again if it was closed by mistake.
                Code::TopicAuthorizationFailed
                | Code::UnsupportedForMessageFormat
                | Code::PolicyViolation
                    if may_be_other_topic =>
                {
                    diagnosis.suspects.insert(failed.id, failed.lane);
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
            let size_errors = batch.iter().filter(|failed| is_size_error(failed.code));
            diagnosis.too_large.extend(size_errors.map(FailedDelivery::topic));
            match batch.as_slice() {
                [only] if !may_be_other_lane => diagnosis.culprits.push(*only),
                _ => diagnosis.add_suspected_batch(&batch),
            }
        }
        diagnosis
    }

    /// Records the rejected events of one lane as suspects.
    fn add_suspected_batch(&mut self, batch: &[FailedDelivery]) {
        self.suspects.extend(batch.iter().map(|failed| (failed.id, failed.lane)));
        self.codes.extend(batch.iter().map(|failed| failed.code));
        if batch.iter().any(|failed| is_size_error(failed.code)) {
            let sizes = batch.iter().map(|failed| failed.size);
            self.largest_suspect_bytes = sizes.clone().fold(self.largest_suspect_bytes, usize::max);
            self.too_large_bytes += size::batch_of_all(sizes);
        }
    }

    /// Estimates an unknown limit on batches or requests at half of what was rejected, so that each
    /// further rejection halves it again. `batch_size` is the failed producers' limit on both, in
    /// bytes. Returns `None` if nothing suggests that a lower one would help.
    pub(super) fn estimate_size_limit(&self, batch_size: u32) -> Option<u32> {
        // An event above `batch_size` explains the rejection, and no batch size makes it smaller.
        let has_oversized_event = self.largest_suspect_bytes > batch_size as usize;
        if self.too_large_bytes == 0 || has_oversized_event {
            return None;
        }
        // The rejected bytes can be those of several requests, but none exceeded `batch_size`.
        let rejected_bytes = u32::try_from(self.too_large_bytes).unwrap_or(u32::MAX);
        let half = rejected_bytes.min(batch_size) / 2;
        Some(half.max(MIN_ESTIMATED_LIMIT_BYTES).min(batch_size))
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

    const MERGED: Circumstances =
        Circumstances { merges_requests: true, may_lack_reports: false, is_backpressure: false };
    const UNMERGED: Circumstances = Circumstances { merges_requests: false, ..MERGED };

    /// Returns the failed delivery `id`, of 100 bytes, to a partition of topic 0.
    fn failed(id: u64, partition: u32, code: Code) -> FailedDelivery {
        let id = DeliveryId(id);
        let lane = partition::lane(0, partition);
        FailedDelivery { id, lane, code, size: 100, has_key: true, may_be_written: false }
    }

    /// Like [`failed`], for the first partition of `topic`.
    fn failed_in_topic(id: u64, topic: u32, code: Code) -> FailedDelivery {
        FailedDelivery { lane: partition::lane(topic, 0), ..failed(id, 0, code) }
    }

    fn culprits(diagnosis: &Diagnosis) -> Vec<u64> {
        diagnosis.culprits.iter().map(|failed| failed.id.0).collect()
    }

    fn suspects(diagnosis: &Diagnosis) -> Vec<u64> {
        diagnosis.suspects.keys().map(|id| id.0).collect()
    }

    #[test]
    fn the_only_rejected_event_is_the_culprit_even_if_others_were_cancelled() {
        let failures = [
            failed(7, 1, Code::MessageSizeTooLarge),
            failed(9, 1, Code::PurgeQueue),
            failed(8, 2, Code::PurgeInflight),
            failed(10, 3, Code::Fatal),
        ];
        let diagnosis = Diagnosis::of(&failures, MERGED);
        assert_eq!((culprits(&diagnosis), suspects(&diagnosis)), (vec![7], vec![]));
    }

    #[test]
    fn a_partitions_only_rejected_event_is_a_suspect_if_it_may_have_shared_a_request() {
        let failures = [
            failed(1, 0, Code::InvalidRecord),
            failed(2, 0, Code::InvalidRecord),
            failed(3, 1, Code::InvalidRecord),
        ];
        let merged = Diagnosis::of(&failures, MERGED);
        assert_eq!((culprits(&merged), suspects(&merged)), (vec![], vec![1, 2, 3]));
        let unmerged = Diagnosis::of(&failures, UNMERGED);
        assert_eq!((culprits(&unmerged), suspects(&unmerged)), (vec![3], vec![1, 2]));
    }

    #[test]
    fn any_error_of_another_partition_makes_a_rejected_event_a_suspect() {
        for code in [Code::InvalidDifferentRecord, Code::PolicyViolation, Code::BadMessage] {
            let failures = [failed(1, 0, Code::InvalidRecord), failed(2, 1, code)];
            let diagnosis = Diagnosis::of(&failures, MERGED);
            assert_eq!((culprits(&diagnosis), suspects(&diagnosis)), (vec![], vec![1]), "{code}");
        }
    }

    #[test]
    fn a_rejection_by_merging_producers_proves_nothing_while_reports_are_missing() {
        let failures = [failed(1, 0, Code::InvalidRecord)];
        let merged = Diagnosis::of(&failures, Circumstances { may_lack_reports: true, ..MERGED });
        assert_eq!((culprits(&merged), suspects(&merged)), (vec![], vec![1]));
        let unmerged = Circumstances { may_lack_reports: true, ..UNMERGED };
        assert_eq!(culprits(&Diagnosis::of(&failures, unmerged)), [1]);
    }

    #[test]
    fn an_invalid_timestamp_blames_the_event_and_not_the_topic() {
        let innocent = failed(2, 0, Code::InvalidDifferentRecord);
        let diagnosis = Diagnosis::of(&[failed(1, 0, Code::InvalidTimestamp), innocent], MERGED);
        assert!(diagnosis.culprits.len() == 1 && diagnosis.closed_topics.is_empty());
    }

    #[test]
    fn a_denied_topic_or_format_is_not_the_events_fault() {
        for code in [Code::TopicAuthorizationFailed, Code::UnsupportedForMessageFormat] {
            let diagnosis = Diagnosis::of(&[failed(1, 0, code), failed(2, 1, code)], MERGED);
            assert!(diagnosis.culprits.is_empty() && diagnosis.unexplained.is_none());
            assert_eq!(diagnosis.closed_topics.len(), 1);
        }
    }

    #[test]
    fn topics_that_may_have_shared_a_denied_request_stay_open() {
        for code in [Code::TopicAuthorizationFailed, Code::PolicyViolation] {
            let failures = [failed_in_topic(1, 0, code), failed_in_topic(2, 1, code)];
            let merged = Diagnosis::of(&failures, MERGED);
            assert_eq!((merged.closed_topics.len(), suspects(&merged)), (0, vec![1, 2]));
            let unmerged = Diagnosis::of(&failures, UNMERGED);
            assert_eq!((unmerged.closed_topics.len(), suspects(&unmerged)), (2, vec![]));
        }
    }

    #[test]
    fn backpressure_blames_nothing() {
        let code = Code::PolicyViolation;
        let failures = [failed_in_topic(1, 0, code), failed_in_topic(2, 1, code)];
        let diagnosis = Diagnosis::of(&failures, Circumstances { is_backpressure: true, ..MERGED });
        assert!(diagnosis.closed_topics.is_empty() && diagnosis.suspects.is_empty());
        assert_eq!((diagnosis.unexplained, diagnosis.codes), (None, vec![code, code]));
    }

    #[test]
    fn a_size_limit_is_estimated_from_the_whole_request() {
        let too_large = |id, partition, size| FailedDelivery {
            size,
            ..failed(id, partition, Code::MessageSizeTooLarge)
        };
        let failures = [too_large(1, 0, 100), too_large(2, 0, 100), too_large(3, 1, 50_001)];
        let diagnosis = Diagnosis::of(&failures, MERGED);
        // Each size includes the batch header of 61 bytes, which the first two events share.
        assert_eq!(diagnosis.estimate_size_limit(1_000_000), Some(25_070));
        assert_eq!(diagnosis.estimate_size_limit(50_100), Some(25_050));
        assert_eq!(diagnosis.estimate_size_limit(25_050), None, "event 3 is the cause");

        let culprit = Diagnosis::of(&[too_large(3, 1, 50_001)], MERGED);
        assert_eq!(culprit.estimate_size_limit(1_000_000), None);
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
