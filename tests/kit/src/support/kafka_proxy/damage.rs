//! Defines how the tests' Kafka proxy can damage the response to a Produce request for several
//! partitions.
//!
//! The proxy *withholds* the request's last batch from the broker, which writes the others. A
//! client that takes anything in the damaged response for that batch's acknowledgement therefore
//! loses its events.

use rdkafka::types::RDKafkaErrorCode as Code;

use super::produce::{ProduceResponse, TopicPartition};

/// What the client gets in place of the withheld batch's entry.
#[derive(Clone, Copy, Debug)]
pub enum ResponseDamage {
    /// Nothing.
    MissingEntry,
    /// A second copy of another batch's entry.
    RepeatedEntry,
    /// A success for a partition of the same topic that is not in the request.
    UnknownPartition,
    /// A success for the same partition index in a topic that is not in the request.
    UnknownTopic,
    /// A success, but the response ends in the middle of that entry.
    CutShort,
    /// A retriable error, and all entries are in reverse order. Such a response is valid.
    Reversed,
    /// No response at all, and the connection closes.
    ClosedConnection,
}

impl ResponseDamage {
    pub const ALL: [Self; 7] = [
        Self::MissingEntry,
        Self::RepeatedEntry,
        Self::UnknownPartition,
        Self::UnknownTopic,
        Self::CutShort,
        Self::Reversed,
        Self::ClosedConnection,
    ];

    /// Damages and encodes the broker's response to the other batches. Returns `None` if the
    /// connection must close instead.
    pub(super) fn apply(
        self,
        mut response: ProduceResponse,
        withheld: TopicPartition,
    ) -> Option<Vec<u8>> {
        // A broker lists its entries in any order. Sort them as the request has them, so that the
        // entry appended below comes last, where a client that matches entries by position would
        // look for the withheld batch.
        response.sort_entries();
        match self {
            Self::MissingEntry => {}
            Self::RepeatedEntry => {
                let copy = response.entries.last().unwrap().clone();
                response.entries.push(copy);
            }
            Self::UnknownPartition => {
                response.add_entry(TopicPartition { index: i32::MAX, ..withheld }, Code::NoError);
            }
            Self::UnknownTopic => {
                let topic = format!("{}-unknown", withheld.topic);
                response.add_entry(TopicPartition { topic, ..withheld }, Code::NoError);
            }
            Self::CutShort => {
                response.add_entry(withheld, Code::NoError);
                return Some(response.encode_up_to_last_offset());
            }
            Self::Reversed => {
                response.add_entry(withheld, Code::NotLeaderForPartition);
                response.entries.reverse();
            }
            Self::ClosedConnection => return None,
        }
        Some(response.encode())
    }
}
