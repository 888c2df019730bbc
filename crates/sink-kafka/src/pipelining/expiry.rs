//! Models how long a cluster remembers an idempotent producer, and derives limits on the age of
//! records from that.
//!
//! A broker that has forgotten a producer can reorder its batches. Two limits prevent that, with a
//! wide safety margin:
//!
//! - A record is *old* after a quarter of the expiry. No further batch is sent behind it.
//! - A record is *stale* after half of the expiry. The batches that are still in flight behind it
//!   are purged.

const MINUTE_MS: i64 = 60_000;
/// The shortest expiry that allows pipelining. A shorter one leaves too little margin for clock
/// skew, and for the check for stale batches, which runs only periodically.
const MIN_TRUSTED_EXPIRY_MS: i64 = 20 * MINUTE_MS;
/// A longer expiry is treated as this long when the age limits are derived. A long value cannot be
/// relied on: it may be Kafka's default, which the sink has merely assumed, or an operator may
/// lower the setting while the relay runs.
const MAX_TRUSTED_EXPIRY_MS: i64 = 120 * MINUTE_MS;

/// What the sink knows about when the cluster forgets a producer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProducerExpiry {
    /// Neither a broker nor the configuration has provided the expiry yet.
    #[default]
    Unknown,
    /// A producer is forgotten once the timestamp of its last record is this old.
    AfterMs(i64),
    /// A producer can be forgotten at any time. This is assumed on Redpanda, and on any cluster
    /// that appears to have lost a batch.
    Unpredictable,
}

impl ProducerExpiry {
    pub const KAFKA_DEFAULT: Self = Self::AfterMs(24 * 60 * MINUTE_MS);

    /// Returns the shorter of two expiries, where `Unpredictable` counts as the shortest. An
    /// `Unknown` one is ignored.
    pub fn merge(self, other: Self) -> Self {
        match (self, other) {
            (Self::Unknown, known) | (known, Self::Unknown) => known,
            (Self::AfterMs(first), Self::AfterMs(second)) => Self::AfterMs(first.min(second)),
            (Self::Unpredictable, _) | (_, Self::Unpredictable) => Self::Unpredictable,
        }
    }

    /// Whether a partition can ever have several batches in flight.
    pub fn allows_pipelining(self) -> bool {
        self.trusted_ms().is_some()
    }

    /// Whether no batch may be sent behind a record of this age.
    pub(super) fn is_old(self, age_ms: i64) -> bool {
        self.trusted_ms().is_none_or(|expiry_ms| age_ms > expiry_ms / 4)
    }

    /// Whether the batches that are already in flight behind a record of this age must be purged.
    pub(super) fn is_stale(self, age_ms: i64) -> bool {
        self.trusted_ms().is_none_or(|expiry_ms| age_ms > expiry_ms / 2)
    }

    /// Returns the capped expiry, or `None` if it is unknown, unpredictable or too short to allow
    /// pipelining.
    fn trusted_ms(self) -> Option<i64> {
        let Self::AfterMs(expiry_ms) = self else { return None };
        (expiry_ms >= MIN_TRUSTED_EXPIRY_MS).then_some(expiry_ms.min(MAX_TRUSTED_EXPIRY_MS))
    }
}
