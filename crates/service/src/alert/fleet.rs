//! Raises the alerts of a fleet's supervisor, which are about relays that cannot raise their own.
//! They have no rules: an alert fires for as long as its condition is reported.

use std::collections::BTreeMap;
use std::sync::Arc;

use pgoutbox_config::FleetConfig;
use pgoutbox_primitives::timestamp::Timestamp;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::log_transition;
use super::receiver::{self, AlertOrigin, LatestAlerts};
use super::rule::{self, Alert};
use crate::fleet_status::FleetProblem;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FleetAlertKind {
    Refused,
    Restarting,
    Removed,
    Unreadable,
}

impl FleetAlertKind {
    fn name(self) -> &'static str {
        match self {
            Self::Refused => "PgoutboxRelayRefused",
            Self::Restarting => "PgoutboxRelayRestarting",
            Self::Removed => "PgoutboxRelayRemoved",
            Self::Unreadable => "PgoutboxFleetUnreadable",
        }
    }

    /// Returns the name of the metric that shows the same condition, without its prefix.
    fn metric(self) -> &'static str {
        match self {
            Self::Refused => "fleet_relay_file_refused",
            Self::Restarting => "fleet_relay_restarts_total",
            Self::Removed => "fleet_relay_state",
            Self::Unreadable => "fleet_directory_problem",
        }
    }

    /// `runbooks` is the folder of the relay's runbooks. The fleet's are in the page beside it.
    fn runbook_url(self, runbooks: &str) -> String {
        let heading = match self {
            Self::Refused => "a-relay-is-refused",
            Self::Restarting => "a-relay-keeps-restarting",
            Self::Removed => "a-relay-was-removed",
            Self::Unreadable => "the-directory-cannot-be-applied",
        };
        let manual = runbooks.strip_suffix("/runbooks").unwrap_or(runbooks);
        format!("{manual}/many-relays.md#{heading}")
    }
}

/// A problem that calls for an alert.
#[derive(Debug)]
pub struct FleetCondition {
    pub kind: FleetAlertKind,
    /// This is `None` for a problem of the whole directory.
    pub relay: Option<String>,
    pub problem: FleetProblem,
}

/// A fleet's alerts, and the tasks that send them. Dropping this value stops those.
pub struct FleetAlerts {
    config: Arc<FleetConfig>,
    latest: watch::Sender<LatestAlerts>,
    deliveries: JoinSet<()>,
}

impl FleetAlerts {
    pub fn start(config: &Arc<FleetConfig>) -> Self {
        let latest = watch::Sender::default();
        let mut alerts = Self { config: Arc::clone(config), latest, deliveries: JoinSet::new() };
        alerts.follow(config);
        alerts
    }

    /// Switches to the receivers and labels of `config`. The alerts that are firing continue.
    pub fn follow(&mut self, config: &Arc<FleetConfig>) {
        self.config = Arc::clone(config);
        self.deliveries = JoinSet::new();
        self.latest.send_modify(|latest| latest.retain(|_, alert| alert.ends_at.is_none()));

        let base_url = rule::endpoint_url(config.http_scheme(), config.http_listen, config.pod_ip);
        let origin = AlertOrigin {
            relay: None,
            repeat: config.alerts.repeat,
            generator_url: base_url.map(|url| format!("{url}/")),
        };
        for (index, receiver) in config.alerts.receivers.iter().cloned().enumerate() {
            let latest = self.latest.subscribe();
            let status = None;
            let delivery =
                receiver::run_delivery_loop(origin.clone(), receiver, index, latest, status);
            self.deliveries.spawn(delivery);
        }
    }

    /// Fires an alert for each new one of the `conditions`, and resolves those that have ended.
    pub fn update(&mut self, conditions: Vec<FleetCondition>) {
        let now = Timestamp::now();
        let alerts = conditions.into_iter().map(|condition| self.build_alert(condition, now));
        let firing: LatestAlerts = alerts.map(|alert| (alert.labels.clone(), alert)).collect();
        self.latest.send_if_modified(|latest| {
            let mut is_modified = false;
            for (labels, alert) in latest.iter_mut() {
                if alert.ends_at.is_none() && !firing.contains_key(labels) {
                    alert.ends_at = Some(now);
                    log_transition(alert);
                    is_modified = true;
                }
            }
            for (labels, mut alert) in firing {
                if let Some(previous) = latest.get(&labels).filter(|it| it.ends_at.is_none()) {
                    alert.starts_at = previous.starts_at;
                    is_modified |= alert != *previous;
                } else {
                    log_transition(&alert);
                    is_modified = true;
                }
                latest.insert(labels, alert);
            }
            is_modified
        });
    }

    fn build_alert(&self, condition: FleetCondition, starts_at: Timestamp) -> Alert {
        let FleetCondition { kind, relay, problem } = condition;
        let FleetProblem { severity, cause, fix } = problem;
        let FleetConfig { alerts, http_listen, .. } = &*self.config;

        let mut summary = match &relay {
            Some(relay) => format!("{cause} (relay `{relay}`)"),
            None => cause,
        };
        let description = summary.clone();
        if let Some(first_letter) = summary.get_mut(..1) {
            first_letter.make_ascii_uppercase();
        }
        let mut annotations = BTreeMap::from([
            ("summary", summary),
            ("description", description),
            ("runbook_url", kind.runbook_url(&alerts.runbooks)),
        ]);
        annotations.extend(fix.map(|fix| ("fix", fix)));

        let mut labels = rule::instance_labels(alerts, *http_listen, kind.name(), severity);
        labels.extend(relay.map(|relay| ("relay".to_owned(), relay)));
        Alert {
            name: kind.name().to_owned(),
            severity,
            metric: kind.metric(),
            value: 1.0,
            labels,
            annotations,
            starts_at,
            ends_at: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::Severity;

    use super::*;

    fn removed(relay: &str) -> FleetCondition {
        let cause = "it was removed".to_owned();
        let problem = FleetProblem { severity: Severity::Warning, cause, fix: None };
        FleetCondition { kind: FleetAlertKind::Removed, relay: Some(relay.to_owned()), problem }
    }

    #[test]
    fn an_alert_fires_once_per_relay_and_ends_with_its_condition() {
        let directory = tempfile::tempdir().unwrap();
        let mut alerts =
            FleetAlerts::start(&Arc::new(FleetConfig::load(directory.path()).unwrap()));
        let mut latest = alerts.latest.subscribe();
        alerts.update(vec![removed("a"), removed("b")]);
        let first = latest.borrow_and_update().values().next().unwrap().clone();
        assert_eq!(first.labels["alertname"], "PgoutboxRelayRemoved");
        assert_eq!(first.annotations["summary"], "It was removed (relay `a`)");
        assert_eq!(first.annotations["runbook_url"], "docs/many-relays.md#a-relay-was-removed");

        alerts.update(vec![removed("a"), removed("b")]);
        assert!(!latest.has_changed().unwrap());

        alerts.update(vec![removed("b")]);
        let latest = latest.borrow();
        let states = latest.values().map(|it| (it.labels["relay"].as_str(), it.ends_at.is_none()));
        assert_eq!(Vec::from_iter(states), [("a", false), ("b", true)]);
    }
}
