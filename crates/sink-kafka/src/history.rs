//! Decides whether a topic has lost acknowledged records, as when it is recreated, or truncated by
//! an unclean leader election.
//!
//! A partition's offsets only grow, and neither retention nor compaction moves its end. Records are
//! therefore lost in these cases:
//!
//! | Offset | Is at or below |
//! |---|---|
//! | That of an acknowledged record | The previous one's |
//! | That of a session's first record | The one in the latest receipt from before the session |
//! | The partition's end, in [`READINGS_TO_CONFIRM`] readings in a row | The last acknowledged one, or the one in that receipt |
//!
//! The second case covers a partition that the relay has refilled before its end could be read.

use std::collections::BTreeMap;
use std::mem;

/// How often a partition must end too early. One reading can come from a former leader that has not
/// heard of its successor yet.
const READINGS_TO_CONFIRM: u8 = 3;

/// What is known of the offsets at which a topic has stored the relay's records.
#[derive(Debug, Default)]
pub(super) struct TopicHistory {
    partitions: BTreeMap<usize, PartitionHistory>,
    has_new_loss: bool,
    has_loss_in_session: bool,
}

#[derive(Debug, Default)]
struct PartitionHistory {
    /// The offset of the last record that this sink has had acknowledged, if that is known.
    last_offset: Option<i64>,
    /// The offset in the latest receipt, until it is compared with the session's first record.
    receipt_offset: Option<i64>,
    first_record: FirstRecord,
    /// An offset that lay beyond the partition's end, and in how many readings in a row.
    shortfall: Option<(i64, u8)>,
}

/// The first record that the current session has sent to a partition.
#[derive(Clone, Copy, Debug)]
enum FirstRecord {
    /// It is not acknowledged yet. The acknowledgements of `earlier` records from other sessions
    /// may come first. Those prove nothing, because they can be older than any receipt.
    Awaited { earlier: u64 },
    /// It has this offset, which is negative if unknown.
    Acknowledged(i64),
}

impl Default for FirstRecord {
    fn default() -> Self {
        Self::Awaited { earlier: 0 }
    }
}

impl TopicHistory {
    /// Begins a session of the relay. `in_flight` has the number of unacknowledged records of each
    /// partition.
    pub(super) fn begin_session(&mut self, in_flight: impl IntoIterator<Item = u64>) {
        self.has_loss_in_session = false;
        for (partition, earlier) in in_flight.into_iter().enumerate() {
            let history = self.partitions.entry(partition).or_default();
            history.first_record = FirstRecord::Awaited { earlier };
        }
    }

    /// Records an acknowledgement. `offset` is negative if unknown.
    pub(super) fn on_acknowledged(&mut self, partition: usize, offset: i64) {
        let history = self.partitions.entry(partition).or_default();
        history.first_record = match history.first_record {
            FirstRecord::Awaited { earlier: 0 } => FirstRecord::Acknowledged(offset),
            FirstRecord::Awaited { earlier } => FirstRecord::Awaited { earlier: earlier - 1 },
            acknowledged @ FirstRecord::Acknowledged(_) => acknowledged,
        };
        let has_reused_receipt = history.compare_receipt();
        if has_reused_receipt || is_reused(offset, history.last_offset) {
            self.on_loss();
        }
        self.partitions.entry(partition).or_default().last_offset = (offset >= 0).then_some(offset);
    }

    /// Records the offset in the partition's latest receipt from before the current session.
    pub(super) fn on_receipt(&mut self, partition: usize, offset: i64) {
        let history = self.partitions.entry(partition).or_default();
        history.receipt_offset = Some(offset);
        let has_reused_receipt = history.compare_receipt();
        if has_reused_receipt {
            self.on_loss();
        }
    }

    /// Returns the partitions that are known to have had a record, each with the last such offset.
    pub(super) fn expected_offsets(&self) -> Vec<(usize, i64)> {
        let partitions = self.partitions.iter();
        partitions.filter_map(|(id, history)| Some((*id, history.expected_offset()?))).collect()
    }

    /// Records a reading of the partition's `end`, which is the offset of its next record.
    /// `expected` must come from [`Self::expected_offsets`] before that reading began. Returns
    /// whether a loss is suspected, and awaits further readings.
    pub(super) fn on_end_read(&mut self, partition: usize, expected: i64, end: i64) -> bool {
        let Some(history) = self.partitions.get_mut(&partition) else { return false };
        // An acknowledgement during the reading is the newer evidence.
        if end > expected || history.expected_offset() != Some(expected) {
            history.shortfall = None;
            return false;
        }

        let readings = match history.shortfall {
            Some((offset, readings)) if offset == expected => readings + 1,
            _ => 1,
        };
        if readings < READINGS_TO_CONFIRM {
            history.shortfall = Some((expected, readings));
            return true;
        }
        self.on_loss();
        false
    }

    /// Records that the topic has lost records. The offsets of all partitions are forgotten, so
    /// that one cause counts once.
    pub(super) fn on_loss(&mut self) {
        self.has_new_loss = true;
        self.has_loss_in_session = true;
        for history in self.partitions.values_mut() {
            *history = PartitionHistory {
                first_record: history.first_record,
                ..PartitionHistory::default()
            };
        }
    }

    /// Returns whether a loss was found since the session began.
    pub(super) fn has_loss_in_session(&self) -> bool {
        self.has_loss_in_session
    }

    /// Whether a loss awaits [`Self::take_new_loss`].
    pub(super) fn has_new_loss(&self) -> bool {
        self.has_new_loss
    }

    /// Returns whether a loss was found since the last call.
    pub(super) fn take_new_loss(&mut self) -> bool {
        mem::take(&mut self.has_new_loss)
    }
}

impl PartitionHistory {
    fn expected_offset(&self) -> Option<i64> {
        self.last_offset.max(self.receipt_offset)
    }

    /// Uses the receipt up once the session's first record is acknowledged. Returns whether that
    /// record has reused an offset.
    fn compare_receipt(&mut self) -> bool {
        let FirstRecord::Acknowledged(first) = self.first_record else { return false };
        is_reused(first, self.receipt_offset.take())
    }
}

/// Whether a record's `offset`, which is negative if unknown, fails to follow an `earlier`
/// record's.
fn is_reused(offset: i64, earlier: Option<i64>) -> bool {
    earlier.is_some_and(|earlier| (0..=earlier).contains(&offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives partition 0 these readings of its end, and returns whether they showed a loss.
    fn is_lost_after_readings(history: &mut TopicHistory, ends: &[i64]) -> bool {
        for end in ends {
            for (partition, expected) in history.expected_offsets() {
                history.on_end_read(partition, expected, *end);
            }
        }
        history.take_new_loss()
    }

    #[test]
    fn a_reused_offset_shows_a_recreated_topic_once() {
        let mut history = TopicHistory::default();
        // Each pair is a partition and an offset. If a batch's offset is unknown, librdkafka
        // reports its records at -1, 0 and so on, so the third and fourth pairs prove
        // nothing. Only the drop from 10 to 0 shows a recreation. The later
        // drop of partition 1, from 3 to 0, has the same cause, and must not be reported again.
        let acknowledged = [(0, 7), (1, 3), (0, -1), (0, 0), (0, 10), (0, 0), (1, 0), (0, 1)];
        let was_recreated = acknowledged.map(|(partition, offset)| {
            history.on_acknowledged(partition, offset);
            history.take_new_loss()
        });
        assert_eq!(was_recreated, [false, false, false, false, false, true, false, false]);
    }

    #[test]
    fn a_loss_is_remembered_until_the_next_session() {
        let mut history = TopicHistory::default();
        history.on_loss();
        assert!(history.take_new_loss() && history.has_loss_in_session());
        history.begin_session([]);
        assert!(!history.has_loss_in_session());
    }

    #[test]
    fn the_loss_of_only_the_last_record_is_found_once() {
        let mut history = TopicHistory::default();
        history.on_receipt(0, 9);
        assert!(!is_lost_after_readings(&mut history, &[10, 10, 10]));
        assert!(is_lost_after_readings(&mut history, &[9, 9, 9]));
        assert!(!is_lost_after_readings(&mut history, &[9, 9, 9]));
    }

    #[test]
    fn stale_readings_between_current_ones_are_no_loss() {
        let mut history = TopicHistory::default();
        history.on_acknowledged(0, 9);
        assert!(!is_lost_after_readings(&mut history, &[5, 5, 10, 5, 5]));
        // The real leader still acknowledges records, so the count starts again.
        history.on_acknowledged(0, 10);
        assert!(!is_lost_after_readings(&mut history, &[5, 5]));
    }

    #[test]
    fn a_reading_is_ignored_if_a_record_was_acknowledged_meanwhile() {
        let mut history = TopicHistory::default();
        history.on_acknowledged(0, 9);
        assert!(!is_lost_after_readings(&mut history, &[5, 5]));
        history.on_acknowledged(0, 10);
        assert!(!history.on_end_read(0, 9, 5));
        assert!(!history.take_new_loss());
    }

    #[test]
    fn a_partition_that_is_refilled_before_its_receipt_is_read_shows_the_loss() {
        for (first_offset, is_lost) in [(0, true), (9, true), (10, false)] {
            let mut history = TopicHistory::default();
            for offset in first_offset..20 {
                history.on_acknowledged(0, offset);
            }
            history.on_receipt(0, 9);
            assert_eq!(history.take_new_loss(), is_lost, "{first_offset}");
        }
    }

    #[test]
    fn the_receipts_of_another_instance_are_not_compared_with_earlier_sessions() {
        let mut history = TopicHistory::default();
        history.on_acknowledged(0, 3);
        // One record is still in flight, and another instance has written up to offset 9 since.
        history.begin_session([1]);
        history.on_receipt(0, 9);
        history.on_acknowledged(0, 4);
        history.on_acknowledged(0, 10);
        assert!(!history.take_new_loss());
    }
}
