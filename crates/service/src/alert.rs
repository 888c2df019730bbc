//! Evaluates the relay's built-in alerting rules, and sends their alerts to the configured
//! receivers.
//!
//! ```text
//!  status, slot report, metrics ─▶ readings ─▶ rules ─▶ latest alerts ─▶ one task per receiver
//! ```
//!
//! One task periodically takes the [`Readings`]. It evaluates the rules, which use no clock or I/O,
//! and publishes the latest state of each alert on a watch channel. Each *receiver*, an
//! Alertmanager or a webhook, has its own task, so an unavailable receiver delays nothing else.
//!
//! An alert is firing until it has an `ends_at`, and resolved from then on. `precedence` keeps the
//! symptoms of an incident from firing beside the alert for its cause.
//!
//! The supervisor of a fleet has no rules. `fleet` sends its alerts through the same tasks.

mod precedence;
mod rule;
mod receiver;
mod fleet;

use std::collections::BTreeMap;
use std::time::Duration;

pub use fleet::{FleetAlertKind, FleetAlerts, FleetCondition};
use pgoutbox_config::{AlertMetric, Config, FleetConfig, ReceiverConfig, Severity};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{error, info, warn};
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::journal::{Journal, Tone};
use receiver::{AlertOrigin, LatestAlerts, has_new_fix};
use rule::{Alert, RuleState};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::status::{AlertStatus, History, Moment, Readings, Status};

const EVALUATION_INTERVAL: Duration = Duration::from_secs(1);

/// A relay's alerts, which last as long as the process, and the tasks that evaluate and send them.
/// Dropping this value stops those.
#[derive(Debug, Default)]
pub struct Alerts {
    latest: watch::Sender<LatestAlerts>,
    /// Changes after each evaluation of the rules.
    evaluations: watch::Sender<()>,
    tasks: JoinSet<()>,
}

impl Alerts {
    /// Replaces the tasks with those for the rules and receivers of the configuration in `status`.
    /// The alerts that are firing continue, or are resolved if their rule was removed.
    pub async fn follow(&mut self, status: &Status) {
        // A previous rule that was still being evaluated could fire an alert that nothing resolves.
        self.tasks.shutdown().await;
        let Status { config, metrics, .. } = status;
        let mut rules = RuleState::all(config);
        self.latest.send_modify(|latest| {
            latest.retain(|_, alert| alert.ends_at.is_none());
            rule::inherit_firing_alerts(&mut rules, latest.values_mut(), Moment::now());
            for alert in latest.values() {
                set_gauge(alert, metrics);
            }
        });

        for (index, receiver) in config.alerts.receivers.iter().cloned().enumerate() {
            let origin = AlertOrigin::of(config);
            let latest = self.latest.subscribe();
            let status = Some(status.clone());
            self.tasks.spawn(receiver::run_delivery_loop(origin, receiver, index, latest, status));
        }
        let (latest, evaluations) = (self.latest.clone(), self.evaluations.clone());
        self.tasks.spawn(run_evaluation_loop(rules, status.clone(), latest, evaluations));
    }

    /// Returns a channel that changes after each evaluation, also across reloads. A task that
    /// follows it needs no timer of its own, which would wake an idle process twice per tick.
    pub fn evaluations(&self) -> watch::Receiver<()> {
        self.evaluations.subscribe()
    }
}

/// Lists every rule of `config` with the state `unknown`, for when no running relay can report the
/// real states.
pub fn configured_rules(config: &Config) -> Vec<AlertStatus> {
    let statuses = RuleState::all(config).into_iter().map(|rule| rule.status());
    statuses.map(|status| AlertStatus { state: "unknown".into(), ..status }).collect()
}

/// Evaluates the rules at every interval, and reports the results to the log, the status, the
/// metrics and `latest`. It then signals `evaluations`.
async fn run_evaluation_loop(
    mut rules: Vec<RuleState>,
    status: Status,
    latest: watch::Sender<LatestAlerts>,
    evaluations: watch::Sender<()>,
) {
    let metrics = &status.metrics;
    // The history keeps earlier samples, from which rates and durations are computed.
    let mut history = History::since(Moment::now(), metrics.failures());
    let mut ticks = interval(EVALUATION_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        sabotage::panic_if_requested("alert_loop");
        ticks.tick().await;
        let now = Moment::now();
        let readings = Readings {
            // Retention counts the outbox tables that lack tomorrow's partition, and publishes that
            // only as a metric.
            missing_partitions: metrics.cleaning.missing_partitions.get(),
            reload: status.reloads.status(),
            ..history.take_readings(
                status.relay(),
                status.monitor_report(),
                metrics.failures(),
                now,
            )
        };
        // This reading is computed for the rules, but is also exported as a metric.
        metrics.seconds_since_confirm.set(readings.seconds_since_confirm);

        let changed = rule::evaluate_all(&mut rules, &readings, now);
        for alert in &changed {
            log_transition(alert);
            record_in_journal(alert, &status.journal);
            set_gauge(alert, metrics);
        }
        status.set_alerts(rules.iter().map(RuleState::status).collect());

        latest.send_if_modified(|latest| {
            // The values of firing alerts change every second, and are stored without waking the
            // receivers' tasks. Those wake only if an alert has fired, was resolved or
            // has a new fix.
            let firing: Vec<Alert> = rules.iter().filter_map(|rule| rule.alert.clone()).collect();
            let should_wake_receivers =
                !changed.is_empty() || firing.iter().any(|alert| has_new_fix(alert, latest));
            for alert in changed.into_iter().chain(firing) {
                latest.insert(alert.labels.clone(), alert);
            }
            should_wake_receivers
        });
        evaluations.send_replace(());
    }
}

/// Sets the alert's gauge to 1 if it is firing, and to 0 if it is resolved.
fn set_gauge(alert: &Alert, metrics: &Metrics) {
    let labels = [alert.name.as_str(), alert.severity.name()];
    metrics.alerts.firing.with_label_values(&labels).set(i64::from(alert.ends_at.is_none()));
}

fn log_transition(Alert { name, severity, labels, annotations, ends_at, .. }: &Alert) {
    let relay = labels.get("relay").map(String::as_str);
    let text = |annotation| annotations.get(annotation).map_or("", String::as_str);
    let description = text("description");
    let fix = text("fix");
    let runbook = text("runbook_url");
    let level = severity.name();
    match severity {
        _ if ends_at.is_some() => {
            info!(alert = name, relay, severity = level, description, "alert resolved");
        }
        Severity::Critical => {
            error!(
                alert = name,
                relay,
                severity = level,
                description,
                fix,
                runbook,
                "alert firing"
            );
        }
        Severity::Warning => {
            warn!(alert = name, relay, severity = level, description, fix, runbook, "alert firing");
        }
        Severity::Info => {
            info!(alert = name, relay, severity = level, description, fix, runbook, "alert firing");
        }
    }
}

/// Adds the alert's firing or resolution to the journal.
fn record_in_journal(
    Alert { name, severity, annotations, ends_at, .. }: &Alert,
    journal: &Journal,
) {
    let summary = annotations.get("summary").map_or("", String::as_str);
    let fired = format!("alert {name} fired");
    match severity {
        _ if ends_at.is_some() => {
            journal.log_activity(Tone::Good, format!("alert {name} resolved"));
        }
        Severity::Critical => journal.log_with_cause(Tone::Bad, &fired, summary),
        _ => journal.log_with_cause(Tone::Warning, &fired, summary),
    }
}

/// Each receiver, and whether it has accepted a test alert.
pub type ReceiverResults<'a> = Vec<(&'a ReceiverConfig, Result<(), Failure>)>;

const TEST_ALERT: &str = "PgoutboxTest";

/// Sends a test alert to every receiver of `config`, first firing and then resolved.
#[boxed]
pub async fn send_test<'a>(config: &'a Config) -> ReceiverResults<'a> {
    let labels = rule::common_labels(config, TEST_ALERT, Severity::Info);
    let firing = test_alert(&format!("relay `{}`", config.name), labels);
    fire_and_resolve(&AlertOrigin::of(config), &config.alerts.receivers, &firing).await
}

/// Does the same as [`send_test`] for the receivers of a fleet's supervisor.
#[boxed]
pub async fn send_fleet_test<'a>(config: &'a FleetConfig) -> ReceiverResults<'a> {
    let FleetConfig { alerts, http_listen, .. } = config;
    let labels = rule::instance_labels(alerts, *http_listen, TEST_ALERT, Severity::Info);
    let origin = AlertOrigin { relay: None, repeat: alerts.repeat, generator_url: None };
    fire_and_resolve(&origin, &alerts.receivers, &test_alert("the supervisor", labels)).await
}

async fn fire_and_resolve<'a>(
    origin: &AlertOrigin,
    receivers: &'a [ReceiverConfig],
    firing: &Alert,
) -> ReceiverResults<'a> {
    let mut results = Vec::new();
    for receiver in receivers {
        let mut result = receiver::send(origin, receiver, &[firing]).await;
        if result.is_ok() {
            let resolved = Alert { ends_at: Some(Timestamp::now()), ..firing.clone() };
            result = receiver::send(origin, receiver, &[&resolved]).await;
        }
        results.push((receiver, result.map_err(|error| Failure::transient(error.to_string()))));
    }
    results
}

fn test_alert(sender: &str, labels: BTreeMap<String, String>) -> Alert {
    let summary = format!("{sender}: test alert, no action required");
    let description = "sent by `pgoutbox alerts test`".to_owned();
    Alert {
        name: TEST_ALERT.to_owned(),
        severity: Severity::Info,
        // An alert must name a metric. For the test alert, the choice is arbitrary.
        metric: AlertMetric::Halted.name(),
        value: 0.0,
        labels,
        annotations: BTreeMap::from([("summary", summary), ("description", description)]),
        starts_at: Timestamp::now(),
        ends_at: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documentation_has_every_default_rule_and_its_runbook() {
        let text = "source: {postgres: {url: postgres://localhost/shop}}";
        let file = None;
        let config = Config::parse(text, file, &|_env_name| None).unwrap();
        let page = include_str!("../../../docs/alerts.md");
        for AlertStatus { name, metric, rule, severity, runbook_url, .. } in
            configured_rules(&config)
        {
            let url = runbook_url.unwrap();
            let runbook = url.strip_prefix("docs/").unwrap();
            let line = format!("| [`{name}`]({runbook}) | `{metric}` | {rule} | {severity} |");
            assert!(page.contains(&line), "docs/alerts.md lacks: {line}");
        }
    }
}
