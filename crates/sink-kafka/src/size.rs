//! Computes an event's size as Kafka counts it, and predicts whether its topic will reject it.
//!
//! Whenever a broker rejects an event, the sink must replace its producers, which interrupts all
//! topics. The sink therefore rejects an uncompressed event above the limit itself, without sending
//! it. With compression, only the broker can check the size. After it has rejected an event, others
//! of at least that size are delayed briefly, so that they do not each cause a replacement.
//!
//! Azure Event Hubs also limits the size of a request, and never answers one that exceeds the
//! limit. The partition then stalls. An event is called *large* if its request may exceed that
//! limit.
//!
//! Each topic has a [`SizeLimit`], which the sink consults before it sends an event. All sizes are
//! in bytes, and the caller supplies the time.

use std::time::Duration;

use tokio::time::Instant;

use super::size_settings::{MAX_MESSAGE_BYTES, SizeSettings};

/// The size of a batch's header in record format 2, which idempotence requires.
const BATCH_HEADER_BYTES: usize = 61;

/// How long after a rejection an event of at least that size is assumed to be too large.
const REJECTION_MAX_AGE: Duration = Duration::from_secs(2);

/// How long after a rejection the limit is reread frequently, because an operator may be raising
/// it.
const FREQUENT_REREAD_PERIOD: Duration = Duration::from_secs(60);

/// The largest request that Azure Event Hubs accepts. It closes the connection on a larger one,
/// without an error.
pub(super) const EVENT_HUBS_MAX_REQUEST_BYTES: usize = 1_046_528;

/// An upper bound on the bytes that a produce request adds to its batch.
const REQUEST_OVERHEAD_BYTES: usize = 512;

/// How long a topic gets no [large](is_large) events after a broker has failed to answer one. Each
/// new attempt may stall a partition.
const LARGE_EVENT_BACKOFF: Duration = Duration::from_secs(600);

/// Whether the request for a batch of `size` bytes may exceed [`EVENT_HUBS_MAX_REQUEST_BYTES`].
/// Merged requests stay below that limit, so only a batch that goes out alone can exceed it.
pub(super) fn is_large(size: usize) -> bool {
    size > EVENT_HUBS_MAX_REQUEST_BYTES - REQUEST_OVERHEAD_BYTES
}

/// Returns the size of a batch that holds a single record, which is what the brokers compare with
/// the topic's limit. The arguments are the lengths of the key, the value, and each header's name
/// and value. `None` means null.
pub(super) fn batch_of_one(
    key: Option<usize>,
    value: Option<usize>,
    headers: impl Iterator<Item = (usize, Option<usize>)>,
) -> usize {
    // A null is encoded as the length -1, which takes one byte, like the length 0.
    let length_prefixed =
        |length: Option<usize>| varint_size(length.unwrap_or(0)) + length.unwrap_or(0);
    let mut header_count = 0;
    let mut headers_size = 0;
    for (name, value) in headers {
        header_count += 1;
        headers_size += length_prefixed(Some(name)) + length_prefixed(value);
    }

    // The attributes, the timestamp delta and the offset delta take one byte each.
    let record = 3
        + length_prefixed(key)
        + length_prefixed(value)
        + varint_size(header_count)
        + headers_size;
    BATCH_HEADER_BYTES + varint_size(record) + record
}

/// Returns the size of a batch of several events. Each of `sizes` is a result of [`batch_of_one`].
pub(super) fn batch_of_all(sizes: impl Iterator<Item = usize>) -> usize {
    BATCH_HEADER_BYTES + sizes.map(|size| size.saturating_sub(BATCH_HEADER_BYTES)).sum::<usize>()
}

/// Returns the size of `length` as a zigzag varint, which has seven bits per byte and one sign bit.
fn varint_size(length: usize) -> usize {
    let bits = usize::BITS - length.leading_zeros() + 1;
    bits.div_ceil(7) as usize
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SizeVerdict {
    /// The event is within every known limit.
    Fits,
    /// The topic would reject the event.
    TooLarge,
    /// The topic has just rejected an event that was no larger, but this one may compress better.
    PossiblyTooLarge,
    /// The event [is large](is_large), and a partition recently stalled because no broker answered
    /// such an event.
    MayStall,
}

/// What the sink knows about a topic's size limit.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SizeLimit {
    /// The topic's `max.message.bytes` and `segment.bytes`, if they are readable. A batch must be
    /// within both.
    size_settings: SizeSettings,
    /// The setting that caused the broker's last rejection, according to its error code.
    exceeded_setting: Option<&'static str>,
    /// An estimate of a limit that the settings do not show, because they cannot be read or the
    /// limit is a gateway's. It is derived from the size of a rejected request, and makes the
    /// producers build smaller batches and requests. No event is rejected because of it.
    estimated: Option<u32>,
    /// The size of the smallest event that a broker has rejected under this limit, and the time of
    /// the last rejection.
    smallest_rejected: Option<(usize, Instant)>,
    /// Whether the cached limit may be out of date, so that the broker must decide on the next
    /// event.
    may_be_outdated: bool,
    /// When an event was last rejected for its size, locally or by a broker.
    exceeded_at: Option<Instant>,
    /// When a partition last stalled with a large event in flight, although its metadata showed no
    /// problem.
    large_event_stalled_at: Option<Instant>,
}

impl SizeLimit {
    /// Returns the size of the largest batch that the topic accepts, according to its settings and
    /// the estimate.
    pub(super) fn bytes(&self) -> Option<u32> {
        self.configured().into_iter().chain(self.estimated).min()
    }

    /// Returns the lower of the topic's two settings, or `None` if they could not be read.
    pub(super) fn configured(&self) -> Option<u32> {
        self.size_settings.lowest().map(|(_, limit)| limit)
    }

    /// Returns the names of the settings that an operator must raise for a rejected event of `size`
    /// bytes, and the lowest of their values. If the event exceeds no known setting, this
    /// returns the one that the broker's last rejection blamed, and `None` as the value.
    pub(super) fn settings_to_raise(&self, size: usize) -> (Vec<&'static str>, Option<u32>) {
        let exceeded = self.size_settings.exceeded_by(size);
        if exceeded.is_empty() {
            return (vec![self.exceeded_setting.unwrap_or(MAX_MESSAGE_BYTES)], None);
        }
        (exceeded, self.configured())
    }

    /// Records the topic's settings, unless they could not be read.
    pub(super) fn update_settings(&mut self, size_settings: SizeSettings) {
        let is_read = size_settings.lowest().is_some();
        if !is_read {
            return;
        }
        self.may_be_outdated = false;
        if size_settings != self.size_settings {
            // The estimate and the rejected sizes applied only to the old settings.
            *self = Self {
                size_settings,
                exceeded_at: self.exceeded_at,
                large_event_stalled_at: self.large_event_stalled_at,
                ..Self::default()
            };
        }
    }

    /// Sets the estimate of a limit that the settings do not show.
    pub(super) fn set_estimate(&mut self, size: u32) {
        self.estimated = Some(size);
    }

    /// Handles an operator's request to retry, before which the operator may have raised the limit.
    /// Events that the cached limit would reject are sent to the broker again, and the backoff
    /// for large events ends.
    pub(super) fn on_retry_request(&mut self) {
        // A limit that no event has exceeded is not the reason for the retry, so it stays trusted.
        self.may_be_outdated = self.exceeded_at.is_some();
        self.large_event_stalled_at = None;
    }

    /// Records that an otherwise healthy partition has stalled with a large event in flight, which
    /// starts `LARGE_EVENT_BACKOFF`.
    pub(super) fn on_large_event_stalled(&mut self, now: Instant) {
        self.large_event_stalled_at = Some(now);
    }

    /// Records that a broker has rejected an event on its own, because of
    /// `setting`.
    pub(super) fn on_rejected(&mut self, size: usize, setting: &'static str, now: Instant) {
        self.exceeded_setting = Some(setting);
        self.may_be_outdated = false;
        let smallest = self.smallest_rejected.map_or(size, |(smallest, _)| smallest.min(size));
        self.smallest_rejected = Some((smallest, now));
        self.exceeded_at = Some(now);
    }

    /// Decides whether to send an event whose batch would have `size` bytes, and records the time
    /// if it seems too large.
    pub(super) fn check_event(
        &mut self,
        size: usize,
        is_compressed: bool,
        now: Instant,
    ) -> SizeVerdict {
        let is_above = |limit: u32| usize::try_from(limit).is_ok_and(|limit| size > limit);
        let is_fresh = |at: Instant| now.saturating_duration_since(at) < REJECTION_MAX_AGE;
        let matches_recent_rejection =
            self.smallest_rejected.is_some_and(|(least, at)| size >= least && is_fresh(at));
        let may_stall = is_large(size)
            && self.large_event_stalled_at.is_some_and(|at| now < at + LARGE_EVENT_BACKOFF);
        let exceeds_limit = matches_recent_rejection || self.configured().is_some_and(is_above);
        let trusts_limit = !self.may_be_outdated;

        if trusts_limit && !is_compressed && exceeds_limit {
            self.exceeded_at = Some(now);
            SizeVerdict::TooLarge
        } else if may_stall {
            SizeVerdict::MayStall
        } else if trusts_limit && is_compressed && matches_recent_rejection {
            self.exceeded_at = Some(now);
            SizeVerdict::PossiblyTooLarge
        } else {
            SizeVerdict::Fits
        }
    }

    /// Whether an event was ever rejected for its size, so that each metadata refresh must also
    /// check for a raised limit.
    pub(super) fn was_ever_exceeded(&self) -> bool {
        self.exceeded_at.is_some()
    }

    /// Whether an event was rejected so recently that the limit must be reread frequently.
    pub(super) fn was_recently_exceeded(&self, now: Instant) -> bool {
        self.exceeded_at
            .is_some_and(|at| now.saturating_duration_since(at) < FREQUENT_REREAD_PERIOD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::size_settings::SEGMENT_BYTES;

    const COMPRESSED: bool = true;
    const UNCOMPRESSED: bool = false;

    /// Returns the settings of a topic with this `max.message.bytes`, and an unknown
    /// `segment.bytes`.
    fn max_message_bytes(bytes: u32) -> SizeSettings {
        SizeSettings::new(Some(bytes), None)
    }

    #[test]
    fn a_rejection_names_the_exceeded_settings_or_else_the_one_from_its_error_code() {
        let mut limit = SizeLimit::default();
        let now = Instant::now();
        limit.on_rejected(3000, SEGMENT_BYTES, now);
        assert_eq!(limit.settings_to_raise(3000), (vec![SEGMENT_BYTES], None));

        let message_limit = Some(8000);
        let segment_limit = Some(2000);
        limit.update_settings(SizeSettings::new(message_limit, segment_limit));
        assert_eq!(limit.check_event(3000, UNCOMPRESSED, now), SizeVerdict::TooLarge);
        assert_eq!(limit.settings_to_raise(3000), (vec![SEGMENT_BYTES], Some(2000)));
        assert_eq!(limit.settings_to_raise(9000).0, [MAX_MESSAGE_BYTES, SEGMENT_BYTES]);
    }

    #[test]
    fn the_computed_size_follows_the_record_batch_format() {
        // The terms are the batch header, the record's length, its attributes and deltas, key,
        // value and header count.
        assert_eq!(batch_of_one(None, None, [].into_iter()), 61 + 1 + 3 + 1 + 1 + 1);

        // The terms are the attributes and deltas, key, value, header count and two headers. Each
        // string has a length prefix.
        let headers = [(2, Some(2)), (1, None)];
        let record = 3 + (1 + 1) + (2 + 64) + 1 + (1 + 2 + 1 + 2) + (1 + 1 + 1);
        assert_eq!(batch_of_one(Some(1), Some(64), headers.into_iter()), 61 + 2 + record);

        // A varint of one byte holds lengths up to 63, and one of two bytes up to 8191.
        assert_eq!([0, 63, 64, 8191, 8192].map(varint_size), [1, 1, 2, 2, 3]);
    }

    #[test]
    fn an_uncompressed_event_above_the_limit_is_rejected_locally() {
        let mut limit = SizeLimit::default();
        let now = Instant::now();
        assert_eq!(
            limit.check_event(usize::MAX, UNCOMPRESSED, now),
            SizeVerdict::Fits,
            "nothing is known"
        );
        limit.update_settings(max_message_bytes(2000));
        assert_eq!(limit.check_event(2000, UNCOMPRESSED, now), SizeVerdict::Fits);
        assert!(!limit.was_recently_exceeded(now));
        assert_eq!(limit.check_event(2001, UNCOMPRESSED, now), SizeVerdict::TooLarge);
        assert!(
            limit.was_recently_exceeded(now)
                && !limit.was_recently_exceeded(now + FREQUENT_REREAD_PERIOD)
        );

        // If the settings cannot be read again, the known limit stays in effect.
        let unreadable = SizeSettings::new(None, None);
        limit.update_settings(unreadable);
        assert_eq!(
            limit.check_event(2001, UNCOMPRESSED, now),
            SizeVerdict::TooLarge,
            "it could not be read again"
        );

        // After an operator's retry, the event is sent until the settings have been read again.
        limit.on_retry_request();
        assert_eq!(
            limit.check_event(2001, UNCOMPRESSED, now),
            SizeVerdict::Fits,
            "the broker is asked"
        );
        limit.update_settings(max_message_bytes(2000));
        assert_eq!(limit.check_event(2001, UNCOMPRESSED, now), SizeVerdict::TooLarge);

        limit.update_settings(max_message_bytes(3000));
        assert_eq!(limit.check_event(2001, UNCOMPRESSED, now), SizeVerdict::Fits);
    }

    #[test]
    fn large_events_are_kept_back_for_a_while_after_one_was_not_answered() {
        let mut limit = SizeLimit::default();
        let now = Instant::now();
        assert_eq!(
            limit.check_event(EVENT_HUBS_MAX_REQUEST_BYTES, UNCOMPRESSED, now),
            SizeVerdict::Fits
        );
        limit.on_large_event_stalled(now);
        // The backoff survives new settings, even if their limit allows the event.
        limit.update_settings(max_message_bytes(2_000_000));
        assert_eq!(
            limit.check_event(EVENT_HUBS_MAX_REQUEST_BYTES, UNCOMPRESSED, now),
            SizeVerdict::MayStall
        );
        assert_eq!(limit.check_event(1_000_000, UNCOMPRESSED, now), SizeVerdict::Fits);
        assert_eq!(
            limit.check_event(
                EVENT_HUBS_MAX_REQUEST_BYTES,
                UNCOMPRESSED,
                now + LARGE_EVENT_BACKOFF
            ),
            SizeVerdict::Fits
        );
        limit.on_retry_request();
        assert_eq!(
            limit.check_event(EVENT_HUBS_MAX_REQUEST_BYTES, UNCOMPRESSED, now),
            SizeVerdict::Fits,
            "an operator retries"
        );
    }

    #[test]
    fn a_compressed_event_is_sent_unless_the_broker_has_just_rejected_one_no_larger() {
        let mut limit = SizeLimit::default();
        let now = Instant::now();
        limit.update_settings(max_message_bytes(2000));
        assert_eq!(limit.check_event(9000, COMPRESSED, now), SizeVerdict::Fits);
        limit.on_rejected(9000, MAX_MESSAGE_BYTES, now);
        assert_eq!(limit.check_event(9000, COMPRESSED, now), SizeVerdict::PossiblyTooLarge);
        assert_eq!(limit.check_event(8999, COMPRESSED, now), SizeVerdict::Fits);
        assert_eq!(limit.check_event(9000, COMPRESSED, now + REJECTION_MAX_AGE), SizeVerdict::Fits);

        // Rereading the same limit keeps the record of the rejection, and a new limit discards it.
        limit.update_settings(max_message_bytes(2000));
        assert_eq!(
            limit.check_event(9000, COMPRESSED, now),
            SizeVerdict::PossiblyTooLarge,
            "the limit is the same"
        );
        limit.update_settings(max_message_bytes(10_000));
        assert_eq!(limit.check_event(9000, COMPRESSED, now), SizeVerdict::Fits);
    }
}
