//! Maps keys to partitions as Kafka's Java client does, and converts between partitions and lanes.
//!
//! Java's default partitioner hashes over *all* partitions, with or without a leader, so a key's
//! partition does not depend on which brokers are up. The Kafka sink computes the partition itself,
//! instead of leaving that to librdkafka, so that an event's lane is known before the event is
//! sent.
//!
//! A lane's upper 32 bits are the topic's index in the sink's list of topics, and its lower 32 bits
//! are the partition.

use pgoutbox_sink::Lane;

/// The placeholder for the partition number while a topic's partition count is unknown.
const UNKNOWN_PARTITION: u32 = u32::MAX;

/// Returns the partition of `key`, as Java's `DefaultPartitioner` computes it:
/// `toPositive(murmur2(key)) % partition_count`.
pub(super) fn of_key(key: &[u8], partition_count: u32) -> u32 {
    (murmur2(key) & 0x7fff_ffff) % partition_count.max(1)
}

pub(super) fn lane(topic_index: u32, partition: u32) -> Lane {
    Lane((u64::from(topic_index) << 32) | u64::from(partition))
}

/// Returns the topic's waiting lane, from which nothing is sent.
pub(super) fn waiting_lane(topic_index: u32) -> Lane {
    lane(topic_index, UNKNOWN_PARTITION)
}

/// Splits a lane into the topic's index and the partition number.
pub(super) fn topic_and_partition(Lane(lane): Lane) -> (u32, u32) {
    #[expect(clippy::cast_possible_truncation, reason = "each is a half")]
    ((lane >> 32) as u32, lane as u32)
}

/// Computes the 32-bit Murmur2 hash, with the constants and steps of
/// `org.apache.kafka.common.utils.Utils.murmur2`.
fn murmur2(data: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const MULTIPLIER: u32 = 0x5bd1_e995;

    let (words, tail) = data.as_chunks::<4>();
    // A Java array's length is an `int`, so only the low 32 bits of the length are hashed.
    #[expect(clippy::cast_possible_truncation, reason = "as in Java")]
    let mut hash = SEED ^ data.len() as u32;
    for word in words {
        let mut mixed = u32::from_le_bytes(*word).wrapping_mul(MULTIPLIER);
        mixed ^= mixed >> 24;
        hash = hash.wrapping_mul(MULTIPLIER) ^ mixed.wrapping_mul(MULTIPLIER);
    }

    if !tail.is_empty() {
        // Read the last one to three bytes as a little-endian integer.
        let rest = tail.iter().rev().fold(0, |rest, byte| (rest << 8) | u32::from(*byte));
        hash = (hash ^ rest).wrapping_mul(MULTIPLIER);
    }

    hash ^= hash >> 13;
    hash = hash.wrapping_mul(MULTIPLIER);
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_get_the_same_partitions_as_in_the_java_client() {
        // Each key is listed with its partition in topics of 4, 6 and 12 partitions.
        let cases: [(&str, [u32; 3]); 7] = [
            ("ord-1001", [2, 0, 6]),
            ("ord-1002", [0, 2, 8]),
            ("ord-1003", [2, 0, 6]),
            ("cust-7", [1, 1, 1]),
            ("42", [0, 4, 4]),
            ("客-1", [3, 1, 7]),
            ("", [1, 3, 9]),
        ];
        for (key, expected) in cases {
            let found = [4, 6, 12].map(|partitions| of_key(key.as_bytes(), partitions));
            assert_eq!(found, expected, "key {key:?}");
        }
    }

    #[test]
    fn a_lane_splits_into_its_topic_index_and_partition() {
        assert_eq!(topic_and_partition(lane(7, 11)), (7, 11));
        assert_eq!(topic_and_partition(waiting_lane(7)), (7, UNKNOWN_PARTITION));
    }
}
