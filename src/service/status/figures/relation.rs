//! Describes how an alert relates to the problems that can cause it. Each alert metric has one [`Relation`].
//!
//! A *problem* is an entry in the ranked list that `pgoutbox status` shows, such as an unreachable sink. The module
//! `problem::diagnosis` matches a relation against the current problems, to name the cause of a firing alert.

use crate::service::status::ProblemKind as Kind;

/// The effect that most alerts have.
pub(super) const EVENTS_DELAYED: &str = "events are delayed";

/// The possible causes of an alert, and its effect.
pub struct Relation {
    /// The problems under which `status` lists the alert, the most likely first. An alert that threatens the database, such as
    /// WAL growth, names no mere delivery problem here, so that `status` shows it as a problem of its own.
    pub causes: &'static [Kind],
    pub latent: LatentCauses,
    /// What the alert means for delivery, if it is listed as a problem of its own.
    pub effect: &'static str,
}

/// Where an alert's text looks for a cause if none of [`Relation::causes`] is present. These conditions are common on a
/// healthy system, so `status` does not list them.
pub enum LatentCauses {
    None,
    /// Sinks that have begun to fail.
    Sinks,
    /// A standby that the walsender waits for, and then failing sinks.
    StandbyAndSinks,
    /// Every open transaction that holds the slot back.
    Transactions,
    /// Anything that holds the slot back, including the problems that delay events.
    SlotHolders,
    /// Another slot or the WAL archiver, if one of them fills the disk. Otherwise, the causes of `SlotHolders` apply.
    WalHolders,
}

impl Relation {
    /// The relation of alerts about late delivery.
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
            Kind::Throttled,
        ],
        latent: LatentCauses::StandbyAndSinks,
        effect: EVENTS_DELAYED,
    };

    /// The relation of alerts about held or parked events. `CatchUp` means that they are being delivered after a recovery.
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
            Kind::Throttled,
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
