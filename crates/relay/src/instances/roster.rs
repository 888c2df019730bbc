//! Defines what an instance tells the others about itself, and decides which of the stored entries
//! are still current.

use std::fmt;
use std::time::Duration;

use pgoutbox_primitives::log::info;
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::Instant;

use crate::status::state::State;

/// How often an instance that is not active renews its entry, to show that it is alive.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);
/// How long after its last renewal an entry is ignored.
const ENTRY_LIFETIME: Duration = RENEWAL_INTERVAL.saturating_mul(3);
/// How long a standby's entry stays listed after the epoch has changed, so that a running standby
/// has time to renew it.
const RENEWAL_GRACE: Duration = Duration::from_secs(5);

/// One instance, as it describes itself. Entries are stored, and other versions read them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct InstanceEntry {
    /// Identifies the process. The entry is stored under this key.
    #[serde(skip)]
    pub process: String,
    /// The epoch in which the instance last wrote this entry. The running instances write their
    /// entries again in each epoch.
    pub epoch: i64,
    /// When the instance last showed that it is alive, by the database's clock. It is `None` for
    /// the active instance, which shows that by holding the stream. Such an entry expires only
    /// with its epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub renewed_at: Option<Timestamp>,
    /// The name for operators, such as `pid 7 on web-1`.
    pub name: String,
    pub version: String,
    pub state: InstanceState,
    /// Whether the instance runs the current session.
    pub is_active: bool,
    /// See [`Config::digest`](pgoutbox_config::Config::digest).
    pub config_digest: String,
    /// The digests that identify the faults of the latest sink test, or `None` while the instance
    /// runs no tests.
    pub faults: Option<Vec<String>>,
    /// The same faults, with what each concerns.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fault_ids: Vec<FaultId>,
    /// Whether the instance's fitness is [`Fitness::Worse`](super::Fitness::Worse).
    pub is_worse: bool,
    /// Why the instance has given the stream to a standby, if its last session ended that way.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub made_way: Option<MadeWay>,
    /// What only the active instance knows, such as the parked events. The service defines its
    /// format.
    pub report: Option<Value>,
}

impl InstanceEntry {
    /// Whether an active instance with `config_digest` may make way for this one. Only an operator
    /// may change the configuration in effect.
    pub fn can_replace(&self, config_digest: &str) -> bool {
        self.state == InstanceState::Standby && self.config_digest == config_digest
    }

    pub(super) fn has_faults(&self) -> bool {
        self.faults.as_ref().is_some_and(|faults| !faults.is_empty())
    }

    /// Returns the faults of the latest sink test, or `None` while the instance runs no tests.
    pub(super) fn tested_faults(&self) -> Option<Vec<FaultId>> {
        let id_of = |digest: &String| {
            let known = self.fault_ids.iter().find(|id| id.digest == *digest).cloned();
            known.unwrap_or_else(|| FaultId { digest: digest.clone(), ..FaultId::default() })
        };
        Some(self.faults.as_ref()?.iter().map(id_of).collect())
    }

    /// An entry from the future expires too. The database's clock has then stepped back, and a
    /// running instance would have written its entry again.
    fn has_expired(&self, now: Timestamp) -> bool {
        let distance = |at: Timestamp| now.seconds_since(at).max(at.seconds_since(now));
        self.renewed_at.is_some_and(|at| distance(at) >= ENTRY_LIFETIME.as_secs_f64())
    }
}

/// The state in an entry, which is stored as its name.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum InstanceState {
    /// The instance waits for a live one, and is fit to take over.
    Standby,
    /// The entry still claims a stream that its instance has lost, or on which it no longer
    /// answers. Only a reader sets this.
    Silent,
    /// The name of any other state, which is only shown. A newer version may have further ones.
    #[serde(untagged)]
    Other(String),
}

impl Default for InstanceState {
    fn default() -> Self {
        Self::Other(String::new())
    }
}

impl From<&State> for InstanceState {
    fn from(state: &State) -> Self {
        match state {
            State::Standby { .. } => Self::Standby,
            other => Self::Other(other.name().to_owned()),
        }
    }
}

impl fmt::Display for InstanceState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Serializing into a formatter writes the stored name.
        self.serialize(formatter)
    }
}

/// What the instances compare of a fault.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct FaultId {
    /// Identifies the fault across instances.
    pub digest: String,
    pub sink: String,
    /// Whether the whole sink fails, and not just one of its destinations.
    pub is_whole_sink: bool,
}

impl FaultId {
    /// Whether an instance with these `faults` has this one too. That is presumed for the fault of
    /// a destination if its whole sink fails, because a test then cannot look at the destinations.
    pub(super) fn is_among(&self, faults: &[Self]) -> bool {
        faults.iter().any(|other| {
            let is_hidden = other.is_whole_sink && !self.is_whole_sink && other.sink == self.sink;
            other.digest == self.digest || is_hidden
        })
    }
}

/// When an instance has made way for a standby, and which of its sinks was down.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct MadeWay {
    pub at: Timestamp,
    pub sink: String,
}

impl MadeWay {
    /// Returns a clause whose subject is the instance.
    pub fn describe(&self) -> String {
        let time = self.at.format_to_minute(Timestamp::now());
        format!("made way at {time}, because its sink `{}` was down", self.sink)
    }
}

/// The entries of the other instances as a backend has read them, including outdated ones.
#[derive(Clone, Debug, Default)]
pub struct StoredRoster {
    pub entries: Vec<InstanceEntry>,
    pub epoch: i64,
    /// Whether any process owns the stream.
    pub is_stream_held: bool,
    /// The time of the read, by the database's clock.
    pub read_at: Timestamp,
}

/// The other instances of this relay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    pub others: Vec<InstanceEntry>,
    /// Whether the latest attempt to read the entries has succeeded. If not, `others` has those
    /// that were last read.
    pub is_current: bool,
    /// The current epoch, and when this instance first saw it.
    epoch: Option<(i64, Instant)>,
    /// The time of the latest [`MadeWay`] that this instance has logged.
    last_handover_at: Timestamp,
}

impl Roster {
    /// Returns the other instance that is known to be active, if any.
    pub fn active(&self) -> Option<&InstanceEntry> {
        self.others.iter().find(|entry| self.is_current && entry.is_active)
    }

    /// Returns the instance that was active last, if it has stopped answering.
    pub fn silent(&self) -> Option<&InstanceEntry> {
        self.others.iter().find(|entry| self.is_current && entry.state == InstanceState::Silent)
    }

    /// Replaces the roster with those of the `stored` entries that are current.
    pub(super) fn update(&mut self, stored: StoredRoster, now: Instant) {
        let StoredRoster { mut entries, epoch, is_stream_held, read_at } = stored;
        entries.retain(|entry| !entry.has_expired(read_at));

        self.epoch.take_if(|(known, _)| *known != epoch);
        let (_, first_seen_at) = *self.epoch.get_or_insert((epoch, now));
        let is_within_grace = now < first_seen_at + RENEWAL_GRACE;
        // An entry from an earlier epoch stays only if it belongs to a standby that was already
        // listed, and that may still renew it. A formerly active instance has lost the stream.
        entries.retain(|entry| {
            let was_listed = self.others.iter().any(|known| known.process == entry.process);
            entry.epoch == epoch || (is_within_grace && was_listed && !entry.is_active)
        });

        // An instance that has crashed, or has lost its connection, cannot correct its own entry.
        for entry in &mut entries {
            if entry.is_active && !is_stream_held {
                entry.is_active = false;
                if entry.made_way.is_none() {
                    entry.state = InstanceState::Silent;
                }
            }
        }
        self.others = entries;
        self.is_current = true;
        self.log_new_handovers();
    }

    /// Logs once why another instance has made way, because its own log may be out of reach.
    fn log_new_handovers(&mut self) {
        for InstanceEntry { name, made_way, .. } in &self.others {
            if let Some(made_way) = made_way
                && made_way.at > self.last_handover_at
            {
                self.last_handover_at = made_way.at;
                info!("`{name}` {}", made_way.describe());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(process: &str, epoch: i64, is_active: bool) -> InstanceEntry {
        InstanceEntry { process: process.to_owned(), epoch, is_active, ..InstanceEntry::default() }
    }

    #[tokio::test]
    async fn only_a_listed_standby_outlasts_its_epoch_and_only_briefly() {
        let start = Instant::now();
        let stored =
            vec![entry("active", 1, true), entry("standby", 1, false), entry("old", 0, false)];
        let mut roster = Roster::default();
        let mut listed = |epoch, now| {
            let entries = stored.clone();
            roster.update(StoredRoster { entries, epoch, ..StoredRoster::default() }, now);
            Vec::from_iter(roster.others.iter().map(|it| it.process.clone()))
        };
        assert_eq!(listed(1, start), ["active", "standby"]);
        assert_eq!(listed(2, start), ["standby"]);
        assert!(listed(2, start + RENEWAL_GRACE).is_empty());
    }

    #[tokio::test]
    async fn an_entry_that_is_not_renewed_expires_unless_its_version_never_renews() {
        let renewed_at = Timestamp::now();
        let new = InstanceEntry { renewed_at: Some(renewed_at), ..entry("new", 0, false) };
        let listed_after = |seconds: i64| {
            let entries = vec![new.clone(), entry("old", 0, false)];
            let read_at = renewed_at.plus_micros(seconds * 1_000_000);
            let mut roster = Roster::default();
            roster.update(
                StoredRoster { entries, read_at, ..StoredRoster::default() },
                Instant::now(),
            );
            Vec::from_iter(roster.others.into_iter().map(|it| it.process))
        };
        assert_eq!(listed_after(59), ["new", "old"]);
        assert_eq!(listed_after(60), ["old"]);
        // The database's clock has stepped back.
        assert_eq!(listed_after(-1), ["new", "old"]);
        assert_eq!(listed_after(-7200), ["old"]);
    }

    #[tokio::test]
    async fn no_instance_is_active_while_the_stream_is_free() {
        let entries = vec![entry("a", 0, true)];
        let stored = StoredRoster { entries, is_stream_held: false, ..StoredRoster::default() };
        let mut roster = Roster::default();
        roster.update(stored, Instant::now());
        assert_eq!(roster.active(), None);
        assert_eq!(roster.others[0].state, InstanceState::Silent);
    }

    #[test]
    fn a_state_is_stored_and_shown_as_its_name_even_if_it_is_unknown() {
        for name in State::NAMES.into_iter().chain(["silent", "future", ""]) {
            let entry = InstanceEntry::deserialize(serde_json::json!({"state": name})).unwrap();
            assert_eq!(entry.can_replace(""), name == "standby");
            assert_eq!(entry.state.to_string(), name);
            assert_eq!(serde_json::to_value(entry).unwrap()["state"], name);
        }
    }
}
