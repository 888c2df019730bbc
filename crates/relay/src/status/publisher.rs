//! Publishes the relay's status on a watch channel, for the HTTP endpoint, the metrics and the
//! alerts.
//!
//! The supervisor and the driver make every change through [`Publisher::update`], which also
//! records changes of state in the log and in the [journal](super::journal). Gauges are computed
//! from the status only when they are read.

use std::sync::Arc;

use parking_lot::Mutex;
use pgoutbox_primitives::log::info;
use pgoutbox_primitives::timestamp::Timestamp;
use tokio::sync::watch;

use super::journal::{Journal, Tone};
use super::state::{LastError, RelayStatus, SinkStatus, State};
use crate::ownership::Ownership;
use crate::pause::{PAUSED_CODE, PauseChannel, PausedSink};

/// The only writer of a relay's status.
#[derive(Clone, Debug)]
pub struct Publisher {
    status: watch::Sender<RelayStatus>,
    journal: Journal,
    /// The current relay's pauses, which say who has ended one.
    pause_channel: Arc<Mutex<PauseChannel>>,
    /// The holder for which this instance has last stood by, until it takes over.
    last_holder: Arc<Mutex<Option<String>>>,
}

impl Publisher {
    pub fn new(journal: Journal) -> Self {
        Self {
            status: watch::Sender::new(RelayStatus::default()),
            journal,
            pause_channel: Arc::default(),
            last_holder: Arc::default(),
        }
    }

    /// Looks up the ends of pauses in `channel` from now on.
    pub fn follow_pauses(&self, channel: PauseChannel) {
        *self.pause_channel.lock() = channel;
    }

    /// Begins, at `now`, the status of a configuration with these `sinks`. `slot` names
    /// PostgreSQL's replication slot, and `consumer_group` is its counterpart for Cassandra.
    ///
    /// The outage of a sink stays in the status, because it would otherwise seem to be over until
    /// the new relay has detected it again.
    pub fn begin(
        &self,
        slot: Option<String>,
        consumer_group: Option<String>,
        sinks: &[&str],
        now: Timestamp,
    ) {
        self.status.send_modify(|status| {
            let mut previous = std::mem::take(status);
            status.slot = slot;
            status.consumer_group = consumer_group;
            status.started_at = now;
            status.state_since = now;
            status.reconnects = previous.reconnects;
            // Without its pause, the outage of a paused sink would raise an alert.
            status.paused = previous.paused;

            previous.sinks.retain(|sink| sinks.contains(&sink.name.as_str()));
            if previous.sinks.iter().any(|sink| sink.outage().is_some()) {
                status.sinks = previous.sinks;
                status.parked = previous.parked;
                status.window_events = previous.window_events;
                status.oldest_unacknowledged = previous.oldest_unacknowledged;
            }
        });
    }

    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    pub fn subscribe(&self) -> watch::Receiver<RelayStatus> {
        self.status.subscribe()
    }

    /// Sets the state, and clears [`RelayStatus::state_causes`].
    pub fn set_state(&self, state: State) {
        self.update(|status| status.set_state(state, Vec::new()));
    }

    /// Applies `change` to the status, logs what has changed, and maintains `state_since` and
    /// `last_error`.
    pub fn update(&self, change: impl FnOnce(&mut RelayStatus)) {
        self.status.send_modify(|status| {
            let old_state = status.state.clone();
            let old_sinks = status.sinks.clone();
            let old_pauses = status.paused.clone();
            change(status);
            self.log_takeover(&status.ownership);
            self.log_pause_changes(&old_pauses, &status.paused);
            self.log_connection_changes(&old_sinks, &status.sinks);
            record_sink_error(&old_sinks, status);
            if status.state == old_state {
                return;
            }

            let name = status.state.name();
            let reason = status.state.reason().unwrap_or("");
            let reason = reason.to_owned();
            info!(state = name, reason, "state");
            if name != old_state.name() {
                status.state_since = Timestamp::now();
            }
            // The reason changes with every attempt during an outage, so the journal gets only the
            // first one.
            let stays_blocked = matches!(
                (&old_state, &status.state),
                (State::Blocked { .. }, State::Blocked { .. })
            );
            if reason.is_empty() {
                self.journal.log_activity(status.state.tone(), name);
            } else if !stays_blocked {
                self.journal.log_with_cause(status.state.tone(), name, &reason);
            }

            // `Starting` counts, because a relay that reconnects has the failure as its reason.
            let is_trouble = matches!(
                status.state,
                State::Starting { .. } | State::Blocked { .. } | State::Halted { .. }
            );
            if is_trouble && !reason.is_empty() {
                status.last_error = Some(LastError { at: Timestamp::now(), reason });
            }
        });
    }

    /// Adds a journal entry when this instance gets the stream after it has stood by.
    fn log_takeover(&self, ownership: &Ownership) {
        let mut last_holder = self.last_holder.lock();
        if let Ownership::Standby { holder } = ownership {
            *last_holder = Some(holder.clone());
        } else if ownership.is_owner()
            && let Some(holder) = last_holder.take()
        {
            let text = format!("this instance has taken over from {holder}");
            self.journal.log_activity(Tone::Warning, text);
        }
    }

    /// Adds a journal entry for each pause that has ended, been replaced or begun.
    fn log_pause_changes(&self, before: &[PausedSink], now: &[PausedSink]) {
        let is_among = |pause: &PausedSink, pauses: &[PausedSink]| {
            pauses.iter().any(|it| it.sink == pause.sink && it.since == pause.since)
        };
        for pause in before.iter().filter(|pause| !is_among(pause, now)) {
            let PausedSink { sink, operator, since, .. } = pause;
            let end = self.pause_channel.lock().current().describe_end(sink, *since);
            let successor = now.iter().find(|it| it.sink == *sink);
            let (tone, text) = match (end, successor) {
                (Some(end), _) => (Tone::Good, end),
                (None, Some(PausedSink { operator: by, .. })) => {
                    (Tone::Warning, format!("{by} replaced {operator}'s pause of sink `{sink}`"))
                }
                (None, None) => (Tone::Good, format!("sink `{sink}` has resumed")),
            };
            self.journal.log_activity(tone, text);
        }
        for pause in now.iter().filter(|pause| !is_among(pause, before)) {
            self.journal.log_activity(Tone::Warning, pause.describe());
        }
    }

    /// Adds a journal entry for each sink that has connected or lost its connection.
    fn log_connection_changes(&self, before: &[SinkStatus], now: &[SinkStatus]) {
        for (before, now) in before.iter().zip(now).filter(|(a, b)| a.connected != b.connected) {
            // The tone is the severity, by which the web UI colours the entry.
            let (tone, verb) = match now.connected {
                true => (Tone::Good, "is connected"),
                false => (Tone::Warning, "lost its connection"),
            };
            // The lists are paired by position, but after a failed start, the status lists only
            // the sink that has failed.
            if before.name == now.name {
                self.journal.log_activity(tone, format!("sink `{}` {verb}", now.name));
            }
        }
    }
}

/// Sets `last_error` to the newest failure of a sink or destination. Such a failure leaves the
/// relay streaming, so no change of state records it.
fn record_sink_error(before: &[SinkStatus], status: &mut RelayStatus) {
    if status.state != State::Streaming {
        return;
    }

    let mut blocked = status.sinks.iter().flat_map(|sink| &sink.blocked);
    let newly_blocked =
        blocked.find(|destination| before.iter().all(|sink| !sink.blocked.contains(destination)));
    let newly_blocked = newly_blocked.map(|it| (Timestamp::now(), &it.reason));
    // Each obstacle is a destination with a reason why events wait for it. A pause is no error.
    let failures = status.parked.obstacles.iter().filter(|it| it.code != PAUSED_CODE);
    let rejected = failures.map(|it| (it.since, &it.reason));

    let newest = rejected.chain(newly_blocked).max();
    if let Some((at, reason)) = newest
        && status.last_error.as_ref().is_none_or(|last| last.at < at)
    {
        status.last_error = Some(LastError { at, reason: reason.clone() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pause::{EndedPause, Pauses};

    #[test]
    fn the_activity_log_says_who_has_replaced_or_ended_a_pause() {
        let publisher = Publisher::new(Journal::default());
        let channel = PauseChannel::default();
        publisher.follow_pauses(channel.clone());
        let [first, second] = [1, 2].map(Timestamp::from_micros);
        for (operator, since) in [("ann", first), ("bob", second)] {
            let operator = operator.to_owned();
            let pause =
                PausedSink { sink: "out".to_owned(), operator, since, ..PausedSink::default() };
            publisher.update(|status| status.paused = vec![pause]);
        }
        let end = EndedPause { sink: "out".to_owned(), since: second, operator: None };
        channel.set(Pauses { ended: vec![end], ..Pauses::default() });
        publisher.update(|status| status.paused.clear());

        let texts =
            Vec::from_iter(publisher.journal.activity_after(0).into_iter().map(|it| it.text));
        let expected = [
            "sink `out` is paused by ann",
            "bob replaced ann's pause of sink `out`",
            "sink `out` is paused by bob",
            "sink `out` has resumed, because its pause's timer has run out",
        ];
        assert_eq!(texts, expected);
    }

    #[test]
    fn a_takeover_is_logged_but_neither_a_start_nor_a_reconnection() {
        let publisher = Publisher::new(Journal::default());
        for ownership in [
            Ownership::Owner,
            Ownership::Standby { holder: "pid 7".to_owned() },
            Ownership::Unowned,
            Ownership::Owner,
            Ownership::Unowned,
            Ownership::Owner,
        ] {
            publisher.update(|status| status.ownership = ownership);
        }
        let texts =
            Vec::from_iter(publisher.journal.activity_after(0).into_iter().map(|it| it.text));
        assert_eq!(texts, ["this instance has taken over from pid 7"]);
    }

    #[test]
    fn an_outage_is_one_entry_in_the_activity_log() {
        let publisher = Publisher::new(Journal::default());
        let blocked = |reason: &str| State::Blocked { reason: reason.to_owned() };
        for state in [blocked("refused"), blocked("timed out"), State::Streaming] {
            publisher.set_state(state);
        }
        // `activity_after` takes a sequence number, and returns every entry for 0.
        let texts =
            Vec::from_iter(publisher.journal.activity_after(0).into_iter().map(|it| it.text));
        assert_eq!(texts, ["blocked: refused", "streaming"]);
    }
}
