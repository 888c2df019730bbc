//! Computes two summaries for the web UI: the relay's condition in one sentence, and how close the
//! WAL that its slot retains is to a limit.

use pgoutbox_postgres::monitor::SlotReport;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::journal::Tone;
use pgoutbox_relay::status::state::State;
use serde::Serialize;

use super::{Section, StatusSnapshot};

/// The most important statement about a relay, which the web UI shows at the top.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Headline {
    /// The state's name, except that a relay which has lost its session is `reconnecting`.
    pub state: &'static str,
    pub tone: Tone,
    pub text: String,
    /// The instruction that resolves the problem, or `None` if there is no problem.
    pub fix: Option<String>,
    /// When the relay entered `state`.
    pub since: Timestamp,
}

impl Headline {
    /// Describes the most severe problem or, if there is none, what the relay is doing.
    pub fn of(status: &StatusSnapshot) -> Self {
        let relay = &status.relay;
        let (tone, text, fix) = match (status.attention_in(Section::Problems).next(), &relay.state)
        {
            (Some(worst), _) => (worst.tone(), worst.cause.clone(), worst.fix.clone()),
            (None, State::Standby { .. }) => (Tone::Good, describe_standby(status), None),
            (None, _) => (Tone::Good, describe_activity(status), None),
        };
        Self { state: relay.state_label(), tone, text, fix, since: relay.state_since }
    }
}

fn describe_standby(status: &StatusSnapshot) -> String {
    // The reason of a standby names the holder of the slot or the lease.
    let reason = status.relay.reason();
    let lock = status.relay.lock_name();
    let text = format!("{reason}; this relay takes over when {lock} is released");
    match status.other_active() {
        Some(active) => format!("instance `{}` is active; {text}", active.name),
        None => text,
    }
}

fn describe_activity(status: &StatusSnapshot) -> String {
    let unread_rows = status.monitor.unsent_events.unwrap_or_default();
    match (status.relay.undelivered(), unread_rows) {
        // This is also the usual moment of a busy relay, so it must not claim that none arrive.
        // Unread events may still be in the WAL.
        (0, 0) => "healthy, and no events wait in the relay",
        (0, _) => "polling for unprocessed rows",
        _ => "delivering events",
    }
    .to_owned()
}

/// How much WAL the slot retains, and how much it can retain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct WalUsage {
    /// The retained WAL in bytes.
    pub kept: u64,
    /// The retained bytes at which the slot may be lost or the volume is full.
    pub limit: u64,
    /// Names the source of the limit: `max_slot_wal_keep_size` or the WAL's volume.
    pub by: &'static str,
}

impl WalUsage {
    /// Returns the usage relative to the limit that will be reached first, or `None` if the usage
    /// or both limits are unknown.
    pub fn of(monitor: &SlotReport) -> Option<Self> {
        let slot = monitor.slot.as_ref()?;
        let retained = slot.retained_wal_bytes?;

        // `safe_wal_size` is negative once the slot has exceeded its limit.
        let safe_bytes = slot.safe_wal_size.map(|safe| u64::try_from(safe).unwrap_or(0));
        let headrooms =
            [(safe_bytes, "max_slot_wal_keep_size"), (monitor.free_bytes, "the WAL's volume")];
        let known =
            headrooms.into_iter().filter_map(|(bytes, limit_name)| Some((bytes?, limit_name)));
        let (headroom, limit_name) = known.min_by_key(|(bytes, _)| *bytes)?;
        Some(Self { kept: retained, limit: retained.saturating_add(headroom), by: limit_name })
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_postgres::monitor::SlotStatistics;

    use super::*;

    #[test]
    fn a_relay_that_has_lost_its_session_is_reconnecting() {
        let mut status = StatusSnapshot::default();
        assert_eq!(Headline::of(&status).state, "starting");

        status.relay.state = State::Starting { reason: "connection reset".to_owned() };
        status.relay.reconnects = 1;
        assert_eq!(Headline::of(&status).state, "reconnecting");
    }

    #[test]
    fn the_limit_with_the_least_headroom_applies() {
        let slot = |retained, safe| SlotStatistics {
            retained_wal_bytes: Some(retained),
            safe_wal_size: safe,
            ..SlotStatistics::default()
        };
        let usage = |slot, free_bytes| {
            let report = SlotReport { slot: Some(slot), free_bytes, ..SlotReport::default() };
            WalUsage::of(&report).map(|it| (it.kept, it.limit, it.by))
        };
        // The slot always retains 10 bytes. The limit is those 10 plus the smaller of
        // `safe_wal_size` and the volume's free bytes, where a negative `safe_wal_size`
        // counts as 0.
        assert_eq!(usage(slot(10, None), None), None);
        assert_eq!(usage(slot(10, Some(90)), None), Some((10, 100, "max_slot_wal_keep_size")));
        assert_eq!(usage(slot(10, Some(-5)), Some(7)), Some((10, 10, "max_slot_wal_keep_size")));
        assert_eq!(usage(slot(10, Some(90)), Some(7)), Some((10, 17, "the WAL's volume")));
    }
}
