//! Describes how an alert relates to the problems that can cause it. Each alert metric has one
//! [`Relation`].
//!
//! The causes are kinds of [`Problem`](crate::status::Problem), such as an unreachable
//! sink.

use crate::status::ProblemKind as Kind;

/// The effect that most alerts have.
pub(super) const EVENTS_DELAYED: &str = "events are delayed";

/// The possible causes of an alert, and its effect.
pub struct Relation {
    /// The kinds of problem that can cause the alert, the most likely first. `status` lists the
    /// alert under the first of them that is present, or else as a problem of its own.
    ///
    /// An alert that threatens the database, such as WAL growth, must not be hidden under a sink's
    /// outage. Its list therefore leaves out the problems that only affect delivery.
    pub causes: &'static [Kind],
    pub latent: LatentCauses,
    /// What the alert means for delivery, if it is listed as a problem of its own.
    pub effect: &'static str,
}

/// The *latent* causes of an alert: conditions, such as an open transaction, that are too common on
/// a healthy system for `status` to list them. The alert's text names them only if none of
/// [`Relation::causes`] is present.
pub enum LatentCauses {
    None,
    /// Sinks that have begun to fail, or are paused.
    Sinks,
    /// A standby server that the walsender waits for or, less likely, sinks that have begun to
    /// fail.
    StandbyAndSinks,
    /// Every open transaction that holds the slot back.
    Transactions,
    /// Anything that holds the slot back, including the problems that delay events.
    SlotHolders,
    /// Another slot or the WAL archiver, if one of them fills the disk. Otherwise, the causes of
    /// `SlotHolders` apply.
    WalHolders,
}

impl Relation {
    /// The relation of alerts about late delivery. `NotStreaming` means that the relay is starting
    /// or stopping, and `StateUnavailable` that it cannot read or write its stored state.
    pub const DELAY: Self = Self {
        causes: &[
            Kind::SlotLost,
            Kind::Halted,
            Kind::SourceUnreachable,
            Kind::SinkDown,
            Kind::Blocked,
            Kind::NotStreaming,
            Kind::StateUnavailable,
            Kind::Backfill,
            Kind::Stalled,
            Kind::Throttled,
        ],
        latent: LatentCauses::StandbyAndSinks,
        effect: EVENTS_DELAYED,
    };

    /// The relation of alerts about held or parked events. `CatchUp` means that they are being
    /// delivered after a recovery.
    pub const REJECTION: Self = Self {
        causes: &[Kind::Parked, Kind::SinkDown, Kind::Blocked, Kind::Halted, Kind::CatchUp],
        latent: LatentCauses::Sinks,
        effect: EVENTS_DELAYED,
    };

    /// This relation has the causes of `DELAY`, followed by those of `REJECTION`.
    pub const DELAY_OR_REJECTION: Self = Self {
        causes: &[
            Kind::SlotLost,
            Kind::Halted,
            Kind::SourceUnreachable,
            Kind::SinkDown,
            Kind::Blocked,
            Kind::NotStreaming,
            Kind::StateUnavailable,
            Kind::Backfill,
            Kind::Stalled,
            Kind::Throttled,
            Kind::MissingColumn,
            Kind::Parked,
            Kind::CatchUp,
        ],
        latent: LatentCauses::StandbyAndSinks,
        effect: EVENTS_DELAYED,
    };

    /// The relation of alerts about a slot that is lost, or may be lost soon.
    pub const SLOT_LOSS: Self = Self {
        causes: &[Kind::SlotLost],
        latent: LatentCauses::SlotHolders,
        effect: "delivery stops if the slot is lost",
    };

    /// The relation of alerts about WAL that the server cannot recycle.
    pub const WAL_GROWTH: Self = Self {
        causes: &[],
        latent: LatentCauses::SlotHolders,
        effect: "WAL accumulates, and a full disk stops the database",
    };

    /// Creates a relation without latent causes.
    pub const fn new(causes: &'static [Kind], effect: &'static str) -> Self {
        Self { causes, latent: LatentCauses::None, effect }
    }
}
