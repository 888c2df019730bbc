//! Reads the two topic settings that limit the size of a batch, and computes the values to raise
//! them to.
//!
//! The sink uses them to reject oversized events locally, and to name the right setting in the fix
//! for such an event.

use super::settings::{TopicSettings, number};

pub const MAX_MESSAGE_BYTES: &str = "max.message.bytes";
/// A batch must fit into one log segment. The broker answers `RECORD_LIST_TOO_LARGE` if it does
/// not.
pub const SEGMENT_BYTES: &str = "segment.bytes";

/// Kafka 4 accepts no smaller `segment.bytes`.
const MIN_SEGMENT_BYTES: usize = 1 << 20;

/// A topic's `max.message.bytes` and `segment.bytes`. Each is `None` if it could not be read.
/// Kafka rejects a batch that exceeds either of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SizeSettings {
    message: Option<u32>,
    segment: Option<u32>,
}

impl SizeSettings {
    /// Extracts the two limits from a topic's configuration.
    pub fn of(settings: &TopicSettings) -> Self {
        Self {
            message: number(settings, MAX_MESSAGE_BYTES),
            segment: number(settings, SEGMENT_BYTES),
        }
    }

    /// Returns the name and value of the lowest setting, which is the topic's effective limit. That
    /// limit counts as unknown (`None`) without `max.message.bytes`, because `segment.bytes` is
    /// normally far higher.
    pub fn lowest(self) -> Option<(&'static str, u32)> {
        match self.message {
            Some(_) => self.known().min_by_key(|(_, limit)| *limit),
            None => None,
        }
    }

    /// Returns the names of the settings that reject a batch of `size` bytes.
    pub fn exceeded_by(self, size: usize) -> Vec<&'static str> {
        self.known().filter(|(_, limit)| size > *limit as usize).map(|(name, _)| name).collect()
    }

    /// Returns the name and value of each setting that could be read.
    fn known(self) -> impl Iterator<Item = (&'static str, u32)> {
        let both = [(MAX_MESSAGE_BYTES, self.message), (SEGMENT_BYTES, self.segment)];
        both.into_iter().filter_map(|(name, limit)| Some((name, limit?)))
    }
}

/// Returns the size limit that a topic needs for records whose key and value have `size` bytes
/// together.
pub(super) fn required_size_limit(size: usize) -> usize {
    // Add an eighth and 1 KiB as a margin, which is much more than Kafka's framing adds to a
    // record.
    size + size / 8 + 1024
}

/// Returns the argument of `kafka-configs.sh --add-config` that raises the settings `names` enough
/// for records whose key and value have `size` bytes together.
pub fn raise_limits_argument(names: &[&str], size: usize) -> String {
    let limit = required_size_limit(size);
    let setting = |name: &&str| match *name {
        SEGMENT_BYTES => format!("{name}={}", limit.max(MIN_SEGMENT_BYTES)),
        _ => format!("{name}={limit}"),
    };
    names.iter().map(setting).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
impl SizeSettings {
    pub(super) fn new(message: Option<u32>, segment: Option<u32>) -> Self {
        Self { message, segment }
    }
}
