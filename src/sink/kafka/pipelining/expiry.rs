//! How long a cluster is trusted to remember a producer, and the limits on the age of records that follow from it.

const MINUTE_MS: i64 = 60_000;
/// A shorter expiry leaves too little margin for clock skew, and for the driver's check for stale batches, which runs once a minute.
const MIN_TRUSTED_EXPIRY_MS: i64 = 20 * MINUTE_MS;
/// A longer expiry is treated like this one, because it may only be assumed, or be lowered while the relay runs.
const MAX_TRUSTED_EXPIRY_MS: i64 = 120 * MINUTE_MS;

/// What the sink knows about when the cluster forgets a producer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProducerExpiry {
    /// Neither a broker nor the configuration has provided the expiry yet.
    #[default]
    Unknown,
    /// A producer is forgotten once the timestamp of its last record is this old.
    AfterMs(i64),
    /// A producer can be forgotten at any time.
    Unpredictable,
}

impl ProducerExpiry {
    pub const KAFKA_DEFAULT: Self = Self::AfterMs(24 * 60 * MINUTE_MS);

    /// Combines two findings. If they differ, the earlier expiry counts.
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

    /// Whether the batches that are already in flight behind a record of this age must be withdrawn.
    pub(super) fn is_stale(self, age_ms: i64) -> bool {
        self.trusted_ms().is_none_or(|expiry_ms| age_ms > expiry_ms / 2)
    }

    fn trusted_ms(self) -> Option<i64> {
        let Self::AfterMs(expiry_ms) = self else { return None };
        (expiry_ms >= MIN_TRUSTED_EXPIRY_MS).then_some(expiry_ms.min(MAX_TRUSTED_EXPIRY_MS))
    }
}
