//! A relay in one sentence, and how much of its room the WAL has taken.

use serde::Serialize;

use super::StatusAnswer;
use crate::postgres::monitor::SlotReport;
use crate::primitives::timestamp::Timestamp;
use crate::relay::report::journal::Tone;
use crate::relay::report::state::{RelayStatus, State};

/// What to know first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Headline {
    pub state: &'static str,
    pub tone: Tone,
    pub text: String,
    /// What to type.
    pub fix: Option<String>,
    /// Since when it is in this state.
    pub since: Timestamp,
}

impl Headline {
    /// The worst problem, if there is one.
    pub fn of(status: &StatusAnswer) -> Self {
        let relay = &status.relay;
        let (tone, text, fix) = match (status.problems.first(), &relay.state) {
            (Some(worst), _) => (worst.tone(), worst.cause.clone(), Some(worst.fix.clone())),
            (None, State::Standby { .. }) => (
                Tone::Good,
                format!(
                    "{}; this relay takes over when {} is released",
                    relay.reason(),
                    relay.lock_name()
                ),
                None,
            ),
            (None, _) => (Tone::Good, flow(relay), None),
        };
        Self { state: relay.state.name(), tone, text, fix, since: relay.state_since }
    }
}

fn flow(relay: &RelayStatus) -> String {
    match relay.window_events {
        0 => "all received events are settled".to_owned(),
        _ => "delivering events".to_owned(),
    }
}

/// The WAL that is kept, and how much may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct WalRoom {
    pub kept: u64,
    pub limit: u64,
    /// What sets the limit.
    pub by: &'static str,
}

impl WalRoom {
    /// By the limit that is nearer; `None` if none is known.
    pub fn of(monitor: &SlotReport) -> Option<Self> {
        let slot = monitor.slot.as_ref()?;
        let kept = slot.retained_wal_bytes?;
        let safe = slot.safe_wal_size.map(|safe| u64::try_from(safe).unwrap_or(0));
        let ends = [(safe, "max_slot_wal_keep_size"), (monitor.free_bytes, "the WAL's volume")];
        let known = ends.into_iter().filter_map(|(left, by)| Some((left?, by)));
        let (left, by) = known.min_by_key(|(left, _)| *left)?;
        Some(Self { kept, limit: kept.saturating_add(left), by })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::monitor::SlotFigures;

    #[test]
    fn the_nearer_end_is_the_limit() {
        let slot = |retained, safe| SlotFigures {
            retained_wal_bytes: Some(retained),
            safe_wal_size: safe,
            ..SlotFigures::default()
        };
        let room = |slot, free_bytes| {
            let report = SlotReport { slot: Some(slot), free_bytes, ..SlotReport::default() };
            WalRoom::of(&report).map(|it| (it.kept, it.limit, it.by))
        };
        assert_eq!(room(slot(10, None), None), None);
        assert_eq!(room(slot(10, Some(90)), None), Some((10, 100, "max_slot_wal_keep_size")));
        assert_eq!(room(slot(10, Some(-5)), Some(7)), Some((10, 10, "max_slot_wal_keep_size")));
        assert_eq!(room(slot(10, Some(90)), Some(7)), Some((10, 17, "the WAL's volume")));
    }
}
