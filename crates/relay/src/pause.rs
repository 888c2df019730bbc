//! Defines the pauses with which an operator stops delivery to a sink, and the channel on which a
//! backend passes them to its relay.
//!
//! ```text
//!  backend ── PauseChannel::set(pauses) ──▶ driver ── set_pauses ──▶ core
//!          ◀─ PauseChannel::drained_revision ───┘
//! ```
//!
//! The backend stores the pauses and decides when they expire. The relay sends nothing to a paused
//! sink, but lets the events in flight finish.

use pgoutbox_config::SinkConfig;
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use tokio::sync::watch;

/// The code of the failure for which the events of a paused sink are held and parked.
pub const PAUSED_CODE: &str = "paused";

/// The stored pause of one sink.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Pause {
    /// The sink's name when it was paused.
    pub sink: String,
    /// A hash of the sink's kind and servers, which identifies the sink after it has been renamed.
    pub address_digest: String,
    /// The other sinks that had the same address, which must not be mistaken for the renamed sink.
    pub other_sinks: Vec<String>,
    pub reason: Option<String>,
    pub operator: String,
    pub since: Timestamp,
    /// When the pause expires, by the database's clock. With `None`, it lasts until an operator
    /// resumes the sink.
    pub until: Option<Timestamp>,
}

impl Pause {
    /// Returns a pause that identifies the sink `name`, or `None` if `sinks` lacks it. The caller
    /// fills in the other fields.
    pub fn of_sink(name: &str, sinks: &[(String, SinkConfig)]) -> Option<Self> {
        let digest = address_digest(name, sinks)?;
        let mut other_sinks = Vec::new();
        for (other, _) in sinks {
            if other != name && address_digest(other, sinks).as_ref() == Some(&digest) {
                other_sinks.push(other.clone());
            }
        }
        Some(Self { sink: name.to_owned(), address_digest: digest, other_sinks, ..Self::default() })
    }

    /// Whether this pause covers the sink `name`. The address decides only if none of `sinks` has
    /// the stored name any more.
    pub fn applies_to(&self, name: &str, sinks: &[(String, SinkConfig)]) -> bool {
        if sinks.iter().any(|(configured, _)| *configured == self.sink) {
            return name == self.sink;
        }
        !self.other_sinks.iter().any(|other| other == name)
            && address_digest(name, sinks).as_ref() == Some(&self.address_digest)
    }
}

/// All pauses of a relay, or of a set of shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Pauses {
    /// Increases with each `pause` and `resume`, so that the command can wait until the relay has
    /// applied its change.
    pub revision: u64,
    pub pauses: Vec<Pause>,
    /// The latest pause of each sink that has ended, for the activity log. Version 0.9.0 ignores
    /// this list, and drops it when it stores a change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ended: Vec<EndedPause>,
}

/// Records who has ended a pause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct EndedPause {
    pub sink: String,
    /// When the pause began.
    pub since: Timestamp,
    /// Who resumed the sink, or `None` if the pause has expired.
    pub operator: Option<String>,
}

impl Pauses {
    /// Returns the pause that covers the sink `name`, which is one of the configured `sinks`.
    pub fn find(&self, name: &str, sinks: &[(String, SinkConfig)]) -> Option<&Pause> {
        self.pauses.iter().find(|pause| pause.applies_to(name, sinks))
    }

    /// Removes the pauses that have expired at `now`, which must come from the database's clock.
    pub fn remove_expired(&mut self, now: Timestamp) {
        for pause in std::mem::take(&mut self.pauses) {
            if pause.until.is_none_or(|until| now < until) {
                self.pauses.push(pause);
            } else {
                self.record_end(EndedPause {
                    sink: pause.sink,
                    since: pause.since,
                    operator: None,
                });
            }
        }
    }

    pub fn record_end(&mut self, end: EndedPause) {
        self.ended.retain(|earlier| earlier.sink != end.sink);
        self.ended.push(end);
    }

    /// Says who or what has ended the pause of `sink` that began at `since`, if that is recorded.
    pub fn describe_end(&self, sink: &str, since: Timestamp) -> Option<String> {
        let end = self.ended.iter().find(|end| end.sink == sink && end.since == since)?;
        Some(match &end.operator {
            Some(operator) => format!("sink `{sink}` has resumed at the request of {operator}"),
            None => format!("sink `{sink}` has resumed, because its pause's timer has run out"),
        })
    }

    /// Lists those of `sinks` that are paused, under their current names. The caller fills in
    /// `is_drained`, `in_doubt` and `events`.
    pub fn paused_sinks(&self, sinks: &[(String, SinkConfig)]) -> Vec<PausedSink> {
        let mut paused = Vec::new();
        for (name, _) in sinks {
            if let Some(pause) = self.find(name, sinks) {
                paused.push(PausedSink {
                    sink: name.clone(),
                    reason: pause.reason.clone(),
                    operator: pause.operator.clone(),
                    since: pause.since,
                    until: pause.until,
                    ..PausedSink::default()
                });
            }
        }
        paused
    }
}

/// A paused sink as `/status` shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct PausedSink {
    /// The sink's name in the running configuration.
    pub sink: String,
    pub reason: Option<String>,
    pub operator: String,
    pub since: Timestamp,
    pub until: Option<Timestamp>,
    /// Whether this instance has no event in flight to the sink.
    pub is_drained: bool,
    /// The number of recently transmitted events that got no answer. The broker may still deliver
    /// them during the pause.
    pub in_doubt: u64,
    /// The number of events that wait for the sink, in memory or parked. It leaves out those that
    /// the relay has not read yet.
    pub events: u64,
}

impl PausedSink {
    /// Says that the sink is paused, by whom, until when and why.
    pub fn describe(&self) -> String {
        let mut text = format!("sink `{}` is paused", self.sink);
        if !self.operator.is_empty() {
            text.push_str(&format!(" by {}", self.operator));
        }
        if let Some(until) = self.until {
            text.push_str(&format!(" until {}", until.format_to_minute(Timestamp::now())));
        }
        if let Some(reason) = &self.reason {
            text.push_str(&format!(" ({reason})"));
        }
        text
    }
}

/// Carries the pauses from a backend to its relay, which reports back once it has applied them.
/// Clones share one channel.
#[derive(Clone, Debug, Default)]
pub struct PauseChannel {
    pauses: watch::Sender<Pauses>,
    drained_revision: watch::Sender<Option<u64>>,
}

impl PauseChannel {
    /// Replaces the pauses, whatever their revision. The backend leaves out expired pauses, and
    /// must not let an older read overtake a newer one.
    pub fn set(&self, pauses: Pauses) {
        replace_if_different(&self.pauses, pauses);
    }

    /// Returns the pauses that were last set.
    pub fn current(&self) -> Pauses {
        self.pauses.borrow().clone()
    }

    /// Returns the names of those of `sinks` that are paused.
    pub(super) fn paused_names(&self, sinks: &[(String, SinkConfig)]) -> Vec<String> {
        self.current().paused_sinks(sinks).into_iter().map(|paused| paused.sink).collect()
    }

    pub fn subscribe(&self) -> watch::Receiver<Pauses> {
        self.pauses.subscribe()
    }

    /// Watches the latest revision that the running session has applied. The value is `None` while
    /// a paused sink has events in flight, and between sessions.
    pub fn drained_revision(&self) -> watch::Receiver<Option<u64>> {
        self.drained_revision.subscribe()
    }

    pub(super) fn set_drained_revision(&self, revision: Option<u64>) {
        replace_if_different(&self.drained_revision, revision);
    }
}

/// Sets a channel's value, and wakes its receivers only if that changes it.
fn replace_if_different<T: PartialEq>(channel: &watch::Sender<T>, value: T) {
    channel.send_if_modified(|current| {
        let is_different = *current != value;
        *current = value;
        is_different
    });
}

/// Hashes the kind and the servers of the sink `name`. Credentials are left out, because they can
/// be rotated during a pause. Digests are stored, so their computation must never change.
fn address_digest(name: &str, sinks: &[(String, SinkConfig)]) -> Option<String> {
    let (_, sink) = sinks.iter().find(|(configured, _)| configured == name)?;
    let servers = Vec::from_iter(sink.server_addresses()).join(",");
    let address = format!("{} {servers}", sink.messaging_system());
    Some(format!("{:016x}", SipHasher13::new().hash(address.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns sinks that all have the same address.
    fn sinks(names: &[&str]) -> Vec<(String, SinkConfig)> {
        names.iter().map(|&name| (name.to_owned(), SinkConfig::Stdout)).collect()
    }

    #[test]
    fn a_pause_follows_a_renamed_sink_and_spares_others_at_its_address() {
        let pause = Pause::of_sink("billing", &sinks(&["billing", "audit"])).unwrap();
        let pauses = Pauses { pauses: vec![pause], ..Pauses::default() };
        let paused = |names: &[&str]| {
            Vec::from_iter(pauses.paused_sinks(&sinks(names)).into_iter().map(|it| it.sink))
        };
        assert_eq!(paused(&["billing", "audit", "added"]), ["billing"]);
        assert_eq!(paused(&["invoices", "audit"]), ["invoices"]);
        assert!(paused(&["audit"]).is_empty());
    }
}
