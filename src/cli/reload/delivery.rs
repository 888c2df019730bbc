//! Finds out which instance delivers after a reload, and with which configuration.

use std::time::Duration;

use pgoutbox_net::http_client::RelayPeer;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::instances::InstanceState;
use pgoutbox_relay::status::state::State;
use pgoutbox_service::status::{InstanceStatus, StatusSnapshot};
use tokio::time::{Instant, sleep};

use super::POLL_INTERVAL;
use crate::cli::endpoint::fetch_status;

/// How long to wait for the entry of another active instance.
const ACTIVE_ENTRY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the new entry of an instance that may have been reloaded just before.
const DIFFERING_ENTRY_TIMEOUT: Duration = Duration::from_secs(3);

/// The status of the reloaded instance, which lists the other instances.
pub(super) struct InstancesAfterReload(StatusSnapshot);

impl InstancesAfterReload {
    /// Starts from the first `status` after the reload, and polls for a while until the active
    /// instance is known, and no other instance differs.
    pub(super) async fn observe(peer: &RelayPeer, status: StatusSnapshot) -> Self {
        let started = Instant::now();
        let mut instances = Self(status);
        while started.elapsed() < instances.patience() {
            sleep(POLL_INTERVAL).await;
            if let Ok((_, status)) = fetch_status(peer).await {
                instances = Self(status);
            }
        }
        instances
    }

    /// Returns the lines to print, which are none for a release that lists no instances.
    pub(super) fn describe(&self) -> String {
        let Self(status) = self;
        if status.this_instance().is_none() {
            return String::new();
        }

        let mut text = String::new();
        match self.active() {
            Some(active) if active.is_this => {
                text += &format!(
                    "active    `{}` (this instance) delivers with the new configuration\n",
                    active.name
                );
            }
            _ => {
                if let Some((name, configuration)) = self.describe_other_active() {
                    text += &format!("active    {name} delivers with {configuration}\n");
                }
            }
        }
        if let Some(standby) = self.differing_successor() {
            text += &format!(
                "standby   `{}` will take over without the new configuration, unless this instance resumes first\n",
                standby.name
            );
        }
        for other in status.instances.iter().filter(|it| it.has_same_config == Some(false)) {
            text +=
                &format!("differs   `{}` has another configuration; reload it too\n", other.name);
        }
        text
    }

    /// Fails if the instance at `url`, which was active before the reload, has lost the stream to
    /// an instance that may lack the new configuration.
    pub(super) fn require_new_configuration(&self, url: &str) -> Result<(), Failure> {
        if self.active().is_some_and(|active| active.has_same_config == Some(true)) {
            return Ok(());
        }
        let Some((name, configuration)) = self.describe_other_active() else { return Ok(()) };
        Err(Failure::fixable(format!(
            "the relay at `{url}` has reloaded, but lost the stream to {name}, which has {configuration}"
        ))
        .fix("give that instance the same file, and reload it too"))
    }

    fn active(&self) -> Option<&InstanceStatus> {
        self.0.instances.iter().find(|instance| instance.is_active)
    }

    /// Returns the name and the configuration of the other instance that delivers, if any does.
    fn describe_other_active(&self) -> Option<(String, &'static str)> {
        const UNKNOWN: &str = "an unknown configuration";
        let Some(active) = self.active() else {
            return self
                .waits_for_stream()
                .then(|| ("an instance that is not listed".to_owned(), UNKNOWN));
        };
        let configuration = match active.has_same_config {
            Some(true) => "the same configuration",
            Some(false) => "another configuration",
            None => UNKNOWN,
        };
        (!active.is_this).then(|| (format!("`{}`", active.name), configuration))
    }

    /// If this instance is halted and no other is active yet, returns a standby that may lack the
    /// new configuration.
    fn differing_successor(&self) -> Option<&InstanceStatus> {
        if !matches!(self.0.relay.state, State::Halted { .. }) || self.active().is_some() {
            return None;
        }
        let mut standbys = self.0.instances.iter().filter(|it| it.state == InstanceState::Standby);
        standbys.find(|standby| standby.has_same_config != Some(true))
    }

    /// How long after the reload a later status may still correct this one.
    fn patience(&self) -> Duration {
        if self.may_learn_active_instance() {
            ACTIVE_ENTRY_TIMEOUT
        } else if self.0.instances.iter().any(|it| it.has_same_config == Some(false)) {
            DIFFERING_ENTRY_TIMEOUT
        } else {
            Duration::ZERO
        }
    }

    /// Whether the active instance is still unknown, but a later status may list it.
    fn may_learn_active_instance(&self) -> bool {
        let has_others = self.waits_for_stream() || self.0.instances.len() > 1;
        self.can_list_others() && has_others && self.active().is_none()
    }

    /// Whether another process has the stream. A standby that is not ready is `Blocked`.
    fn waits_for_stream(&self) -> bool {
        let may_wait = matches!(self.0.relay.state, State::Standby { .. } | State::Blocked { .. });
        may_wait && !self.0.is_active()
    }

    /// Whether the status can list other instances. A Cassandra relay, which has a consumer group,
    /// lists only itself.
    fn can_list_others(&self) -> bool {
        self.0.this_instance().is_some() && self.0.relay.consumer_group.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a standby's status, which also lists the given instance, whether active or not.
    fn standby_beside(active: Option<InstanceStatus>) -> InstancesAfterReload {
        let mut status = StatusSnapshot::default();
        status.relay.state = State::Standby { holder: "pid 7".to_owned() };
        status.instances.push(InstanceStatus { is_this: true, ..InstanceStatus::default() });
        status.instances.extend(active);
        InstancesAfterReload(status)
    }

    #[test]
    fn the_stream_may_be_lost_only_to_the_same_configuration() {
        for (has_same_config, is_accepted) in
            [(Some(true), true), (Some(false), false), (None, false)]
        {
            let active =
                InstanceStatus { is_active: true, has_same_config, ..InstanceStatus::default() };
            let outcome = standby_beside(Some(active)).require_new_configuration("URL");
            assert_eq!(outcome.is_ok(), is_accepted, "{has_same_config:?}");
        }
        assert!(standby_beside(None).require_new_configuration("URL").is_err());
    }

    #[test]
    fn only_a_differing_entry_is_given_time_to_change() {
        for (has_same_config, patience) in
            [(true, Duration::ZERO), (false, DIFFERING_ENTRY_TIMEOUT)]
        {
            let has_same_config = Some(has_same_config);
            let active =
                InstanceStatus { is_active: true, has_same_config, ..InstanceStatus::default() };
            assert_eq!(standby_beside(Some(active)).patience(), patience);
        }
    }

    #[test]
    fn a_blocked_instance_has_lost_the_stream_unless_it_is_active() {
        let mut view = standby_beside(None);
        view.0.relay.state = State::Blocked { reason: "not ready to take over".to_owned() };
        assert!(view.require_new_configuration("URL").is_err());

        view.0.instances[0].is_active = true;
        assert!(view.require_new_configuration("URL").is_ok());
    }

    #[test]
    fn a_halted_instance_names_the_standby_that_will_take_over() {
        let standby = InstanceStatus { state: InstanceState::Standby, ..InstanceStatus::default() };
        let mut view = standby_beside(Some(standby));
        assert!(!view.describe().contains("will take over"));

        view.0.relay.state = State::halted(&Failure::fixable("a table is missing"));
        assert!(view.describe().contains("will take over"));
    }
}
