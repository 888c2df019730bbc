//! A relay in one sentence, and how much of its room the WAL has taken.

use serde::Serialize;

use super::{RankedGaps, StatusAnswer};
use crate::postgres::monitor::SlotReport;
use crate::postgres::store::receipts::ReceiptStatus;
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
    /// The state's own reason; of a relay that streams, what is wrong all the same.
    pub fn of(status: &StatusAnswer) -> Self {
        let StatusAnswer { relay, alerts, .. } = status;
        let (state, since) = (relay.state.name(), relay.state_since);
        if relay.state.is_ready()
            && let Some(gap) = RankedGaps::all(&status.monitor.gaps).headline()
        {
            return Self { state, tone: gap.tone, text: gap.text, fix: gap.fix, since };
        }
        if relay.state == State::Streaming
            && let Some((text, fix)) = status
                .monitor
                .receipts
                .as_ref()
                .and_then(ReceiptStatus::problem)
                .or_else(|| status.monitor.lag.unread.as_ref()?.problem())
        {
            return Self { state, tone: Tone::Bad, text, fix: Some(fix), since };
        }
        let fix_of_alert = alerts.iter().find_map(|alert| alert.fix.clone());
        let (tone, text, fix) = match &relay.state {
            State::Streaming => trouble(status).map_or_else(
                || (Tone::Good, flow(relay), None),
                |(text, fix)| (Tone::Warning, text, fix),
            ),
            State::Halted { fix: Some(fix), .. } => (Tone::Bad, relay.reason(), Some(fix.clone())),
            State::Standby { .. } => (
                Tone::Good,
                format!(
                    "{}; this relay takes over when {} is released",
                    relay.reason(),
                    relay.lock_name()
                ),
                None,
            ),
            state => (state.tone(), relay.reason(), fix_of_alert),
        };
        Self { state, tone, text, fix, since }
    }
}

fn flow(relay: &RelayStatus) -> String {
    match relay.window_events {
        0 => "all received events are settled".to_owned(),
        _ => "delivering events".to_owned(),
    }
}

/// What an operator should look at although events flow.
fn trouble(status: &StatusAnswer) -> Option<(String, Option<String>)> {
    let StatusAnswer { relay, alerts, .. } = status;
    let gap = relay.publication_gap.iter().map(|gap| (gap.reason.clone(), gap.fix.clone()));
    // Each cause follows the headline with its own fix.
    let parked = relay.parked.summary().map(|text| (text, None));
    let alerts = alerts.iter().map(|it| (it.summary.clone().unwrap_or_default(), it.fix.clone()));
    gap.chain(parked).chain(alerts).next()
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
    use crate::relay::report::state::ObstacleStatus;
    use crate::service::status::AlertStatus;

    #[track_caller]
    fn says(relay: RelayStatus, alerts: Vec<AlertStatus>, expected: (Tone, &str, Option<&str>)) {
        let status = StatusAnswer { relay, alerts, ..StatusAnswer::default() };
        let Headline { tone, text, fix, .. } = Headline::of(&status);
        assert_eq!((tone, text.as_str(), fix.as_deref()), expected);
    }

    fn alert() -> AlertStatus {
        let json = r#"{"name": "a", "state": "firing", "severity": "warning", "metric": "m", "rule": "r",
            "value": null, "since": null, "labels": {}, "summary": "it lags", "description": null,
            "fix": "look", "runbook_url": null}"#;
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn the_state_says_why_and_what_to_type() {
        let relay =
            |state| RelayStatus { state, slot: Some("a".to_owned()), ..RelayStatus::default() };
        let text = |text: &str| text.to_owned();
        let halted = State::Halted { reason: text("no grant"), fix: Some(text("GRANT")) };
        says(relay(halted), vec![alert()], (Tone::Bad, "no grant", Some("GRANT")));
        let blocked = State::Blocked { reason: text("no leader") };
        says(relay(blocked), vec![alert()], (Tone::Warning, "no leader", Some("look")));
        let standby = State::Standby { holder: text("pid 7") };
        let text = "slot `a` is held by pid 7; this relay takes over when the slot is released";
        says(relay(standby), vec![alert()], (Tone::Good, text, None));
    }

    #[test]
    fn a_relay_that_streams_tells_of_trouble_if_there_is_any() {
        let relay = RelayStatus { state: State::Streaming, ..RelayStatus::default() };
        says(relay.clone(), vec![], (Tone::Good, "all received events are settled", None));
        says(relay.clone(), vec![alert()], (Tone::Warning, "it lags", Some("look")));
        let mut parked = relay;
        for (code, events) in [("illegal_topic", 1), ("too_large", 26)] {
            let obstacle = ObstacleStatus { events, code: code.to_owned(), ..Default::default() };
            parked.parked.obstacles.push(obstacle);
            parked.parked.events += events;
        }
        let text = "27 events are parked: 26 due to `too_large`, 1 due to `illegal_topic`";
        says(parked, vec![alert()], (Tone::Warning, text, None));
    }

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
