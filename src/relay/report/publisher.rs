//! Publishes what the relay is doing. Gauges are worked out from that when they are asked for.

use tokio::sync::watch;
use tracing::info;

use super::journal::{Journal, Tone};
use super::state::{LastError, RelayStatus, SinkStatus, State};
use crate::primitives::timestamp::Timestamp;

/// The only writer of a relay's status.
#[derive(Clone, Debug)]
pub struct Publisher {
    status: watch::Sender<RelayStatus>,
    journal: Journal,
}

impl Publisher {
    pub fn new(slot: Option<String>, group: Option<String>, journal: Journal) -> Self {
        let now = Timestamp::now();
        let status = RelayStatus {
            slot,
            group,
            started_at: now,
            state_since: now,
            ..RelayStatus::default()
        };
        Self { status: watch::Sender::new(status), journal }
    }

    pub fn subscribe(&self) -> watch::Receiver<RelayStatus> {
        self.status.subscribe()
    }

    /// Changes the state and leaves the rest.
    pub fn state(&self, state: State) {
        self.update(|status| status.state = state);
    }

    pub fn update(&self, change: impl FnOnce(&mut RelayStatus)) {
        self.status.send_modify(|status| {
            let before = status.state.clone();
            let sinks = status.sinks.clone();
            change(status);
            self.note_sinks(&sinks, &status.sinks);
            note_rejection(&sinks, status);
            if status.state == before {
                return;
            }
            let name = status.state.name();
            let reason = status.state.reason().unwrap_or("");
            let reason = reason.to_owned();
            info!(state = name, reason, "state");
            // The client's error changes with every attempt during an outage.
            if !matches!((&before, &status.state), (State::Blocked { .. }, State::Blocked { .. })) {
                let colon = if reason.is_empty() { "" } else { ": " };
                self.journal.note(status.state.tone(), format!("{name}{colon}{reason}"));
            }
            if name != before.name() {
                status.state_since = Timestamp::now();
            }
            let is_trouble = matches!(
                status.state,
                State::Starting { .. } | State::Blocked { .. } | State::Halted { .. }
            );
            if is_trouble && !reason.is_empty() {
                status.last_error = Some(LastError { at: Timestamp::now(), reason });
            }
        });
    }

    /// A broker that was lost, or is back.
    fn note_sinks(&self, before: &[SinkStatus], now: &[SinkStatus]) {
        for (before, now) in before.iter().zip(now).filter(|(a, b)| a.connected != b.connected) {
            let (tone, verb) = match now.connected {
                true => (Tone::Good, "is connected"),
                false => (Tone::Warning, "lost its connection"),
            };
            if before.name == now.name {
                self.journal.note(tone, format!("sink `{}` {verb}", now.name));
            }
        }
    }
}

/// Records a new failure of one sink or destination, which leaves the relay streaming.
fn note_rejection(before: &[SinkStatus], status: &mut RelayStatus) {
    if status.state != State::Streaming {
        return;
    }
    let mut blocked = status.sinks.iter().flat_map(|sink| &sink.blocked);
    let blocked = blocked.find(|it| before.iter().all(|sink| !sink.blocked.contains(it)));
    let blocked = blocked.map(|it| (Timestamp::now(), &it.reason));
    let rejected = status.parked.obstacles.iter().map(|it| (it.since, &it.reason));
    if let Some((at, reason)) = rejected.chain(blocked).max()
        && status.last_error.as_ref().is_none_or(|last| last.at < at)
    {
        status.last_error = Some(LastError { at, reason: reason.clone() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_is_one_entry_in_the_activity_log() {
        let publisher = Publisher::new(None, None, Journal::default());
        let blocked = |reason: &str| State::Blocked { reason: reason.to_owned() };
        for state in [blocked("refused"), blocked("timed out"), State::Streaming] {
            publisher.state(state);
        }
        let texts = Vec::from_iter(publisher.journal.happenings(0).into_iter().map(|it| it.text));
        assert_eq!(texts, ["blocked: refused", "streaming"]);
    }
}
