//! Describes the instances of a relay, and what only the active one knows, so that the status of
//! any instance shows the whole relay.

use pgoutbox_relay::instances::{InstanceEntry, InstanceState, MadeWay, Roster};
use pgoutbox_relay::pause::PausedSink;
use pgoutbox_relay::status::state::{ParkedStatus, State};
use serde::{Deserialize, Serialize};

use super::{Attention, FiringAlert, Section, StatusSnapshot};

/// The maximum number of [`Attention`] entries in the active instance's report.
const MAX_REPORTED_ENTRIES: usize = 10;

/// One instance, as the instance that answers `/status` sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct InstanceStatus {
    pub name: String,
    pub version: String,
    pub state: InstanceState,
    /// Whether this is the instance that has produced the status.
    pub is_this: bool,
    pub is_active: bool,
    /// Whether the instance has a sink fault that another instance does not have.
    pub is_worse: bool,
    /// Whether the instance has the same configuration as the one that answers. It is `None` if
    /// the configuration differs and the version does too, because a changed default may then
    /// be the only difference.
    pub has_same_config: Option<bool>,
    /// Whether the instance that answers could make way for this one.
    #[serde(skip)]
    pub can_replace_this_instance: bool,
    /// Why the instance has given the stream to a standby, if its last session ended that way. The
    /// JSON has this in `description`.
    #[serde(skip)]
    pub made_way: Option<MadeWay>,
    /// Whether the instance's entry can no longer be read. The JSON has this in `description`.
    #[serde(skip)]
    pub is_outdated: bool,
    /// The other fields as one line, which `pgoutbox status` and the web UI show.
    pub description: String,
}

impl InstanceStatus {
    /// Lists this instance (`own`) and the others, sorted by name.
    pub(super) fn list(own: &InstanceEntry, roster: &Roster) -> Vec<Self> {
        let mut list = vec![Self { is_this: true, ..Self::of(own, own) }];
        for other in &roster.others {
            // A former active instance's entry says that it is active until the instances next
            // exchange their entries. That claim is therefore ignored if the latest read of the
            // entries has failed, or if this instance is active itself.
            let is_active = other.is_active && roster.is_current && !own.is_active;
            list.push(Self {
                is_active,
                is_outdated: !roster.is_current,
                can_replace_this_instance: other.can_replace(&own.config_digest),
                ..Self::of(other, own)
            });
        }
        for instance in &mut list {
            instance.description = instance.describe();
        }
        list.sort_by(|a, b| a.name.cmp(&b.name));
        list
    }

    fn of(entry: &InstanceEntry, own: &InstanceEntry) -> Self {
        let is_same = entry.config_digest == own.config_digest;
        let is_known = is_same || entry.version == own.version;
        Self {
            name: entry.name.clone(),
            version: entry.version.clone(),
            state: entry.state.clone(),
            is_active: entry.is_active,
            is_worse: entry.is_worse,
            has_same_config: is_known.then_some(is_same),
            made_way: entry.made_way.clone(),
            ..Self::default()
        }
    }

    /// Describes the instance, as in `pid 7 on web-1: streaming, active, version 0.7.0`.
    fn describe(&self) -> String {
        let version = format!("version {}", self.version);
        let state = match self.is_outdated {
            true => format!("unknown (last seen as {})", self.state),
            false => self.state.to_string(),
        };
        let mut facts = vec![state.as_str()];
        for (applies, fact) in [
            (self.is_active, "active"),
            (true, version.as_str()),
            (self.has_same_config == Some(false), "another configuration"),
            (self.is_worse, "has a sink fault that another instance lacks"),
            (self.is_this, "this instance"),
        ] {
            if applies {
                facts.push(fact);
            }
        }
        let description = format!("{}: {}", self.name, facts.join(", "));
        match &self.made_way {
            Some(made_way) => format!("{description}; {}", made_way.describe()),
            None => description,
        }
    }
}

/// The part of its status that the active instance stores as its [`InstanceEntry::report`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ActiveStatus {
    pub name: String,
    pub state: String,
    /// The number of events that were read and are still to be delivered, without the incomplete
    /// ones. It is `None` in the report of release 0.9.0, which has no `alerts` either.
    pub undelivered_events: Option<u64>,
    /// Whether more events than those may wait in the source, because the window has no room.
    pub window_at_limit: bool,
    pub alerts: Vec<FiringAlert>,
    pub parked: ParkedStatus,
    pub paused: Vec<PausedSink>,
    /// The active instance's problems, the worst first, and then the causes of its parked events.
    pub attention: Vec<Attention>,
}

impl ActiveStatus {
    /// Takes the report from the `status` of an active instance. Returns `None` until its session
    /// has published a status.
    pub(super) fn of(status: &StatusSnapshot) -> Option<Self> {
        let relay = &status.relay;
        if matches!(relay.state, State::Starting { .. } | State::Standby { .. }) {
            return None;
        }
        let entries =
            status.attention_in(Section::Problems).chain(status.attention_in(Section::Parked));
        Some(Self {
            name: status.instance.clone(),
            state: relay.state.name().to_owned(),
            undelivered_events: Some(relay.undelivered_without_incomplete()),
            window_at_limit: relay.window_at_limit,
            alerts: status.alerts.iter().map(FiringAlert::of).collect(),
            parked: relay.parked.clone(),
            paused: relay.paused.clone(),
            attention: entries.take(MAX_REPORTED_ENTRIES).cloned().collect(),
        })
    }

    /// Returns the report of the active instance in `roster`, if there is a readable one.
    pub(super) fn in_roster(roster: &Roster) -> Option<Self> {
        Self::deserialize(roster.active()?.report.as_ref()?).ok()
    }
}

impl StatusSnapshot {
    /// Returns `None` for the status of a release that lists no instances.
    pub fn this_instance(&self) -> Option<&InstanceStatus> {
        self.instances.iter().find(|instance| instance.is_this)
    }

    /// Whether the instance that answers runs a session.
    pub fn is_active(&self) -> bool {
        self.this_instance().is_some_and(|instance| instance.is_active)
    }

    /// Returns the active instance's report, unless that is the instance that answers.
    pub fn other_active(&self) -> Option<&ActiveStatus> {
        if self.is_active() { None } else { self.active.as_ref() }
    }

    /// Whether delivery is another instance's job, so that this one's counters say nothing about
    /// it.
    pub fn stands_by(&self) -> bool {
        self.other_active().is_some() || matches!(self.relay.state, State::Standby { .. })
    }

    /// Returns the number of events that wait in the active instance, if that is known.
    pub fn undelivered_events(&self) -> Option<u64> {
        match &self.active {
            Some(active) => active.undelivered_events,
            // Without a session, the events of the last one still wait. But nothing is being read,
            // so a zero would mean nothing.
            None => Some(self.relay.undelivered_without_incomplete()).filter(|events| *events > 0),
        }
    }

    /// Returns the alerts that fire on the active instance or on this one, each once.
    pub fn firing_alerts(&self) -> Vec<FiringAlert> {
        let mut alerts = self.other_active().map_or_default(|active| active.alerts.clone());
        for own in &self.alerts {
            if !alerts.iter().any(|alert| alert.name == own.name) {
                alerts.push(FiringAlert::of(own));
            }
        }
        alerts
    }

    /// Whether this instance can replace another without making delivery worse. Unlike
    /// [`State::is_ready`], this also accepts an active instance that is blocked, as in an outage.
    pub fn is_ready_for_rollout(&self) -> bool {
        let is_worse = self.this_instance().is_some_and(|instance| instance.is_worse);
        let is_blocked = matches!(self.relay.state, State::Blocked { .. });
        !is_worse && (self.relay.state.is_ready() || (is_blocked && self.is_active()))
    }
}

#[cfg(test)]
mod tests;
